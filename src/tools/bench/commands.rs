//! Runs every data command on a large value in Pontoon and in Valkey, and compares the cost.
//!
//! Each round builds the value in an empty server and sends all calls of the command as one
//! pipeline. Time is measured until the last reply, so it includes the log sync. Peak memory and
//! bytes written are measured until Pontoon's store has been flushed. The median of the rounds is
//! reported, so that an occasional compaction or log preallocation does not distort the result.

mod cases;
mod fixtures;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_proto::Empty;
use pontoon_resp::{Value, put_request};
use pontoon_term::{ExitStatus, print, table};

use super::client::Client;
use super::cluster::{self, Pontoon};
use super::process;
use super::redis::Redis;
use super::stats::{Spread, rounded};
use super::workdir::IoArgs;
use cases::Case;

/// A case is listed as slow if it takes more than this many times Valkey's time.
const RATIO_MAX: f64 = 3.0;
/// Number of requests per pipeline while the values of a case are being built.
const SETUP_PIPELINE: usize = 2000;

/// Compare the cost of every data command on a large value with Valkey
///
/// Reports the time per call, and the growth of peak memory and the bytes written to disk for all
/// calls of a case. Both servers sync before they reply.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench commands
  pontoon bench commands --only lrem,setbit --elements 1000000 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    /// Elements of each collection; a large string has 100 times as many bytes
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1000..=2_000_000))]
    elements: u32,
    /// Rounds for each case
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=101))]
    rounds: u32,
    /// Measure only these commands
    #[arg(long, value_name = "COMMAND,...", value_delimiter = ',')]
    only: Vec<String>,
    #[command(flatten)]
    io: IoArgs,
    /// Path of the valkey-server binary
    #[arg(long, value_name = "PATH", default_value = "valkey-server")]
    valkey_server: PathBuf,
}

/// The time, memory and disk writes that one benchmark case took on one server.
#[derive(Debug, Clone, Copy)]
struct Cost {
    us_per_call: f64,
    /// CPU time per call in microseconds, summed over the server's threads until the last reply.
    cpu_us_per_call: f64,
    peak_bytes: f64,
    written_bytes: f64,
}

impl Cost {
    fn median(rounds: &[Cost]) -> Option<Cost> {
        let of = |field: fn(&Cost) -> f64| Some(Spread::of(rounds.iter().map(field))?.median);
        Some(Cost {
            us_per_call: of(|cost| cost.us_per_call)?,
            cpu_us_per_call: of(|cost| cost.cpu_us_per_call)?,
            peak_bytes: of(|cost| cost.peak_bytes)?,
            written_bytes: of(|cost| cost.written_bytes)?,
        })
    }

    fn json(self) -> serde_json::Value {
        json!({
            "us_per_call": rounded(self.us_per_call),
            "cpu_us_per_call": rounded(self.cpu_us_per_call),
            "peak_bytes": self.peak_bytes as u64,
            "written_bytes": self.written_bytes as u64,
        })
    }
}

struct Row {
    case: Case,
    pontoon: Cost,
    /// `None` if Valkey lacks the command.
    valkey: Option<Cost>,
}

impl Row {
    fn ratio(&self) -> Option<f64> {
        Some(self.pontoon.us_per_call / self.valkey?.us_per_call)
    }

    fn cells(&self) -> Vec<String> {
        let number = |value: Option<f64>| value.map_or("-".into(), |value| format!("{value:.1}"));
        let both = |field: fn(Cost) -> f64| {
            format!(
                "{:.1} / {}",
                field(self.pontoon),
                number(self.valkey.map(field))
            )
        };

        vec![
            self.case.line.into(),
            self.case.value.into(),
            self.case.calls.to_string(),
            number(self.ratio()),
            both(|cost| cost.us_per_call),
            both(|cost| cost.peak_bytes / 1024.0 / 1024.0),
            both(|cost| cost.written_bytes / 1024.0),
        ]
    }

    fn json(&self) -> serde_json::Value {
        json!({
            "command": self.case.line,
            "value": self.case.value,
            "calls": self.case.calls,
            "ratio": self.ratio().map(rounded),
            "pontoon": self.pontoon.json(),
            "valkey": self.valkey.map(Cost::json),
        })
    }
}

pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let cases = select_cases(&args.only)?;
    let scratch = args.io.scratch()?;

    let valkey = Redis::start(&args.valkey_server, &scratch.create_dir("valkey")?, None).await;
    let mut valkey = valkey.context("cannot start Valkey; pass its path with --valkey-server")?;
    let mut theirs = Server {
        client: Client::connect(valkey.target()).await?,
        pid: valkey.pid(),
        cluster: None,
    };
    theirs
        .send(&["CONFIG SET auto-aof-rewrite-percentage 0"])
        .await?;

    let dir = scratch.path.join("pontoon");
    let pontoon = Pontoon::start(&dir, Plan::Hobbyist, &args.pontoon).await?;
    let mut ours = Server {
        client: Client::connect(&pontoon.leader()?.1).await?,
        pid: *pontoon.pids(false)?.first().context("no node is running")?,
        cluster: Some(&pontoon),
    };

    let mut rows = Vec::new();
    for case in cases {
        let row = compare(args, case, &mut ours, &mut theirs).await;
        let row = row.with_context(|| format!("{} on {}", case.line, case.value))?;
        progress!("{}", row.cells().join("  "));
        rows.push(row);

        // Rewrite Valkey's append-only file, which would otherwise grow with every case.
        theirs.send(&["FLUSHALL SYNC", "BGREWRITEAOF"]).await?;
        valkey.wait_settled().await?;
    }

    report(args, &valkey.version().await?, &rows);
    Ok(ExitStatus::Yes)
}

fn select_cases(only: &[String]) -> anyhow::Result<Vec<Case>> {
    let is_named = |case: &Case, name: &String| case.command().eq_ignore_ascii_case(name);
    let mut cases = cases::all();
    for name in only {
        ensure!(
            cases.iter().any(|case| is_named(case, name)),
            "--only: there is no case for {name:?}; name a data command, such as LREM"
        );
    }

    cases.retain(|case| only.is_empty() || only.iter().any(|name| is_named(case, name)));
    Ok(cases)
}

async fn compare(
    args: &Args,
    case: Case,
    ours: &mut Server<'_>,
    theirs: &mut Server<'_>,
) -> anyhow::Result<Row> {
    let elements = args.elements as usize;
    let setup = case.setup(elements)?;
    let is_shared = theirs.supports(case.command()).await?;

    let mut pontoon = Vec::new();
    let mut valkey = Vec::new();
    for _ in 0..args.rounds {
        pontoon.push(
            ours.measure(case, &setup, elements)
                .await
                .context("Pontoon")?,
        );
        if is_shared {
            valkey.push(
                theirs
                    .measure(case, &setup, elements)
                    .await
                    .context("Valkey")?,
            );
        }
    }

    Ok(Row {
        case,
        pontoon: Cost::median(&pontoon).context("nothing was measured")?,
        valkey: Cost::median(&valkey),
    })
}

fn report(args: &Args, version: &str, rows: &[Row]) {
    let slow = rows.iter().filter(|row| row.ratio() > Some(RATIO_MAX));
    let slow: Vec<_> = slow
        .map(|row| format!("{} ({})", row.case.line, row.case.value))
        .collect();

    let text = || {
        let header = [
            "command",
            "value",
            "calls",
            "ratio",
            "us per call",
            "peak MiB",
            "written KiB",
        ];
        let mut cells = vec![header.map(String::from).to_vec()];
        cells.extend(rows.iter().map(Row::cells));
        format!(
            "Pontoon / Valkey {version}, with {} elements\n\n{}\n\
             Above {RATIO_MAX} times Valkey's time: {} of {} cases\n{}",
            args.elements,
            table(&cells),
            slow.len(),
            rows.len(),
            slow.join("\n")
        )
    };
    let json = || {
        let rows: Vec<_> = rows.iter().map(Row::json).collect();
        json!({ "valkey_version": version, "elements": args.elements, "rows": rows, "slow": slow })
    };
    print(args.io.output, text, json);
}

/// One of the two servers being compared: Pontoon or Valkey.
struct Server<'a> {
    client: Client,
    pid: u32,
    cluster: Option<&'a Pontoon>,
}

impl Server<'_> {
    async fn supports(&mut self, command: &str) -> anyhow::Result<bool> {
        let info = self
            .client
            .ask(&[b"COMMAND", b"INFO", command.as_bytes()])
            .await?;
        Ok(!matches!(info.as_slice(), Some([Value::Null])))
    }

    async fn send(&mut self, lines: &[impl AsRef<str>]) -> anyhow::Result<()> {
        for part in lines.chunks(SETUP_PIPELINE) {
            let mut requests = Vec::new();
            for line in part {
                let words: Vec<_> = line.as_ref().split(' ').map(str::as_bytes).collect();
                put_request(&mut requests, &words);
            }
            self.client.ask_many(&requests, part.len() as u64).await?;
        }
        Ok(())
    }

    async fn flush_store(&mut self) -> anyhow::Result<()> {
        // A snapshot needs at least one log entry that is newer than the previous snapshot.
        self.send(&["INCR flushes"]).await?;

        if let Some(cluster) = self.cluster {
            let mut admin = cluster.admin_client(cluster.leader()?.0).await?;
            admin.snapshot(Empty {}).await?;
        }
        Ok(())
    }

    async fn measure(
        &mut self,
        case: Case,
        setup: &[String],
        elements: usize,
    ) -> anyhow::Result<Cost> {
        self.send(&["FLUSHALL SYNC"]).await?;
        self.send(setup).await?;

        let mut dump = Value::Null;
        if case.has_argument("{dump}") {
            dump = self.client.ask(&[b"DUMP", b"k"]).await?;
        }
        let mut requests = Vec::new();
        for call in 0..case.calls {
            let words = case.arguments(call, elements, dump.as_bytes().unwrap_or_default());
            let words: Vec<_> = words.iter().map(Vec::as_slice).collect();
            put_request(&mut requests, &words);
        }

        // Release the allocator's unused pages first. Otherwise the commands could reuse them, and
        // resident memory would not show the growth.
        self.flush_store().await?;
        self.send(&["MEMORY PURGE"]).await?;
        let resident = reset_peak(self.pid)?;
        let written = written_bytes(self.pid)?;
        let cpu = cpu_ns(self.pid)?;

        let started = Instant::now();
        self.client.ask_many(&requests, case.calls as u64).await?;
        let elapsed = started.elapsed();
        let cpu = cpu_ns(self.pid)?.saturating_sub(cpu);

        self.flush_store().await?;
        Ok(Cost {
            us_per_call: elapsed.as_secs_f64() * 1e6 / case.calls as f64,
            cpu_us_per_call: cpu as f64 / 1e3 / case.calls as f64,
            peak_bytes: process::resident(self.pid)?.1.saturating_sub(resident) as f64,
            written_bytes: (written_bytes(self.pid)? - written) as f64,
        })
    }
}

/// Resets a process's peak of resident memory, and returns its resident bytes.
fn reset_peak(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/clear_refs");
    std::fs::write(&path, "5").context(path)?;
    Ok(process::resident(pid)?.0)
}

fn written_bytes(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/io");
    let text = std::fs::read_to_string(&path).context(path.clone())?;
    let bytes = text
        .lines()
        .find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok());
    bytes.with_context(|| format!("{path} has no write_bytes"))
}

/// Returns the total CPU time of a process's live threads, in nanoseconds. The threads are summed
/// because the kernel reports the process's total only in whole clock ticks.
fn cpu_ns(pid: u32) -> anyhow::Result<u64> {
    let path = format!("/proc/{pid}/task");
    let threads = std::fs::read_dir(&path).context(path)?;
    let times = threads.filter_map(|thread| {
        let text = std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    Ok(times.sum())
}
