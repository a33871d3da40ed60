//! The cargo-fuzz target for the write-ahead log's record parser. See `log_record` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::log_record(data));
