//! The containers that indexes are made of.
//!
//! Invariants: containers grow and shrink in small pieces, so that no write rehashes or copies a
//! whole index. Each reports its size in constant time, without the vacant slots that it will
//! reuse, so that evicting a document lowers the size at once.

mod column;
mod dictionary;
mod postings;
mod sorted_list;

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use xxhash_rust::xxh3::xxh3_64_with_seed;

pub(crate) use column::{Column, ListColumn, Slab};
pub(crate) use dictionary::Dictionary;
pub(crate) use postings::Postings;
pub(crate) use sorted_list::SortedList;

/// Hashes a sequence of strings. The seed is secret, so that clients cannot prepare collisions.
pub(crate) fn fingerprint(parts: &[&[u8]]) -> u64 {
    static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));
    parts
        .iter()
        .fold(*SEED, |seed, part| xxh3_64_with_seed(part, seed))
}

/// The approximate size of the allocation that holds `values`.
pub(crate) fn allocation<T>(values: &[T]) -> usize {
    size_of_val(values).next_multiple_of(16)
}
