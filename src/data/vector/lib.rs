//! Nearest-neighbor search over vectors, by an exact scan (FLAT) or through a graph (HNSW).
//!
//! A write to a [`VectorIndex`] only stores or frees vectors. A [`Linker`] builds and repairs the
//! graph on another thread, and queries scan whatever it has not reached yet. A slow linker
//! therefore makes queries slower, but hides no vector and holds back no memory.

mod distance;
mod element;
mod index;
mod limits;
mod linker;
mod links;
mod owners;
mod progress;
mod quantized;
mod query;
mod ranking;
mod rows;
mod store;
mod table;
#[cfg(test)]
mod tests;
mod vector;
mod walk;

pub use distance::Metric;
pub use element::ElementType;
pub use index::{GraphOptions, VectorIndex};
pub use linker::Linker;
pub use progress::Progress;
pub use query::{Filter, Goal, Query, Stopped};
pub use ranking::Neighbor;
