//! `pontoon export`: the flags, signals and output. `pontoon_migrate::export` writes the file.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use serde_json::json;

use pontoon_keyspace::rdb::Dialect;
use pontoon_migrate::export::{Export, Options};
use pontoon_term::progress::grouped;
use pontoon_term::{ExitStatus, Output, print};

use super::import::signals::on_shutdown;
use super::service_args::ServiceArgs;

/// Export a service's data to an RDB file
///
/// The file contains all keys, functions and search indexes as they were at one moment, also with
/// shards and while clients write. If that is not possible, the export fails.
///
/// Redis 7.2 and every Valkey can load the file, unless the data has expiring hash fields or stream
/// entries that XNACK released. If the format chosen with --dialect cannot hold these, they are
/// converted and reported, and the exit code is 3. JSON documents and Bloom filters need their
/// modules on that server. Only Pontoon restores the search indexes.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon export dump.rdb --dir ./cluster
  pontoon export dump.rdb --dir ./cluster --dialect valkey-9
  pontoon export dump.rdb --service rediss://default:PASSWORD@db:6379 \\
      --ca ca.pem --output json")]
pub(super) struct Args {
    /// File to write
    file: PathBuf,
    #[command(flatten)]
    service: ServiceArgs,
    /// Export only this shard
    #[arg(long, value_name = "N")]
    shard: Option<u16>,
    /// Overwrite the file if it exists
    #[arg(long)]
    force: bool,
    /// Oldest server that must load the file [default: the oldest Redis that holds all the data]
    #[arg(long, value_enum, value_name = "SERVER")]
    dialect: Option<Server>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The values of `--dialect`.
#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Server {
    /// Drops the expiry times of hash fields; released stream entries get the consumer ""
    #[value(name = "redis-7.2")]
    Redis72,
    /// Released stream entries get the consumer ""
    #[value(name = "redis-7.4")]
    Redis74,
    /// Holds everything
    #[value(name = "redis-8.8")]
    Redis88,
    /// Released stream entries get the consumer ""
    #[value(name = "valkey-9")]
    Valkey9,
}

impl From<Server> for Dialect {
    fn from(server: Server) -> Dialect {
        match server {
            Server::Redis72 => Dialect::Redis72,
            Server::Redis74 => Dialect::Redis74,
            Server::Redis88 => Dialect::Redis88,
            Server::Valkey9 => Dialect::Valkey9,
        }
    }
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let file = &args.file;
    let options = Options {
        file: file.clone(),
        service: args.service.to_service()?,
        shard: args.shard,
        overwrite: args.force,
        dialect: args.dialect.map(Dialect::from),
    };

    let stop = Arc::<AtomicBool>::default();
    let export = Export::connect(&options, stop.clone())?;
    // Handle signals from here on, so that an interrupted export removes its partial file. Before
    // this point there is no file to remove.
    on_shutdown(move || stop.store(true, Relaxed))?;
    let report = export.run()?;

    let keys: u64 = report.databases.values().sum();
    let bytes = std::fs::metadata(file)?.len();
    let format = report.dialect.name();
    for (what, loss) in &report.losses {
        eprintln!(
            "warning: the {format} format has no {what}; keys converted: {}, including {}; \
             omit --dialect for an exact file",
            grouped(loss.keys),
            loss.examples.join(", ")
        );
    }

    print(
        args.output,
        || {
            let needs = match report.dialect {
                Dialect::Redis72 => String::new(),
                _ => format!("; needs {format} or later"),
            };
            format!(
                "{}: {} keys, {} functions, {} search indexes, {} bytes{needs}",
                file.display(),
                grouped(keys),
                report.functions,
                report.indexes,
                grouped(bytes)
            )
        },
        || {
            let losses = report.losses.iter();
            let converted: BTreeMap<_, _> = losses.map(|(what, loss)| (what, loss.keys)).collect();
            json!({
                "file": file, "keys": keys, "bytes": bytes, "functions": report.functions,
                "databases": report.databases, "format": format, "converted": converted,
                "indexes": report.indexes,
            })
        },
    );
    Ok(ExitStatus::yes_if(report.losses.is_empty()))
}
