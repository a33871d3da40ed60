//! JSON documents, JSONPath and the JSON commands.
//!
//! A document is one byte string, laid out as `format` describes. `parse` builds it from text
//! and `cbor` from Redis's binary form, `node` reads it in place, and `text` prints it. A command
//! selects values with a `path`, lists its changes in a `plan`, and has `edit` turn them into a few
//! overwritten ranges.
//!
//! Invariant: a command computes its whole change before it writes, so a failure changes nothing.

mod budget;
mod cbor;
mod change;
mod commands;
mod compare;
mod edit;
mod format;
pub mod fuzz;
mod heap;
mod limits;
mod node;
mod parse;
mod path;
mod plan;
mod precision;
#[cfg(test)]
mod tests;
mod text;

pub use cbor::encode_cbor;
pub use commands::COMMANDS;
pub use node::{Node, View};
pub use parse::encode;
pub use path::Path;
