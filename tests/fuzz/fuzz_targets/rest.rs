//! The cargo-fuzz target for the REST protocol.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| pontoon_rest::fuzz::exchange(data));
