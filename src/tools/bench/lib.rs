//! The program `pontoon-bench`, which `pontoon bench` starts. It runs Pontoon and Redis side by
//! side on this machine, over TLS and on the same disk.
//!
//! - Results are ratios between back-to-back runs, because a machine's speed drifts by more than a
//!   few percent over time.
//! - Both servers get the same client, cipher suite and kind of certificate. Both sync writes to
//!   disk before they reply, except in the `cloud`, `traces`, `pauses` and `commands` benchmarks.
//!   The last of these uses no TLS.
//! - Every server listens on loopback. Afterwards, it is stopped by its pid and its directory is
//!   removed.
//!
//! The modules:
//!
//! - `load` is the load generator. It sends the requests of a `workload`, using `tls_stream` and
//!   `replies`. `noop_server` measures the generator's own maximum rate.
//! - `cluster` runs Pontoon, and `redis` runs Redis or Valkey. `nodes` runs Pontoon without a
//!   supervisor, to simulate delayed links and slow disks.
//! - `compare`, `memory`, `restart`, `scripts` and `field_expiry` compare Pontoon with Redis or
//!   Valkey.
//! - `cloud`, `traces`, `per_key`, `eviction` and `pauses` compare Pontoon with Valkey as a cache.
//! - `commands` compares the CPU time of every command with Valkey's, which `cpu_clock` reads.
//! - `failover`, `zones`, `catch_up`, `join`, `backup` and `export` measure Pontoon alone. The last
//!   three share the code in `impact`.
//! - `documents` measures JSON documents and search indexes.
//! - `tiering` compares a tiered service with `kvrocks`, each under a `memory_limit`.
//! - `recovery` compares backups, restores and snapshots with a plain copy.
//! - `cores` measures the time under the engine's lock, and the gain from more client threads.
//! - `against` compares two Pontoon builds.
//! - `chart` draws the reports of `compare`.

// This `eprintln!` keeps control characters away from a terminal.
#[macro_use(eprintln)]
extern crate pontoon_term;

/// Prints a progress message to standard error.
macro_rules! progress {
    ($($text:tt)*) => { eprintln!("bench: {}", format_args!($($text)*)) };
}

mod against;
mod backup;
mod catch_up;
mod chart;
mod client;
mod cloud;
mod cluster;
mod commands;
mod compare;
mod cores;
mod cpu_clock;
mod delay_proxy;
mod documents;
mod eviction;
mod export;
mod failover;
mod field_expiry;
mod fill;
mod goal;
mod impact;
mod join;
mod kvrocks;
mod load;
mod memory;
mod memory_limit;
mod nodes;
mod noop_server;
mod pairs;
mod pauses;
mod per_key;
mod probe;
mod process;
mod recovery;
mod redis;
mod replies;
mod restart;
mod scripts;
mod stats;
mod syncs;
mod tiering;
mod tls_stream;
mod traces;
mod valkey_args;
mod workdir;
mod workload;
mod zones;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use clap::CommandFactory;

use pontoon_cli_base::{BENCH_BINARY_VARIABLE, man};
use pontoon_supervisor::self_exec;
use pontoon_term::{ExitStatus, shutdown_signal};

/// Benchmark Pontoon against Redis and Valkey on this machine
///
/// All get the same load in alternation, over TLS and on the same disk. Each combination of --mix
/// and --pipeline is measured in pairs of runs, and the median ratio of the pairs is reported with
/// its minimum and maximum.
///
/// A result is invalid, and the exit code is 3, if the load generator cannot reach 1.3 times the
/// fastest measured rate, or if the store's backlog grows by more than one write buffer.
#[derive(Debug, clap::Parser)]
#[command(
    name = "bench",
    bin_name = "pontoon bench",
    display_name = "pontoon-bench",
    max_term_width = 100,
    args_conflicts_with_subcommands = true,
    after_help = "\
Examples:
  pontoon bench                       SET and GET, pipelines of 1 and 16 (90 minutes)
  pontoon bench --mix set --pipeline 16 --duration 10 --warm-up 3 --pairs 3
  pontoon bench --plan premium --peer redis-replicas --dir /var/tmp \\
      --output json
  pontoon bench --valkey-server valkey-server      compare with both peers
  pontoon bench cloud                 compare with Valkey without persistence
  pontoon bench cores                 measure how well a node uses many cores
  pontoon bench traces FILE           compare cache misses on an access trace
  pontoon bench scripts               compare the speed of Lua scripts
  pontoon bench zones                 measure write latency over delayed links
  pontoon bench catch-up              restart a standby under peak writes
  pontoon bench memory                compare memory use with a million keys
  pontoon bench per-key               compare bytes per key for shapes of data
  pontoon bench eviction              compare writes into a full cache
  pontoon bench pauses                compare waits during background work
  pontoon bench against ./old         compare with another Pontoon binary
  pontoon bench restart               compare recovery time after kill -9
  pontoon bench failover --count 20   measure failover time
  pontoon bench join                  measure write latency while a node joins
  pontoon bench backup                measure write latency during full backups
  pontoon bench export                measure write latency while a replica syncs
  pontoon bench field-expiry          compare expiring hash fields with Valkey
  pontoon bench documents             measure JSON commands and search indexes
  pontoon bench tiering               compare a tiered service with Kvrocks
  pontoon bench recovery              time backups, restores and snapshots
  pontoon bench commands              compare the CPU time of every command
  pontoon bench chart report.json     draw a saved comparison as SVG"
)]
struct Args {
    #[command(flatten)]
    compare: compare::CompareArgs,
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
}

/// The benchmarks other than the default throughput comparison.
#[derive(Debug, clap::Subcommand)]
enum Benchmark {
    Cloud(cloud::Args),
    Cores(cores::Args),
    Traces(traces::Args),
    Memory(memory::Args),
    PerKey(per_key::Args),
    Eviction(eviction::Args),
    Pauses(pauses::Args),
    Against(against::Args),
    Restart(restart::Args),
    Failover(failover::Args),
    Join(join::Args),
    Backup(backup::Args),
    Export(export::Args),
    FieldExpiry(field_expiry::Args),
    Scripts(scripts::Args),
    Zones(zones::Args),
    CatchUp(catch_up::Args),
    Commands(commands::Args),
    Documents(documents::Args),
    Tiering(tiering::Args),
    Recovery(recovery::Args),
    Chart(chart::Args),
    #[command(hide = true)]
    Man(man::Args),
}

/// Returns the definition of the command line.
pub fn command() -> clap::Command {
    Args::command()
}

/// Parses the command line, runs the benchmark and returns its exit code.
pub fn main() -> ExitCode {
    pontoon_cli_base::main(run)
}

/// Runs the benchmark that `args` selects.
fn run(args: Args) -> anyhow::Result<ExitStatus> {
    pontoon_term::runtime(1)?.block_on(async {
        let measured = async {
            match &args.benchmark {
                None => compare::run(&args.compare).await,
                Some(Benchmark::Cloud(args)) => cloud::run(args).await,
                Some(Benchmark::Cores(args)) => cores::run(args).await,
                Some(Benchmark::Traces(args)) => traces::run(args).await,
                Some(Benchmark::Memory(args)) => memory::run(args).await,
                Some(Benchmark::PerKey(args)) => per_key::run(args).await,
                Some(Benchmark::Eviction(args)) => eviction::run(args).await,
                Some(Benchmark::Pauses(args)) => pauses::run(args).await,
                Some(Benchmark::Against(args)) => against::run(args).await,
                Some(Benchmark::Restart(args)) => restart::run(args).await,
                Some(Benchmark::Failover(args)) => failover::run(args).await,
                Some(Benchmark::Join(args)) => join::run(args).await,
                Some(Benchmark::Backup(args)) => backup::run(args).await,
                Some(Benchmark::Export(args)) => export::run(args).await,
                Some(Benchmark::FieldExpiry(args)) => field_expiry::run(args).await,
                Some(Benchmark::Scripts(args)) => scripts::run(args).await,
                Some(Benchmark::Zones(args)) => zones::run(args).await,
                Some(Benchmark::CatchUp(args)) => catch_up::run(args).await,
                Some(Benchmark::Commands(args)) => commands::run(args).await,
                Some(Benchmark::Documents(args)) => documents::run(args).await,
                Some(Benchmark::Tiering(args)) => tiering::run(args).await,
                Some(Benchmark::Recovery(args)) => recovery::run(args).await,
                Some(Benchmark::Chart(args)) => chart::run(args),
                Some(Benchmark::Man(args)) => man::run(args, command()),
            }
        };

        tokio::select! {
            done = measured => done,
            // Dropping the benchmark stops the processes that it started.
            signal = shutdown_signal() => { signal?; bail!("interrupted") }
        }
    })
}

/// The binary that runs the nodes: the one that `pontoon bench` or the user has named, or else the
/// one beside this program.
fn node_binary() -> std::io::Result<PathBuf> {
    match std::env::var_os(BENCH_BINARY_VARIABLE) {
        Some(path) if !path.is_empty() => std::path::absolute(path),
        _ => Ok(std::env::current_exe()?.with_file_name("pontoon")),
    }
}

/// Runs a command of the nodes' binary, and returns its standard output.
async fn run_pontoon(args: &[String]) -> anyhow::Result<Vec<u8>> {
    self_exec::output_of(&node_binary()?, args, impact::OPERATION_TIMEOUT).await
}

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Calls `poll` until it returns a value or an error, or until `timeout` has passed.
async fn poll_until<T, F: Future<Output = anyhow::Result<Option<T>>>>(
    what: &str,
    timeout: Duration,
    mut poll: impl FnMut() -> F,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = poll().await? {
            return Ok(found);
        }
        ensure!(
            started.elapsed() < timeout,
            "timed out waiting for {what} after {} s",
            timeout.as_secs()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
