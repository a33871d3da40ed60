//! Measures the longest wait of a reading and of a writing client while a server does background
//! work, on Pontoon and on Valkey.
//!
//! Each scenario starts its own servers. They take turns to go first, and only one of them works at
//! a time. Valkey runs without persistence, which spares it syncs and rewrites.

mod burst;
mod scenario;
mod side;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print, table};

use self::scenario::Scenario;
use self::side::Side;
use super::cluster::{self, Pontoon};
use super::goal::Goal;
use super::probe::Waits;
use super::redis::Redis;
use super::stats::Spread;
use super::valkey_args::ValkeyArgs;
use super::{fill, pairs};

/// The target for the longest GET during eviction, as a ratio to Valkey's.
const EVICTION_GOAL: Goal = Goal::AtMost(1.0);

/// Compare the longest wait of other clients during background work with Valkey's
///
/// One client reads a key every 2 ms and another writes one, while the server works through a
/// scenario. The scenario `connections` instead sends one INCR on each of many connections, with
/// and without a switchover just before.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench pauses
  pontoon bench pauses --during expiry,growth --plan premium --pairs 3
  pontoon bench pauses --during connections --connections 2000 --output json")]
pub(crate) struct Args {
    /// Scenarios to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    during: Vec<Scenario>,
    /// Pontoon's plan; the scenarios that need standbys always use premium
    #[arg(long, value_enum, default_value = "hobbyist")]
    plan: Plan,
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Number of connections in the scenario `connections`
    #[arg(long, value_name = "N", default_value_t = 8000, value_parser = clap::value_parser!(u64).range(1..=9900))]
    connections: u64,
    /// Pairs of runs for each scenario
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=101))]
    pairs: u32,
    #[command(flatten)]
    common: ValkeyArgs,
}

#[derive(Default)]
struct Report {
    rows: Vec<Row>,
    bursts: Option<burst::Report>,
}

/// The runs of one scenario.
struct Row {
    scenario: Scenario,
    plan: Plan,
    pontoon: Vec<Waits>,
    /// Empty if Valkey has no such work.
    valkey: Vec<Waits>,
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scenarios = match &args.during[..] {
        [] => Scenario::value_variants(),
        chosen => chosen,
    };

    let mut report = Report::default();
    let mut failed = Vec::new();
    for &scenario in scenarios {
        let scratch = args.common.io.scratch()?;
        let options = cluster::ClusterArgs {
            unrestricted: true,
            ..args.pontoon.clone()
        };
        let plan = scenario.plan(args.plan);
        let pontoon = Pontoon::start(&scratch.path.join("pontoon"), plan, &options).await?;

        let outcome = if scenario == Scenario::Connections {
            let bursts = burst::measure(&pontoon, args.connections, args.pairs).await;
            bursts.map(|bursts| report.bursts = Some(bursts))
        } else {
            let mut sides = vec![Side::pontoon(pontoon, &scratch)];
            if scenario.applies_to_valkey() {
                let program = &args.common.valkey_server;
                let dir = scratch.create_dir("peer")?;
                let valkey = Redis::start_without_log(program, &dir).await?;
                sides.push(Side::valkey(valkey, program, &scratch));
            }
            let row = measure(args, scenario, &mut sides).await;
            row.map(|row| report.rows.push(row))
        };

        // The other scenarios take minutes, and are still of use.
        if let Err(error) = outcome {
            progress!("{}: failed: {error:#}", scenario.name());
            failed.push(scenario.name());
        }
    }

    if failed.len() < scenarios.len() {
        print(
            args.common.io.output,
            || report.text(args),
            || report.json(args),
        );
    }
    ensure!(failed.is_empty(), "no result for: {}", failed.join(", "));
    Ok(ExitStatus::Yes)
}

impl Report {
    fn text(&self, args: &Args) -> String {
        let waits = (!self.rows.is_empty()).then(|| waits_text(args, &self.rows));
        let bursts = self.bursts.as_ref().map(burst::Report::text);
        Vec::from_iter(waits.into_iter().chain(bursts)).join("\n\n")
    }

    fn json(&self, args: &Args) -> Value {
        json!({
            "keys": args.data.keys,
            "value_size": args.data.value_size,
            "rows": self.rows.iter().map(Row::json).collect::<Vec<_>>(),
            "connections": self.bursts.as_ref().map(burst::Report::json),
        })
    }
}

async fn measure(args: &Args, scenario: Scenario, sides: &mut [Side<'_>]) -> anyhow::Result<Row> {
    let mut runs = [Vec::new(), Vec::new()];
    for pair in 0..args.pairs {
        progress!("{}: pair {} of {}", scenario.name(), pair + 1, args.pairs);
        for index in pairs::order(pair) {
            if let Some(side) = sides.get_mut(index) {
                let waits = scenario.run(side, args.data).await;
                runs[index].extend(waits.context(side.name())?);
            }
        }
    }

    let [pontoon, valkey] = runs;
    Ok(Row {
        scenario,
        plan: scenario.plan(args.plan),
        pontoon,
        valkey,
    })
}

impl Row {
    /// Returns the longest GET and SET of Pontoon and then of Valkey, and the ratio of the GETs.
    fn spreads(&self) -> [Option<Spread>; 5] {
        let of = |runs: &[Waits], figure: fn(&Waits) -> f64| Spread::of(runs.iter().map(figure));
        let both = self.pontoon.iter().zip(&self.valkey);
        [
            of(&self.pontoon, |waits| waits.get_ms),
            of(&self.pontoon, |waits| waits.set_ms),
            of(&self.valkey, |waits| waits.get_ms),
            of(&self.valkey, |waits| waits.set_ms),
            Spread::of_ratios(both.map(|(ours, theirs)| (ours.get_ms, theirs.get_ms))),
        ]
    }

    /// Returns the target for the ratio of the GETs, if there is one, and the median ratio.
    fn goal(&self) -> Option<(Goal, f64)> {
        let [.., ratio] = self.spreads();
        let median = ratio?.median;
        (self.scenario == Scenario::Eviction).then_some((EVICTION_GOAL, median))
    }

    fn json(&self) -> Value {
        let [get, set, valkey_get, valkey_set, ratio] = self.spreads().map(|s| s.map(|s| s.json()));
        json!({
            "during": self.scenario.name(),
            "plan": self.plan.name(),
            "pontoon": { "get_ms": get, "set_ms": set },
            "valkey": { "get_ms": valkey_get, "set_ms": valkey_set },
            "get_ratio": ratio,
            "target": self.goal().map(|(goal, median)| goal.json(median)),
        })
    }
}

fn waits_text(args: &Args, rows: &[Row]) -> String {
    let header = [
        "during",
        "plan",
        "GET",
        "SET",
        "valkey GET",
        "valkey SET",
        "GET ratio",
        "target",
    ];
    let mut cells = vec![header.map(String::from).to_vec()];
    for row in rows {
        let mut line = vec![row.scenario.name(), row.plan.name().to_string()];
        line.extend(row.spreads().map(|s| s.map_or("-".into(), |s| s.text())));
        let verdict = row.goal().map(|(goal, median)| goal.text(median));
        line.push(verdict.unwrap_or_default());
        cells.push(line);
    }

    format!(
        "Longest waits in ms, beside Valkey without persistence: {} keys, values of {} bytes\n\n{}",
        args.data.keys,
        args.data.value_size,
        table(&cells)
    )
}
