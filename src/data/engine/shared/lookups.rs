//! Looks up keys for one shared read, as `Ctx::locate_for_read` does for an exclusive one.
//!
//! Invariant: a lookup that would delete, notify, read from disk or wait for a commit declines the
//! read. It then reports the key as missing, and the reply is discarded.

use pontoon_common::fault_injection;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::hints;
use pontoon_keyspace::{Entry, KeyRef, ValueRef, evict};

use super::journal::{Access, Journal};
use super::{ELEMENTS_MAX, Read};
use crate::EngineState;
use crate::command::ctx::{check_type, has_due};
use crate::command::hash::LiveHash;
use crate::command::lookups::ElementLimit;
use crate::command::settings::notify;
use crate::command::{Args, CommandError, Lookups};

pub(super) struct SharedLookups<'a> {
    state: &'a EngineState,
    journal: &'a mut Journal,
    now_ms: u64,
    read: Read<'a>,
    /// The copy of a packed record that [`Lookups::entry`] has last returned.
    unpacked: Option<Entry>,
    pub is_declined: bool,
}

impl<'a> SharedLookups<'a> {
    #[inline]
    pub(super) fn new(
        state: &'a EngineState,
        journal: &'a mut Journal,
        now_ms: u64,
        read: Read<'a>,
    ) -> Self {
        SharedLookups {
            state,
            journal,
            now_ms,
            read,
            unpacked: None,
            is_declined: false,
        }
    }

    #[inline(always)]
    fn look_up(&mut self, key: &[u8], may_touch: bool) -> Option<KeyRef<'a>> {
        let EngineState { ks, settings, .. } = self.state;
        let Read { db, args, hint, .. } = self.read;
        let now_ms = self.now_ms;

        let (hash, position) = match hint.filter(|_| std::ptr::eq(key, args[1])) {
            Some(hint) => hint.locate(ks, db, key),
            None => {
                let hash = ks.seed.hash(key);
                (hash, ks.position(db, hash, key))
            }
        };
        let stored = position.map(|position| ks.key_at(db, position));

        let is_uncommitted =
            self.state.gate.key(db, hash) != 0 && !fault_injection::is("shared-read-uncommitted");
        let needs_more = match stored {
            None => settings.notify & notify::KEY_MISS != 0,
            Some(KeyRef::Cold(_)) => true,
            Some(stored) => has_due(stored, now_ms),
        };
        if is_uncommitted || needs_more {
            self.is_declined = true;
            return None;
        }

        let counts =
            |key: KeyRef<'_>| evict::counts_use(ks, key.access(), now_ms, &settings.eviction);
        let is_use = may_touch && stored.is_some_and(counts);
        if is_use || evict::is_estimating(ks) {
            self.journal.accesses.push(Access {
                db,
                hash,
                position,
                now_ms,
                is_use,
            });
        }
        match stored {
            Some(_) => self.journal.hits += 1,
            None => self.journal.misses += 1,
        }
        stored
    }
}

impl Lookups for SharedLookups<'_> {
    fn find(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        self.look_up(key, !self.read.no_touch)
    }

    fn find_untouched(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        self.look_up(key, false)
    }

    fn entry(&mut self, key: &[u8]) -> Option<&Entry> {
        match self.look_up(key, !self.read.no_touch)? {
            KeyRef::Entry(entry) => Some(entry),
            packed => Some(self.unpacked.insert(packed.to_entry())),
        }
    }

    fn live_hash(&mut self, key: &[u8]) -> Result<Option<LiveHash<'_>>, CommandError> {
        // A hash with an expired field declines the read.
        let hash = check_type(self.entry(key), ValueRef::as_hash)?;
        Ok(hash.map(|hash| LiveHash::new(hash, 0)))
    }

    fn cold_len(&mut self, _: &[u8], _: &str) -> Result<Option<usize>, CommandError> {
        // The lookup that follows declines a cold key.
        Ok(None)
    }

    fn prefetch(&self, keys: Args<'_>) {
        hints::prefetch_all(&self.state.ks, self.read.db, keys);
    }

    fn now(&self) -> u64 {
        self.now_ms
    }

    fn clock_offset(&self) -> ClockOffset {
        ClockOffset::of(&self.state.ks)
    }

    fn element_limit(&self) -> ElementLimit {
        ElementLimit(ELEMENTS_MAX)
    }
}
