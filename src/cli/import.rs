//! `pontoon import`: imports files or a running Redis or Valkey into a service.
//!
//! `file` reads files and `live` starts following a server; `loader` writes their keys into the
//! service. A live import holds a `lease`, applies the stream in `follower`, repairs the time of an
//! interruption in `resync`, and ends in `cutover`. `verify` and `compare` check the result.
//! `dry_run` only reads the source.
//!
//! **Invariants.** The exit code is 0 only if the result is complete; otherwise the `report` says
//! what is missing. A service that holds data is changed only with --flush or --merge, or to resume
//! an import.

mod aof;
mod compare;
mod control;
mod cutover;
mod dry_run;
mod file;
mod follower;
mod heartbeat;
mod input;
pub(super) mod large;
mod lease;
mod libraries;
mod live;
mod loader;
mod manifest;
mod pieces;
mod replay;
mod report;
mod requests;
mod resync;
mod scratch;
mod signals;
mod source_options;
mod verify;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use pontoon_common::input::{BYTE, size};
use pontoon_term::{ExitStatus, Output};

use self::source_options::SourceOptions;
use super::redis::{Conn, Service, Uri};

/// Import RDB or append-only files, or a running Redis or Valkey, into a service
///
/// A file is recognized by its content and may be gzipped. A directory can be an append-only
/// directory or a server's data directory. Several files are imported as the shards of a cluster.
///
/// A running server is replicated: first all data, then every change. The address of any node of a
/// cluster stands for all shards, and that of a Sentinel for its primary. Without --follow the
/// import ends when it has caught up. With --follow it continues until you request the cut-over
/// (Enter, or SIGUSR1). It then pauses the source's writers, applies the remaining changes and
/// compares both sides. If it exits with 0, point your clients to the service.
///
/// A source that refuses PSYNC is read with SCAN instead. That result is complete only if no client
/// writes during the final pass, and such an import cannot be resumed.
///
/// To resume an interrupted import, run the same command again within a day, without --flush. The
/// position is saved in the key `pontoon:import` of database 0, which is deleted at the end.
///
/// While a live import runs, keys expire only when the source deletes them. With --merge the
/// service keeps expiring keys, and may lose one whose life is extended at the last moment.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon import dump.rdb --dir ./cluster
  pontoon import /var/lib/redis --dry-run
  zstdcat dump.rdb.zst | pontoon import - --flush --dir ./cluster
  pontoon import dump.rdb --service rediss://default:PASSWORD@db:6379 \\
      --ca ca.pem --output json
  pontoon import redis://:PASSWORD@old:6379 --follow --dir ./cluster

Exit codes: 0 complete; 1 failed; 3 finished but incomplete (see the report).")]
pub struct Args {
    /// A file, a directory, - for standard input, or redis://[user:password@]host:port (rediss://
    /// for TLS; also valkey:// and valkeys://)
    #[arg(env = "PONTOON_IMPORT_SOURCE", hide_env_values = true)]
    #[arg(value_parser = crate::cli::lenient::trimmed)]
    source: String,
    /// More files or directories, such as those of a cluster's other shards
    #[arg(value_name = "MORE", value_parser = crate::cli::lenient::trimmed)]
    more: Vec<String>,
    #[command(flatten)]
    service: Service,
    /// Delete the service's existing data, after the whole source has been read
    #[arg(long, conflicts_with = "merge")]
    flush: bool,
    /// Keep the service's existing data; keys with the same name are overwritten
    #[arg(long)]
    merge: bool,
    /// Only report what the source holds and whether it fits; a service is optional
    #[arg(long)]
    dry_run: bool,
    /// The memory limit that --dry-run checks, such as 4gb [default: the service's]
    #[arg(long, value_name = "SIZE", requires = "dry_run")]
    #[arg(value_parser = |text: &str| size(text, BYTE))]
    maxmemory: Option<u64>,
    /// Keep following a running Redis until you request the cut-over
    #[arg(long)]
    follow: bool,
    /// Exit as soon as standard input closes, which means that the parent process has exited
    #[arg(long, hide = true)]
    attached: bool,
    /// How long the source's writers stay paused after the cut-over, in seconds; 0 = do not pause
    #[arg(long, value_name = "SECONDS", value_parser = parse_pause, default_value_t = 60)]
    pause: u32,
    #[command(flatten)]
    connection: SourceOptions,
    #[command(flatten)]
    live: live::Options,
    /// Minimum number of values to compare at the end
    #[arg(long, value_name = "COUNT", default_value_t = 1000)]
    samples: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

impl Args {
    /// The sources as they were given.
    fn names(&self) -> Vec<&str> {
        let all = std::iter::once(&self.source).chain(&self.more);
        all.map(String::as_str).collect()
    }

    /// The source, if it is a running server.
    fn uri(&self) -> anyhow::Result<Option<Uri>> {
        if !self.names().iter().any(|name| name.contains("://")) {
            ensure!(
                !self.follow,
                "--follow requires a running Redis as the source: redis://host:port"
            );
            return Ok(None);
        }
        ensure!(
            self.more.is_empty(),
            "a running server must be the only source; pass the service's URI with --service"
        );
        self.connection.uri(&self.source).map(Some)
    }

    /// Connects to a server of the source. Reads return after `tick`, and fail once `halt` is set.
    fn connect_source(
        &self,
        uri: &Uri,
        tick: Duration,
        halt: Arc<AtomicBool>,
    ) -> anyhow::Result<Conn> {
        self.connection.connect(&self.source, uri, tick, halt)
    }
}

fn parse_pause(text: &str) -> Result<u32, String> {
    let seconds = pontoon_common::input::seconds(text)?;
    u32::try_from(seconds).map_err(|_| format!("use at most {} seconds", u32::MAX))
}

/// Runs the command.
pub fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    if args.dry_run {
        return dry_run::run(args);
    }
    let report = match args.uri()? {
        Some(uri) => live::run(args, &uri, args.service.open()?)?,
        None => file::run(args, args.service.open()?)?,
    };
    report.print(args.output);
    Ok(if report.is_clean() {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// Selects a database that the source uses.
fn select(service: &mut Conn, db: u32) -> anyhow::Result<()> {
    let selected = service.ask(&[b"SELECT", db.to_string().as_bytes()]);
    selected.with_context(|| format!("the service has no database {db}; raise `databases`"))?;
    Ok(())
}

/// Makes sure that the service holds nothing, unless the options say otherwise.
fn make_room(args: &Args, service: &mut Conn) -> anyhow::Result<()> {
    if args.flush {
        service.ask(&[b"FLUSHALL"])?;
        return Ok(());
    }
    if args.merge {
        return Ok(());
    }
    if let Some((db, keys, _)) = service.databases()?.first() {
        bail!(
            "the service already holds data (database {db}: {keys} keys); pass --flush to delete \
             it or --merge to keep it"
        );
    }
    Ok(())
}
