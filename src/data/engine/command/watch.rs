//! WATCH: tracks the keys that sessions watch, and decides, as Redis does, which changes abort a
//! transaction.
//!
//! A key that had already expired when it was watched counts as absent: deleting it is not a
//! change, but any later write is. FLUSHDB and SWAPDB change only the keys that exist before or
//! after the command. The expiry of a hash field counts as a change to its key, unless the field
//! had expired before WATCH.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use hashbrown::HashMap;

/// Minimum number of watched keys at which the table is swept to remove the watches of closed
/// sessions.
const SWEEP_MIN: usize = 1024;

/// Minimum total length of newly watched key names that triggers a sweep for closed sessions.
/// Counting keys is not enough, because a few keys can be very long.
const SWEEP_BYTES_MIN: usize = 1024 * 1024;

/// The state of a watched key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Absent,
    /// Expired, but not deleted yet.
    Expired,
    Present,
}

/// One session's watch on one key.
struct Watcher {
    dirty: Weak<AtomicBool>,
    /// The key is still stored, but had already expired when the watch began.
    expired: bool,
    /// Hash fields that expire at or before this time had already expired when WATCH ran, so their
    /// deletion is not a change.
    since: u64,
}

impl Watcher {
    /// Handles a change of the key. Returns false once the watch has fired or its session has
    /// ended.
    fn observe(&mut self, before: State, after: State) -> bool {
        let Some(dirty) = self.dirty.upgrade() else {
            return false;
        };
        match (self.expired, before, after) {
            (true, _, State::Absent) => self.expired = false,
            (true, _, State::Expired) | (false, State::Absent, State::Absent) => {}
            (false, State::Absent, State::Expired) => self.expired = true,
            _ => {
                dirty.store(true, Relaxed);
                return false;
            }
        }
        true
    }
}

/// Keys that sessions watch.
#[derive(Default)]
pub struct Watches {
    dbs: HashMap<u32, HashMap<Box<[u8]>, Vec<Watcher>>>,
    keys: usize,
    sweep_at: usize,
    /// Total length of the key names that remained after the last sweep.
    kept_bytes: usize,
    /// Total length of the key names added since the last sweep.
    added_bytes: usize,
}

impl Watches {
    /// Starts a watch, which sets `dirty` when the key changes. `expired` means that the key has
    /// expired but is still stored.
    pub fn add(&mut self, db: u32, key: &[u8], expired: bool, dirty: &Arc<AtomicBool>) {
        self.add_since(db, key, expired, 0, dirty);
    }

    /// Like [`Self::add`], but ignores the deletion of hash fields that had expired by time
    /// `since`.
    pub(crate) fn add_since(
        &mut self,
        db: u32,
        key: &[u8],
        expired: bool,
        since: u64,
        dirty: &Arc<AtomicBool>,
    ) {
        if self.keys >= self.sweep_at || self.added_bytes > self.kept_bytes.max(SWEEP_BYTES_MIN) {
            self.retain(|_, _, watcher| watcher.dirty.strong_count() > 0);
            let kept = self.dbs.values().flat_map(HashMap::keys);
            self.kept_bytes = kept.map(|key| key.len()).sum();
            self.added_bytes = 0;
            self.sweep_at = SWEEP_MIN.max(2 * self.keys);
        }

        let watchers = self.dbs.entry(db).or_default().entry(key.into());
        let watchers = match watchers {
            hashbrown::hash_map::Entry::Occupied(entry) => entry.into_mut(),
            hashbrown::hash_map::Entry::Vacant(vacant) => {
                self.keys += 1;
                self.added_bytes += key.len();
                vacant.insert(Vec::new())
            }
        };

        watchers.retain(|w| w.dirty.strong_count() > 0);
        watchers.push(Watcher {
            dirty: Arc::downgrade(dirty),
            expired,
            since,
        });
    }

    /// Whether the session that owns `dirty` watches the key, and that watch has not fired yet.
    pub fn has(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> bool {
        self.find_watcher(db, key, dirty).is_some()
    }

    /// Whether the watch already regards the key as expired, so that its expiry is not a change.
    pub fn counts_expired(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> bool {
        self.find_watcher(db, key, dirty).is_some_and(|w| w.expired)
    }

    /// Returns the cutoff time of the session's WATCH on this key: hash fields that expire at or
    /// before it had already expired when WATCH ran.
    pub(crate) fn since(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> u64 {
        self.find_watcher(db, key, dirty).map_or(0, |w| w.since)
    }

    fn find_watcher(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> Option<&Watcher> {
        let mut watchers = self.dbs.get(&db)?.get(key)?.iter();
        watchers.find(|w| std::ptr::eq(w.dirty.as_ptr(), Arc::as_ptr(dirty)))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.keys == 0
    }

    /// Notifies the watchers of a changed key. `after` is its new state.
    pub(crate) fn touch(&mut self, db: u32, key: &[u8], after: State) {
        self.retain_watchers(db, key, |w| w.observe(State::Present, after));
    }

    /// Triggers WATCH on a hash whose expired fields were deleted. `latest` is the latest expiry
    /// time of those fields; watches that started at or after that time are not triggered.
    pub(crate) fn fields_expired(&mut self, db: u32, key: &[u8], latest: u64) {
        self.retain_watchers(db, key, |w| {
            latest <= w.since || w.observe(State::Present, State::Present)
        });
    }

    fn retain_watchers(&mut self, db: u32, key: &[u8], keep: impl FnMut(&mut Watcher) -> bool) {
        let Some(keys) = self.dbs.get_mut(&db) else {
            return;
        };
        if let Some(watchers) = keys.get_mut(key) {
            watchers.retain_mut(keep);
            if watchers.is_empty() {
                keys.remove(key);
                self.keys -= 1;
            }
        }
    }

    /// Notifies the watchers in a flushed or swapped database. `change` returns a key's old and new
    /// state.
    pub(crate) fn touch_db(&mut self, db: u32, change: impl Fn(&[u8]) -> (State, State)) {
        self.retain(|watched_db, key, watcher| {
            if watched_db != db {
                return true;
            }
            let (before, after) = change(key);
            watcher.observe(before, after)
        });
    }

    /// Triggers the watches on the keys that `is_lost` selects, whether or not those exist.
    pub(crate) fn touch_lost(&mut self, is_lost: impl Fn(&[u8]) -> bool) {
        self.retain(|_, key, watcher| {
            !is_lost(key) || watcher.observe(State::Present, State::Present)
        });
    }

    fn retain(&mut self, mut keep: impl FnMut(u32, &[u8], &mut Watcher) -> bool) {
        self.keys = 0;
        self.dbs.retain(|&db, keys| {
            keys.retain(|key, watchers| {
                watchers.retain_mut(|w| keep(db, key, w));
                !watchers.is_empty()
            });
            self.keys += keys.len();
            !keys.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_flag(flag: &Arc<AtomicBool>) -> bool {
        flag.swap(false, Relaxed)
    }

    #[test]
    fn a_change_raises_the_flag_of_its_key_alone() {
        let a = Arc::default();
        let b = Arc::default();
        let mut watches = Watches::default();
        watches.add(0, b"a", false, &a);
        watches.add(0, b"b", false, &b);
        watches.touch(1, b"a", State::Present);
        assert!(!take_flag(&a));
        watches.touch(0, b"a", State::Absent);
        assert!(take_flag(&a) && !take_flag(&b));
        watches.touch(0, b"a", State::Present);
        assert!(!take_flag(&a), "one change is enough");
    }

    #[test]
    fn watches_are_per_key_and_session() {
        let a = Arc::default();
        let b = Arc::default();
        let mut watches = Watches::default();
        watches.add(0, b"k", false, &a);
        assert!(watches.has(0, b"k", &a) && !watches.has(0, b"k", &b));
        assert!(!watches.has(1, b"k", &a) && !watches.has(0, b"other", &a));
    }

    #[test]
    fn deleting_an_already_expired_key_is_not_a_change() {
        let flag = Arc::default();
        let mut watches = Watches::default();
        watches.add(0, b"k", true, &flag);
        watches.touch(0, b"k", State::Absent);
        assert!(!take_flag(&flag));
        watches.touch(0, b"k", State::Present);
        assert!(take_flag(&flag));
    }

    #[test]
    fn a_whole_database() {
        use State::{Absent, Expired, Present};
        for (expired, before, after, dirty) in [
            (false, Present, Absent, true),
            (false, Absent, Absent, false),
            (false, Absent, Present, true),
            (false, Absent, Expired, false),
            (true, Expired, Absent, false),
            (true, Expired, Expired, false),
            (true, Expired, Present, true),
        ] {
            let flag = Arc::default();
            let mut watches = Watches::default();
            watches.add(3, b"k", expired, &flag);
            watches.touch_db(2, |_| (Present, Absent));
            assert!(!take_flag(&flag), "another database");
            watches.touch_db(3, |_| (before, after));
            assert_eq!(take_flag(&flag), dirty, "{expired} {before:?} {after:?}");
        }
    }

    #[test]
    fn watchers_of_closed_sessions_are_swept() {
        let mut watches = Watches::default();
        for i in 0..10 * SWEEP_MIN {
            watches.add(0, &i.to_le_bytes(), false, &Arc::default());
        }
        assert!(watches.keys <= SWEEP_MIN, "{}", watches.keys);
        for byte in 0..10 {
            watches.add(0, &vec![byte; SWEEP_BYTES_MIN], false, &Arc::default());
        }
        assert!(watches.keys <= 2, "{}", watches.keys);
    }
}
