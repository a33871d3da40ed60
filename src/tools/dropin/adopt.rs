//! Loads Redis's files into a new node.
//!
//! Invariant: the load fails if any data would be missing, unless `pontoon-adopt-partially` is set.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use pontoon_keyspace::rdb::target::Loader;
use pontoon_keyspace::rdb::{Item, indexes};
use pontoon_migrate::import::read_at_startup;
use pontoon_server::Server;
use pontoon_server::dropin::{self, FileLoader};

use crate::config::Config;
use crate::directory::EarlierServer;
use crate::redis_files::{RedisFiles, Source};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The progress is checked after this many keys, because reading the clock for each would be slow.
const PROGRESS_KEYS: u64 = 1024;
/// How many omissions are logged, and how many bytes of a key's name.
const OMISSIONS_LOGGED_MAX: u64 = 20;
const SHOWN_KEY_LEN_MAX: usize = 80;
/// The RDB version of Redis 5 and 6, for an append-only file without RDB data.
const SINGLE_AOF_RDB_VERSION: u16 = 9;

/// The progress of a load.
struct Adoption {
    allows_omissions: bool,
    keys: u64,
    omissions: u64,
    is_valkey: bool,
    last_report: Instant,
}

/// Loads `source`, and blocks until its data is committed.
pub(crate) fn load(
    server: &Arc<Server>,
    config: &Config,
    source: &Source,
) -> anyhow::Result<EarlierServer> {
    let name = source.path.display();
    tracing::info!("Loading {name} ({} MiB)", source.bytes().div_ceil(1 << 20));
    let started = Instant::now();
    let mut adoption = Adoption {
        allows_omissions: config.text("pontoon-adopt-partially") == "yes",
        keys: 0,
        omissions: 0,
        is_valkey: false,
        last_report: started,
    };

    // Eviction and replication must wait until the data is complete.
    let mut configuration = config.shared(config.members.len());
    configuration.settings.remove("maxmemory");
    configuration.settings.remove("replicaof");
    dropin::apply_configuration(&mut server.engine.lock(), &configuration)?;

    let loaded = dropin::load(server, |loader| adoption.read(loader, config, source));
    let rdb_version = loaded.with_context(|| format!("cannot load {name}, which is unchanged"))?;
    tracing::info!(
        "DB loaded from disk: {} keys in {:.3} seconds",
        adoption.keys,
        started.elapsed().as_secs_f64()
    );
    if adoption.omissions > 0 {
        tracing::warn!("items of {name} that were left out: {}", adoption.omissions);
    }

    let has_single_aof = RedisFiles::of(config).has_single_aof();
    let assumed_version = if has_single_aof {
        SINGLE_AOF_RDB_VERSION
    } else {
        Loader::unknown(config.is_valkey).version
    };
    Ok(EarlierServer {
        rdb_version: rdb_version.unwrap_or(assumed_version),
        is_valkey: adoption.is_valkey || config.is_valkey,
        has_single_aof,
    })
}

impl Adoption {
    /// Returns the version of the RDB data, if there is any.
    fn read(
        &mut self,
        loader: &mut FileLoader<'_>,
        config: &Config,
        source: &Source,
    ) -> anyhow::Result<Option<u16>> {
        // A server that has had no writes leaves an empty append-only file.
        if source.is_append_only && source.bytes() == 0 {
            return Ok(None);
        }

        let now_ms = loader.now_ms;
        let summary = read_at_startup(&source.path, now_ms, &mut |item| self.item(loader, item))?;
        for part in &summary.left_out {
            self.omit(part)?;
        }

        let bytes = summary.truncated_bytes;
        if bytes > 0 {
            ensure!(
                config.text("aof-load-truncated") == "yes",
                "its last command is incomplete; set aof-load-truncated to yes to load the rest"
            );
            tracing::warn!("the last {bytes} bytes are an incomplete command, and were ignored");
        }
        Ok(summary.rdb_version)
    }

    fn item(&mut self, loader: &mut FileLoader<'_>, item: Item) -> anyhow::Result<()> {
        match item {
            Item::Key(key) if key.expire_at != 0 && key.expire_at < loader.now_ms => Ok(()),
            Item::Key(key) => {
                self.count_key();
                loader.key(&key)
            }
            Item::Function(code) => {
                let loaded = loader.define(0, &[b"FUNCTION", b"LOAD", b"REPLACE", &code]);
                loaded.or_else(|error| self.omit(&format!("a function library ({error})")))
            }
            Item::About { name, value } if name == indexes::FIELD => {
                let Some((db, words)) = indexes::parse_field(&value) else {
                    return self.omit("the definition of a search index");
                };
                loader.define(db, &words.iter().map(Vec::as_slice).collect::<Vec<_>>())
            }
            Item::About { name, .. } => {
                self.is_valkey |= name == b"valkey-ver";
                Ok(())
            }
            Item::Unsupported(value) => self.omit(&format!(
                "{} ({})",
                describe(value.db, &value.key),
                value.why
            )),
            Item::Dropped { db, key, what } => {
                self.omit(&format!("the {what} of {}", describe(db, &key)))
            }
            Item::ModuleAux(name) if indexes::is_search_module(&name) => {
                self.omit("the definitions of search indexes, which FT.CREATE must create again")
            }
            Item::ModuleAux(name) => self.omit(&format!("data of the module {name}")),
            Item::Size { .. } | Item::Empty { .. } => Ok(()),
        }
    }

    fn count_key(&mut self) {
        self.keys += 1;
        if self.keys.is_multiple_of(PROGRESS_KEYS) && self.last_report.elapsed() > PROGRESS_INTERVAL
        {
            tracing::info!("{} keys loaded so far", self.keys);
            self.last_report = Instant::now();
        }
    }

    fn omit(&mut self, what: &str) -> anyhow::Result<()> {
        ensure!(
            self.allows_omissions,
            "Pontoon cannot hold {what}; to start without such data, set pontoon-adopt-partially \
             to yes"
        );
        self.omissions += 1;
        if self.omissions <= OMISSIONS_LOGGED_MAX {
            tracing::warn!("left out: {what}");
        }
        Ok(())
    }
}

fn describe(db: u32, key: &[u8]) -> String {
    let shown = &key[..key.len().min(SHOWN_KEY_LEN_MAX)];
    format!("the key \"{}\" in database {db}", shown.escape_ascii())
}
