//! The cargo-fuzz target for the log entry and mutation decoders. See `mutation` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::mutation(data));
