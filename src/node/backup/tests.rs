//! Seeded random sequences of backups, verifications, damage, restores, deletions and elapsed days,
//! on real archives in memory. `service` drives the shared code as the console does, and `oracle`
//! knows independently what must be restorable.
//!
//! `PONTOON_BACKUP_SEEDS` sets the number of seeds, and `PONTOON_BACKUP_SEED` replays one seed and
//! prints its steps. `PONTOON_BACKUP_FAULT=prune` or `fallback` injects a [`Fault`] and counts the
//! seeds that catch it.

mod oracle;
mod scenario;
mod service;

use scenario::{Counts, Scenario};

const SEEDS: u64 = 48;

/// A wrong behaviour that the sequences must catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    /// Retention goes by age alone, whatever the state of the backups that it keeps.
    PruneByAge,
    /// A restore tries only the newest full backup before its target.
    NoFallback,
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number")),
    )
}

/// Runs `seeds`, and returns a message for each one that fails.
async fn run(
    seeds: std::ops::Range<u64>,
    fault: Option<Fault>,
    counts: &mut Counts,
) -> Vec<String> {
    let is_replay = variable("PONTOON_BACKUP_SEED").is_some();
    let mut failures = Vec::new();
    for seed in seeds {
        let scenario = Scenario::new(seed, fault, is_replay, counts);
        if let Err(error) = scenario.run().await {
            failures.push(format!("PONTOON_BACKUP_SEED={seed}: {error:#}"));
        }
    }
    failures
}

#[tokio::test]
async fn an_intact_chain_always_restores() {
    let seeds = match variable("PONTOON_BACKUP_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..variable("PONTOON_BACKUP_SEEDS").unwrap_or(SEEDS),
    };
    let fault = std::env::var("PONTOON_BACKUP_FAULT")
        .ok()
        .map(|name| match &*name {
            "prune" => Fault::PruneByAge,
            "fallback" => Fault::NoFallback,
            _ => panic!("PONTOON_BACKUP_FAULT must be prune or fallback"),
        });
    let total = seeds.end - seeds.start;

    let mut counts = Counts::default();
    let failures = run(seeds, fault, &mut counts).await;
    println!("{total} seeds: {counts:?}");
    assert!(
        failures.is_empty(),
        "{} of {total} seeds failed:\n{}",
        failures.len(),
        failures[..failures.len().min(5)].join("\n")
    );

    let reached = [
        counts.fallbacks,
        counts.offers,
        counts.pruned,
        counts.expired,
    ];
    assert!(total < SEEDS || !reached.contains(&0), "{counts:?}");
}

#[tokio::test]
async fn the_sequences_catch_injected_faults() {
    for (fault, symptom) in [
        (Fault::PruneByAge, "pruning"),
        (Fault::NoFallback, "although an intact chain exists"),
    ] {
        let mut is_caught = false;
        for seed in 0..SEEDS {
            let failures = run(seed..seed + 1, Some(fault), &mut Counts::default()).await;
            is_caught = failures.iter().any(|failure| failure.contains(symptom));
            if is_caught {
                break;
            }
        }
        assert!(is_caught, "{fault:?}");
    }
}
