//! The cargo-fuzz target for the ACL rule parser. See `acl_rules` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::acl_rules(data));
