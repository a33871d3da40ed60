//! The cargo-fuzz target for certificates and revocation lists.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| pontoon_login::fuzz::certificate(data));
