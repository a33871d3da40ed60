//! `pontoon import`: imports an RDB file or a running Redis into a service.
//!
//! `file` reads a file and `live` starts following a server; `loader` writes their keys into the
//! service. A live import holds a `lease`, applies the stream in `follower`, repairs the time of an
//! interruption in `resync`, and ends in `cutover`. `verify` and `compare` check the result.
//!
//! **Invariants.** The exit code is 0 only if the result is complete; otherwise the `report` says
//! what is missing. A service that holds data is changed only with --flush or --merge, or to resume
//! an import.

mod compare;
mod control;
mod cutover;
mod file;
mod follower;
mod heartbeat;
mod lease;
mod live;
mod loader;
mod report;
mod requests;
mod resync;
mod signals;
mod verify;

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};

use pontoon_term::{ExitStatus, Output};

use super::redis::{Conn, Service, Uri};

/// Import an RDB file or a running Redis (4 or later) into a service
///
/// A running Redis is replicated: first all data, then every change. Without --follow the
/// import ends when it has caught up. With --follow it continues until you request the cut-over
/// (Enter, or SIGUSR1). It then pauses the source's writers, applies the remaining changes and
/// compares both sides. If it exits with 0, point your clients to the service.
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
  pontoon import dump.rdb --service rediss://default:PASSWORD@db:6379 \\
      --ca ca.pem --output json
  pontoon import redis://:PASSWORD@old:6379 --follow --dir ./cluster

Exit codes: 0 complete; 1 failed; 3 finished but incomplete (see the report).")]
pub struct Args {
    /// An RDB file, or redis://[user:password@]host:port (rediss:// for TLS)
    #[arg(env = "PONTOON_IMPORT_SOURCE", hide_env_values = true)]
    #[arg(value_parser = crate::cli::lenient::trimmed)]
    source: String,
    #[command(flatten)]
    service: Service,
    /// Delete the service's existing data, after the whole source has been read
    #[arg(long, conflicts_with = "merge")]
    flush: bool,
    /// Keep the service's existing data; keys with the same name are overwritten
    #[arg(long)]
    merge: bool,
    /// Keep following a running Redis until you request the cut-over
    #[arg(long)]
    follow: bool,
    /// Exit as soon as standard input closes, which means that the parent process has exited
    #[arg(long, hide = true)]
    attached: bool,
    /// How long the source's writers stay paused after the cut-over, in seconds; 0 = do not pause
    #[arg(long, value_name = "SECONDS", value_parser = parse_pause, default_value_t = 60)]
    pause: u32,
    /// CA certificate that verifies a TLS source (PEM)
    #[arg(long, value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Minimum number of values to compare at the end
    #[arg(long, value_name = "COUNT", default_value_t = 1000)]
    samples: usize,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

fn parse_pause(text: &str) -> Result<u32, String> {
    let seconds = pontoon_common::input::seconds(text)?;
    u32::try_from(seconds).map_err(|_| format!("use at most {} seconds", u32::MAX))
}

/// Carries it out.
pub fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let report = if args.source.contains("://") {
        let uri = Uri::parse(&args.source).context("invalid source")?;
        live::run(args, &uri, args.service.open()?)?
    } else {
        ensure!(
            !args.follow,
            "--follow requires a running Redis as the source: redis://host:port"
        );
        file::run(args, args.service.open()?)?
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
