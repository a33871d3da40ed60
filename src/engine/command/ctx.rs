//! A command's view of the data set, and its only way to change it.
//!
//! Every key lookup goes through here. A lookup deletes the key if it has expired (by a mutation,
//! on the primary), records the access for eviction, and raises the batch number that the reply
//! must wait for. `fields` does the same for the fields of a hash.

mod budget;
mod fields;

use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::SmallRng;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::types::{Hash, List, Set, Str, Stream, ZSet};
use pontoon_keyspace::{Entry, KeyRef, Keys, Keyspace, Position, Value, evict};

use super::acl::User;
use super::batch::{Event, PendingBatch};
use super::propagate::Record;
use super::settings::notify;
use super::{Block, Blocking, CommandError, Settings, Tracking, UncommittedKeys};
use crate::limits::{EFFECTS_LEN_MAX, EXPIRE_FIELDS_PER_LOOKUP_MAX};

pub use super::watch::{State, Watches};

/// Counters of INFO that commands move.
#[derive(Debug, Default, Clone)]
pub struct Stats {
    pub hits: u64,
    pub misses: u64,
    pub expired: u64,
    pub evicted: u64,
    /// Payloads of RESTORE that sanitize-dump-payload has checked.
    pub sanitized: u64,
}

/// The world of one command.
pub struct Ctx<'a> {
    pub ks: &'a mut Keyspace,
    pub turn: &'a mut PendingBatch,
    pub gate: &'a mut UncommittedKeys,
    pub watches: &'a mut Watches,
    /// Keys that clients may have cached.
    pub tracking: &'a mut Tracking,
    /// What the replication stream is told.
    pub record: &'a mut Record,
    /// Clients that wait for a key.
    pub blocking: &'a mut Blocking,
    pub settings: &'a Settings,
    pub stats: &'a mut Stats,
    pub rng: &'a mut SmallRng,
    /// The selected database.
    pub db: u32,
    /// Service time, milliseconds since 1970: the only clock that a command may use.
    pub now: u64,
    /// At a standby nothing is changed: expired keys are merely not seen.
    pub standby: bool,
    /// Whose command this is; 0: nobody's.
    pub client: u64,
    /// CLIENT NO-TOUCH: accesses are not noted.
    pub no_touch: bool,
    /// Whose command this is, where something is denied to that user; `None`: it may do everything.
    pub user: Option<Arc<User>>,
    /// It comes from the Redis that the service follows: a key is there until that one has deleted it.
    pub source: bool,
    /// A script calls the command: what it replies must not depend on how a set lies in memory.
    pub script: bool,
    /// The current mutation deletes an expired key or field.
    pub expires: bool,
    /// The batch that the reply waits for; 0: none.
    pub wait: u64,
    /// What the command, which then has written no reply, waits for.
    pub block: Option<Block>,
    /// The key that this command deleted last, where anybody wants to know of new keys.
    pub deleted: Option<(u32, Box<[u8]>)>,
}

/// Who is told that a key changed.
struct Told {
    watchers: bool,
    waiters: bool,
}

impl Told {
    const ALL: Told = Told {
        watchers: true,
        waiters: true,
    };
    const NOBODY: Told = Told {
        watchers: false,
        waiters: false,
    };

    /// What groups of a stream know is no change of the key to those who watch it; and those who wait for
    /// entries are told only of what may serve them: what they do when run anew changes their group.
    fn of(m: &Mutation<'_>) -> Told {
        use Mutation::*;
        let (watchers, waiters) = match m {
            StreamSet { .. }
            | StreamGroup { .. }
            | StreamConsumer { .. }
            | StreamConsumerDel { .. }
            | StreamPending { .. }
            | StreamAck { .. } => (false, false),
            StreamGroupDel { .. } | StreamNack { .. } => (false, true),
            Expire { .. } | HashExpire { .. } | StreamDel { .. } | StreamTrim { .. } => {
                (true, false)
            }
            _ => (true, true),
        };
        Told { watchers, waiters }
    }
}

impl Ctx<'_> {
    /// Applies a mutation: the only way to change data. Fails, with nothing changed, where the
    /// mutation does not fit the data (a bug in the command).
    pub fn apply(&mut self, m: Mutation<'_>) -> Result<(), CommandError> {
        if self.standby {
            return Err(CommandError::READONLY);
        }
        if m.since() > self.ks.system.vocabulary() {
            self.turn.mutations.version_refused = true;
            return Err(CommandError::vocabulary(m.since(), &self.settings.known));
        }
        if self.turn.effects.weight() > EFFECTS_LEN_MAX {
            // What has been done so far is taken back where the command ends.
            return Err(CommandError::TOO_MUCH);
        }
        self.afford(&m)?;
        self.turn.effects.access = evict::fresh(self.now, &self.settings.eviction);
        evict::set_time(self.ks, self.now);
        self.before(&m);
        let created = self.creates(&m);
        self.ks
            .apply(&m, &mut self.turn.effects)
            .map_err(|e| CommandError::text(format!("ERR internal error: {e}")))?;
        self.turn.mutations.push(&m);
        self.turn.count += 1;
        self.wait = self.turn.batch;
        match m {
            Mutation::FlushDb { db } => self.wrote_db(db),
            Mutation::SwapDb { a, b } => {
                self.wrote_db(a);
                self.wrote_db(b);
            }
            Mutation::Rename { db, key, to_db, to } => {
                self.wrote(db, key, Told::ALL);
                self.wrote(to_db, to, Told::ALL);
            }
            Mutation::Copy { to_db, to, .. } => self.wrote(to_db, to, Told::ALL),
            // `expire_fields` tells only the watchers for whom this is a change.
            Mutation::HashDel { db, key, .. } if self.expires => self.wrote(db, key, Told::NOBODY),
            // No reply is formed from these: they change with each change of the source.
            Mutation::SystemPut { table, .. } | Mutation::SystemDel { table, .. }
                if table == Table::Source as u8 => {}
            Mutation::SystemPut { .. } | Mutation::SystemDel { .. } => {
                self.gate.wrote_system(self.turn.batch);
            }
            _ => {
                if let Some((db, key)) = m.key() {
                    self.wrote(db, key, Told::of(&m));
                }
            }
        }
        if let Some((db, key)) = created {
            self.notify_in(notify::NEW, "new", db, key);
        }
        Ok(())
    }

    /// Fails unless cluster version `version` is in force. A command that needs a newer kind of
    /// mutation calls this before its first change.
    pub fn require_cluster_version(&mut self, version: u32) -> Result<(), CommandError> {
        if version > self.ks.system.vocabulary() {
            return Err(CommandError::vocabulary(version, &self.settings.known));
        }
        Ok(())
    }

    /// Sends Redis replicas the command's mutations, as plain commands, in place of the command.
    pub fn propagate_changes(&mut self) {
        self.record.replace_by_changes();
    }

    /// Sends Redis replicas `words` in place of the command. Each call adds one command, after
    /// those of [`Ctx::propagate_changes`].
    pub fn propagate_as(&mut self, words: &[&[u8]]) {
        self.record.replace_by(self.db, words);
    }

    /// The last two mutations were one change: something was moved.
    pub fn moved(&mut self) {
        self.turn.count -= 1;
    }

    /// What must be looked at before a mutation is applied: which watched keys a change of whole
    /// databases reaches.
    fn before(&mut self, m: &Mutation<'_>) {
        let ks = &*self.ks;
        let now = self.now;
        let source = self.source;
        let state = |db, key: &[u8]| match ks.key(db, key) {
            None => State::Absent,
            Some(entry) if entry.expired(now) && !source => State::Expired,
            Some(_) => State::Present,
        };
        match *m {
            _ if self.watches.is_empty() => {}
            Mutation::FlushDb { db } => {
                self.watches
                    .touch_db(db, |key| (state(db, key), State::Absent));
            }
            Mutation::SwapDb { a, b } => {
                for (db, other) in [(a, b), (b, a)] {
                    self.watches
                        .touch_db(db, |key| (state(db, key), state(other, key)));
                }
            }
            _ => {}
        }
    }

    /// The key that a mutation makes where there was none, if anybody wants to know.
    fn creates<'m>(&mut self, m: &Mutation<'m>) -> Option<(u32, &'m [u8])> {
        if self.settings.notify & notify::NEW == 0 {
            return None;
        }
        let (db, key) = match *m {
            Mutation::Del { db, key } => {
                self.deleted = Some((db, key.into()));
                return None;
            }
            Mutation::Rename { to_db, to, .. } | Mutation::Copy { to_db, to, .. } => {
                return Some((to_db, to));
            }
            _ => m.key()?,
        };
        // A value that is replaced as a whole is deleted first: its key is not new.
        if matches!(&self.deleted, Some((d, k)) if *d == db && **k == *key) {
            return None;
        }
        self.ks.key(db, key).is_none().then_some((db, key))
    }

    fn wrote(&mut self, db: u32, key: &[u8], told: Told) {
        self.gate
            .wrote(db, self.ks.hash_of(db, key), self.turn.batch);
        if told.watchers {
            self.tell_watchers(db, key);
        }
        if told.waiters {
            self.blocking.touch(db, key);
        }
    }

    fn wrote_db(&mut self, db: u32) {
        self.gate.wrote_db(db, self.turn.batch);
        self.tracking.touch_all();
        self.blocking.touch_db(db);
    }

    /// A key counts as changed for those who watch it. [`Ctx::apply`] does this; a command calls it
    /// where Redis counts a change though the data stay as they were.
    pub fn touched(&mut self, db: u32, key: &[u8]) {
        self.record.touched();
        self.tell_watchers(db, key);
    }

    fn tell_watchers(&mut self, db: u32, key: &[u8]) {
        let sender = if self.script || self.expires {
            0
        } else {
            self.client
        };
        self.tracking.touch(key, self.client, sender);
        if !self.watches.is_empty() {
            let after = match self.ks.key(db, key) {
                Some(_) => State::Present,
                None => State::Absent,
            };
            self.watches.touch(db, key, after);
        }
    }

    /// The command found nothing and waits; it has written no reply and must return at once.
    pub fn block(&mut self, block: Block) {
        self.block = Some(block);
    }

    // ---- looking ---------------------------------------------------------------------------------

    /// Whether a key that expires then is gone for this command; 0: it never expires.
    pub fn is_past(&self, expire_at: u64) -> bool {
        self.ks.is_past(expire_at, self.now) && !self.source
    }

    /// Whether a key is gone for this command: it has expired, or all its fields have.
    #[inline]
    pub fn is_gone(&self, entry: &Entry) -> bool {
        self.has_expired(KeyRef::Entry(entry))
    }

    #[inline]
    pub(crate) fn has_expired(&self, key: KeyRef<'_>) -> bool {
        key.expired(self.now) && !self.source && !self.ks.imports(self.now)
    }

    /// Prepares a look at a key: deletes it if it has expired, and makes the reply wait for what
    /// changed it. After this, `ks.entry` of several keys may be held at once ([`Ctx::peek`]).
    pub fn prepare(&mut self, db: u32, key: &[u8]) {
        let hash = self.ks.seed.hash(key);
        self.wait = self.wait.max(self.gate.key(db, hash));
        self.ks.drop_unpacked();
        let position = self.ks.position(db, hash, key);
        if position.is_some_and(|at| has_due(self.ks.key_at(db, at), self.now)) {
            self.delete_due(db, key);
        }
    }

    /// Deletes an expired key, or some expired fields of a hash, unless deletion is suspended.
    ///
    /// The deletion also makes the reply wait for a batch that carries the current time. A later
    /// primary's clock starts from there, so what the reply treats as expired never returns.
    #[cold]
    fn delete_due(&mut self, db: u32, key: &[u8]) {
        let held = self.now < self.settings.paused_until;
        if self.standby || held || self.settings.follows {
            return;
        }
        let stored = self.ks.key(db, key);
        if stored.is_some_and(|key| self.is_past(key.expire_at())) {
            self.expire_now(db, key);
        } else {
            self.expire_due_fields(db, key, EXPIRE_FIELDS_PER_LOOKUP_MAX);
        }
    }

    /// Deletes a key because its time has come.
    pub fn expire_now(&mut self, db: u32, key: &[u8]) {
        self.expires = true;
        let gone = self.apply(Mutation::Del { db, key }).is_ok();
        self.expires = false;
        if gone {
            // What is written there next is a new key.
            self.deleted = None;
            self.stats.expired += 1;
            if self.record.on {
                let unlink = self.settings.is_on("lazyfree-lazy-expire");
                self.record.deleted(db, key, unlink, true);
            }
            self.notify_in(notify::EXPIRED, "expired", db, key);
        }
    }

    /// The entry of a prepared key, without noting an access; `None` where absent or expired.
    pub fn peek(&self, db: u32, key: &[u8]) -> Option<&Entry> {
        let entry = self.ks.entry(db, key);
        entry.filter(|e| !self.is_gone(e))
    }

    /// Looks at a key for reading: counts a hit or a miss and notes the access.
    pub fn lookup(&mut self, key: &[u8]) -> Option<&Entry> {
        let place = self.look_and_count(key)?;
        Some(self.ks.unpack(self.db, place))
    }

    #[inline]
    fn look_and_count(&mut self, key: &[u8]) -> Option<Position> {
        let place = self.look(key);
        evict::record_read(self.ks, self.db, key, place.is_some(), self.now);
        if place.is_some() {
            self.stats.hits += 1;
        } else {
            self.stats.misses += 1;
            self.notify(notify::KEY_MISS, "keymiss", key);
        }
        place
    }

    /// Looks at a key for writing: notes the access, counts neither hit nor miss.
    pub fn lookup_write(&mut self, key: &[u8]) -> Option<&Entry> {
        let place = self.look(key)?;
        Some(self.ks.unpack(self.db, place))
    }

    /// Looks at a key for reading without noting an access (EXISTS, TYPE, TTL).
    pub fn lookup_untouched(&mut self, key: &[u8]) -> Option<&Entry> {
        let place = self.look_untouched(key)?;
        Some(self.ks.unpack(self.db, place))
    }

    fn look_untouched(&mut self, key: &[u8]) -> Option<Position> {
        let no_touch = std::mem::replace(&mut self.no_touch, true);
        let place = self.look_and_count(key);
        self.no_touch = no_touch;
        place
    }

    /// Like [`Ctx::lookup`], without unpacking a record. The next three follow the same pattern.
    #[inline]
    pub(crate) fn find(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        let place = self.look_and_count(key)?;
        Some(self.ks.key_at(self.db, place))
    }

    #[inline]
    pub(crate) fn find_write(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        let place = self.look(key)?;
        Some(self.ks.key_at(self.db, place))
    }

    pub(crate) fn find_untouched(&mut self, key: &[u8]) -> Option<KeyRef<'_>> {
        let place = self.look_untouched(key)?;
        Some(self.ks.key_at(self.db, place))
    }

    pub(crate) fn peek_key(&self, db: u32, key: &[u8]) -> Option<KeyRef<'_>> {
        self.ks.key(db, key).filter(|key| !self.has_expired(*key))
    }

    /// Where the entry of a key is that is there for this command.
    fn look(&mut self, key: &[u8]) -> Option<Position> {
        self.ks.drop_unpacked();
        let (hash, place) = self.ks.seek(self.db, key);
        self.wait = self.wait.max(self.gate.key(self.db, hash));

        let mut place = place?;
        let stored = self.ks.key_at(self.db, place);
        let mut access = stored.access();
        if has_due(stored, self.now) {
            self.delete_due(self.db, key);
            self.peek_key(self.db, key)?;
            place = self.ks.position(self.db, hash, key)?;
        }

        if !self.no_touch && !self.standby {
            let id = (self.db, hash);
            let eviction = &self.settings.eviction;
            access = evict::record_use(self.ks, id, access, self.now, eviction, self.rng);
            self.ks.set_access(self.db, place, access);
        }
        Some(place)
    }

    /// The reply depends on whole databases (SCAN, KEYS, DBSIZE, RANDOMKEY).
    pub fn look_at_all(&mut self) {
        self.wait = self.wait.max(self.gate.all());
    }

    /// The string of a key, for reading. Fails where the key has another type.
    pub fn string(&mut self, key: &[u8]) -> Result<Option<&Str>, CommandError> {
        typed(self.lookup(key), Value::as_str)
    }

    /// The stored hash, which can include expired fields; [`Ctx::live_hash`] hides them.
    pub fn hash(&mut self, key: &[u8]) -> Result<Option<&Hash>, CommandError> {
        typed(self.lookup(key), as_hash)
    }

    pub fn set(&mut self, key: &[u8]) -> Result<Option<&Set>, CommandError> {
        typed(self.lookup(key), as_set)
    }

    pub fn zset(&mut self, key: &[u8]) -> Result<Option<&ZSet>, CommandError> {
        typed(self.lookup(key), as_zset)
    }

    pub fn list(&mut self, key: &[u8]) -> Result<Option<&List>, CommandError> {
        typed(self.lookup(key), as_list)
    }

    pub fn stream(&mut self, key: &[u8]) -> Result<Option<&Stream>, CommandError> {
        typed(self.lookup(key), as_stream)
    }

    /// The string of a key, for writing (no hit or miss is counted). Likewise the ones below.
    pub fn string_write(&mut self, key: &[u8]) -> Result<Option<&Str>, CommandError> {
        typed(self.lookup_write(key), Value::as_str)
    }

    pub fn hash_write(&mut self, key: &[u8]) -> Result<Option<&Hash>, CommandError> {
        typed(self.lookup_write(key), as_hash)
    }

    pub fn set_write(&mut self, key: &[u8]) -> Result<Option<&Set>, CommandError> {
        typed(self.lookup_write(key), as_set)
    }

    pub fn zset_write(&mut self, key: &[u8]) -> Result<Option<&ZSet>, CommandError> {
        typed(self.lookup_write(key), as_zset)
    }

    pub fn list_write(&mut self, key: &[u8]) -> Result<Option<&List>, CommandError> {
        typed(self.lookup_write(key), as_list)
    }

    pub fn stream_write(&mut self, key: &[u8]) -> Result<Option<&Stream>, CommandError> {
        typed(self.lookup_write(key), as_stream)
    }

    /// The set of a key that was looked at already; for holding several at once.
    pub fn peek_set(&self, key: &[u8]) -> Result<Option<&Set>, CommandError> {
        typed(self.peek(self.db, key), as_set)
    }

    /// The sorted set of a key that was looked at already; for holding several at once.
    pub fn peek_zset(&self, key: &[u8]) -> Result<Option<&ZSet>, CommandError> {
        typed(self.peek(self.db, key), as_zset)
    }

    /// The stream of a key that was looked at already.
    pub fn peek_stream(&self, key: &[u8]) -> Result<Option<&Stream>, CommandError> {
        typed(self.peek(self.db, key), as_stream)
    }

    // ---- common changes --------------------------------------------------------------------------

    /// Sets a string; `expire_at` 0: it never expires.
    pub fn set_string(
        &mut self,
        key: &[u8],
        value: &[u8],
        expire_at: u64,
    ) -> Result<(), CommandError> {
        self.apply(Mutation::StrSet {
            db: self.db,
            key,
            value,
            expire_at,
        })
    }

    /// Writes bytes into a string from `offset` on; it grows, zero-filled, where it is shorter or
    /// absent. Its expiry stays. The caller has checked its type and length.
    pub fn set_range(
        &mut self,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), CommandError> {
        self.apply(Mutation::StrRange {
            db: self.db,
            key,
            offset: offset as u64,
            bytes,
        })
    }

    /// Deletes a key where it is present; says whether it was. Makes no notification.
    pub fn delete(&mut self, key: &[u8]) -> Result<bool, CommandError> {
        if self.look(key).is_none() {
            return Ok(false);
        }
        self.apply(Mutation::Del { db: self.db, key })?;
        Ok(true)
    }

    /// A keyspace notification about a key of the selected database, released at commit.
    pub fn notify(&mut self, class: u32, event: &'static str, key: &[u8]) {
        self.notify_in(class, event, self.db, key);
    }

    /// A keyspace notification about a key of some database.
    pub fn notify_in(&mut self, class: u32, event: &'static str, db: u32, key: &[u8]) {
        let wanted = self.settings.notify;
        if wanted & class != 0
            && wanted & (notify::KEYSPACE | notify::KEYEVENT) != 0
            && !self.standby
        {
            self.turn.events.push(Event::Keyspace {
                class,
                event,
                db,
                key: Bytes::copy_from_slice(key),
            });
        }
    }
}

/// Whether the time of a key, or of one of its fields, has come.
#[inline]
fn has_due(key: KeyRef<'_>, now: u64) -> bool {
    (1..=now).contains(&key.expire_at()) || key.earliest_field_expiry().is_some_and(|at| at <= now)
}

fn typed<'a, T>(
    entry: Option<&'a Entry>,
    get: impl Fn(&'a Value) -> Option<&'a T>,
) -> Result<Option<&'a T>, CommandError> {
    entry
        .map(|e| get(&e.value).ok_or(CommandError::WRONG_TYPE))
        .transpose()
}

/// The hash in a value. Likewise the ones below.
pub fn as_hash(value: &Value) -> Option<&Hash> {
    if let Value::Hash(c) = value {
        Some(&c.data)
    } else {
        None
    }
}

pub fn as_set(value: &Value) -> Option<&Set> {
    if let Value::Set(c) = value {
        Some(&c.data)
    } else {
        None
    }
}

pub fn as_zset(value: &Value) -> Option<&ZSet> {
    if let Value::ZSet(c) = value {
        Some(&c.data)
    } else {
        None
    }
}

pub fn as_list(value: &Value) -> Option<&List> {
    if let Value::List(c) = value {
        Some(&c.data)
    } else {
        None
    }
}

pub fn as_stream(value: &Value) -> Option<&Stream> {
    if let Value::Stream(c) = value {
        Some(&c.data)
    } else {
        None
    }
}
