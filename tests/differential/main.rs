//! The differential test: sends one seeded sequence of commands to Pontoon and to Redis or Valkey,
//! and compares every reply and the final data. `tests/differential/run` builds and starts it.
//!
//! For a given seed and server, the generated commands are always the same. A failing sequence is
//! shortened before it is shown.

mod combined;
mod filler;
mod fixed;
mod grammar;
mod known;
mod later;
mod pair;
mod peer;
mod planted;
mod same;
mod servers;
mod wire;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::ensure;
use clap::Parser;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use grammar::Grammar;
use pair::{Difference, Pair, Stats};
use servers::Servers;
use wire::{Request, line};

#[derive(Parser)]
#[command(about = "The same commands to Pontoon and to redis-server, and what differs")]
struct Args {
    /// Repeats an earlier run [default: chosen and printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Time during which new sequences are started
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// Runs until something differs
    #[arg(long)]
    unbounded: bool,
    /// Stops after this many commands
    #[arg(long)]
    commands: Option<u64>,
    /// The protocol [default: both in turn]
    #[arg(long)]
    resp: Option<u8>,
    /// Injects differences, which must all be found
    #[arg(long)]
    planted: bool,
    /// The server to compare with: Redis 7.0, 7.2 or 8.8, or Valkey 9.1
    #[arg(long, default_value = "redis-server")]
    redis_server: PathBuf,
    /// Draws only the commands whose family has this key, such as d for hashes
    #[arg(long)]
    family: Option<String>,
    /// Number of Pontoon nodes, 1 or 3; the digests of three are compared at the end
    #[arg(long, default_value_t = 1)]
    nodes: u8,
    /// Connects to a standby, which forwards every session to the primary; needs --nodes 3
    #[arg(long)]
    forwarded: bool,
    /// Keeps a 256 MiB plan filled to 97% of maxmemory; FLUSHDB takes the place of FLUSHALL
    #[arg(long, conflicts_with = "planted")]
    nearly_full: bool,
    /// Makes the service tiered, and moves the values of each command's keys to disk before it runs
    #[arg(long)]
    tiered: bool,
    /// Runs all kinds of client at once on a tiered service whose shards move, fail over and hang;
    /// needs Valkey as --redis-server
    #[arg(long, conflicts_with_all = [
        "commands", "resp", "planted", "family", "nodes", "forwarded", "nearly_full", "tiered",
        "each",
    ])]
    combined: bool,
    /// With --combined, the time after which a missing reply or message is a difference
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 60,
        requires = "combined"
    )]
    timeout: u64,
    /// With --combined, the primaries' lease; a busy machine needs a longer one
    #[arg(long, default_value_t = 1000, requires = "combined")]
    lease_ms: u64,
    /// With --combined, starts with this round of the seed
    #[arg(long, default_value_t = 0, requires = "combined")]
    round: u64,
    /// Fails if any command was sent fewer times than this
    #[arg(long, default_value_t = 0)]
    each: u64,
    /// Continues after up to this many differences
    #[arg(long, default_value_t = 0)]
    go_on: u32,
}

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

fn report(sequence: &[Request], found: &Difference) {
    for request in sequence.iter().take(found.at + 1) {
        println!("  {}", line(request));
    }
    println!(
        "DIFFERS at {}\n  pontoon: {:?}\n  redis:   {:?}",
        line(&found.request),
        found.pontoon,
        found.redis
    );
}

/// Shrinks a failing sequence and prints the result.
fn shrink_and_report(
    pair: &mut Pair<'_>,
    sequence: &[Request],
    found: Difference,
) -> anyhow::Result<()> {
    let upto = sequence[..(found.at + 1).min(sequence.len())].to_vec();
    let (short, again) = pair.shrink(upto, None)?;
    report(&short, &again.unwrap_or(found));
    Ok(())
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(rand::random);
    println!("differential: seed {seed}");
    if args.combined {
        return combined::run(&args, seed);
    }

    let uncovered_commands = grammar::uncovered_commands();
    ensure!(
        uncovered_commands.is_empty(),
        "commands of the table that have no shape: {uncovered_commands:?}"
    );
    ensure!(
        !args.forwarded || args.nodes > 1,
        "--forwarded needs a standby: add --nodes 3"
    );

    let servers = Servers::start(
        &args.redis_server,
        args.nodes,
        args.forwarded,
        args.nearly_full,
    )?;
    let peer = servers.connect(2)?.peer;
    if args.tiered {
        servers.force_values_to_disk()?;
    }
    let grammar = Grammar::new(peer, args.family.as_deref())?;
    if args.planted {
        return find_planted(&servers, &grammar, seed);
    }

    let mut rng = StdRng::seed_from_u64(seed);
    let mut stats = Stats::default();
    let mut differences = 0;
    // Skip the fixed sequences with `--nearly-full`, because they change `maxmemory`.
    if args.nodes == 1 && !args.nearly_full {
        for sequence in fixed::all(&grammar) {
            let mut pair = servers.try_connect(args.resp.unwrap_or(3))?;
            // Discard the statistics: only random sequences count toward the minimum number of
            // calls per command.
            if let Some(found) = pair.run(&sequence, None, &mut Stats::default())? {
                shrink_and_report(&mut pair, &sequence, found)?;
                differences += 1;
            }
        }
    }

    let started = Instant::now();
    let mut reported_at = Instant::now();
    let deadline = started + Duration::from_secs(args.seconds);
    while (args.unbounded || Instant::now() < deadline)
        && args.commands.is_none_or(|n| stats.commands < n)
    {
        let random_resp = rng.random_range(2..=3);
        let mut pair = if args.forwarded {
            servers.connect(args.resp.unwrap_or(random_resp))?
        } else {
            servers.try_connect(args.resp.unwrap_or(random_resp))?
        };
        let mut sequence = grammar.sequence(&mut rng);
        if args.nearly_full {
            filler::protect(&mut sequence);
        }

        let found = match pair.run(&sequence, None, &mut stats) {
            // On a busy machine an election can close the connection, so retry once. An error that
            // the sequence itself causes will recur.
            Err(error) if args.nodes > 1 => {
                println!("  once more: {error:#}");
                pair = servers.connect(args.resp.unwrap_or(random_resp))?;
                pair.run(&sequence, None, &mut stats)?
            }
            found => found?,
        };

        if let Some(found) = found {
            shrink_and_report(&mut pair, &sequence, found)?;
            differences += 1;
            if differences > args.go_on {
                break;
            }
        }

        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            let seconds = started.elapsed().as_secs();
            println!("  {seconds} s: {} commands", stats.commands);
        }
    }

    println!(
        "differential: {} commands, {} of them errors, {differences} differences",
        stats.commands, stats.errors
    );
    println!(
        "  {}",
        stats
            .by_name
            .iter()
            .map(|(n, c)| format!("{n} {c}"))
            .collect::<Vec<_>>()
            .join(", ")
    );
    for (rule, count) in servers.accepted.borrow().iter() {
        println!("accepted {count} times: {rule}");
    }
    if args.tiered {
        servers.check_reads_from_disk()?;
    }
    if args.nearly_full {
        filler::check(&mut servers.connect(2)?.pontoon)?;
    }

    let names = || {
        grammar
            .names()
            .filter(|name| !args.nearly_full || *name != "flushall")
    };
    let refused: Vec<&str> = names()
        .filter(|name| !stats.succeeded.contains(name))
        .collect();
    println!("answered by errors alone: {}", refused.join(", "));

    let many_errors = stats.errors * 2 > stats.commands;
    let count_min = args.each.max(u64::from(stats.commands >= 40_000));
    let count = |name: &str| stats.by_name.get(name).copied().unwrap_or(0);
    if let Some(rarest) = names().min_by_key(|name| count(name)) {
        let all = names().count();
        println!("the rarest of {all}: {rarest}, {} times", count(rarest));
    }

    let mut too_rare: Vec<(&str, u64)> = names()
        .map(|name| (name, count(name)))
        .filter(|(_, n)| *n < count_min)
        .collect();
    too_rare.sort_by_key(|(_, n)| *n);

    let digests = args.nodes == 1 || servers.digests_agree()?;
    if many_errors || !too_rare.is_empty() || !digests {
        println!(
            "differential: FAILED: errors are too many: {many_errors}; drawn less than {count_min} times: {too_rare:?}; digests agree: {digests}"
        );
    }
    Ok(ExitCode::from(u8::from(
        differences > 0 || many_errors || !too_rare.is_empty() || !digests,
    )))
}

/// The number of sequences within which an injected difference must be found. It is large because
/// some differences show only after three particular commands on the same key.
const PLANTED_SEQUENCES: usize = 200;
/// Maximum number of sequences to generate while looking for `PLANTED_SEQUENCES` sequences that an
/// injected difference can affect.
const PLANTED_DRAWS: usize = 50 * PLANTED_SEQUENCES;

/// Validates the test itself: simulates each bug in `planted.rs`, and checks that the comparison
/// detects it.
fn find_planted(servers: &Servers, grammar: &Grammar, seed: u64) -> anyhow::Result<ExitCode> {
    let mut missed = 0;
    for injection in planted::INJECTIONS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut pair = servers.try_connect(2)?;
        let mut found = None;
        let drawn = std::iter::repeat_with(|| grammar.sequence(&mut rng)).take(PLANTED_DRAWS);
        let relevant = drawn.filter(|sequence| injection.affects(sequence));
        for sequence in relevant.take(PLANTED_SEQUENCES) {
            found = pair.run(&sequence, Some(injection), &mut Stats::default())?;
            // A difference counts only if it disappears without the injection.
            if found.is_some() && pair.run(&sequence, None, &mut Stats::default())?.is_some() {
                found = None;
            }
            if found.is_some() {
                break;
            }
        }

        missed += u8::from(found.is_none());
        println!(
            "  {}: {}",
            injection.name,
            found.map_or("MISSED".into(), |d| format!(
                "found at {}",
                line(&d.request)
            ))
        );
    }

    println!(
        "differential: {} planted, {missed} missed",
        planted::INJECTIONS.len()
    );
    Ok(ExitCode::from(u8::from(missed > 0)))
}
