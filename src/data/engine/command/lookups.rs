//! The part of a command's context that plain reads need. A handler that uses nothing else can run
//! with the engine's lock held either exclusively ([`Ctx`]) or shared (`crate::shared`).
//!
//! Invariant: such a handler takes a bounded time, unless its reply is large. It therefore checks
//! the [`ElementLimit`] before it visits the elements of a collection.

use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::types::{List, Set, Stream, ZSet};
use pontoon_keyspace::{Entry, KeyRef, ValueRef, hints};

use super::ctx::check_type;
use super::hash::LiveHash;
use super::{Args, CommandError, Ctx};

/// The most elements that a command may visit in its context.
#[derive(Clone, Copy)]
pub(crate) struct ElementLimit(pub usize);

impl ElementLimit {
    /// No client sees the error, because a shared read that fails runs again exclusively.
    #[inline]
    pub(crate) fn check(self, elements: usize) -> Result<(), CommandError> {
        if elements > self.0 {
            return Err(CommandError::new("ERR too many elements for a shared read"));
        }
        Ok(())
    }
}

/// Each method has the meaning of the method of [`Ctx`] with the same name.
pub(crate) trait Lookups {
    fn find(&mut self, key: &[u8]) -> Option<KeyRef<'_>>;

    fn find_untouched(&mut self, key: &[u8]) -> Option<KeyRef<'_>>;

    fn entry(&mut self, key: &[u8]) -> Option<&Entry>;

    fn live_hash(&mut self, key: &[u8]) -> Result<Option<LiveHash<'_>>, CommandError>;

    fn cold_len(&mut self, key: &[u8], type_name: &str) -> Result<Option<usize>, CommandError>;

    /// Makes the cache misses of several lookups overlap.
    fn prefetch(&self, keys: Args<'_>);

    fn now(&self) -> u64;

    fn clock_offset(&self) -> ClockOffset;

    fn element_limit(&self) -> ElementLimit;

    fn list(&mut self, key: &[u8]) -> Result<Option<&List>, CommandError> {
        check_type(self.entry(key), ValueRef::as_list)
    }

    fn set(&mut self, key: &[u8]) -> Result<Option<&Set>, CommandError> {
        check_type(self.entry(key), ValueRef::as_set)
    }

    fn zset(&mut self, key: &[u8]) -> Result<Option<&ZSet>, CommandError> {
        check_type(self.entry(key), ValueRef::as_zset)
    }

    fn stream(&mut self, key: &[u8]) -> Result<Option<&Stream>, CommandError> {
        check_type(self.entry(key), ValueRef::as_stream)
    }
}

impl Lookups for Ctx<'_> {
    #[inline]
    fn find(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        Ctx::find(self, key)
    }

    fn find_untouched(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        Ctx::find_untouched(self, key)
    }

    fn entry(&mut self, key: &[u8]) -> Option<&Entry> {
        Ctx::entry(self, key)
    }

    fn live_hash(&mut self, key: &[u8]) -> Result<Option<LiveHash<'_>>, CommandError> {
        Ctx::live_hash(self, key)
    }

    fn cold_len(&mut self, key: &[u8], type_name: &str) -> Result<Option<usize>, CommandError> {
        Ctx::cold_len(self, key, type_name)
    }

    fn prefetch(&self, keys: Args<'_>) {
        hints::prefetch_all(self.ks, self.db, keys);
    }

    fn now(&self) -> u64 {
        self.now
    }

    fn clock_offset(&self) -> ClockOffset {
        Ctx::clock_offset(self)
    }

    fn element_limit(&self) -> ElementLimit {
        ElementLimit(usize::MAX)
    }
}
