//! The cargo-fuzz target for the Lua library functions. See `lua` in `targets.rs`.
#![no_main]

#[path = "../targets.rs"]
mod targets;

libfuzzer_sys::fuzz_target!(|data: &[u8]| targets::lua(data));
