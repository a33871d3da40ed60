//! The combined mode: plain clients of all kinds use the URI of a tiered service whose shards move,
//! fail over and hang. They must see what one Valkey shows, except as `documented.rs` lists.
//!
//! A run consists of rounds. Each starts from empty servers, runs its workloads in threads while
//! `faults.rs` disturbs the service, and ends with their checks of the remaining data. The seed
//! determines the faults and the random choices of each workload, but not their timing.
//!
//! Invariant: a run also fails if a fault or a workload had no measured effect.

mod blocking;
mod client;
mod commands;
mod crossing;
mod databases;
mod documented;
mod faults;
mod pushes;
mod scripts;
mod search;
mod service;
mod spanning;
mod worker;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::client::{Client, request, request_with};
use self::service::{Service, wait_for};
use self::worker::{Progress, Worker};
use crate::peer::Peer;
use crate::servers::Servers;
use crate::{Args, grammar};

const PEER: Peer = Peer::Valkey91;
const SERVICE_FLAGS: &[&str] = &[
    "--plan=business",
    "--shards=3",
    "--tiered",
    // Nine or twelve nodes share the disk.
    "--set=disk_ballast_mib=0",
    "--set=log_segment_bytes=8388608",
];

/// A kind of client, and the name under which its steps and differences are counted.
type Workload = (&'static str, fn(&mut Worker<'_>) -> anyhow::Result<()>);

const WORKLOADS: &[Workload] = &[
    ("RESP2 pipelines", |worker| commands::run(worker, 2)),
    ("RESP3 pipelines", |worker| commands::run(worker, 3)),
    ("watched transactions", commands::watch),
    ("commands across shards", spanning::many_keys),
    ("databases", databases::run),
    ("scripts", scripts::scripts),
    ("scripts across shards", crossing::scripts),
    ("functions", scripts::functions),
    ("searches", search::queries),
    ("blocking pops", blocking::pops),
    ("stream reads", |worker| blocking::streams(worker, [0, 2])),
    ("stream reads", |worker| blocking::streams(worker, [1, 2])),
    ("a slow stream reader", blocking::slow_reader),
    ("invalidations", |worker| pushes::tracking(worker, false)),
    ("invalidations while blocked", |worker| {
        pushes::tracking(worker, true)
    }),
    ("messages", pushes::messages),
];
/// FLUSHALL has rounds of its own, with the workloads that keep no keys.
const FLUSH_WORKLOADS: &[Workload] = &[
    ("flushes", spanning::flushes),
    ("functions", scripts::functions),
    ("messages", pushes::messages),
];

/// What the threads of a run share.
struct Run {
    service: Service,
    started: Instant,
    /// Rises when a fault starts and when the service has recovered, so it is odd during a fault.
    fault_phase: AtomicU64,
    /// The faults of the current round are over.
    is_round_over: AtomicBool,
    effects: Tally,
    accepted: Tally,
    differences: Tally,
}

#[derive(Default)]
struct Tally(Mutex<BTreeMap<&'static str, u64>>);

impl Tally {
    fn add(&self, name: &'static str, count: u64) {
        *self.0.lock().entry(name).or_default() += count;
    }

    fn get(&self, name: &str) -> u64 {
        self.0.lock().get(name).copied().unwrap_or(0)
    }

    fn total(&self) -> u64 {
        self.0.lock().values().sum()
    }

    fn print(&self, title: &str) {
        println!("{title}:");
        for (name, count) in self.0.lock().iter() {
            println!("{count:>9} {name}");
        }
    }
}

pub(crate) fn run(args: &Args, seed: u64) -> anyhow::Result<ExitCode> {
    let election_min = format!("--set=election_timeout_min_ms={}", args.lease_ms * 9 / 10);
    let election_max = format!("--set=election_timeout_max_ms={}", args.lease_ms);
    let mut flags = SERVICE_FLAGS.to_vec();
    flags.extend([election_min.as_str(), election_max.as_str()]);

    let mut servers = Servers::spawn(&args.redis_server, &flags)?;
    ensure!(
        servers.connect(2)?.peer == PEER,
        "--combined compares with Valkey 9.1; pass its valkey-server as --redis-server"
    );
    let run = Run {
        service: Service::new(&servers, Duration::from_secs(args.timeout)),
        started: Instant::now(),
        fault_phase: AtomicU64::new(0),
        is_round_over: AtomicBool::new(false),
        effects: Tally::default(),
        accepted: Tally::default(),
        differences: Tally::default(),
    };

    for round in args.round.. {
        if let Err(error) = run.run_round(seed, round) {
            run.report("recovery", &error);
            break;
        }

        // Any two rounds in a row include one with data and all kinds of fault.
        let is_time_up = !args.unbounded && run.started.elapsed().as_secs() >= args.seconds;
        if is_time_up && round > args.round || run.differences.total() > args.go_on.into() {
            break;
        }
    }

    run.effects.print("measured");
    run.accepted.print("accepted");
    let mut missing = faults::EFFECTS.to_vec();
    missing.retain(|name| run.effects.get(name) == 0);
    if run.differences.total() == 0 && missing.is_empty() {
        run.log("no difference");
        return Ok(ExitCode::SUCCESS);
    }

    run.differences.print("differences");
    servers.keep_files();
    println!("the nodes' logs are in {}", servers.cluster_dir().display());
    println!(
        "to repeat: tests/differential/run --combined --seed {seed} --round {} --seconds {} \
         --lease-ms {} --redis-server {}",
        args.round,
        args.seconds,
        args.lease_ms,
        args.redis_server.display()
    );
    let count = run.differences.total();
    println!("differential: FAILED: {count} differences; effects not measured: {missing:?}");
    Ok(ExitCode::FAILURE)
}

impl Run {
    fn log(&self, text: &str) {
        println!("{:7.1} s: {text}", self.started.elapsed().as_secs_f64());
    }

    fn report(&self, kind: &'static str, error: &anyhow::Error) {
        self.differences.add(kind, 1);
        self.log(&format!("DIFFERS in {kind}: {error:#}"));
    }

    fn run_round(&self, seed: u64, round: u64) -> anyhow::Result<()> {
        let mut rng = StdRng::seed_from_u64(seed ^ (round << 32));
        let is_flush_round = round % 4 == 1;
        let workloads = if is_flush_round {
            FLUSH_WORKLOADS
        } else {
            WORKLOADS
        };
        let stages = faults::plan(round, &mut rng);

        // With `always`, every request reads from disk, but far fewer requests meet each fault.
        let cooling = if round % 4 == 3 { "always" } else { "idle" };
        self.log(&format!("round {round}"));
        self.service.wait_until_healthy()?;
        wait_for("empty servers", || self.reset(cooling))?;
        self.is_round_over.store(false, SeqCst);

        let progress: Vec<Progress> = workloads
            .iter()
            .map(|(name, _)| Progress::new(name))
            .collect();
        std::thread::scope(|scope| {
            for (number, (_, workload)) in workloads.iter().enumerate() {
                let prefix = format!("r{round}w{number}");
                let worker = Worker::new(self, &progress[number], prefix, rng.random());
                scope.spawn(move || worker.run(*workload));
            }

            let result = stages
                .iter()
                .try_for_each(|stage| stage.run(self, &progress));
            self.is_round_over.store(true, SeqCst);
            result
        })?;

        faults::count_disk_reads(self)?;
        self.service.check_digests()
    }

    fn reset(&self, cooling: &str) -> anyhow::Result<()> {
        let mut client = Client::connect(self, 2)?;
        let reply = client.call(&format!("CONFIG SET debug-cool-values {cooling}"))?;
        ensure!(reply.kind == b'+', "CONFIG SET: {reply:?}");

        client.compare(&[
            request("FLUSHALL"),
            request("DBSIZE"),
            request("SCRIPT FLUSH"),
            request("FUNCTION FLUSH"),
            request_with("SCRIPT LOAD", [grammar::SCRIPT]),
            request_with("FUNCTION LOAD", [grammar::LIBRARY]),
        ])
    }
}
