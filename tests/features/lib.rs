//! An empty crate that exists for its dependencies; see its `Cargo.toml`.
