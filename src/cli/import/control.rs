//! Ordinary client connections to a live source: what kind of server it is, what it holds, how far
//! its replication stream goes, and pausing its writers.
//!
//! **Invariants.** An offset is returned only if it belongs to the stream that is being followed.
//! An error that will pass is never taken for a refusal of the command. Until a cut-over has
//! succeeded, writers are paused for at most [`PAUSE_SLICE`] at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use pontoon_common::secret::without_arguments;
use pontoon_resp::Value;

use super::heartbeat::Heartbeat;
use super::large::DUMP_LEN_MAX;
use super::live::fetch::{Fetcher, Sink};
use crate::cli::redis::Conn;

/// The longest that the source's writers stay paused after the importer was killed.
const PAUSE_SLICE: Duration = Duration::from_secs(5);
/// Databases that are tried one by one at a server whose INFO does not list them.
const PROBED_DATABASES_MAX: u32 = 16 * 1024;
/// Errors of a server that cannot serve any such request at the moment.
const TRANSIENT: [&str; 6] = [
    "LOADING",
    "BUSY",
    "MASTERDOWN",
    "NOMASTERLINK",
    "CLUSTERDOWN",
    "NOAUTH",
];

pub const RESHARDED: &str = "the cluster is moving or has moved slots between shards; when the \
                             resharding has finished, start over with --flush";

fn error_code(error: &str) -> &str {
    let code = error.trim_start_matches('-').split(' ').next();
    code.unwrap_or_default()
}

pub fn is_transient(error: &str) -> bool {
    TRANSIENT.contains(&error_code(error))
}

/// The reply to a command that the source may not allow. The inner error is its refusal.
pub fn optional_reply(conn: &mut Conn) -> anyhow::Result<Result<Value, String>> {
    let error = match conn.reply().context("lost the connection to the source")? {
        Value::Error(error) => error,
        reply => return Ok(Ok(reply)),
    };
    match error_code(&error) {
        "ASK" | "TRYAGAIN" => bail!("{RESHARDED} ({error})"),
        "MOVED" => bail!(
            "the cluster has failed over or moved slots; when it is stable, start over with \
             --flush ({error})"
        ),
        _ if is_transient(&error) => bail!("the source is unavailable: {error}"),
        _ => Ok(Err(without_arguments(&error).to_string())),
    }
}

/// Sends a command that the source may not allow. The inner error is its refusal.
pub fn optional(conn: &mut Conn, words: &[&[u8]]) -> anyhow::Result<Result<Value, String>> {
    conn.queue(words);
    conn.send().context("lost the connection to the source")?;
    optional_reply(conn)
}

/// A string reply as text; empty for any other reply.
pub fn text(reply: &Value) -> String {
    String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned()
}

/// The value under a name, in an array of names and values.
pub fn field<'v>(pairs: &'v Value, name: &str) -> Option<&'v Value> {
    let mut pairs = pairs.as_slice()?.chunks_exact(2);
    let pair = pairs.find(|pair| pair[0].as_bytes() == Some(name.as_bytes()))?;
    Some(&pair[1])
}

/// A reply to INFO.
pub struct Info(String);

impl Info {
    pub fn new(reply: &Value) -> Info {
        Info(text(reply))
    }

    /// One section; empty if the server refuses INFO.
    fn read(conn: &mut Conn, section: &str) -> anyhow::Result<Info> {
        let reply = optional(conn, &[b"INFO", section.as_bytes()])?;
        Ok(Info::new(&reply.unwrap_or(Value::Null)))
    }

    fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.lines().filter_map(|line| line.split_once(':'))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.fields()
            .find(|field| field.0 == name)
            .map(|field| field.1)
    }

    /// A number in a field of the form `name:a=1,b=2`.
    pub fn fact(&self, name: &str, fact: &str) -> Option<u64> {
        number_in(self.get(name)?, fact)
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

fn number_in(facts: &str, name: &str) -> Option<u64> {
    let mut facts = facts.split(',').filter_map(|fact| fact.split_once('='));
    facts.find(|fact| fact.0 == name)?.1.parse().ok()
}

/// The size of a database.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    pub keys: u64,
    /// Keys with an expiry time.
    pub expiring: u64,
    /// At most so many other keys may expire too, such as hashes with expiring fields.
    pub uncertain: u64,
}

/// The databases of a server that hold keys.
pub fn databases(server: &mut Conn) -> anyhow::Result<BTreeMap<u32, Counts>> {
    let info = Info::read(server, "keyspace")?;
    let database = |(name, facts): (&str, &str)| {
        let names = ["subexpiry", "keys_with_volatile_items"];
        let hashes = names.iter().find_map(|name| number_in(facts, name));
        let counts = Counts {
            keys: number_in(facts, "keys")?,
            expiring: number_in(facts, "expires")?,
            uncertain: hashes.unwrap_or(0),
        };
        Some((name.strip_prefix("db")?.parse::<u32>().ok()?, counts))
    };
    let mut databases: BTreeMap<u32, Counts> = info.fields().filter_map(database).collect();
    if info.0.contains("# Keyspace") {
        return Ok(databases);
    }
    for db in 0..PROBED_DATABASES_MAX {
        if let Err(error) = optional(server, &[b"SELECT", db.to_string().as_bytes()])? {
            ensure!(
                db > 0 && error_code(&error) != "NOPERM",
                "cannot list the source's databases; allow INFO or SELECT ({error})"
            );
            return Ok(databases);
        }
        let size = server.ask(&[b"DBSIZE"]);
        let size = size.context("cannot count the source's keys; allow INFO or DBSIZE")?;
        if let Some(keys @ 1..) = size.as_int().and_then(|keys| u64::try_from(keys).ok()) {
            let counts = Counts {
                keys,
                expiring: 0,
                uncertain: keys,
            };
            databases.insert(db, counts);
        }
    }
    bail!("the source has more than {PROBED_DATABASES_MAX} databases; allow INFO to list them")
}

/// An iteration over the keys of one database.
pub struct Scan {
    db: String,
    count: String,
    cursor: Option<Vec<u8>>,
}

impl Scan {
    /// `count`: about how many keys a page has.
    pub fn new(db: u32, count: usize) -> Scan {
        Scan {
            db: db.to_string(),
            count: count.to_string(),
            cursor: Some(b"0".to_vec()),
        }
    }

    /// The next keys, or `None` after the last. Leaves the database selected.
    pub fn page(&mut self, server: &mut Conn) -> anyhow::Result<Option<Vec<Vec<u8>>>> {
        let Some(cursor) = self.cursor.take() else {
            return Ok(None);
        };
        server
            .ask(&[b"SELECT", self.db.as_bytes()])
            .context("SELECT")?;
        let page = server.ask(&[b"SCAN", &cursor, b"COUNT", self.count.as_bytes()]);
        let page = page.context("SCAN")?;
        let Some([Value::Bulk(next), Value::Array(keys)]) = page.as_slice() else {
            bail!("unexpected reply to SCAN");
        };
        self.cursor = (next != b"0").then(|| next.clone());
        let keys = keys.iter().filter_map(Value::as_bytes);
        Ok(Some(keys.map(<[u8]>::to_vec).collect()))
    }
}

/// A connection to the source.
pub struct Control {
    pub conn: Conn,
    pub fetcher: Fetcher,
    is_pontoon: bool,
    pub is_sentinel: bool,
    /// The source is a node of a cluster and holds one shard.
    pub is_shard: bool,
    /// INFO's offsets count bytes of the stream. Early releases of Pontoon report a log index.
    pub has_byte_offsets: bool,
}

impl Control {
    pub fn new(mut conn: Conn) -> anyhow::Result<Control> {
        let info = Info::new(&optional(&mut conn, &[b"INFO"])?.unwrap_or(Value::Null));
        // A Pontoon in redirect mode calls itself a cluster, but has all keys.
        let is_pontoon = info.get("pontoon_version").is_some();
        let is_sentinel = match info.get("redis_mode").or(info.get("server_mode")) {
            Some(mode) => mode == "sentinel",
            None => optional(&mut conn, &[b"SENTINEL", b"MASTERS"])?.is_ok(),
        };
        let is_shard = match info.get("cluster_enabled") {
            _ if is_pontoon || is_sentinel => false,
            Some(enabled) => enabled == "1",
            None => match optional(&mut conn, &[b"CLUSTER", b"NODES"])? {
                Ok(_) => true,
                Err(error) if error_code(&error) == "NOPERM" => bail!(
                    "cannot tell whether the source is a cluster; allow INFO or CLUSTER NODES \
                     ({error})"
                ),
                Err(_) => false,
            },
        };

        let used = info.get("used_memory").and_then(|n| n.parse::<i64>().ok());
        let mut fetcher = Fetcher::default();
        fetcher.checks_sizes = used.is_some_and(|used| used > DUMP_LEN_MAX);
        Ok(Control {
            conn,
            fetcher,
            is_pontoon,
            is_sentinel,
            is_shard,
            has_byte_offsets: !is_pontoon || info.get("repl_offset_unit").is_some(),
        })
    }

    /// One section of INFO; empty if the source refuses that.
    pub fn info(&mut self, section: &str) -> anyhow::Result<Info> {
        Info::read(&mut self.conn, section)
    }

    pub fn replication(&mut self) -> anyhow::Result<Info> {
        self.info("replication")
    }

    pub fn databases(&mut self) -> anyhow::Result<BTreeMap<u32, Counts>> {
        databases(&mut self.conn)
    }

    /// A text that every write changes, if the source has a count of writes. Saving a snapshot
    /// resets that count, so the text includes the last save.
    pub fn write_counter(&mut self) -> anyhow::Result<Option<String>> {
        let info = self.info("persistence")?;
        // Pontoon reports the current time as its last save.
        let saved_at = info.get("rdb_last_save_time").filter(|_| !self.is_pontoon);
        let saves = [saved_at, info.get("rdb_saves")];
        let changes = info.get("rdb_changes_since_last_save");
        Ok(changes.map(|changes| format!("{changes} {saves:?}")))
    }

    /// Reads keys of one database, and passes them to `sink` in any order.
    pub fn fetch(&mut self, db: u32, keys: &[Vec<u8>], sink: Sink<'_>) -> anyhow::Result<()> {
        self.fetcher.fetch(&mut self.conn, db, keys, sink)
    }
}

/// Keeps the source's writers paused. Dropping it lets them continue.
pub struct Pause {
    heartbeat: Option<Heartbeat>,
    /// How long they stay paused after a successful cut-over, in milliseconds.
    full_ms: String,
}

impl Pause {
    /// Pauses the writers over a connection that is used for nothing else. The inner error is the
    /// source's refusal.
    pub fn begin(mut conn: Conn, full: Duration) -> anyhow::Result<Result<Pause, String>> {
        let slice = full.min(PAUSE_SLICE);
        let slice_ms = slice.as_millis().to_string();
        let words: [&[u8]; 4] = [b"CLIENT", b"PAUSE", slice_ms.as_bytes(), b"WRITE"];
        if let Err(error) = optional(&mut conn, &words)? {
            return Ok(Err(error));
        }
        let request = ["CLIENT", "PAUSE", &slice_ms, "WRITE"].map(String::from);
        Ok(Ok(Pause {
            heartbeat: Some(Heartbeat::start(conn, request.into(), slice / 5)),
            full_ms: full.as_millis().to_string(),
        }))
    }

    /// Pauses the writers for the full time, ahead of the last check that nothing has changed.
    pub fn extend(&self, control: &mut Control) -> anyhow::Result<()> {
        let words: [&[u8]; 4] = [b"CLIENT", b"PAUSE", self.full_ms.as_bytes(), b"WRITE"];
        let paused = control.conn.ask(&words);
        paused
            .map(drop)
            .context("cannot keep the source's writers paused")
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
