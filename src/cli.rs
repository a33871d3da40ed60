//! The released entry point of the command line, which is in `tools/`.

pub use pontoon_cli_full::main;
