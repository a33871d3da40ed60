//! Serves SYNC and PSYNC. A Redis replica receives a point-in-time copy of the data, and then each
//! executed command once it is committed.
//!
//! A node streams the copy from a checkpoint of its store: `full_sync` has the steps, `dump` turns
//! rows into an RDB file, and `link` sends it. A copy without keys, and the copy of a server
//! without a store, is made under the engine's lock instead ([`copy`]).
//!
//! The stream consists of units: the replicated commands of one request, transaction or script.
//!
//! Invariants: a replica receives, in order, exactly the writes that are not in its copy, or else
//! it is disconnected. The stream ends when this node stops being the primary. All replicas get the
//! same bytes, so they share one replication offset. Each new stream has a new replication ID.

mod dump;
mod full_sync;
mod holds;
mod key_file;
mod link;
mod modules;
mod replica;
pub(crate) mod save;
pub(crate) mod scan;
mod scratch;
mod source;
#[cfg(test)]
mod tests;
mod throttle;

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use pontoon_engine::EngineState;
use pontoon_engine::clock;
use pontoon_engine::command::CommandError;
use pontoon_engine::command::blocking::ReplySlot;
use pontoon_engine::command::propagate::Unit;
use pontoon_engine::ext::EngineStateExt;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::locks::Locks;
use pontoon_keyspace::rdb::target::{Features, Target};
use pontoon_keyspace::rdb::{self, ValueRef};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Keys, SystemTables, indexing};
use pontoon_resp::put_request;

use self::full_sync::{CopySource, FullSync};
pub(crate) use self::key_file::KeyFile;
use self::replica::{Additions, Replica};
pub(crate) use self::replica::{ReplicaCapabilities, ReplicaStatus};
pub(crate) use self::scratch::Scratch;
pub use self::source::{Checkpoint, Checkpoints, Cursor};
use super::clients::Client;
use super::{Server, Session, commands};
use crate::limits::REPLICAS_MAX;

/// How long a node waits at shutdown for its full-sync threads to exit and remove their
/// checkpoints.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The default of repl-timeout, in seconds.
const TIMEOUT_DEFAULT: u64 = 60;

pub(crate) const TOO_MANY: CommandError =
    CommandError::new("ERR too many clients are reading the replication stream");

/// A replica as ROLE reports it: its address, listening port and acknowledged offset.
pub type ReplicaSummary = (String, u16, u64);

/// The Redis replicas that are connected to this node.
#[derive(Default)]
pub struct Replicas {
    all: Mutex<BTreeMap<u64, Arc<Replica>>>,
    stream: Mutex<Stream>,
    /// The era and number of the last batch with changes that the stream lacks.
    gap: Mutex<Option<(u64, u64)>>,
    pub(crate) holds: holds::Holds,
    /// The server and the checkpoint source, for the full-sync threads. Unset without a store.
    copies: OnceLock<(Weak<Server>, Arc<CopySource>)>,
}

/// The state of the replication stream up to the last committed write. The offset in the engine's
/// `record` is ahead of this one by the writes that are executed but not committed.
#[derive(Default)]
struct Stream {
    id: String,
    /// The sequence number of the last [`Unit`] that was executed before this stream started.
    from: u64,
    offset: u64,
    /// The database that the stream has selected.
    db: Option<u32>,
}

/// The replication id and offset that INFO, ROLE and PSYNC report.
pub(crate) struct Position {
    pub id: String,
    pub offset: u64,
    /// The offset counts bytes of a replication stream, not log entries.
    pub in_bytes: bool,
    applied: u64,
}

impl Position {
    /// Returns the position in the replication stream that this node sends to its replicas, or else
    /// in the stream that it receives from a source. Without either stream, the offset is the
    /// `applied` log index.
    pub(crate) fn of(server: &Server, core: &EngineState, applied: u64) -> Position {
        let link = server.follow.link();
        let stream = if core.record.on {
            Some((server.replicas.stream.lock().id.clone(), core.record.offset))
        } else {
            link.offset.map(|offset| (link.replication_id, offset))
        };
        let stream = stream.filter(|_| core.is_primary());

        let in_bytes = stream.is_some();
        let (id, offset) = stream.unwrap_or_else(|| {
            let id = commands::info::replication_id(&server.view.borrow().cluster_id);
            (id, applied)
        });
        Position {
            id,
            offset,
            in_bytes,
            applied,
        }
    }

    /// Returns the offset to report for a standby that has the log up to index `matched`: this
    /// node's offset minus the number of log entries that the standby lacks.
    pub(crate) fn of_standby(&self, matched: u64) -> u64 {
        if self.in_bytes {
            self.offset
                .saturating_sub(self.applied.saturating_sub(matched))
        } else {
            matched
        }
    }
}

impl Replicas {
    /// Makes the server build the RDB files for full syncs from `checkpoints`. Temporary files are
    /// kept under `dir`, and any that a crash left there are deleted now. This blocks on file I/O.
    /// Call it once, before clients connect.
    pub fn serve_from(server: &Arc<Server>, checkpoints: Box<dyn Checkpoints>, dir: PathBuf) {
        scratch::clear(&dir);
        let copies = CopySource {
            checkpoints,
            dir,
            threads: AtomicUsize::new(0),
            running: AtomicUsize::new(0),
        };
        let copies = (Arc::downgrade(server), Arc::new(copies));
        let set = server.replicas.copies.set(copies);
        debug_assert!(set.is_ok(), "full copies already have a source");
    }

    pub(crate) fn source(&self) -> io::Result<Arc<CopySource>> {
        let source = self.copies.get().map(|(_, copies)| copies.clone());
        source.ok_or_else(|| io::Error::other("this node has no store"))
    }

    /// Creates a temporary directory beside those of the full syncs. Blocks.
    pub(crate) fn scratch(&self, server: &Server) -> io::Result<Scratch> {
        Scratch::create(&self.source()?.dir, server.disk.clone())
    }

    /// Disconnects all replicas, and waits briefly until no thread reads a checkpoint any more.
    pub async fn stop(&self) {
        self.end();
        let Some((_, copies)) = self.copies.get() else {
            return;
        };
        let since = Instant::now();
        while copies.threads.load(Acquire) > 0 && since.elapsed() < STOP_TIMEOUT {
            tokio::time::sleep(link::POLL_INTERVAL).await;
        }
    }

    /// Adds a replica whose RDB file already includes every executed write, and starts recording
    /// later writes for it. Returns false if there are too many replicas.
    pub fn add(&self, core: &mut EngineState, client: &Arc<Client>, port: u16) -> bool {
        let Some(replica) = self.insert(core, client, port, true) else {
            return false;
        };
        core.record.db = None;
        replica.go_online();
        true
    }

    fn insert(
        &self,
        core: &mut EngineState,
        client: &Arc<Client>,
        port: u16,
        wants_stream: bool,
    ) -> Option<Arc<Replica>> {
        let mut all = self.all.lock();
        if all.len() >= REPLICAS_MAX && !all.contains_key(&client.id) {
            return None;
        }

        let from = core.record.number();
        if wants_stream && !all.values().any(|r| r.wants_stream && !r.is_gone()) {
            *self.stream.lock() = Stream {
                id: hex::encode(rand::random::<[u8; 20]>()),
                from,
                offset: core.applied.0,
                db: None,
            };
            core.record.offset = core.applied.0;
            core.record.db = None;
        }

        core.record.on |= wants_stream;
        let replica = Arc::new(Replica::new(client, port, wants_stream, from));
        all.insert(client.id, replica.clone());
        Some(replica)
    }

    /// Starts a thread that streams an RDB file to the session's client. Returns the reply slot in
    /// which the thread delivers the file's last bytes, or `None` if this server has no store.
    pub(crate) fn start_full_sync(
        &self,
        core: &mut EngineState,
        session: &Session,
        is_psync: bool,
    ) -> Result<Option<Arc<ReplySlot>>, CommandError> {
        let copies = self.copies.get();
        let Some((server, copies)) = copies.and_then(|(s, c)| Some((s.upgrade()?, c.clone())))
        else {
            return Ok(None);
        };

        let client = &session.client;
        let port = session.replication.listening_port;
        let replica = self.insert(core, client, port, !session.replication.rdb_only);
        let timeout = core.settings.shown.get("repl-timeout");
        let timeout = timeout.and_then(|text| text.parse().ok());
        let reply = Arc::<ReplySlot>::default();
        let sync = FullSync {
            server,
            copies,
            replica: replica.ok_or(TOO_MANY)?,
            announced: *client.announced.lock(),
            is_psync,
            timeout: Duration::from_secs(timeout.unwrap_or(TIMEOUT_DEFAULT)),
            batch: (core.era(), core.force_proposal()),
            last_intent: Locks::of(&core.ks).intents().last().copied(),
            reply: reply.clone(),
        };

        let thread = std::thread::Builder::new().name("full-sync".into());
        if let Err(error) = thread.spawn(move || sync.run()) {
            self.remove(core, client.id);
            return Err(copy_failed(&error));
        }
        Ok(Some(reply))
    }

    /// Starts buffering the stream for a replica whose copy holds exactly the writes committed so
    /// far. Returns the replication ID, and the offset at which the replica's stream starts.
    fn start_feed(&self, core: &mut EngineState, replica: &Replica) -> (String, u64) {
        let stream = self.stream.lock();
        let mut select = Vec::new();
        if replica.wants_stream {
            // Make the next executed write start with a SELECT. Writes that are already waiting for
            // their commit may lack one, so send an extra SELECT to this replica only, and lower
            // its starting offset by the length of that SELECT.
            core.record.db = None;
            if let Some(db) = stream.db.filter(|_| core.record.offset != stream.offset) {
                put_request(&mut select, &["SELECT", &db.to_string()]);
            }
        }

        let offset = stream.offset - select.len() as u64;
        if replica.wants_stream {
            replica.hold(select);
        }
        (stream.id.clone(), offset)
    }

    /// Removes a disconnected replica. The engine stops recording commands for the replication
    /// stream when no replica needs them.
    pub fn remove(&self, core: &mut EngineState, id: u64) {
        let mut all = self.all.lock();
        if let Some(replica) = all.remove(&id) {
            replica.disconnected.store(true, Relaxed);
        }
        core.record.on = all.values().any(|replica| replica.wants_stream);
    }

    /// Records the offset from a replica's REPLCONF ACK.
    pub fn acknowledge(&self, id: u64, offset: u64) {
        if let Some(replica) = self.all.lock().get(&id) {
            *replica.acknowledged.lock() = Some(offset);
        }
    }

    /// Returns all replicas, for ROLE.
    pub fn list(&self) -> Vec<ReplicaSummary> {
        let all = self.statuses().into_iter();
        all.map(|r| (r.addr, r.port, r.offset)).collect()
    }

    /// Returns all replicas, for INFO.
    pub(crate) fn statuses(&self) -> Vec<ReplicaStatus> {
        self.all.lock().values().map(|r| r.describe()).collect()
    }

    /// Sends the commands of a committed request, transaction or script to the replicas.
    pub(crate) fn propagate(&self, unit: &Unit) {
        let mut out = Vec::new();
        unit.requests(|words| put_request(&mut out, words));
        let out = Bytes::from(out);

        let all = self.all.lock();
        let mut stream = self.stream.lock();
        if stream.from < unit.number {
            stream.offset += out.len() as u64;
            stream.db = unit.ops.last().map(|op| op.db);
        }
        let readers = all.values().filter(|replica| replica.from < unit.number);
        readers.for_each(|replica| replica.feed(&out));
    }

    /// Disconnects all replicas, because their stream cannot continue, for example after a
    /// failover.
    pub fn end(&self) {
        self.all.lock().values().for_each(|r| r.client.kill());
    }

    /// Disconnects the replicas that would miss a change of the pending batch, which the stream
    /// lacks. The others get it in their copies.
    pub(crate) fn handle_gap(&self, core: &EngineState) {
        *self.gap.lock() = Some((core.era(), core.batch()));
        for replica in self.all.lock().values().filter(|replica| replica.is_fed()) {
            replica.client.kill();
        }
    }

    fn ping(&self, core: &mut EngineState) {
        let ping = Bytes::from_static(b"*1\r\n$4\r\nPING\r\n");
        core.record.offset += ping.len() as u64;
        self.stream.lock().offset += ping.len() as u64;
        self.all.lock().values().for_each(|r| r.feed(&ping));
    }
}

/// Returns the error reply to a SYNC or PSYNC that failed before any of the RDB file was sent.
pub(crate) fn copy_failed(error: &io::Error) -> CommandError {
    let text = error.to_string().replace(['\r', '\n'], " ");
    CommandError::text(format!("ERR the data could not be copied: {text}"))
}

/// Sends the replicas a PING every repl-ping-replica-period, so that they notice a dead connection.
pub async fn ping(server: Weak<Server>) {
    let mut waited = 0;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let Some(server) = server.upgrade() else {
            return;
        };

        waited += 1;
        if server.replicas.list().is_empty() {
            waited = 0;
            continue;
        }

        let mut core = server.engine.locked().await;
        let period = core.settings.shown.get("repl-ping-replica-period");
        let period = period.and_then(|text| text.parse().ok()).unwrap_or(10);
        // Send the PING only if no write is waiting for its commit. The offset already counts such
        // writes, so the PING must not overtake them.
        if waited >= period && core.last_uncommitted_batch().is_none() {
            waited = 0;
            server.replicas.ping(&mut core);
        }
    }
}

/// Encodes all data, including uncommitted writes, as an RDB file. `only` limits its content:
/// `Some(true)` writes only the function libraries, and `Some(false)` neither keys nor libraries.
///
/// # Errors
/// Fails if the RDB writer fails. It writes to memory, so no I/O error can occur.
pub fn copy(core: &EngineState, only: Option<bool>) -> io::Result<Vec<u8>> {
    let announced = ReplicaCapabilities {
        pontoon: true,
        ..ReplicaCapabilities::default()
    };
    copy_for(core, only, announced)
}

/// Like [`copy`], in a format that a client with these capabilities can load.
pub(crate) fn copy_for(
    core: &EngineState,
    only: Option<bool>,
    announced: ReplicaCapabilities,
) -> io::Result<Vec<u8>> {
    let features = only.map_or_else(|| features_of(core), |_| Features::default());
    let additions = Additions {
        field_expiry: features.field_expiry,
        released_entries: features.released_entries,
    };
    let dialect = announced.dialect(additions).map_err(io::Error::other)?;
    write_from_memory(core, only, dialect.into(), Vec::new())
}

/// Examines every key for the features that old RDB versions lack.
fn features_of(core: &EngineState) -> Features {
    let ks = &core.ks;
    let mut features = Features {
        functions: ks.system.table(Table::Libraries).iter().next().is_some(),
        ..Features::default()
    };

    for key in (0..ks.databases()).flat_map(|db| ks.keys(db)) {
        key.with_entry(|entry| match entry.value() {
            ValueRef::Hash(hash) => features.field_expiry |= hash.expiring() > 0,
            ValueRef::Stream(stream) => {
                features.streams = true;
                features.released_entries |= stream.has_released();
            }
            _ => {}
        });
    }
    features
}

fn write_from_memory<W: io::Write>(
    core: &EngineState,
    only: Option<bool>,
    target: Target,
    out: W,
) -> io::Result<W> {
    let ks = &core.ks;
    let databases = if only.is_some() { 0 } else { ks.databases() };
    let seconds = (clock::cluster_ms(core) / 1000).to_string();
    let mut writer = target.start_file(out, &dump::header_fields(&seconds))?;

    let mut functions = Vec::new();
    let libraries = ks.system.table(Table::Libraries).iter();
    for (_, code) in libraries.filter(|_| only != Some(false)) {
        functions.push(rdb::kind::FUNCTION);
        rdb::output::put_string(&mut functions, code);
    }
    writer.functions(&functions)?;

    if only.is_none() {
        for (slot, definitions) in indexing::definitions(ks) {
            let db = indexing::database_in(ks, slot);
            writer.raw(&modules::encode_definitions(db, &definitions))?;
        }
    }

    let offset = ClockOffset::of(ks);
    for number in 0..databases {
        let db = ks.db_size(number);
        if db.keys == 0 {
            continue;
        }
        writer.database(number, db.keys as u64, db.expiring as u64)?;
        for key in ks.keys(number) {
            key.with_entry(|entry| {
                let value = entry.value();
                let converted = offset.value_to_cluster(value);
                let value = converted.as_ref().map_or(value, rdb::Value::view);
                let expire_at = offset.to_cluster(entry.expire_at());
                let at = (number, &entry.key()[..]);
                target.write_key(&mut writer, at, value, expire_at, &ks.limits)
            })?;
        }
    }
    writer.finish()
}
