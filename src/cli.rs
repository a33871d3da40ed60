//! The released entry point of the command line, which is in the crate `pontoon-cli`.

pub use pontoon_cli::main;
