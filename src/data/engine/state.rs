//! The state that the engine lock protects: the data, the batch being built, the batches proposed
//! to Raft but not yet committed, and whether this node is the primary.

mod epoch;
pub mod events;
mod proposal;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use hdrhistogram::Histogram;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_common::clock::Clock;
use pontoon_common::limits::MEMORY_BASE;
use pontoon_common::memory;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::codec::PIECE_LEN_MAX;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::tiering::Tick;
use pontoon_keyspace::{Effects, Freed, Keys, Keyspace, Sequence, SystemTables, evict};

use super::budget::transactions::Allowance;
use super::clock::{self, ClusterClock};
use super::durability::AsyncWrites;
use super::group_commit::GroupCommit;
use super::indexes::Indexes;
use super::lock_times::{self, Cause, LockTimes};
use super::pipeline::{BatchSize, Pipeline};
use super::tiering::Tiering;
use super::{EventSink, LatencySink, Outcome, SettingsSink, UsersSink};
use crate::command::acl::{Operator, Users};
use crate::command::batch::{Event, Savepoint};
use crate::command::ctx::{Stats, Watches};
use crate::command::propagate::Record;
use crate::command::{Blocking, Ctx, PendingBatch, Settings, Tracking, UncommittedKeys};
use crate::limits::{DIGESTS_REMEMBERED, EFFECTS_LEN_MAX};
use crate::shard::Tap;

/// How many of a batch's most recent wakers are checked for a duplicate.
const WAKERS_COMPARED: usize = 8;

/// Number of bytes that a request's changes may use before the memory budget is checked. It is
/// enough for a 1 MiB value.
pub(super) const UNCHECKED_BYTES: usize = 4 * memory::STEP;

/// Determines whether this node executes commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Has no valid data, and replies with LOADING.
    Loading,
    /// Applies committed log entries, and executes no writes of its own.
    Standby,
    /// Has proposed the `Entry::Open` that starts its epoch, and executes nothing until that entry
    /// is applied.
    Opening { epoch: u64 },
    /// Executes commands as the primary.
    Leading { epoch: u64 },
}

/// A batch that is proposed but not yet committed.
pub(super) struct InFlight {
    pub batch: u64,
    pub effects: Effects,
    pub events: Vec<Event>,
    /// Events, such as PUBLISH messages, from commands that ran after this batch was proposed and
    /// changed no data. They need a separate leadership check before delivery, because this batch's
    /// commit does not prove that the node was still the leader when those commands ran.
    pub later_events: Vec<Event>,
    pub next_gen_before: u64,
    pub tick: Tick,
    pub size: BatchSize,
    /// The time of the proposal, in microseconds of the boot clock.
    pub proposed_us: u64,
    /// The time of the first write, in microseconds of the boot clock.
    pub started_us: u64,
}

/// One batch, encoded as consecutive log entries for Raft.
pub struct Proposal {
    pub era: u64,
    pub batch: u64,
    pub payloads: Vec<Bytes>,
}

/// Everything under the engine's lock.
pub struct EngineState {
    pub ks: Keyspace,
    pub gate: UncommittedKeys,
    pub watches: Watches,
    pub tracking: Tracking,
    pub blocking: Blocking,
    /// Commands recorded for the replication stream to Redis replicas.
    pub record: Record,
    pub settings: Settings,
    /// Users and their permissions; see [`EngineState::refresh_users`].
    pub users: Users,
    pub stats: Stats,
    pub rng: SmallRng,
    pub role: Role,
    /// The epoch, number and time of the last applied batch.
    pub sequence: Sequence,
    /// The index and term of the last applied log entry.
    pub applied: (u64, u64),
    /// See [`crate::apply::last_change`].
    pub(super) last_change: u64,
    pub(super) era: u64,
    /// The number of the last committed batch. Batch numbers restart whenever `era` increases.
    pub(super) committed: u64,
    /// Tasks to wake once the lock is released.
    pub(super) wake: Vec<Waker>,
    pub(super) pending: PendingBatch,
    pub(super) in_flight: VecDeque<InFlight>,
    /// The committed log entries of a multi-part batch whose last part has not committed yet.
    pub(super) parts: Vec<Bytes>,
    pub(super) sink: Option<EventSink>,
    /// The users as last reported to `on_users`.
    reported_users: Users,
    on_users: Option<UsersSink>,
    /// Latencies from proposal to commit, in microseconds.
    pub(super) commits: Histogram<u64>,
    /// The version of the settings table that was last reported to `on_settings`.
    reported_settings_version: u64,
    on_settings: Option<SettingsSink>,
    pub(super) on_latency: Option<LatencySink>,
    /// Whether this is the empty stand-in that [`placeholder`] creates. If so, users
    /// and settings are never reloaded from its keyspace.
    is_placeholder: bool,
    /// Events that can be delivered as soon as leadership is confirmed.
    ready_events: Vec<Event>,
    /// Total size in bytes of the messages for subscribers and Redis replicas that may still be
    /// waiting for a commit.
    published: usize,
    pub(super) committed_digest: u128,
    /// The log index and resulting digest of recent entries.
    digests: VecDeque<(u64, u128)>,
    pub(super) committed_gen: u64,
    waiters: BTreeMap<u64, Vec<Waker>>,
    /// Recent values of `era`, each with the number of its last committed batch. They determine the
    /// outcome of replies that were still waiting when this node stopped leading.
    past_eras: VecDeque<(u64, u64)>,
    /// The machine's clocks.
    pub(super) time: Clock,
    pub(super) clock: Arc<ClusterClock>,
    now_ms: u64,
    pending_next_gen: u64,
    epochs_opened: u64,
    /// The CLIENT PAUSE that was in effect when the previous epoch ended, as (Raft term, deadline,
    /// whether its mode is ALL).
    saved_pause: (u64, u64, bool),
    /// The pending batch must be proposed even if it is empty, because a reply waits for it.
    force_proposal: bool,
    group_commit: GroupCommit,
    pipeline: Pipeline,
    pub(super) async_writes: AsyncWrites,
    pub(super) indexes: Indexes,
    pub(super) tiering: Tiering,
    pub(super) lock_times: LockTimes,
    /// The committed batches that a move of slots has not read yet.
    pub(super) tap: Option<Tap>,
    /// The maximum bytes of mutations in one log entry.
    piece_len: usize,
    /// Whether the proposer task must be woken to start a timeout, because the pending batch is
    /// being delayed for more writes.
    pub(super) needs_hold_timer: bool,
    /// INFO's lazyfree counters, which count the deleted values that a background thread frees.
    pub freed: Arc<Freed>,
    /// The number of keys that had already expired when this node became the leader.
    pub expired_before: u64,
    /// The number of proposed batches that were rolled back because their epoch ended.
    pub undone: u64,
    /// The number of batches after which this node's digest differed from the primary's. A mismatch
    /// stops the node, unless a test has injected a bug.
    pub differed: u64,
    /// The number of mutations executed before the pending batch.
    changes: u64,
    /// The number of mutations executed before the last SAVE or BGSAVE.
    saved: u64,
    /// Whether a write in the running transaction or script was refused for lack of memory.
    pub out_of_memory: bool,
    /// How much more the running transaction or script may allocate before the next budget check.
    pub(super) allowance: Allowance,
    /// The size of the data when eviction last stopped above maxmemory; 0 if it finished.
    pub(super) evicted_to: u64,
    /// Maximum number of bytes by which data may exceed maxmemory because an upgrade changed the
    /// memory accounting; see `data_limit.rs`. After a role change it is `u64::MAX`, meaning not
    /// yet computed.
    pub(super) upgrade_allowance: u64,
    /// Injected bug: fragments of transactions, each proposed as a separate batch.
    #[cfg(feature = "planted-bugs")]
    torn: VecDeque<Proposal>,
}

/// Creates a state without data, in the leader role. It is used to run connection commands
/// while a script holds the engine's lock.
pub fn placeholder(users: Users) -> EngineState {
    let ks = pontoon_keyspace::new_keyspace(1, pontoon_keyspace::types::Seed::default());
    EngineState {
        role: Role::Leading { epoch: 0 },
        users,
        is_placeholder: true,
        ..EngineState::new(ks, Settings::default(), Clock::system())
    }
}

impl EngineState {
    pub(super) fn new(ks: Keyspace, settings: Settings, time: Clock) -> EngineState {
        EngineState {
            ks,
            gate: UncommittedKeys::default(),
            watches: Watches::default(),
            tracking: Tracking::default(),
            blocking: Blocking::default(),
            record: Record::default(),
            settings,
            users: Users::default(),
            reported_users: Users::default(),
            on_users: None,
            commits: Histogram::new_with_bounds(1, 60_000_000, 2).expect("valid bounds"),
            reported_settings_version: 0,
            on_settings: None,
            on_latency: None,
            is_placeholder: false,
            stats: Stats::default(),
            rng: SmallRng::from_os_rng(),
            role: Role::Loading,
            sequence: Sequence::default(),
            applied: (0, 0),
            last_change: 0,
            era: 0,
            committed: 0,
            wake: Vec::new(),
            pending: PendingBatch::new(0),
            in_flight: VecDeque::new(),
            parts: Vec::new(),
            sink: None,
            ready_events: Vec::new(),
            published: 0,
            committed_digest: 0,
            digests: VecDeque::new(),
            committed_gen: 1,
            waiters: BTreeMap::new(),
            past_eras: VecDeque::new(),
            clock: Arc::new(ClusterClock::new(time.clone())),
            time,
            now_ms: 0,
            pending_next_gen: 0,
            epochs_opened: 0,
            saved_pause: (0, 0, false),
            force_proposal: false,
            group_commit: GroupCommit::default(),
            pipeline: Pipeline::default(),
            async_writes: AsyncWrites::default(),
            indexes: Indexes::default(),
            tiering: Tiering::default(),
            lock_times: LockTimes::default(),
            tap: None,
            piece_len: PIECE_LEN_MAX,
            needs_hold_timer: false,
            freed: Arc::default(),
            expired_before: 0,
            undone: 0,
            differed: 0,
            changes: 0,
            saved: 0,
            out_of_memory: false,
            allowance: Allowance::default(),
            evicted_to: 0,
            upgrade_allowance: u64::MAX,
            #[cfg(feature = "planted-bugs")]
            torn: VecDeque::new(),
        }
    }

    /// Returns the number of bytes that count against maxmemory. Unlike INFO's used_memory, it
    /// excludes the memory of clients.
    pub fn memory(&self) -> u64 {
        MEMORY_BASE + self.ks.bytes() + self.indexes.bytes() + evict::ghost_bytes(&self.ks)
    }

    /// The number of mutations executed on this node since the last SAVE or BGSAVE.
    pub fn unsaved(&self) -> u64 {
        self.executed().saturating_sub(self.saved)
    }

    /// Returns the total number of mutations executed on this node.
    pub(super) fn executed(&self) -> u64 {
        self.changes + self.pending.count
    }

    /// Records a SAVE or BGSAVE.
    pub(crate) fn record_save(&mut self) {
        self.saved = self.executed();
    }

    /// Installs data loaded from the store, and makes this node a standby. `applied` is the index
    /// and term of the last log entry that the data includes.
    pub fn reset(&mut self, mut ks: Keyspace, sequence: Sequence, applied: (u64, u64)) {
        lock_times::attribute(self, Cause::RoleChange);
        self.end_epoch();
        evict::inherit(&mut ks, &self.ks);
        self.ks = ks;
        self.tiering.reset();
        self.rebuild_indexes();
        self.committed_digest = self.ks.digest();
        self.committed_gen = self.ks.next_gen();

        self.sequence = sequence;
        self.applied = applied;
        self.last_change = applied.0;
        self.digests.clear();
        self.remember_digest();
        self.parts.clear();

        self.role = Role::Standby;
        self.next_era();
    }

    /// Enters `Role::Loading`, in which the node serves no data until [`Self::reset`]. Returns the
    /// old data, which can take seconds to free and should be dropped outside the lock.
    pub fn begin_loading(&mut self) -> Keyspace {
        lock_times::attribute(self, Cause::RoleChange);
        self.end_epoch();
        self.role = Role::Loading;

        let databases = self.ks.configured();
        let seed = self.ks.seed;
        let limits = self.ks.limits;
        let empty = self.ks.layout().keyspace(databases, seed);
        let old = std::mem::replace(&mut self.ks, empty);
        self.ks.limits = limits;
        self.tiering.reset();
        evict::inherit(&mut self.ks, &old);
        self.rebuild_indexes();
        self.next_era();
        old
    }

    /// Returns the keyspace's generation counter as of the last commit. A generation is the ID
    /// under which the store keeps the rows of one collection or long string.
    pub fn committed_next_gen(&self) -> u64 {
        self.committed_gen
    }

    /// Returns the index of the last applied log entry and the digest (checksum) of the committed
    /// data. All nodes have the same digest at the same index.
    pub fn committed_digest(&self) -> (u64, u128) {
        (self.applied.0, self.committed_digest)
    }

    /// The digest after the entry at `index`, or `None` if that entry is unapplied or too old.
    pub fn digest_at(&self, index: u64) -> Option<u128> {
        let at = self
            .digests
            .binary_search_by_key(&index, |(i, _)| *i)
            .ok()?;
        Some(self.digests[at].1)
    }

    pub(super) fn remember_digest(&mut self) {
        if self.digests.len() >= DIGESTS_REMEMBERED {
            self.digests.pop_front();
        }
        self.digests
            .push_back((self.applied.0, self.committed_digest));
    }

    /// Returns the keyspace's generation counter (see [`Self::committed_next_gen`]) as of the start
    /// of the pending batch.
    pub(super) fn pending_next_gen(&self) -> u64 {
        self.pending_next_gen
    }

    /// Sets the callback that receives committed events.
    pub(crate) fn set_event_sink(&mut self, sink: EventSink) {
        self.sink = Some(sink);
    }

    /// Sets the password of the `default` user from this node's configuration.
    pub(crate) fn set_default_password(&mut self, password: &[u8]) {
        self.users = Users::new(Operator::new(password));
        self.reported_users = self.users.clone();
    }

    /// Sets the callback for changes to ACL users. It runs on primaries and standbys alike, before
    /// the engine lock is released.
    pub fn set_users_sink(&mut self, sink: UsersSink) {
        self.on_users = Some(sink);
    }

    /// Reloads the users if their table has changed. The old users remain while data is loading.
    #[inline]
    pub fn refresh_users(&mut self) {
        if self.ks.system.table(Table::Users).version() != self.users.version()
            && self.role != Role::Loading
            && !self.is_placeholder
        {
            self.users.read(&self.ks.system);
        }
    }

    /// Latencies from proposal to commit, in microseconds.
    pub fn commits(&self) -> &Histogram<u64> {
        &self.commits
    }

    /// Sets the callback for changes to the replicated settings.
    pub fn set_settings_sink(&mut self, sink: SettingsSink) {
        self.on_settings = Some(sink);
    }

    /// Sets the callback for slow eviction and expiry cycles.
    pub fn set_latency_sink(&mut self, sink: LatencySink) {
        self.on_latency = Some(sink);
    }

    pub(super) fn boottime_us(&self) -> u64 {
        self.time.boottime_us()
    }

    /// Calls the `on_settings` callback if the replicated settings have changed. The old settings
    /// remain in effect while data is loading.
    #[inline]
    pub(crate) fn refresh_settings(&mut self) {
        let version = self.ks.system.table(Table::Settings).version();
        if version == self.reported_settings_version
            || self.role == Role::Loading
            || self.is_placeholder
        {
            return;
        }

        self.reported_settings_version = version;
        if let Some(mut sink) = self.on_settings.take() {
            sink(self);
            self.on_settings = Some(sink);
        }
        memory::follow_maxmemory(self.settings.maxmemory);
    }

    /// Calls the `on_users` callback if the ACL users have changed.
    #[inline]
    pub(super) fn report_user_changes(&mut self) {
        self.refresh_users();
        if self.users.version() != self.reported_users.version() {
            let before = std::mem::replace(&mut self.reported_users, self.users.clone());
            if let Some(sink) = &self.on_users {
                sink(&before, &self.users);
            }
        }
    }

    /// Updates and returns the internal time (see `clock.rs`). Commands see this time until the
    /// next call.
    pub fn tick(&mut self) -> u64 {
        self.now_ms = match self.role {
            Role::Leading { .. }
                if pontoon_common::fault_injection::is("expiry-by-local-clock") =>
            {
                self.time.wall_ms()
            }
            Role::Leading { .. } => self.clock.internal_ms().max(self.now_ms),
            _ => self.applied_time_ms(),
        };
        self.now_ms
    }

    /// The internal time of the last applied entry. It is valid only while no batch is uncommitted,
    /// because such a batch may have changed the offset.
    pub(super) fn applied_time_ms(&self) -> u64 {
        ClockOffset::of(&self.ks).to_internal(self.sequence.time_ms)
    }

    /// The internal time at the last [`Self::tick`].
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The age of the last applied entry by this node's estimate of cluster time. It is only for
    /// display.
    pub fn staleness_ms(&self) -> u64 {
        (clock::current_us(self) / 1000).saturating_sub(self.sequence.time_ms)
    }

    pub fn era(&self) -> u64 {
        self.era
    }

    /// The number of batches that are proposed but not committed.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Returns the number of the latest batch that is executed but not yet committed, if there is
    /// one.
    pub(crate) fn last_uncommitted_batch(&self) -> Option<u64> {
        if self.pending.is_empty() && !self.force_proposal {
            self.in_flight.back().map(|b| b.batch)
        } else {
            Some(self.pending.batch)
        }
    }

    /// The number of the pending batch.
    pub fn batch(&self) -> u64 {
        self.pending.batch
    }

    /// Creates the execution context for a command in database `db`.
    pub fn ctx(&mut self, db: u32) -> Ctx<'_> {
        Ctx {
            ks: &mut self.ks,
            turn: &mut self.pending,
            gate: &mut self.gate,
            watches: &mut self.watches,
            tracking: &mut self.tracking,
            blocking: &mut self.blocking,
            record: &mut self.record,
            settings: &self.settings,
            stats: &mut self.stats,
            rng: &mut self.rng,
            db,
            now: self.now_ms,
            standby: !matches!(self.role, Role::Leading { .. }),
            client: 0,
            no_touch: false,
            user: None,
            source: false,
            script: false,
            expires: false,
            wait: 0,
            block: None,
            deleted: None,
        }
    }

    /// Returns a savepoint in the pending batch, for [`EngineState::rollback`].
    pub(crate) fn savepoint(&self) -> Savepoint {
        self.pending.mark(self.ks.next_gen(), self.record.len())
    }

    /// Runs one request with memory checks enabled. Once its changes exceed `UNCHECKED_BYTES`, they
    /// must fit in the memory budget. If they do not, the caller must roll the request back.
    #[inline]
    pub fn within_budget<T>(&mut self, request: impl FnOnce(&mut EngineState) -> T) -> T {
        self.pending.mutations.check_at = Some(self.pending.bytes() + UNCHECKED_BYTES);
        let result = request(self);
        self.pending.mutations.check_at = None;
        result
    }

    /// Returns whether, since the last call, a mutation was refused because it needs a newer
    /// cluster version. If so, the caller must roll back the earlier changes of the same command.
    pub fn take_version_refused(&mut self) -> bool {
        std::mem::take(&mut self.pending.mutations.version_refused)
    }

    /// Undoes everything executed since `savepoint`, such as a transaction that turned out to be
    /// too large.
    pub fn rollback(&mut self, savepoint: Savepoint) {
        debug_assert!(
            savepoint.mutations <= self.pending.mutations.len()
                || pontoon_common::fault_injection::any(),
            "a request is rolled back before any part of it is proposed"
        );
        if let Some(undo) = &mut self.pending.effects.undo {
            self.ks.undo_down_to(undo, savepoint.undo);
        }
        self.ks.set_next_gen(savepoint.next_gen);

        let rows = &mut self.pending.effects.rows;
        let discarded = rows.len().saturating_sub(savepoint.rows);
        rows.truncate(savepoint.rows);
        if discarded > UNCHECKED_BYTES {
            // Release the spare capacity, which would otherwise wait in the store's queue.
            *rows = rows.clone();
        }
        self.pending.mutations.truncate(savepoint.mutations);
        self.pending.events.truncate(savepoint.events);
        self.record.truncate(savepoint.said);
        self.pending.count = savepoint.count;

        // `gate` still lists the rolled-back keys as changed by this batch, so replies that read
        // them will wait for its commit. The batch must therefore be proposed even if it is now
        // empty.
        self.force_proposal |= self.is_primary();
        // The discarded events may have included invalidations, so invalidate all client caches.
        self.tracking.touch_all();
    }

    /// Whether events were queued since `savepoint`, or invalidations are pending.
    pub fn events_since(&self, savepoint: &Savepoint) -> bool {
        self.pending.events.len() > savepoint.events || !self.tracking.is_quiet()
    }

    /// Returns the number of bytes of mutations added since `savepoint`, or `usize::MAX` if the
    /// batch's rows and undo records exceed `EFFECTS_LEN_MAX`.
    pub fn bytes_since(&self, savepoint: &Savepoint) -> usize {
        if self.pending.effects.weight() > EFFECTS_LEN_MAX {
            return usize::MAX;
        }
        self.pending
            .mutations
            .len()
            .saturating_sub(savepoint.mutations)
    }

    /// Forces a proposal of the pending batch, even if it is empty, and returns its number. Without
    /// a lease, a read waits for that commit to confirm leadership.
    pub(crate) fn force_proposal(&mut self) -> u64 {
        self.force_proposal = true;
        self.pending.batch
    }

    /// Registers `waker` to be woken when `batch` commits or this node stops leading.
    pub(crate) fn wake_on_commit(&mut self, batch: u64, waker: &Waker) {
        let wakers = self.waiters.entry(batch).or_default();
        // Checking every waker would be quadratic, and a duplicate wakeup is harmless.
        let mut last = wakers.iter().rev().take(WAKERS_COMPARED);
        if !last.any(|w| w.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }

    /// Returns the commit status of a batch.
    pub fn outcome(&self, era: u64, batch: u64) -> Outcome {
        if era == self.era {
            return if batch <= self.committed {
                Outcome::Committed
            } else {
                Outcome::Pending
            };
        }
        match self.past_eras.iter().find(|(e, _)| *e == era) {
            Some((_, last)) if batch <= *last => Outcome::Committed,
            _ => Outcome::Unknown,
        }
    }

    /// Marks a batch as committed, and wakes the tasks that wait for it.
    pub(super) fn commit(&mut self, batch: u64, count: u64, proposed_us: u64) {
        // Skipping a batch would acknowledge its writes although they never committed.
        assert_eq!(batch, self.committed + 1, "batches commit in order");

        let now_us = self.time.boottime_us();
        let latency_us = now_us.saturating_sub(proposed_us);
        self.commits.saturating_record(latency_us.max(1));

        let clients = self.waiters.get(&batch).map_or(0, Vec::len);
        // Group commit does not help asynchronous clients, which do not wait for commits.
        self.needs_hold_timer |= !self.pipeline.overlaps()
            && !self.async_writes.has_acknowledged(batch)
            && self.group_commit.record_commit(
                now_us,
                latency_us,
                count,
                clients,
                self.pending.count,
            );

        self.committed = batch;
        self.published = 0;
        self.gate.commit(batch);
        while let Some(entry) = self.waiters.first_entry().filter(|e| *e.key() <= batch) {
            self.wake.extend(entry.remove());
        }
    }

    /// Whether this node executes commands as the primary.
    pub(crate) fn is_primary(&self) -> bool {
        matches!(self.role, Role::Leading { .. })
    }
}
