//! The cargo-fuzz target for the RESP parsers. See `resp` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::resp(data));
