//! The cargo-fuzz target for the formats of encrypted disks.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| pontoon_disk_key::fuzz::formats(data));
