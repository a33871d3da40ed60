//! Identifiers that several crates share.

/// A node's number within its cluster. It is never reused.
pub type NodeId = u64;

/// The position of a log entry, ordered by term and then by index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogId {
    /// The term of the leader that created the entry.
    pub term: u64,
    /// The index; consecutive entries have consecutive indexes.
    pub index: u64,
}
