//! The cargo-fuzz target for the RDB file reader. See `rdb_file` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::rdb_file(data));
