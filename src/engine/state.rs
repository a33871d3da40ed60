//! The state under the engine lock: the data, the pending batch, the batches in flight, and the
//! role.

mod proposal;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::Waker;

use bytes::Bytes;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_common::clock::Clock;
use pontoon_common::limits::MEMORY_BASE;
use pontoon_common::memory;
use pontoon_keyspace::mutation::codec::PIECE_LEN_MAX;
use pontoon_keyspace::mutation::entry::encode_open;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Effects, Freed, Keyspace, Sequence, evict};

use super::clock::{ClockAnchor, ServiceClock};
use super::durability::AsyncWrites;
use super::group_commit::GroupCommit;
use super::pipeline::{BatchSize, Pipeline};
use super::{EventSink, LatencySink, Outcome, SettingsSink, UsersSink};
use crate::command::acl::{Operator, Users};
use crate::command::batch::{Event, Savepoint};
use crate::command::ctx::{Stats, Watches};
use crate::command::propagate::Record;
use crate::command::{Blocking, Ctx, PendingBatch, Settings, Tracking, UncommittedKeys};
use crate::limits::{DIGESTS_REMEMBERED, EFFECTS_LEN_MAX, ERAS_REMEMBERED};

/// How many of those who came last for a batch are looked at for the same task.
const WAKERS_COMPARED: usize = 8;

/// Memory that a request's changes may take without asking the budget: enough for a 1 MiB value.
const UNCHECKED_BYTES: usize = 4 * memory::STEP;

/// What this node does with commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// No data yet, or none to be trusted: LOADING.
    Loading,
    /// Follows the log.
    Standby,
    /// Has proposed the open entry of an epoch and executes nothing until it is applied.
    Opening { epoch: u64 },
    /// Executes.
    Leading { epoch: u64 },
}

/// Batches that were proposed and are not committed.
pub(super) struct InFlight {
    pub batch: u64,
    pub effects: Effects,
    pub events: Vec<Event>,
    /// Events of commands that changed nothing and came after it was proposed. Its commit does not prove that this node led then.
    pub later: Vec<Event>,
    pub next_gen_before: u64,
    pub size: BatchSize,
    /// When it was proposed, by the boot clock, microseconds.
    pub at_us: u64,
    /// When its first write was executed, by the same clock.
    pub started_us: u64,
}

/// What the proposer hands to Raft: the payloads of one batch, in order.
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
    /// What the replication stream is told.
    pub record: Record,
    pub settings: Settings,
    /// Users and what they may do; see [`EngineState::refresh_users`].
    pub users: Users,
    pub stats: Stats,
    pub rng: SmallRng,
    pub role: Role,
    /// Position in the stream of batches, as applied.
    pub sequence: Sequence,
    /// Log index and term last applied.
    pub applied: (u64, u64),
    pub(super) era: u64,
    pub(super) committed: u64,
    pub(super) wake: Vec<Waker>,
    pub(super) turn: PendingBatch,
    pub(super) in_flight: VecDeque<InFlight>,
    pub(super) parts: Vec<Bytes>,
    pub(super) sink: Option<EventSink>,
    /// The users as the front end knows them, and how it learns of a change.
    users_told: Users,
    on_users: Option<UsersSink>,
    /// How long batches took from proposal to commit, microseconds.
    pub(super) commits: Histogram<u64>,
    /// The version of the service's settings that the front end was told of.
    settings_told: u64,
    on_settings: Option<SettingsSink>,
    pub(super) on_latency: Option<LatencySink>,
    /// It has no table of users of its own: they were given.
    stands_in: bool,
    ready: Vec<Event>,
    /// Bytes of messages that were published since the last commit.
    published: usize,
    pub(super) committed_digest: u128,
    /// The digests after the last entries, by their index.
    digests: VecDeque<(u64, u128)>,
    pub(super) committed_gen: u64,
    waiters: BTreeMap<u64, Vec<Waker>>,
    ended: VecDeque<(u64, u64)>,
    /// The machine's clocks.
    pub(super) time: Clock,
    clock: ServiceClock,
    /// See [`super::Engine::course`].
    pub(super) course: Arc<Mutex<ClockAnchor>>,
    now_ms: u64,
    turn_next_gen: u64,
    opened: u64,
    /// The CLIENT PAUSE of the last epoch here: its term, until when, and whether of all commands.
    paused: (u64, u64, bool),
    /// A reply waits for a batch though nothing is to be written: propose an empty one.
    mark_wanted: bool,
    gather: GroupCommit,
    pipeline: Pipeline,
    pub(super) async_writes: AsyncWrites,
    /// Bytes of mutations that go into one entry, at most.
    piece_len: usize,
    /// The turn waits for more changes, and the proposer was not told yet.
    pub(super) tell_of_wait: bool,
    /// Large values that were removed, and are freed by another thread.
    pub freed: Arc<Freed>,
    /// Keys that had expired already when this node began to lead.
    pub expired_before: u64,
    /// Batches that were executed here, did not commit in their epoch, and were taken back.
    pub undone: u64,
    /// Batches after which this node held something else than their leader: with a planted bug it goes on.
    pub differed: u64,
    /// Mutations executed here before this turn, and as many when SAVE was last called.
    changes: u64,
    saved: u64,
    /// A command of the running transaction or script was refused for lack of memory.
    pub out_of_memory: bool,
    /// The size of the data when eviction last stopped above maxmemory; 0 if it finished.
    pub(super) evicted_to: u64,
    /// The most bytes that data may exceed maxmemory by; see `data_limit`. Each era starts unlimited.
    pub(super) upgrade_allowance: u64,
    /// A planted bug: pieces of transactions, each a batch of its own.
    #[cfg(feature = "planted-bugs")]
    torn: VecDeque<Proposal>,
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
            users_told: Users::default(),
            on_users: None,
            commits: Histogram::new_with_bounds(1, 60_000_000, 2).expect("sound bounds"),
            settings_told: 0,
            on_settings: None,
            on_latency: None,
            stands_in: false,
            stats: Stats::default(),
            rng: SmallRng::from_os_rng(),
            role: Role::Loading,
            sequence: Sequence::default(),
            applied: (0, 0),
            era: 0,
            committed: 0,
            wake: Vec::new(),
            turn: PendingBatch::new(0),
            in_flight: VecDeque::new(),
            parts: Vec::new(),
            sink: None,
            ready: Vec::new(),
            published: 0,
            committed_digest: 0,
            digests: VecDeque::new(),
            committed_gen: 1,
            waiters: BTreeMap::new(),
            ended: VecDeque::new(),
            time,
            clock: ServiceClock::default(),
            course: Arc::default(),
            now_ms: 0,
            turn_next_gen: 0,
            opened: 0,
            paused: (0, 0, false),
            mark_wanted: false,
            gather: GroupCommit::default(),
            pipeline: Pipeline::default(),
            async_writes: AsyncWrites::default(),
            piece_len: PIECE_LEN_MAX,
            tell_of_wait: false,
            freed: Arc::default(),
            expired_before: 0,
            undone: 0,
            differed: 0,
            changes: 0,
            saved: 0,
            out_of_memory: false,
            evicted_to: 0,
            upgrade_allowance: u64::MAX,
            #[cfg(feature = "planted-bugs")]
            torn: VecDeque::new(),
        }
    }

    /// A core that leads and has no data: for commands about connections, while a script has the engine's own.
    pub fn without_data(users: Users) -> EngineState {
        let ks = Keyspace::new(1, pontoon_keyspace::types::Seed::default());
        EngineState {
            role: Role::Leading { epoch: 0 },
            users,
            stands_in: true,
            ..EngineState::new(ks, Settings::default(), Clock::system())
        }
    }

    /// Bytes that count against maxmemory. INFO's used_memory adds the state of clients.
    pub fn memory(&self) -> u64 {
        MEMORY_BASE + self.ks.bytes() + evict::ghost_bytes(&self.ks)
    }

    /// Mutations executed here since the last SAVE or BGSAVE, which note this.
    pub fn unsaved(&self) -> u64 {
        self.executed().saturating_sub(self.saved)
    }

    /// Mutations executed on this node.
    pub(super) fn executed(&self) -> u64 {
        self.changes + self.turn.count
    }

    /// Notes a SAVE or BGSAVE.
    pub fn saved(&mut self) {
        self.saved = self.executed();
    }

    /// Replaces the data, as loaded from the store at a position. The node follows from there.
    pub fn reset(&mut self, mut ks: Keyspace, sequence: Sequence, applied: (u64, u64)) {
        self.end_epoch();
        evict::inherit(&mut ks, &self.ks);
        self.ks = ks;
        self.committed_digest = self.ks.digest();
        self.committed_gen = self.ks.next_gen();
        self.sequence = sequence;
        self.applied = applied;
        self.digests.clear();
        self.remember_digest();
        self.parts.clear();
        self.role = Role::Standby;
        self.next_era();
    }

    /// The data is about to be replaced: nothing is served. Answers the old data, which takes seconds to free where there is much.
    pub fn begin_loading(&mut self) -> Keyspace {
        self.end_epoch();
        self.role = Role::Loading;
        let databases = self.ks.configured();
        let seed = self.ks.seed;
        let limits = self.ks.limits;
        let old = std::mem::replace(&mut self.ks, Keyspace::new(databases, seed));
        self.ks.limits = limits;
        evict::inherit(&mut self.ks, &old);
        self.next_era();
        old
    }

    /// The generation counter as of what is committed.
    pub fn committed_next_gen(&self) -> u64 {
        self.committed_gen
    }

    /// Digest and position of what is committed: the same at all nodes that applied the same entries.
    pub fn committed_digest(&self) -> (u64, u128) {
        (self.applied.0, self.committed_digest)
    }

    /// The digest of what was committed by an index; none where that is not applied, or too long ago.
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

    /// The generation counter where the turn that is forming began.
    pub(super) fn turn_next_gen(&self) -> u64 {
        self.turn_next_gen
    }

    /// Where events go when they are committed.
    pub fn set_sink(&mut self, sink: EventSink) {
        self.sink = Some(sink);
    }

    /// Sets the password of the user `default` as this node's configuration has it.
    pub fn set_operator(&mut self, password: &[u8]) {
        self.users = Users::new(Operator::new(password));
        self.users_told = self.users.clone();
    }

    /// Who is told when users have changed, at any node, before the lock is let go.
    pub fn set_users_sink(&mut self, sink: UsersSink) {
        self.on_users = Some(sink);
    }

    /// Derives the users anew where their table has changed. While the data loads they stay as they were.
    #[inline]
    pub fn refresh_users(&mut self) {
        if self.ks.system.version(Table::Users) != self.users.version()
            && self.role != Role::Loading
            && !self.stands_in
        {
            self.users.read(&self.ks.system);
        }
    }

    /// How long batches took from proposal to commit, microseconds.
    pub fn commits(&self) -> &Histogram<u64> {
        &self.commits
    }

    /// Who is told whenever the service's settings have changed, whatever changed them.
    pub fn set_settings_sink(&mut self, sink: SettingsSink) {
        self.on_settings = Some(sink);
    }

    /// Who is told of the engine's own work that took long.
    pub fn set_latency_sink(&mut self, sink: LatencySink) {
        self.on_latency = Some(sink);
    }

    pub(super) fn boottime_us(&self) -> u64 {
        self.time.boottime_us()
    }

    /// Has the front end take settings that have changed. While the data loads they stay as they were.
    #[inline]
    pub fn take_settings(&mut self) {
        let version = self.ks.system.version(Table::Settings);
        if version == self.settings_told || self.role == Role::Loading || self.stands_in {
            return;
        }
        self.settings_told = version;
        if let Some(mut sink) = self.on_settings.take() {
            sink(self);
            self.on_settings = Some(sink);
        }
        memory::follow_maxmemory(self.settings.maxmemory);
    }

    /// Tells the front end of users that have changed.
    #[inline]
    pub(super) fn tell_of_users(&mut self) {
        self.refresh_users();
        if self.users.version() != self.users_told.version() {
            let before = std::mem::replace(&mut self.users_told, self.users.clone());
            if let Some(sink) = &self.on_users {
                sink(&before, &self.users);
            }
        }
    }

    /// Reads the clock; commands until the next call see this time.
    pub fn tick(&mut self) -> u64 {
        self.now_ms = match self.role {
            Role::Leading { .. }
                if pontoon_common::fault_injection::is("expiry-by-local-clock") =>
            {
                self.time.wall_ms()
            }
            Role::Leading { .. } => {
                let wall_us = self.time.wall_us();
                let boot_us = self.time.boottime_us();
                self.clock.now_ms(wall_us, boot_us).max(self.now_ms)
            }
            _ => self.sequence.time_ms,
        };
        self.now_ms
    }

    /// Service time as last read.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Milliseconds by which the data here lags behind this machine's wall clock, for people: another machine's may differ.
    pub fn staleness_ms(&self) -> u64 {
        self.time.wall_ms().saturating_sub(self.sequence.time_ms)
    }

    pub fn era(&self) -> u64 {
        self.era
    }

    /// Batches in flight.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// The last batch that is executed and not committed, if there is one.
    pub fn unsettled(&self) -> Option<u64> {
        if self.turn.is_empty() && !self.mark_wanted {
            self.in_flight.back().map(|b| b.batch)
        } else {
            Some(self.turn.batch)
        }
    }

    /// The number of the batch that the turn becomes.
    pub fn batch(&self) -> u64 {
        self.turn.batch
    }

    /// The world of a command in a database.
    pub fn ctx(&mut self, db: u32) -> Ctx<'_> {
        Ctx {
            ks: &mut self.ks,
            turn: &mut self.turn,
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

    /// Where the turn stands, to go back to with [`EngineState::rollback`].
    pub fn mark(&self) -> Savepoint {
        self.turn.mark(self.ks.next_gen(), self.record.len())
    }

    /// Runs one request. Once its changes exceed `UNCHECKED_BYTES` they must fit in the memory
    /// budget; where they do not, the caller rolls the request back.
    #[inline]
    pub fn within_budget<T>(&mut self, request: impl FnOnce(&mut EngineState) -> T) -> T {
        self.turn.mutations.check_at = Some(self.turn.bytes() + UNCHECKED_BYTES);
        let result = request(self);
        self.turn.mutations.check_at = None;
        result
    }

    /// Whether a mutation was refused for needing a newer cluster version since the last call. The
    /// caller then rolls back the earlier changes of the same command.
    pub fn take_version_refused(&mut self) -> bool {
        std::mem::take(&mut self.turn.mutations.version_refused)
    }

    /// Takes back what was executed since a mark: a command or transaction that turned out to be too large.
    pub fn rollback(&mut self, mark: Savepoint) {
        if let Some(undo) = &mut self.turn.effects.undo {
            self.ks.undo_down_to(undo, mark.undo);
        }
        self.ks.set_next_gen(mark.next_gen);
        self.turn.effects.rows.truncate(mark.rows);
        self.turn.mutations.truncate(mark.mutations);
        self.turn.events.truncate(mark.events);
        self.record.truncate(mark.said);
        self.turn.count = mark.count;
        // The gate has keys and tables as changed in this batch: who looks at them waits for it, though it may be empty now.
        self.mark_wanted |= self.leading_role();
        // Who was to be told of what is taken back is not known any more.
        self.tracking.touch_all();
    }

    /// Whether something is to be told to clients since a mark.
    pub fn events_since(&self, mark: &Savepoint) -> bool {
        self.turn.events.len() > mark.events || !self.tracking.is_quiet()
    }

    /// Bytes of mutations since a mark; beyond all bounds where what they do was refused for its weight.
    pub fn bytes_since(&self, mark: &Savepoint) -> usize {
        if self.turn.effects.weight() > EFFECTS_LEN_MAX {
            return usize::MAX;
        }
        self.turn.mutations.len().saturating_sub(mark.mutations)
    }

    /// An event for subscribers, released when everything executed so far is committed.
    pub fn publish(&mut self, event: Event) {
        if let Event::Publish {
            channel, payload, ..
        } = &event
        {
            self.published += size_of::<Event>() + channel.len() + payload.len();
        }
        self.turn.events.push(event);
    }

    /// Events of a turn that changes nothing need no entry of their own: they go out at the commit of the last batch in
    /// flight, or, with none, at once (under the lease, see `Guard`). Returns the batch that a reply about them waits for.
    pub fn settle_events(&mut self) -> u64 {
        self.settle_tracking(self.turn.mutations.is_empty());
        if self.turn.events.is_empty() {
            return 0;
        }
        if !self.turn.mutations.is_empty() {
            return self.turn.batch;
        }
        let events = std::mem::take(&mut self.turn.events);
        match self.in_flight.back_mut() {
            Some(last) => {
                last.later.extend(events);
                last.batch
            }
            None => {
                self.ready.extend(events);
                0
            }
        }
    }

    /// What caches must forget goes with the turn's events; where this node does not lead, what is applied is committed,
    /// and they are told at once. `all`: broadcasts too.
    pub(super) fn settle_tracking(&mut self, all: bool) {
        if self.tracking.is_quiet() {
            return;
        }
        let leads = matches!(self.role, Role::Leading { .. });
        let events: Vec<Event> = self
            .tracking
            .drain(all || !leads)
            .into_iter()
            .map(Event::Invalidate)
            .collect();
        if leads {
            self.turn.events.extend(events);
        } else if let Some(sink) = &self.sink {
            sink(events);
        }
    }

    /// What clients have cached is not watched over any more: they are told to forget all of it.
    fn abandon_caches(&mut self) {
        self.tracking.touch_all();
        let events = self.tracking.drain(true);
        if let Some(sink) = &self.sink {
            let events = events.into_iter().map(Event::Invalidate);
            sink(events.chain([Event::StreamEnds]).collect());
        }
        self.record.clear();
    }

    /// What was executed before these events is committed: they are told once the lease holds.
    pub(super) fn wait_for_lease(&mut self, events: Vec<Event>) {
        self.ready.extend(events);
    }

    /// Tells subscribers what is ready, or, without a lease, lets a commit prove it first.
    pub(super) fn release_ready(&mut self, lease: impl Fn() -> bool) {
        if self.ready.is_empty() {
            return;
        }
        let events = std::mem::take(&mut self.ready);
        if lease() {
            self.published = 0;
            if let Some(sink) = &self.sink {
                sink(events);
            }
        } else if let Some(next) = self.in_flight.front_mut() {
            // It was proposed after these events, and its own must not overtake them.
            next.events.splice(0..0, events);
        } else {
            self.turn.events.splice(0..0, events);
            self.mark_wanted = true;
        }
    }

    /// A reply must be proven by a commit though its command wrote nothing (no lease): returns the batch to wait for.
    pub fn want_mark(&mut self) -> u64 {
        self.mark_wanted = true;
        self.turn.batch
    }

    /// Wakes a task when a batch of the current era is committed or the era ends.
    pub fn wait(&mut self, batch: u64, waker: &Waker) {
        let wakers = self.waiters.entry(batch).or_default();
        // Of a thousand clients each would be compared with all others. To be woken twice does no harm.
        let mut last = wakers.iter().rev().take(WAKERS_COMPARED);
        if !last.any(|w| w.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }

    /// What became of a batch of an era.
    pub fn outcome(&self, era: u64, batch: u64) -> Outcome {
        if era == self.era {
            return if batch <= self.committed {
                Outcome::Committed
            } else {
                Outcome::Pending
            };
        }
        match self.ended.iter().find(|(e, _)| *e == era) {
            Some((_, last)) if batch <= *last => Outcome::Committed,
            _ => Outcome::Unknown,
        }
    }

    /// The payload that opens an epoch, for a node that Raft made leader of a term. Ends the epoch before.
    pub fn open_epoch(&mut self, term: u64) -> Bytes {
        self.end_epoch();
        let (paused_in, until, all) = self.paused;
        if paused_in == term && until > self.settings.paused_until {
            (self.settings.paused_until, self.settings.pause_all) = (until, all);
        }
        self.opened += 1;
        // Unique: a term has one leader, and it counts its attempts.
        let epoch = (term << 16) | (self.opened & 0xffff);
        self.role = Role::Opening { epoch };
        let wall_us = self.time.wall_us();
        let boot_us = self.time.boottime_us();
        let last_ms = self.sequence.time_ms;
        let time_ms = self.course.lock().resume_ms(last_ms, wall_us, boot_us);
        self.clock = ServiceClock::start(time_ms, boot_us);
        if pontoon_common::fault_injection::is("early-execution") {
            self.start_leading(epoch);
        }
        let seed: [u64; 2] = rand::random();
        encode_open(epoch, time_ms, seed).into()
    }

    /// The epoch is over, for whatever reason: shuts the gate, takes back what is not committed, wakes who waits.
    pub fn end_epoch(&mut self) {
        let (Role::Leading { epoch } | Role::Opening { epoch }) = self.role else {
            return;
        };
        let skip_undo = pontoon_common::fault_injection::is("skip-undo");
        if matches!(self.role, Role::Leading { .. }) && !skip_undo {
            if let Some(undo) = self.turn.effects.undo.take() {
                self.ks.undo(undo);
            }
            while let Some(mut batch) = self.in_flight.pop_back() {
                self.undone += 1;
                if let Some(undo) = batch.effects.undo.take() {
                    self.ks.undo(undo);
                }
                self.turn_next_gen = batch.next_gen_before;
            }
            self.ks.set_next_gen(self.turn_next_gen);
        }
        self.in_flight.clear();
        // CLIENT PAUSE is about this primary: it goes on if that opens another epoch in its term.
        let until = std::mem::take(&mut self.settings.paused_until);
        let all = std::mem::take(&mut self.settings.pause_all);
        self.paused = (epoch >> 16, until, all);
        self.role = Role::Standby;
        self.next_era();
    }

    /// A new era: replies of the old one are resolved by what it had committed.
    pub(super) fn next_era(&mut self) {
        self.ended.push_back((self.era, self.committed));
        if self.ended.len() > ERAS_REMEMBERED {
            self.ended.pop_front();
        }
        self.era += 1;
        let committed = std::mem::take(&mut self.committed);
        self.gate.clear();
        self.turn = PendingBatch::new(1);
        self.turn_next_gen = self.ks.next_gen();
        self.mark_wanted = false;
        self.gather.end();
        self.async_writes.end_era();
        self.ready.clear();
        self.published = 0;
        self.evicted_to = 0;
        self.upgrade_allowance = u64::MAX;
        self.abandon_caches();
        self.let_wait_on(committed);
        for (_, wakers) in std::mem::take(&mut self.waiters) {
            self.wake.extend(wakers);
        }
    }

    /// The epoch's own open entry was applied: execution begins.
    pub(super) fn start_leading(&mut self, epoch: u64) {
        self.role = Role::Leading { epoch };
        self.next_era();
        // On from where it was when the epoch was to open, unless what was committed since then is later.
        let wall_us = self.time.wall_us();
        let boot_us = self.time.boottime_us();
        let time_ms = self.clock.now_ms(wall_us, boot_us);
        let time_ms = time_ms.max(self.sequence.time_ms);
        self.clock = ServiceClock::start(time_ms, boot_us);
        *self.course.lock() = ClockAnchor::told(time_ms, boot_us);
        self.now_ms = self.sequence.time_ms;
        let now_ms = self.tick();
        self.expired_before = self.ks.expired(now_ms);
    }

    /// A batch of this era is committed: its gate opens.
    pub(super) fn commit(&mut self, batch: u64, count: u64, at_us: u64) {
        let now_us = self.time.boottime_us();
        let took_us = now_us.saturating_sub(at_us);
        self.commits.saturating_record(took_us.max(1));
        let clients = self.waiters.get(&batch).map_or(0, Vec::len);
        // Asynchronous clients do not wait for a commit, so none returns after it.
        self.tell_of_wait |= !self.pipeline.overlaps()
            && !self.async_writes.has_acknowledged(batch)
            && self
                .gather
                .committed(now_us, took_us, count, clients, self.turn.count);
        self.committed = batch;
        self.published = 0;
        self.gate.commit(batch);
        while let Some(entry) = self.waiters.first_entry().filter(|e| *e.key() <= batch) {
            self.wake.extend(entry.remove());
        }
    }
}

impl EngineState {
    /// Whether this node executes commands.
    pub fn leading_role(&self) -> bool {
        matches!(self.role, Role::Leading { .. })
    }
}
