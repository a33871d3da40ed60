//! The released items whose signatures have a released enum of `pontoon_keyspace::compat`.

use pontoon_keyspace::compat::mutation::{Mutation, to_current, to_released};
use pontoon_keyspace::compat::rdb;
use pontoon_keyspace::compat::value::{Entry, Value, lend, view};
use pontoon_keyspace::types::{Hash, List, Set, Stream, ZSet};
use pontoon_keyspace::{EntryRef, KeyRef, Keys};

use crate::command::blocking::Kind;
use crate::command::testing::Shell;
use crate::command::{CommandError, Ctx, generic};

#[cfg_attr(clippy, deprecated)]
impl Ctx<'_> {
    /// Applies a mutation. A failed mutation changes nothing.
    pub fn apply(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        self.mutate(to_current(mutation))
    }

    /// Looks up a key for reading. Counts a hit or miss and records the access.
    pub fn lookup(&mut self, key: &[u8]) -> Option<&Entry> {
        let position = self.locate_for_read(key)?;
        Some(lend(self.ks, self.db, position))
    }

    /// Looks up a key for writing. Records the access, but counts no hit or miss.
    pub fn lookup_write(&mut self, key: &[u8]) -> Option<&Entry> {
        let position = self.locate(key)?;
        Some(lend(self.ks, self.db, position))
    }

    /// Like [`Ctx::lookup`], without recording an access.
    pub fn lookup_untouched(&mut self, key: &[u8]) -> Option<&Entry> {
        let position = self.locate_untouched(key)?;
        Some(lend(self.ks, self.db, position))
    }

    /// Returns a key without recording an access, or `None` if it is missing or expired.
    pub fn peek(&self, db: u32, key: &[u8]) -> Option<&Entry> {
        let position = self.ks.position(db, self.ks.hash_of(db, key), key)?;
        Some(lend(self.ks, db, position)).filter(|entry| !self.is_gone(entry))
    }

    /// Whether the key, or every one of its hash fields, has expired.
    pub fn is_gone(&self, entry: &Entry) -> bool {
        self.has_expired(KeyRef::Entry(EntryRef::Classic(entry)))
    }
}

pub fn as_list(value: &Value) -> Option<&List> {
    view(value).as_list()
}

pub fn as_set(value: &Value) -> Option<&Set> {
    view(value).as_set()
}

pub fn as_hash(value: &Value) -> Option<&Hash> {
    view(value).as_hash()
}

pub fn as_zset(value: &Value) -> Option<&ZSet> {
    view(value).as_zset()
}

pub fn as_stream(value: &Value) -> Option<&Stream> {
    view(value).as_stream()
}

#[cfg_attr(clippy, deprecated)]
impl Kind {
    /// Whether a value is of this type.
    pub fn is(self, value: &Value) -> bool {
        self.matches(view(value))
    }
}

#[cfg_attr(clippy, deprecated)]
impl Shell {
    /// Applies a mutation directly, without a command.
    pub fn apply(&mut self, mutation: Mutation<'_>) {
        self.mutate(to_current(mutation));
    }
}

/// See [`generic::build`].
///
/// # Panics
/// Panics if the value has a type that no release had, because no released mutation can create it.
pub fn build<E>(
    key: (u32, &[u8]),
    value: &rdb::Value,
    expire_at: u64,
    apply: &mut impl FnMut(Mutation<'_>) -> Result<(), E>,
) -> Result<(), E> {
    let value = rdb::to_current(value.view());
    generic::build(key, value, expire_at, &mut |mutation| {
        apply(to_released(mutation).expect("the value has a released type"))
    })
}
