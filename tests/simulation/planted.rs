//! The simulation is believed because it catches these: each planted bug, within so many seeds, by the invariant that it breaks.
//!
//! Always: the seed that caught a bug is run once more without it, by the same build and under the same mishap, and nothing may
//! go wrong then. A world that ends otherwise than by a verdict catches nothing.

use anyhow::ensure;

use crate::run_world;

/// Seeds within which each must be caught.
const SEEDS_MAX: u64 = 100;

/// A bug, and what brings it to light.
struct Case {
    bug: &'static str,
    /// What must happen so that it shows, if that is rare.
    mishap: Option<&'static str>,
    /// The invariants that it breaks, as their findings begin: one of them must be found broken.
    breaks: &'static [&'static str],
}

const fn case(bug: &'static str, breaks: &'static [&'static str]) -> Case {
    Case {
        bug,
        mishap: None,
        breaks,
    }
}

const CASES: [Case; 18] = [
    case("reply-before-sync", &["gate"]),
    case("open-gate", &["gate"]),
    case(
        "vote-not-synced",
        &["election safety", "leader completeness"],
    ),
    case("stale-read-after-pause", &["linearizable", "fresh"]),
    case("apply-twice", &["state equality"]),
    Case {
        bug: "apply-over-gap",
        mishap: Some("refused-proposal"),
        breaks: &["state equality"],
    },
    case("skip-undo", &["undo"]),
    case("undo-forgets-field-expiry", &["undo"]),
    case("early-execution", &["state equality", "linearizable"]),
    case("stale-snapshot", &["state equality"]),
    case("purge-too-far", &["state equality"]),
    case("expiry-by-local-clock", &["expiry", "linearizable"]),
    case("time-by-own-clock", &["expiry", "linearizable"]),
    case("torn-transaction", &["whole"]),
    case("stale-standby", &["fresh"]),
    case("async-leak", &["gate"]),
    case("async-unbounded", &["lag"]),
    case("lossy-switchover", &["switchover"]),
];

/// Runs all, or those named; whether each was caught, and nothing without it. What it prints is a table for a document.
pub fn run(only: &[String], from: u64, steps: u64) -> anyhow::Result<bool> {
    ensure!(
        cfg!(feature = "planted-bugs"),
        "built without the feature planted-bugs: there is nothing to catch"
    );
    for name in only {
        ensure!(
            CASES.iter().any(|c| c.bug == name),
            "no bug is called {name}"
        );
    }
    let clean = |seed, staged: &[(&str, &str)]| -> anyhow::Result<bool> {
        let told = run_world(seed, steps, false, staged)?;
        for wrong in &told.wrong {
            println!("WRONG: without any bug: {wrong}");
        }
        Ok(told.wrong.is_empty())
    };
    ensure!(clean(from, &[])?, "this build is wrong without a bug");
    println!("| planted bug | seeds | broken invariant |\n| --- | --- | --- |");
    let mut all = true;
    let chosen = |c: &&Case| only.is_empty() || only.iter().any(|o| o == c.bug);
    for case in CASES.iter().filter(chosen) {
        let mishap = case.mishap.map(|m| ("PONTOON_STAGED_MISHAP", m));
        let mut planted: Vec<_> = mishap.into_iter().collect();
        planted.push(("PONTOON_PLANTED_BUG", case.bug));
        let mut others = Vec::new();
        let mut caught = None;
        for seed in from..from + SEEDS_MAX {
            let told = run_world(seed, steps, false, &planted)?;
            let broken = |wrong: &String| {
                let found = wrong.split_once(": ")?.1;
                let named = |b: &&&str| found.starts_with(&format!("{b}: "));
                case.breaks.iter().find(named).copied()
            };
            if let Some(invariant) = told.wrong.iter().find_map(broken) {
                caught = Some((seed, invariant));
                break;
            }
            others.extend(told.wrong.into_iter().next());
        }
        let Some((seed, invariant)) = caught else {
            println!("| {} | NOT CAUGHT by {SEEDS_MAX} | |", case.bug);
            others.truncate(3);
            println!(
                "WRONG: {}: {:?} is to be broken; found: {others:?}",
                case.bug, case.breaks
            );
            all = false;
            continue;
        };
        println!("| {} | {} | {invariant} |", case.bug, seed - from + 1);
        planted.pop();
        all &= clean(seed, &planted)?;
    }
    Ok(all)
}
