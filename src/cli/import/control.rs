//! Ordinary client connections to a live source: what kind of server it is, how far its replication
//! stream goes, and pausing its writers.
//!
//! **Invariants.** An offset is returned only if it belongs to the stream that is being followed.
//! Until a cut-over has succeeded, writers are paused for at most [`PAUSE_SLICE`] at a time.

use std::time::Duration;

use anyhow::{Context, ensure};

use pontoon_resp::Value;

use super::heartbeat::Heartbeat;
use crate::cli::redis::Conn;

/// The longest that the source's writers stay paused after the importer was killed.
const PAUSE_SLICE: Duration = Duration::from_secs(5);

/// A reply to INFO.
pub struct Info(String);

impl Info {
    pub fn new(reply: &Value) -> Info {
        Info(String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned())
    }

    fn get(&self, name: &str) -> Option<&str> {
        let mut fields = self.0.lines().filter_map(|line| line.split_once(':'));
        fields.find(|field| field.0 == name).map(|field| field.1)
    }

    /// The end of the replication stream with this id.
    pub fn offset(&self, replication_id: &str) -> anyhow::Result<u64> {
        ensure!(
            self.get("master_replid") == Some(replication_id),
            "the source's replication id has changed: it has failed over, or its address \
             resolves to more than one server"
        );
        let offset = self.get("master_repl_offset").and_then(|n| n.parse().ok());
        offset.context("the source's INFO has no master_repl_offset")
    }

    /// The address of the primary that the source replicates, if it is a replica.
    pub fn primary(&self) -> Option<String> {
        let (host, port) = self.get("master_host").zip(self.get("master_port"))?;
        Some(format!("{host}:{port}"))
    }
}

/// A connection to the source.
pub struct Control {
    pub conn: Conn,
    /// The source is a node of a Redis Cluster and holds one shard.
    pub is_shard: bool,
    /// INFO's offsets count bytes of the stream. Early releases of Pontoon report a log index.
    pub has_byte_offsets: bool,
}

impl Control {
    pub fn new(mut conn: Conn) -> anyhow::Result<Control> {
        let info = conn.ask(&[b"INFO"]).context("INFO at the source")?;
        let info = Info::new(&info);
        // A Pontoon in redirect mode calls itself a cluster, but has all keys.
        let is_pontoon = info.get("pontoon_version").is_some();
        Ok(Control {
            conn,
            is_shard: !is_pontoon && info.get("cluster_enabled") == Some("1"),
            has_byte_offsets: !is_pontoon || info.get("repl_offset_unit").is_some(),
        })
    }

    pub fn replication(&mut self) -> anyhow::Result<Info> {
        let info = self.conn.ask(&[b"INFO", b"replication"]);
        Ok(Info::new(&info.context("INFO at the source")?))
    }
}

/// Keeps the source's writers paused. Dropping it lets them continue.
pub struct Pause {
    heartbeat: Option<Heartbeat>,
    /// How long they stay paused after a successful cut-over, in milliseconds.
    full_ms: String,
}

impl Pause {
    /// Pauses the writers over a connection that is used for nothing else.
    pub fn begin(mut conn: Conn, full: Duration) -> anyhow::Result<Pause> {
        let slice = full.min(PAUSE_SLICE);
        let slice_ms = slice.as_millis().to_string();
        pause(&mut conn, &slice_ms)?;
        let request = ["CLIENT", "PAUSE", &slice_ms, "WRITE"].map(String::from);
        Ok(Pause {
            heartbeat: Some(Heartbeat::start(conn, request.into(), slice / 5)),
            full_ms: full.as_millis().to_string(),
        })
    }

    /// Pauses the writers for the full time, ahead of the last check that nothing has changed.
    pub fn extend(&self, control: &mut Control) -> anyhow::Result<()> {
        pause(&mut control.conn, &self.full_ms)
    }

    /// Leaves the writers paused for the full time, while the operator switches them over.
    pub fn keep(mut self) {
        if let Some(heartbeat) = self.heartbeat.take() {
            heartbeat.finish(&[b"CLIENT", b"PAUSE", self.full_ms.as_bytes(), b"WRITE"]);
        }
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        if let Some(heartbeat) = self.heartbeat.take() {
            heartbeat.finish(&[b"CLIENT", b"UNPAUSE"]);
        }
    }
}

fn pause(conn: &mut Conn, ms: &str) -> anyhow::Result<()> {
    let paused = conn.ask(&[b"CLIENT", b"PAUSE", ms.as_bytes(), b"WRITE"]);
    paused.context("cannot pause the source's writers; stop them yourself and use --pause 0")?;
    Ok(())
}
