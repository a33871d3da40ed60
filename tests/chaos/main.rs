//! Chaos tests: a cluster of real processes under load and faults, and the checks that must pass
//! afterwards. `tests/chaos/run` builds and starts it.
//!
//! Invariant: a run fails if a check fails, and also if a fault had no effect.

mod bit_flips;
mod checks;
mod client;
mod cluster;
mod combined;
mod delay_proxy;
mod disk;
mod faults;
mod history;
mod load;
mod members;
mod multi_key;
mod nemesis;
mod net;
mod planted;
mod single;
mod syscalls;
mod testbed;

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Instant;

use anyhow::{bail, ensure};
use clap::{Parser, Subcommand};
use pontoon_testkit::{linearizability, model, order, pace};
use rand::SeedableRng;
use rand::rngs::StdRng;

use cluster::Setup;
use faults::Fault;
use single::{run_kills, run_pauses, run_power_cuts, run_rounds};

#[derive(Parser)]
#[command(
    about = "Three real processes under load and faults; histories checked for linearizability",
    version
)]
struct Args {
    #[command(subcommand)]
    action: Action,
    /// Repeats the choices of an earlier run [default: chosen and printed]
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// Keeps the cluster's directory after a failure
    #[arg(long, global = true)]
    keep: bool,
    /// A setting for every node, such as io_threads=8; may be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", global = true)]
    settings: Vec<String>,
}

#[derive(Subcommand)]
enum Action {
    /// Every fault once, and then the disk faults on a cluster with a witness
    Short,
    /// Rounds of faults in random order, each on fresh keys
    Long {
        /// Time during which new rounds are started
        #[arg(long, default_value_t = 60)]
        minutes: u64,
    },
    /// Kills of the leader under load: writes lost, and how long until writes are acknowledged
    /// again
    Kills {
        /// Number of kills
        #[arg(long, default_value_t = 100)]
        count: usize,
    },
    /// Pauses of the leader with reads queued in its sockets, while its successor takes writes
    Pauses {
        /// Number of pauses
        #[arg(long, default_value_t = 30)]
        count: usize,
    },
    /// Power cuts at one, two or all nodes, at random moments: what was not synced is lost
    Cuts {
        /// Number of power cuts
        #[arg(long, default_value_t = 20)]
        count: usize,
        /// Two data nodes and a witness, instead of three data nodes
        #[arg(long)]
        business: bool,
    },
    /// Partitions, delays, kills, pauses, membership changes, upgrades, bit flips, disk faults,
    /// clock skew and connection floods at once (needs root)
    Storm {
        /// Length of each run
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// Two data nodes and a witness, instead of three data nodes
        #[arg(long)]
        business: bool,
        /// Standbys answer linearizably, instead of at most a second stale
        #[arg(long)]
        linearizable: bool,
        /// Number of consecutive runs
        #[arg(long, default_value_t = 1)]
        count: usize,
    },
    /// Checks that each injected bug is caught, and that the same run passes without it (needs the
    /// feature planted-bugs)
    Planted {
        /// Bugs to test [default: all]
        bugs: Vec<String>,
    },
}

const FAULTS: [Fault; 11] = [
    Fault::KillLeader,
    Fault::PauseShort,
    Fault::PauseLong,
    Fault::KillStandby,
    Fault::HoldAndKill,
    Fault::Transfer,
    Fault::HoldAndDepose,
    Fault::CutLeader,
    Fault::Fill,
    Fault::CutAll,
    Fault::KillAll,
];

/// The faults that a short run injects into a cluster with a witness.
const WITH_WITNESS: [Fault; 3] = [Fault::CutLeader, Fault::Fill, Fault::CutAll];

fn run(args: Args) -> anyhow::Result<()> {
    let action = args.action;
    // Re-execute in new namespaces, so that no mount or process outlives this one.
    if disk::can_mount() && std::env::var_os("PONTOON_CHAOS_INSIDE").is_none() {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "--propagation", "private"]);
        unshare.args(["--pid", "--fork", "--kill-child", "--mount-proc"]);
        if matches!(action, Action::Storm { .. }) {
            unshare.arg("--net");
        }
        let error = unshare
            .args(
                std::env::current_exe()
                    .into_iter()
                    .map(PathBuf::into_os_string),
            )
            .args(std::env::args_os().skip(1))
            .env("PONTOON_CHAOS_INSIDE", "1")
            .exec();
        bail!("unshare: {error}");
    }

    let built = std::env::current_exe()?.with_file_name("pontoon");
    let bin = std::env::var_os("PONTOON_BIN").map_or(built.clone(), PathBuf::from);
    let seed = args.seed.unwrap_or_else(rand::random);
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    // Three data nodes, or two and a witness if `business`.
    let setup = |business: bool| Setup {
        plan: business.then_some("business"),
        settings: args.settings.clone(),
        ..Setup::default()
    };
    match action {
        Action::Short => {
            run_rounds(&bin, &setup(false), &FAULTS, 0, &mut rng, args.keep)?;
            println!("with a witness");
            run_rounds(&bin, &setup(true), &WITH_WITNESS, 0, &mut rng, args.keep)
        }
        Action::Long { minutes } => {
            run_rounds(&bin, &setup(false), &FAULTS, minutes, &mut rng, args.keep)
        }
        Action::Kills { count } => run_kills(&bin, &setup(false), count, &mut rng),
        Action::Pauses { count } => run_pauses(&bin, &setup(false), count, &mut rng),
        Action::Cuts { count, business } => run_power_cuts(&bin, &setup(business), count, &mut rng),
        Action::Storm {
            minutes,
            business,
            linearizable,
            count,
        } => {
            ensure!(disk::can_mount(), "storms need root");
            // libfaketime leaves files in /dev/shm when a process is killed, so use a private one.
            let mounted = Command::new("mount")
                .args(["-t", "tmpfs", "tmpfs", "/dev/shm"])
                .status()?;
            ensure!(
                mounted.success(),
                "the run's own /dev/shm cannot be mounted"
            );

            let up = Command::new("ip")
                .args(["link", "set", "lo", "up"])
                .status()?;
            ensure!(
                up.success(),
                "the loopback of the run's network cannot be used"
            );

            let other = std::env::var_os("PONTOON_OTHER_BIN").map(PathBuf::from);
            let plan = combined::Plan {
                business,
                linearizable,
                minutes,
            };
            let other = other.as_deref();
            (0..count).try_for_each(|_| {
                combined::run(&bin, other, setup(business), plan, &mut rng, args.keep)
            })
        }
        Action::Planted { bugs } => planted::run(&built, &setup(false), &bugs, &mut rng),
    }
}

fn main() -> ExitCode {
    let started = Instant::now();
    match run(Args::parse()) {
        Ok(()) => {
            println!("chaos: ok, {} s", started.elapsed().as_secs());
            ExitCode::SUCCESS
        }
        Err(e) => {
            println!(
                "chaos: FAILED after {} s: {e:#}",
                started.elapsed().as_secs()
            );
            ExitCode::FAILURE
        }
    }
}
