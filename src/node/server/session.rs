//! The state that the server keeps for one client between its commands.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;

use pontoon_engine::command::table::Flags;
use pontoon_engine::command::tracking::Options;
use pontoon_engine::tiering::Readiness;

use super::authorize::Identity;
use super::clients::Client;
use super::dispatch::search::SearchProgress;
use super::durability::Choice;
use super::pubsub::{Kind, PubSub};

/// Whether replies are sent to the client, as set by CLIENT REPLY.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ReplyMode {
    #[default]
    On,
    Off,
    /// Set by CLIENT REPLY SKIP. It becomes `Skip` when that command ends.
    SkipNext,
    /// The next reply is suppressed.
    Skip,
}

/// A transaction that MULTI has opened and that has not been executed or discarded yet.
#[derive(Default)]
pub struct Multi {
    /// The queued commands, each as its list of arguments.
    pub queue: Vec<Vec<Bytes>>,
    pub bytes: usize,
    /// A command was refused while queueing: EXEC aborts.
    pub aborted: bool,
    /// The union of the queued commands' flags. EXEC is rejected or paused if any of them would be.
    pub flags: Flags,
    /// The flags that at least one queued command lacks.
    pub lacks: Flags,
}

/// The keys that a session watches.
#[derive(Default)]
pub struct Watch {
    /// Set when a watched key changes.
    pub dirty: Arc<AtomicBool>,
    /// The database number and name of each watched key.
    pub keys: Vec<(u32, Bytes)>,
    /// The value of `Engine::era` at the first WATCH. A failover or reload changes that value,
    /// which makes EXEC fail.
    pub era: u64,
    /// The number of the last uncommitted batch that had changed one of the keys when it was
    /// watched. EXEC's reply waits for its commit.
    pub wait: u64,
}

impl Watch {
    pub fn dirty(&self) -> bool {
        self.dirty.load(Ordering::Relaxed)
    }
}

/// The CLIENT TRACKING flags that every command checks. The rest of the tracking state is in the
/// engine.
#[derive(Debug, Clone, Copy, Default)]
pub struct TrackingFlags {
    pub on: bool,
    /// Invalidations are redirected to another client.
    pub redirects: bool,
    /// CLIENT CACHING was given for the next command.
    pub caching: bool,
}

/// Counts the commands that a request's script or transaction has run. If the request restarts on
/// the worker thread, the repeated commands must not be counted or sent to monitors again.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    done: u64,
    /// The number of commands that ran before the restart.
    done_before: u64,
    pub(crate) search: SearchProgress,
    /// On a tiered service, whether the request's values were in memory when it was last tried.
    pub(crate) values: Option<Readiness>,
    /// Since when the request has waited for its slot.
    pub(crate) slot_wait: Option<Instant>,
    /// The request was postponed for an exchange with other shards.
    pub(crate) awaits_shards: bool,
    pub(crate) has_fetched_scripts: bool,
}

impl Progress {
    /// Whether the next command runs for the first time, rather than being repeated after a
    /// restart.
    pub fn is_new(self) -> bool {
        self.done >= self.done_before
    }

    /// Counts one command.
    pub(crate) fn count_command(&mut self) {
        self.done += 1;
    }

    /// Prepares for a restart of the request.
    pub(crate) fn restart(&mut self) {
        *self = Progress {
            done: 0,
            done_before: self.done_before.max(self.done),
            ..*self
        };
    }
}

/// One client's session.
pub struct Session {
    pub client: Arc<Client>,
    pub db: u32,
    pub authenticated: bool,
    /// Since when the client has been unauthenticated, for the login timeout.
    pub stranger_since: Option<Instant>,
    /// An admin session, authenticated by certificate. ACLs and restrictions do not apply to it.
    pub operator: bool,
    /// The session's user.
    pub identity: Identity,
    /// READONLY was sent: a standby may answer reads.
    pub readonly: bool,
    /// The primary is unreachable, so this standby runs the next command itself if it can.
    pub alone: bool,
    /// The log index that this node must have applied for the current read to be linearizable, if
    /// known.
    pub read_index: Option<u64>,
    pub no_touch: bool,
    pub reply: ReplyMode,
    pub multi: Option<Multi>,
    pub watch: Watch,
    pub channels: BTreeSet<Bytes>,
    pub patterns: BTreeSet<Bytes>,
    pub shards: BTreeSet<Bytes>,
    /// Incremented on every mutable access to the subscriptions, to detect changes cheaply.
    pub names_changed: u64,
    /// The connection closes once all replies have been sent.
    pub closing: bool,
    /// Set while EXEC or a script runs, and always for the source of REPLICAOF. Commands never
    /// block while it is set.
    pub in_exec: bool,
    pub tracking: TrackingFlags,
    /// Keys in the client's cache (CLIENT TRACKING) that were evicted just before the current
    /// command. Their invalidations are sent ahead of that command's reply.
    pub told_ahead: Vec<Bytes>,
    /// A copy of the client's tracking options in the engine.
    pub tracked: Option<Options>,
    /// Set while a script or function runs.
    pub in_script: bool,
    /// The deadline for the current request's scripts on the worker or REPLICAOF thread. It is
    /// `None` on a connection's thread, where scripts are limited to `SCRIPT_INLINE_MAX`.
    pub patient: Option<Instant>,
    /// The number of errors in the current command's reply that a script has already added to the
    /// statistics.
    pub errors_counted: u64,
    /// The command's script is too slow for the connection's thread, so the command must restart on
    /// the worker thread. Also set for a transaction or script that must wait for a search index.
    pub overran: bool,
    pub progress: Progress,
    /// Memory was still full after eviction when the request started.
    pub full: bool,
    /// The last command, by its full name.
    pub last_command: &'static str,
    /// The client is a Redis replica of this service.
    pub replica: bool,
    /// The session runs the commands of the REPLICAOF source.
    pub source: bool,
    /// The port that a replica announced with REPLCONF listening-port.
    pub listening_port: u16,
    /// Set by REPLCONF rdb-filter-only, which asks for an RDB file without keys. The value says
    /// whether the file includes the function libraries.
    pub only: Option<bool>,
    /// Set by REPLCONF rdb-only: the client wants an RDB file without the replication stream.
    pub copy_alone: bool,
    /// The client is running MONITOR.
    pub monitor: bool,
    /// The start and end of the session's current DEBUG SLEEP.
    pub asleep: Option<(Instant, Instant)>,
    /// When the last command finished.
    pub ended: Option<Instant>,
    /// The start time for the next command in a pipeline, which is the end of the previous one.
    pub begins: Option<Instant>,
    /// The buffer sizes for CLIENT LIST.
    pub memory: Memory,
}

/// A connection's buffer sizes in bytes; see the fields of [`crate::clients::ClientInfo`].
#[derive(Debug, Clone, Copy, Default)]
pub struct Memory {
    pub input: usize,
    pub input_free: usize,
    pub args: usize,
    pub output: usize,
    pub room: usize,
}

impl Session {
    pub fn new(client: Arc<Client>) -> Session {
        Session {
            client,
            db: 0,
            authenticated: false,
            stranger_since: None,
            operator: false,
            identity: Identity::default(),
            readonly: false,
            alone: false,
            read_index: None,
            no_touch: false,
            reply: ReplyMode::On,
            multi: None,
            watch: Watch::default(),
            channels: BTreeSet::new(),
            patterns: BTreeSet::new(),
            shards: BTreeSet::new(),
            names_changed: 0,
            closing: false,
            in_exec: false,
            tracking: TrackingFlags::default(),
            told_ahead: Vec::new(),
            tracked: None,
            in_script: false,
            patient: None,
            errors_counted: 0,
            overran: false,
            progress: Progress::default(),
            full: false,
            last_command: "NULL",
            replica: false,
            source: false,
            listening_port: 0,
            only: None,
            copy_alone: false,
            monitor: false,
            asleep: None,
            ended: None,
            begins: None,
            memory: Memory::default(),
        }
    }

    /// Returns the total number of channel, pattern and shard channel subscriptions.
    pub fn subscriptions(&self) -> usize {
        self.channels.len() + self.patterns.len() + self.shards.len()
    }

    /// Whether the current command belongs in the statistics. A command that a restarted script or
    /// transaction repeats has been counted already.
    pub(crate) fn should_count(&self) -> bool {
        !self.in_exec || self.progress.is_new()
    }

    /// Whether the session must be served by the primary, because it has subscriptions or uses
    /// CLIENT TRACKING REDIRECT.
    pub(crate) fn needs_primary(&self) -> bool {
        self.subscriptions() > 0 || self.tracking.redirects
    }

    /// Whether the session cannot move to another primary: it is a monitor, a replica or an admin
    /// session, or has a pending CLIENT REPLY SKIP.
    pub(crate) fn is_pinned(&self) -> bool {
        let skips = matches!(self.reply, ReplyMode::Skip | ReplyMode::SkipNext);
        self.monitor || self.replica || self.operator || skips
    }

    /// Returns the subscriptions of one kind.
    pub(crate) fn subscriptions_mut(&mut self, kind: Kind) -> &mut BTreeSet<Bytes> {
        self.names_changed += 1;
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shards,
        }
    }

    /// Ends all subscriptions.
    pub fn unsubscribe_all(&mut self, pubsub: &PubSub) {
        for kind in [Kind::Channel, Kind::Pattern, Kind::Shard] {
            for name in std::mem::take(self.subscriptions_mut(kind)) {
                pubsub.unsubscribe(kind, &name, self.client.id);
            }
        }
    }

    /// Forgets watched keys.
    pub fn unwatch(&mut self) {
        self.watch = Watch::default();
    }

    /// Resets the session to the state of a new connection, for RESET. The client id stays.
    pub fn reset(&mut self, pubsub: &PubSub) {
        self.unsubscribe_all(pubsub);
        self.unwatch();
        self.multi = None;
        self.db = 0;
        self.readonly = false;
        self.no_touch = false;
        self.reply = ReplyMode::On;
        self.monitor = false;

        self.client.proto.store(2, Ordering::Relaxed);
        self.client.durability.choose(Choice::Default);
        let mut about = self.client.about.lock();
        about.name.clear();
        about.no_evict = false;
        about.no_touch = false;
    }

    /// Publishes the session's state for CLIENT LIST.
    pub(crate) fn publish_info(&self) {
        self.publish_info_at(Instant::now());
    }

    /// Like [`Session::publish_info`], for a caller that already has the time.
    pub(crate) fn publish_info_at(&self, now: Instant) {
        let mut about = self.client.about.lock();
        about.db = self.db;
        about.last_command = self.last_command;
        let age = now.saturating_duration_since(self.client.since);
        about.last_ms = age.as_millis() as u64;

        about.subscriptions = self.channels.len();
        about.patterns = self.patterns.len();
        about.shard_subscriptions = self.shards.len();
        about.multi = self.multi.as_ref().map_or(-1, |m| m.queue.len() as i64);
        about.multi_bytes = self.multi.as_ref().map_or(0, |m| m.bytes);
        about.dirty = self.watch.dirty();
        about.closing = self.closing;
        about.monitor = self.monitor;
        about.replica = self.replica;
        about.readonly = self.readonly;
        about.no_touch = self.no_touch;

        about.args_bytes = self.memory.args;
        about.input = self.memory.input;
        about.input_free = self.memory.input_free;
        about.output = self.memory.output;
        about.room = self.memory.room;
    }
}
