//! The cargo-fuzz target for the DUMP payload decoder. See `dump` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::dump(data));
