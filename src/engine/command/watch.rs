//! The keys that sessions watch, and which changes abort a transaction. The rules are Redis's.
//!
//! A key that had already expired when it was watched counts as absent: deleting it is not a
//! change, but any later write is. A flush or swap changes only the keys that exist before or after
//! it. Likewise a hash field changes its key by expiring, unless it had expired before the watch.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use hashbrown::HashMap;

/// Watched keys at which the marks of sessions that are gone are first swept away.
const SWEEP_MIN: usize = 1024;

/// The same in bytes of keys: a few long ones weigh as much as many short ones.
const SWEEP_BYTES_MIN: usize = 1024 * 1024;

/// What is at a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Absent,
    /// It expired and was not deleted yet.
    Expired,
    Present,
}

/// A session's mark that something it watches has changed.
struct Watcher {
    dirty: Weak<AtomicBool>,
    /// The key is there, but had expired already when the session watched it.
    expired: bool,
    /// Hash fields that expire up to this time were already gone when the watch began.
    since: u64,
}

impl Watcher {
    /// Notes what became of the key; says whether the watcher is still to be kept.
    fn saw(&mut self, before: State, after: State) -> bool {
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
    /// Bytes of the keys that the last sweep kept, and of those added since.
    kept_bytes: usize,
    added_bytes: usize,
}

impl Watches {
    /// A session watches a key: its flag is raised when the key changes. `expired`: the key is there
    /// but its time has passed.
    pub fn add(&mut self, db: u32, key: &[u8], expired: bool, dirty: &Arc<AtomicBool>) {
        self.add_since(db, key, expired, 0, dirty);
    }

    /// The same for a session to which hash fields that expire up to `since` are already gone.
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
            (self.kept_bytes, self.added_bytes) = (kept.map(|key| key.len()).sum(), 0);
            self.sweep_at = SWEEP_MIN.max(2 * self.keys);
        }
        let watchers = self.dbs.entry(db).or_default().entry(key.into());
        let watchers = match watchers {
            hashbrown::hash_map::Entry::Occupied(there) => there.into_mut(),
            hashbrown::hash_map::Entry::Vacant(free) => {
                self.keys += 1;
                self.added_bytes += key.len();
                free.insert(Vec::new())
            }
        };
        watchers.retain(|w| w.dirty.strong_count() > 0);
        watchers.push(Watcher {
            dirty: Arc::downgrade(dirty),
            expired,
            since,
        });
    }

    /// Whether a session watches a key, and no change was seen since.
    pub fn has(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> bool {
        self.own(db, key, dirty).is_some()
    }

    /// Whether a session's key counts as expired already when its watch began: its time then is no change.
    pub fn counts_expired(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> bool {
        self.own(db, key, dirty).is_some_and(|w| w.expired)
    }

    /// The time up to which hash fields had expired when a session's watch began.
    pub(crate) fn since(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> u64 {
        self.own(db, key, dirty).map_or(0, |w| w.since)
    }

    fn own(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> Option<&Watcher> {
        let mut watchers = self.dbs.get(&db)?.get(key)?.iter();
        watchers.find(|w| std::ptr::eq(w.dirty.as_ptr(), Arc::as_ptr(dirty)))
    }

    /// Nothing is watched.
    pub fn is_empty(&self) -> bool {
        self.keys == 0
    }

    /// A key changed; `after` is what it is now.
    pub fn touch(&mut self, db: u32, key: &[u8], after: State) {
        self.retain_of(db, key, |w| w.saw(State::Present, after));
    }

    /// Expired fields of a hash were deleted; `latest` is the latest of their expiry times.
    pub(crate) fn fields_expired(&mut self, db: u32, key: &[u8], latest: u64) {
        self.retain_of(db, key, |w| {
            latest <= w.since || w.saw(State::Present, State::Present)
        });
    }

    fn retain_of(&mut self, db: u32, key: &[u8], keep: impl FnMut(&mut Watcher) -> bool) {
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

    /// A database changed as a whole: `change` says what a key of it was and what it is now.
    pub fn touch_db(&mut self, db: u32, change: impl Fn(&[u8]) -> (State, State)) {
        self.retain(|at, key, watcher| {
            let (before, after) = if at == db {
                change(key)
            } else {
                return true;
            };
            watcher.saw(before, after)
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

    fn raised(flag: &Arc<AtomicBool>) -> bool {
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
        assert!(!raised(&a));
        watches.touch(0, b"a", State::Absent);
        assert!(raised(&a) && !raised(&b));
        watches.touch(0, b"a", State::Present);
        assert!(!raised(&a), "one change is enough");
    }

    #[test]
    fn a_key_knows_who_watches_it() {
        let a = Arc::default();
        let b = Arc::default();
        let mut watches = Watches::default();
        watches.add(0, b"k", false, &a);
        assert!(watches.has(0, b"k", &a) && !watches.has(0, b"k", &b));
        assert!(!watches.has(1, b"k", &a) && !watches.has(0, b"other", &a));
    }

    #[test]
    fn deleting_what_had_expired_is_no_change() {
        let flag = Arc::default();
        let mut watches = Watches::default();
        watches.add(0, b"k", true, &flag);
        watches.touch(0, b"k", State::Absent);
        assert!(!raised(&flag));
        watches.touch(0, b"k", State::Present);
        assert!(raised(&flag));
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
            assert!(!raised(&flag), "another database");
            watches.touch_db(3, |_| (before, after));
            assert_eq!(raised(&flag), dirty, "{expired} {before:?} {after:?}");
        }
    }

    #[test]
    fn marks_of_sessions_that_are_gone_do_not_pile_up() {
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
