//! Reads keys from a running server as an ordinary client, for imports, comparisons and exports.
//!
//! `fetch` uses DUMP, and falls back to the commands of each type in `plain`.

pub(crate) mod fetch;
pub(crate) mod fetched;
pub(crate) mod large;
pub(crate) mod plain;
pub(crate) mod reply;
