//! The rows that need a new process for each measurement: writes with the default flags, loading,
//! saving, restarting, stopping and idling.
//!
//! Each of them ends with the server's exit, so it includes the CPU time of the server's children.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;

use pontoon_resp::Value;

use super::cases::Case;
use super::fixtures::Size;
use super::patterns::PIPELINES;
use super::server::{APPEND_ONLY, Program, Server, Stopped, Usage};
use super::traffic::Traffic;

/// Without save points, a server starts no save of its own while it is being filled.
const NO_SAVES: &[&str] = &["--save", ""];
const STRING: &str = "SET key:{i} {word}{word}";
/// Half of the fields are numbers, because an RDB file encodes those differently.
const HASH: &str = "HSET key:{i} field0 {word} field1 {word} field2 {word} field3 {word} \
    field4 {word} field5 {i} field6 {r} field7 {i} field8 {r} field9 1";
/// Long pipelines, which keep a server busy while it is being filled.
const FILL: Traffic = Traffic {
    clients: 4,
    pipeline: 2000,
    ..PIPELINES
};
/// The time after which a server has written and synced its journal, and has finished starting.
const DEFERRED_WORK_DELAY: Duration = Duration::from_millis(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
    /// Pipelined writes with the default flags.
    Write,
    /// A start with the default flags, on a file that the peer has saved.
    Load,
    Save,
    Rewrite,
    /// A start after `kill -9`, on the server's own append-only file, or its log and store.
    Restart,
    Stop,
    /// One call is a second without requests.
    Idle,
}

pub(super) struct Row {
    event: Event,
    /// The writes that are measured, or that fill the server.
    pub case: Case,
}

/// Returns the rows for `pontoon server` or for a node, with their sizes divided by `divisor`.
pub(super) fn all(is_node: bool, divisor: usize) -> Vec<Row> {
    let rows = [
        (
            Event::Write,
            "no flags: SET",
            240_000,
            "SET key:{r} {value}",
        ),
        (Event::Write, "no flags: INCR", 240_000, "INCR key:{r}"),
        (
            Event::Write,
            "no flags: LPUSH",
            240_000,
            "LPUSH list {word}",
        ),
        (
            Event::Write,
            "no flags: XADD",
            240_000,
            "XADD stream * field {word}",
        ),
        (Event::Load, "load: strings", 1_000_000, STRING),
        (Event::Load, "load: hashes", 100_000, HASH),
        (Event::Save, "save: strings", 1_000_000, STRING),
        (Event::Save, "save: hashes", 100_000, HASH),
        (Event::Rewrite, "rewrite: hashes", 100_000, HASH),
        (Event::Restart, "restart: strings", 300_000, STRING),
        (Event::Restart, "restart: hashes", 100_000, HASH),
        (Event::Stop, "stop: hashes", 2_000_000, HASH),
        (Event::Idle, "idle: seconds", 2, ""),
    ];

    let rows = rows.into_iter();
    let rows = rows.filter(|(event, ..)| !is_node || matches!(event, Event::Restart | Event::Idle));
    let row = |(event, name, calls, text): (Event, &str, usize, _)| {
        let mut case = Case::new("none", Size::Small, calls.div_ceil(divisor), text);
        case.name = name.into();
        case.traffic = if event == Event::Write {
            PIPELINES
        } else {
            FILL
        };
        Row { event, case }
    };
    rows.map(row).collect()
}

impl Row {
    /// Returns the number of pairs for this row. A stop has fewer, because its server takes long
    /// to fill.
    pub(super) fn pairs(&self, rounds: u32) -> u32 {
        if self.event == Event::Stop {
            rounds.div_ceil(3)
        } else {
            rounds
        }
    }

    /// Has the peer save the file that both servers load, if this row loads one.
    pub(super) async fn save_input(
        &self,
        peer: &Program,
        dir: &Path,
    ) -> anyhow::Result<Option<Stopped>> {
        if self.event != Event::Load {
            return Ok(None);
        }
        let server = self.start_filled(peer, NO_SAVES, dir).await?;
        Ok(Some(server.shut_down().await?.1))
    }

    pub(super) async fn measure(
        &self,
        program: &Program,
        input: Option<&Stopped>,
        dir: &Path,
    ) -> anyhow::Result<Usage> {
        match self.event {
            Event::Write => {
                let mut server = Server::start(program, &[], dir).await?;
                let mut connections = server.open(&self.case).await?;
                let start = server.settle().await?;
                connections.run(b"").await?;
                tokio::time::sleep(DEFERRED_WORK_DELAY).await;
                Ok(server.kill().await?.0.since(start))
            }
            Event::Load => {
                let files = Stopped::new(program, &[], dir).await?;
                if let Some(input) = input {
                    std::fs::hard_link(input.dump_path(), files.dump_path())?;
                }
                self.measure_start(files, 0).await
            }
            Event::Save => self.measure_child(program, NO_SAVES, "BGSAVE", dir).await,
            Event::Rewrite => {
                self.measure_child(program, APPEND_ONLY, "BGREWRITEAOF", dir)
                    .await
            }
            Event::Restart => {
                let mut server = self.start_filled(program, APPEND_ONLY, dir).await?;
                server.flush().await?;
                // `flush` has added a key.
                self.measure_start(server.kill().await?.1, 1).await
            }
            Event::Stop => {
                let mut server = self.start_filled(program, NO_SAVES, dir).await?;
                let start = server.settle().await?;
                Ok(server.shut_down().await?.0.since(start))
            }
            Event::Idle => {
                let mut server = Server::start(program, APPEND_ONLY, dir).await?;
                tokio::time::sleep(DEFERRED_WORK_DELAY).await;
                let start = server.settle().await?;
                tokio::time::sleep(Duration::from_secs(self.case.calls as u64)).await;
                Ok(server.usage()?.since(start))
            }
        }
    }

    async fn start_filled(
        &self,
        program: &Program,
        flags: &[&str],
        dir: &Path,
    ) -> anyhow::Result<Server> {
        let server = Server::start(program, flags, dir).await?;
        server.open(&self.case).await?.run(b"").await?;
        Ok(server)
    }

    async fn measure_start(&self, files: Stopped, other_keys: usize) -> anyhow::Result<Usage> {
        let mut server = files.start().await?;
        let expected = self.case.calls + other_keys;
        let keys = server.ask("DBSIZE").await?;
        ensure!(
            keys == Value::Int(expected as i64),
            "the server loaded {keys:?} keys instead of {expected}"
        );
        Ok(server.kill().await?.0)
    }

    /// Measures a request that makes a child process write all data.
    async fn measure_child(
        &self,
        program: &Program,
        flags: &[&str],
        request: &str,
        dir: &Path,
    ) -> anyhow::Result<Usage> {
        let mut server = self.start_filled(program, flags, dir).await?;
        server.flush().await?;
        let start = server.settle().await?;
        server.ask(request).await?;
        server.settle().await?;

        for field in ["rdb_last_bgsave_status", "aof_last_bgrewrite_status"] {
            let status =
                pontoon_resp_client::info_field(&server.ask("INFO persistence").await?, field);
            ensure!(
                status.as_deref() == Some("ok"),
                "{request} failed: {field} is {status:?}"
            );
        }
        Ok(server.kill().await?.0.since(start))
    }
}
