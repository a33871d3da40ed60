//! The in-memory data structures behind Redis's types.
//!
//! Reading order: `seed` and `size`, `hash_table` (used by every large collection), `view`,
//! `bytes`, then one file per type: `string`, `hash`, `set`, `zset`, `list`, `stream`.
//!
//! Invariants: with the same hash seed and the same operations, every structure gives the same
//! results. A small encoding (such as a listpack) converts to a large one as the value grows, and
//! only a list ever converts back. Growth never moves more than a bounded amount of data at once.
//! Every `heap_bytes` method is O(1). This module does not depend on keys, clocks or the log.

mod btree;
pub(crate) mod bytes;
mod chunk;
pub(crate) mod chunked;
pub(crate) mod hash;
pub mod hash_table;
pub(crate) mod intset;
pub(crate) mod limits;
pub mod list;
pub(crate) mod packed;
pub(crate) mod seed;
pub(crate) mod set;
pub(crate) mod size;
pub mod stream;
pub(crate) mod string;
pub mod view;
pub mod zset;

pub(crate) use bytes::INLINE_MAX;
pub use bytes::Small;
pub use hash::Hash;
pub use hash_table::{Keyed, Table};
pub use limits::Limits;
pub use list::{List, Shift};
pub use seed::Seed;
pub use set::Set;
pub use size::alloc_size;
pub use stream::Stream;
pub use string::Str;
pub use view::View;
pub use zset::ZSet;
