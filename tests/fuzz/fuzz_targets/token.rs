//! The cargo-fuzz target for tokens, their rules and their keys.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| pontoon_login::fuzz::token(data));
