//! Applies a command's mutations, adds them to the pending batch, and notifies the clients that watch,
//! cache or wait for their keys.
//!
//! Invariant: a mutation that is refused has changed nothing.

use std::convert::Infallible;

use pontoon_keyspace::locks::Locks;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::shard::has_protected_keys;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::TABLES as TRANSACTION_TABLES;
use pontoon_keyspace::whole::{self, InstallError, NewKeys};
use pontoon_keyspace::{Diverged, Entry, ValueRef, evict, rdb};

use super::{Ctx, State, payload_len};
use crate::command::CommandError;
use crate::command::generic::build;
use crate::command::settings::notify;
use crate::limits::EFFECTS_LEN_MAX;

/// A run of mutations ends once they may have taken this many bytes, so that the memory budget is
/// checked again. Each counts as its elements and [`ELEMENT_COST`].
const RUN_COST_MAX: usize = 128 * 1024;
const ELEMENT_COST: usize = 128;

const REPLICATION_TABLES: [u8; 3] = [
    Table::Source as u8,
    Table::Pairing as u8,
    Table::Following as u8,
];

/// The clients to notify of a change: `watchers` (WATCH and client tracking) and blocked `waiters`.
struct Audience {
    watchers: bool,
    waiters: bool,
}

impl Audience {
    const ALL: Audience = Audience {
        watchers: true,
        waiters: true,
    };
    const NONE: Audience = Audience {
        watchers: false,
        waiters: false,
    };

    /// Returns the kinds of client to notify of `mutation`. Changes to stream consumer groups do
    /// not affect WATCH or client tracking. Blocked clients are woken only by changes that could
    /// unblock them; otherwise a rerun of XREADGROUP, which changes its group, would wake them
    /// again.
    fn of(mutation: &Mutation<'_>) -> Audience {
        use Mutation::*;
        let (watchers, waiters) = match mutation {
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
        Audience { watchers, waiters }
    }
}

impl Ctx<'_> {
    /// Applies a mutation. A failed mutation changes nothing.
    pub fn mutate(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        self.check_allowed(&mutation)?;
        self.check_budget(&mutation)?;
        self.mutate_unchecked(mutation)
    }

    /// Like [`Ctx::mutate`], for a change that cannot be refused, such as a source region's.
    #[inline(always)]
    pub(crate) fn mutate_unchecked(&mut self, mutation: Mutation<'_>) -> Result<(), CommandError> {
        let created = self.before_change(&mutation);
        let applied = self.ks.mutate(&mutation, &mut self.turn.effects);
        applied.map_err(internal_error)?;
        self.turn.log(&mutation);
        self.after_change(&mutation, created);
        Ok(())
    }

    /// Changes several elements of a key that has been looked up, faster than one by one.
    ///
    /// For each item, `decide` sees the collection as it is then, and returns the mutation to
    /// apply, if any. All must be of one kind, which [`Mutation::changes_one_element`].
    pub(crate) fn mutate_elements<'m, T>(
        &mut self,
        key: &[u8],
        items: impl IntoIterator<Item = T>,
        mut decide: impl FnMut(Option<ValueRef<'_>>, T) -> Option<Mutation<'m>>,
    ) -> Result<(), CommandError> {
        let mut items = items.into_iter();
        self.mutate_in_runs(key, &mut |value| items.find_map(|item| decide(value, item)))
    }

    fn mutate_in_runs<'m>(
        &mut self,
        key: &[u8],
        next: &mut dyn FnMut(Option<ValueRef<'_>>) -> Option<Mutation<'m>>,
    ) -> Result<(), CommandError> {
        let mut upcoming = next(self.peek_entry(self.db, key).map(Entry::value));
        while let Some(first) = upcoming.take() {
            self.check_allowed(&first)?;
            self.check_budget(&first)?;
            let created = self.before_change(&first);

            let turn = &mut *self.turn;
            let mut applied = first;
            let mut cost = 0;
            let rest = &mut |value: ValueRef<'_>| {
                applied.append_to(&mut turn.mutations);
                turn.count += 1;

                applied = next(Some(value))?;
                cost += 3 * payload_len(&applied) + ELEMENT_COST;
                if cost > RUN_COST_MAX {
                    upcoming = Some(applied);
                    return None;
                }
                Some(applied)
            };
            let result = self.ks.mutate_run(&first, rest, &mut turn.effects);

            self.after_change(&first, created);
            result.map_err(internal_error)?;
        }
        Ok(())
    }

    /// Gives a key a value that was built with the keyspace's limits. Unless the value is a string,
    /// the key must not exist. `expire_at` and the times in the value are in cluster time.
    pub fn put_value(
        &mut self,
        key: &[u8],
        value: rdb::Value,
        expire_at: u64,
    ) -> Result<(), CommandError> {
        let db = self.db;
        let offset = self.clock_offset();
        let is_string = matches!(value, rdb::Value::Str(_));
        // A string gets its expiry time in the same mutation as its value.
        if !whole::can_put(value.view()) || is_string && expire_at != 0 {
            return build((db, key), value.view(), expire_at, &mut |mutation| {
                self.mutate(offset.mutation_to_internal(mutation))
            });
        }

        debug_assert!(is_string || self.ks.key(db, key).is_none());
        let stand_in = whole::stand_in(db, key);
        self.check_allowed(&stand_in)?;
        self.check_budget_for_value(&stand_in, value.view())?;
        let created = self.before_change(&stand_in);

        let log_len = self.turn.mutations.len();
        let Ok(()) = build((db, key), value.view(), 0, &mut |mutation| {
            self.turn.log(&mutation);
            Ok::<(), Infallible>(())
        });
        if let Err(error) = self.ks.put_value((db, key), value, &mut self.turn.effects) {
            self.turn.mutations.truncate(log_len);
            return Err(internal_error(error));
        }
        self.after_change(&stand_in, created);

        match offset.to_internal(expire_at) {
            0 => Ok(()),
            at => self.mutate(Mutation::Expire { db, key, at }),
        }
    }

    /// Replaces a key of any type with the result of a command, and raises the notification `event`
    /// of `class`. If the result is empty, deletes the key instead.
    pub(crate) fn store_result(
        &mut self,
        key: &[u8],
        result: rdb::Value,
        (class, event): (u32, &'static str),
    ) -> Result<(), CommandError> {
        let replaced = self.delete(key)?;
        if !result.is_empty() {
            self.put_value(key, result, 0)?;
            self.notify(class, event, key);
        } else if replaced {
            self.notify(notify::GENERIC, "del", key);
        }
        Ok(())
    }

    /// Fills an empty database without mutations. The caller must have the pending batch proposed.
    ///
    /// # Errors
    /// See [`NewKeys::install`].
    pub fn install(&mut self, keys: NewKeys) -> Result<(), InstallError> {
        let db = keys.db();
        keys.install(self.ks)?;
        self.turn.count += self.ks.db_size(db).keys as u64;

        let state = |key: &[u8]| {
            self.ks
                .key(db, key)
                .map_or(State::Absent, |_| State::Present)
        };
        self.watches.touch_db(db, |key| (State::Absent, state(key)));
        self.record_db_write(db);
        Ok(())
    }

    #[inline]
    fn check_allowed(&mut self, mutation: &Mutation<'_>) -> Result<(), CommandError> {
        if self.standby {
            return Err(CommandError::READONLY);
        }
        if mutation.min_version() > self.ks.system.cluster_version() {
            self.turn.mutations.version_refused = true;
            return Err(CommandError::vocabulary(
                mutation.min_version(),
                &self.settings.known,
            ));
        }
        if self.turn.effects.weight() > EFFECTS_LEN_MAX {
            // The caller rolls back the command's earlier mutations.
            return Err(CommandError::TOO_MUCH);
        }

        if has_protected_keys(self.ks) && !Locks::of(self.ks).is_tentative {
            crate::shard::check_change(self, mutation)?;
        }
        Ok(())
    }

    /// Returns the key that needs a `new` notification afterwards.
    #[inline(always)]
    fn before_change<'m>(&mut self, mutation: &Mutation<'m>) -> Option<(u32, &'m [u8])> {
        self.turn.effects.access = evict::initial_access(self.now, &self.settings.eviction);
        evict::set_time(self.ks, self.now);
        self.touch_watched_databases(mutation);
        self.created_key(mutation)
    }

    #[inline(always)]
    fn after_change(&mut self, mutation: &Mutation<'_>, created: Option<(u32, &[u8])>) {
        if !Locks::of(self.ks).is_tentative {
            self.wait = self.turn.batch;
            self.record_change(mutation);
        }
        if let Some((db, key)) = created {
            self.notify_in(notify::NEW, "new", db, key);
        }
    }

    #[inline]
    fn record_change(&mut self, mutation: &Mutation<'_>) {
        match *mutation {
            Mutation::FlushDb { db } => self.record_db_write(db),
            Mutation::SwapDb { a, b } => {
                self.record_db_write(a);
                self.record_db_write(b);
            }
            Mutation::Rename { db, key, to_db, to } => {
                self.record_write(db, key, Audience::ALL);
                self.record_write(to_db, to, Audience::ALL);
            }
            Mutation::Copy { to_db, to, .. } => self.record_write(to_db, to, Audience::ALL),
            // Notify nobody here: `expire_fields` notifies only the clients that ran WATCH before
            // the field expired.
            Mutation::HashDel { db, key, .. } if self.expires => {
                self.record_write(db, key, Audience::NONE)
            }
            // These tables change with every write replicated from another server, and no reply
            // depends on them, so replies need not wait for these changes to commit.
            Mutation::SystemPut { table, .. } | Mutation::SystemDel { table, .. }
                if REPLICATION_TABLES.contains(&table) => {}
            // Transactions across shards wait for their own records.
            Mutation::SystemPut { table, .. } | Mutation::SystemDel { table, .. }
                if TRANSACTION_TABLES.iter().any(|known| *known as u8 == table) => {}
            Mutation::SystemPut { .. } | Mutation::SystemDel { .. } => {
                self.gate.wrote_system(self.turn.batch);
            }
            _ => {
                if let Some((db, key)) = mutation.key() {
                    self.record_write(db, key, Audience::of(mutation));
                }
            }
        }
    }

    /// Triggers WATCH on the keys that a FLUSHDB or SWAPDB mutation will change. Must run before
    /// the mutation is applied.
    fn touch_watched_databases(&mut self, mutation: &Mutation<'_>) {
        let ks = &*self.ks;
        let now = self.now;
        let source = self.source;
        let state = |db, key: &[u8]| match ks.key(db, key) {
            None => State::Absent,
            Some(entry) if entry.expired(now) && !source => State::Expired,
            Some(_) => State::Present,
        };

        match *mutation {
            _ if self.watches.is_empty() || Locks::of(ks).is_tentative => {}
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

    /// Returns the key that a mutation will create, if `new` keyspace notifications are enabled.
    fn created_key<'mutation>(
        &mut self,
        mutation: &Mutation<'mutation>,
    ) -> Option<(u32, &'mutation [u8])> {
        if self.settings.notify & notify::NEW == 0 {
            return None;
        }

        let (db, key) = match *mutation {
            Mutation::Del { db, key } => {
                self.deleted = Some((db, key.into()));
                return None;
            }
            Mutation::Rename { to_db, to, .. } | Mutation::Copy { to_db, to, .. } => {
                return Some((to_db, to));
            }
            _ => mutation.key()?,
        };

        // A command replaces a whole value by deleting it first, which does not make the key new.
        if matches!(&self.deleted, Some((d, k)) if *d == db && **k == *key) {
            return None;
        }
        self.ks.key(db, key).is_none().then_some((db, key))
    }

    fn record_write(&mut self, db: u32, key: &[u8], audience: Audience) {
        self.gate
            .wrote(db, self.ks.hash_of(db, key), self.turn.batch);
        if self.settings.eviction.policy.is_lrm() && !self.expires {
            evict::record_modification(self.ks, db, key, self.now);
        }
        if audience.watchers {
            self.notify_watchers(db, key);
        }
        if audience.waiters {
            self.blocking.touch(db, key);
        }
    }

    fn record_db_write(&mut self, db: u32) {
        self.gate.wrote_db(db, self.turn.batch);
        self.tracking.touch_all();
        self.blocking.touch_db(db);
    }

    /// Triggers WATCH and client tracking for a key, without changing it. Commands call this where
    /// Redis counts a write even though the data is unchanged.
    pub(crate) fn touched(&mut self, db: u32, key: &[u8]) {
        self.record.touched();
        if !Locks::of(self.ks).is_tentative {
            self.notify_watchers(db, key);
        }
    }

    fn notify_watchers(&mut self, db: u32, key: &[u8]) {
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
}

#[cold]
fn internal_error(error: Diverged) -> CommandError {
    CommandError::text(format!("ERR internal error: {error}"))
}
