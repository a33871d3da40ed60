//! The differential test: sends one seeded sequence of commands to Pontoon and to Redis or Valkey,
//! and compares every reply and the final data. `tests/differential/run` builds and starts it.
//!
//! The same seed and server draw the same commands. A failing sequence is shortened before it is
//! shown.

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
use rand::{Rng, SeedableRng};

use grammar::Grammar;
use pair::{Difference, Pair, Tally};
use servers::Servers;
use wire::{Request, line};

#[derive(Parser)]
#[command(about = "The same commands to Pontoon and to redis-server, and what differs")]
struct Args {
    /// Repeats an earlier run [default: chosen and printed]
    #[arg(long)]
    seed: Option<u64>,
    /// For how long new sequences are begun
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    /// Runs until something differs
    #[arg(long)]
    unbounded: bool,
    /// Ends after this many commands
    #[arg(long)]
    commands: Option<u64>,
    /// The protocol [default: both in turn]
    #[arg(long)]
    resp: Option<u8>,
    /// Plants differences, which must all be found
    #[arg(long)]
    planted: bool,
    /// The server to compare with: Redis 7.0, 7.2 or 8.8, or Valkey 9.1
    #[arg(long, default_value = "redis-server")]
    redis_server: PathBuf,
    /// Draws only the commands whose family has this key, such as d for hashes
    #[arg(long)]
    family: Option<String>,
    /// Nodes of Pontoon: at the end the digests of three are compared
    #[arg(long, default_value_t = 1)]
    nodes: u8,
    /// Connects to a standby, which forwards every session to the primary; needs --nodes 3
    #[arg(long)]
    forwarded: bool,
    /// Keeps a 256 MiB plan filled to 97% of maxmemory; FLUSHDB takes the place of FLUSHALL
    #[arg(long, conflicts_with = "planted")]
    nearly_full: bool,
    /// Fails where a command was drawn less often
    #[arg(long, default_value_t = 0)]
    each: u64,
    /// Goes on after a difference, this many times
    #[arg(long, default_value_t = 0)]
    go_on: u32,
}

/// How often a run says how far it is.
const TELL: Duration = Duration::from_secs(10);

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

/// Shortens a sequence that differs, and shows what is left of it.
fn show(pair: &mut Pair<'_>, sequence: &[Request], found: Difference) -> anyhow::Result<()> {
    let upto = sequence[..(found.at + 1).min(sequence.len())].to_vec();
    let (short, again) = pair.shrink(upto, None)?;
    report(&short, &again.unwrap_or(found));
    Ok(())
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let seed = args.seed.unwrap_or_else(rand::random);
    println!("differential: seed {seed}");
    let forgotten = grammar::forgotten();
    ensure!(
        forgotten.is_empty(),
        "commands of the table that have no shape: {forgotten:?}"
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
    let grammar = Grammar::new(peer, args.family.as_deref())?;
    if args.planted {
        return find_planted(&servers, &grammar, seed);
    }
    let mut rng = StdRng::seed_from_u64(seed);
    let mut tally = Tally::default();
    let mut differences = 0;
    // The fixed sequences change maxmemory.
    if args.nodes == 1 && !args.nearly_full {
        for sequence in fixed::all(&grammar) {
            let mut pair = servers.try_connect(args.resp.unwrap_or(3))?;
            // Not counted: they are no part of what a seed draws.
            if let Some(found) = pair.run(&sequence, None, &mut Tally::default())? {
                show(&mut pair, &sequence, found)?;
                differences += 1;
            }
        }
    }
    let begun = Instant::now();
    let mut told = Instant::now();
    let until = begun + Duration::from_secs(args.seconds);
    while (args.unbounded || Instant::now() < until)
        && args.commands.is_none_or(|n| tally.commands < n)
    {
        let both = rng.random_range(2..=3);
        let mut pair = if args.forwarded {
            servers.connect(args.resp.unwrap_or(both))?
        } else {
            servers.try_connect(args.resp.unwrap_or(both))?
        };
        let mut sequence = grammar.sequence(&mut rng);
        if args.nearly_full {
            filler::protect(&mut sequence);
        }
        let found = match pair.run(&sequence, None, &mut tally) {
            // A busy machine may elect another primary at any time, and connections end: what ends them itself does so again.
            Err(error) if args.nodes > 1 => {
                println!("  once more: {error:#}");
                pair = servers.connect(args.resp.unwrap_or(both))?;
                pair.run(&sequence, None, &mut tally)?
            }
            found => found?,
        };
        if let Some(found) = found {
            show(&mut pair, &sequence, found)?;
            differences += 1;
            if differences > args.go_on {
                break;
            }
        }
        if told.elapsed() >= TELL {
            told = Instant::now();
            let seconds = begun.elapsed().as_secs();
            println!("  {seconds} s: {} commands", tally.commands);
        }
    }
    println!(
        "differential: {} commands, {} of them errors, {differences} differences",
        tally.commands, tally.errors
    );
    println!(
        "  {}",
        tally
            .by_name
            .iter()
            .map(|(n, c)| format!("{n} {c}"))
            .collect::<Vec<_>>()
            .join(", ")
    );
    for (rule, count) in servers.accepted.borrow().iter() {
        println!("accepted {count} times: {rule}");
    }
    if args.nearly_full {
        filler::check(&mut servers.connect(2)?.pontoon)?;
    }

    let names = || {
        grammar
            .names()
            .filter(|name| !args.nearly_full || *name != "flushall")
    };
    let refused: Vec<&str> = names().filter(|name| !tally.done.contains(name)).collect();
    println!("answered by errors alone: {}", refused.join(", "));
    let many_errors = tally.errors * 2 > tally.commands;
    let least = args.each.max(u64::from(tally.commands >= 40_000));
    let count = |name: &str| tally.by_name.get(name).copied().unwrap_or(0);
    if let Some(rarest) = names().min_by_key(|name| count(name)) {
        let all = names().count();
        println!("the rarest of {all}: {rarest}, {} times", count(rarest));
    }
    let mut seldom: Vec<(&str, u64)> = names()
        .map(|name| (name, count(name)))
        .filter(|(_, n)| *n < least)
        .collect();
    seldom.sort_by_key(|(_, n)| *n);
    let digests = args.nodes == 1 || servers.digests_agree()?;
    if many_errors || !seldom.is_empty() || !digests {
        println!(
            "differential: FAILED: errors are too many: {many_errors}; drawn less than {least} times: {seldom:?}; digests agree: {digests}"
        );
    }
    Ok(ExitCode::from(u8::from(
        differences > 0 || many_errors || !seldom.is_empty() || !digests,
    )))
}

/// Sequences in which a planted difference must be found: some need three words to meet at one key.
const PLANTED_SEQUENCES: usize = 200;
/// Sequences drawn to find as many that a planted difference concerns.
const PLANTED_DRAWS: usize = 50 * PLANTED_SEQUENCES;

/// Each planted difference must be found within a number of sequences.
fn find_planted(servers: &Servers, grammar: &Grammar, seed: u64) -> anyhow::Result<ExitCode> {
    let mut missed = 0;
    for plant in planted::PLANTS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut pair = servers.try_connect(2)?;
        let mut found = None;
        let drawn = std::iter::repeat_with(|| grammar.sequence(&mut rng)).take(PLANTED_DRAWS);
        let concerned = drawn.filter(|sequence| plant.concerns(sequence));
        for sequence in concerned.take(PLANTED_SEQUENCES) {
            found = pair.run(&sequence, Some(plant), &mut Tally::default())?;
            // Only what the plant makes differ counts.
            if found.is_some() && pair.run(&sequence, None, &mut Tally::default())?.is_some() {
                found = None;
            }
            if found.is_some() {
                break;
            }
        }
        missed += u8::from(found.is_none());
        println!(
            "  {}: {}",
            plant.name,
            found.map_or("MISSED".into(), |d| format!(
                "found at {}",
                line(&d.request)
            ))
        );
    }
    println!(
        "differential: {} planted, {missed} missed",
        planted::PLANTS.len()
    );
    Ok(ExitCode::from(u8::from(missed > 0)))
}
