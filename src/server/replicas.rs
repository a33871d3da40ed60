//! Serves SYNC and PSYNC. A Redis replica receives a point-in-time copy of the data, and then each
//! executed command once it is committed.
//!
//! Invariants: a client receives, in order, exactly the units that started after its copy was made,
//! or it is disconnected. The copy is the reply, which waits for its commit, and the stream follows
//! it on the same path. The stream ends when its node stops being the primary. All readers get the
//! same bytes, so one offset describes them all, and each new stream has a new replication ID.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use pontoon_engine::EngineState;
use pontoon_engine::command::generic::view;
use pontoon_engine::command::propagate::Unit;
use pontoon_keyspace::rdb::{self, Writer};
use pontoon_keyspace::system::Table;
use pontoon_resp::put_request;

use super::clients::Client;
use super::{Server, commands};
use crate::limits::{REPLICA_BACKLOG_MAX, REPLICAS_MAX};

/// One that reads.
struct Replica {
    client: Arc<Client>,
    /// The last unit that is in its copy.
    from: u64,
    /// Where it listens, as it said.
    port: u16,
    /// Bytes of the stream that it says it has processed.
    acknowledged: u64,
}

impl Replica {
    fn send(&self, bytes: &Bytes) {
        self.client.send_within(bytes.clone(), REPLICA_BACKLOG_MAX);
    }
}

/// What INFO says of one: its address, its port, and bytes of the stream that it has processed.
pub type Shown = (String, u16, u64);

/// All that read at this node.
#[derive(Default)]
pub struct Replicas {
    all: Mutex<BTreeMap<u64, Replica>>,
    /// The replication id of the current stream.
    id: Mutex<String>,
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
    /// The position in the stream that this node sends, or else in the one that it receives. With
    /// neither, it is the `applied` log index.
    pub fn of(server: &Server, core: &EngineState, applied: u64) -> Position {
        let link = server.follow.link();
        let stream = if core.record.on {
            Some((server.replicas.id.lock().clone(), core.record.offset))
        } else {
            link.offset.map(|offset| (link.replication_id, offset))
        };
        let stream = stream.filter(|_| core.leading_role());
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

    /// The offset shown for a standby: behind this one by the log entries that the standby lacks.
    pub fn of_standby(&self, matched: u64) -> u64 {
        if self.in_bytes {
            self.offset
                .saturating_sub(self.applied.saturating_sub(matched))
        } else {
            matched
        }
    }
}

impl Replicas {
    /// Adds a client whose copy holds everything up to now, and has what follows recorded; says whether there was room.
    pub fn add(&self, core: &mut EngineState, client: &Arc<Client>, port: u16) -> bool {
        let mut all = self.all.lock();
        if all.len() >= REPLICAS_MAX && !all.contains_key(&client.id) {
            return false;
        }
        if all.values().all(|replica| replica.client.killed()) {
            *self.id.lock() = hex::encode(rand::random::<[u8; 20]>());
            core.record.offset = core.applied.0;
        }
        core.record.db = None;
        let replica = Replica {
            client: client.clone(),
            from: core.record.number(),
            port,
            acknowledged: 0,
        };
        all.insert(client.id, replica);
        core.record.on = true;
        true
    }

    /// A client left: without any, nothing is recorded.
    pub fn remove(&self, core: &mut EngineState, id: u64) {
        let mut all = self.all.lock();
        all.remove(&id);
        core.record.on = !all.is_empty();
    }

    /// A client says how far it is.
    pub fn acknowledge(&self, id: u64, offset: u64) {
        if let Some(replica) = self.all.lock().get_mut(&id) {
            replica.acknowledged = offset;
        }
    }

    /// All of them, for INFO.
    pub fn list(&self) -> Vec<Shown> {
        let all = self.all.lock();
        all.values()
            .map(|r| (r.client.addr.clone(), r.port, r.acknowledged))
            .collect()
    }

    /// Tells of what is committed.
    pub fn release(&self, unit: &Unit) {
        let mut out = Vec::new();
        unit.requests(|words| put_request(&mut out, words));
        let out = Bytes::from(out);
        let all = self.all.lock();
        let readers = all.values().filter(|replica| replica.from < unit.number);
        readers.for_each(|replica| replica.send(&out));
    }

    /// This node leads no more: what they would be told next is not known.
    pub fn end(&self) {
        self.all.lock().values().for_each(|r| r.client.kill());
    }

    fn ping(&self, core: &mut EngineState) {
        let ping = Bytes::from_static(b"*1\r\n$4\r\nPING\r\n");
        core.record.offset += ping.len() as u64;
        self.all.lock().values().for_each(|r| r.send(&ping));
    }
}

/// Sends PINGs to those that read, so that they know of a silent line, as often as repl-ping-replica-period says.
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
        // A PING must not overtake units that the offset counts already.
        if waited >= period && core.unsettled().is_none() {
            waited = 0;
            server.replicas.ping(&mut core);
        }
    }
}

/// All data as an RDB file, as it was executed. `only`: no keys, and functions where it is true.
///
/// # Errors
/// Never for lack of room: it is written to memory.
pub fn copy(core: &EngineState, only: Option<bool>) -> io::Result<Vec<u8>> {
    let ks = &core.ks;
    let seconds = (core.now_ms() / 1000).to_string();
    let about = [
        ("redis-ver", commands::info::REDIS_VERSION),
        ("redis-bits", "64"),
        ("ctime", seconds.as_str()),
        ("aof-base", "0"),
    ];
    let mut writer = Writer::new(Vec::new(), &about)?;
    let mut functions = Vec::new();
    let libraries = ks.system.iter(Table::Libraries);
    for (_, code) in libraries.filter(|_| only != Some(false)) {
        functions.push(rdb::kind::FUNCTION);
        rdb::output::put_string(&mut functions, code);
    }
    writer.functions(&functions)?;
    for number in 0..ks.databases() {
        let db = ks.db(number);
        if db.is_empty() || only.is_some() {
            continue;
        }
        writer.database(number, db.len() as u64, db.expires.len() as u64)?;
        for entry in db.table.iter() {
            let (key, value) = (entry.key.as_bytes(), view(&entry.value));
            writer.key(number, key, value, entry.expire_at, &ks.limits)?;
        }
    }
    writer.finish()
}
