//! The console's types and functions as earlier releases exported them, for `pontoon::console`.
//!
//! A released type cannot gain a public method, but the console's crates call each other through
//! public methods. Such a type is therefore a wrapper here, with only its released methods.
//! Released types that are unchanged are exported from their own crates.
//!
//! Invariant: the console itself does not use this crate.

pub mod console;
pub mod metrics;
pub mod operations;
pub mod settings;
pub mod store;
