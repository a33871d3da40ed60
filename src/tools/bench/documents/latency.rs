//! Compares the latency of GET at a fixed rate during a whole index build with the same load just
//! before it.
//!
//! Latency from the time of sending misses the requests that a stall delays. Latency from the
//! scheduled time includes the generator's timer, which hides short stalls. Both are reported, and
//! the target applies to the worse ratio.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_term::table;

use super::articles::{self, BUILD_TIMEOUT, Index};
use super::{Args, Report};
use crate::client::{Client, Target};
use crate::cluster::Pontoon;
use crate::fill::{DataArgs, fill};
use crate::goal::Goal;
use crate::load::{Load, Measurement, Shape};
use crate::stats::{Spread, ms, rounded};
use crate::workload::Workload;

const GOAL: Goal = Goal::AtMost(2.0);
/// The keys that GET reads.
const STRINGS: DataArgs = DataArgs {
    keys: 1000,
    value_size: 100,
};
/// The shortest measurement, so that even a tiny build overlaps some requests.
const WINDOW_MIN: Duration = Duration::from_millis(100);

struct Pair {
    before: Measurement,
    during: Measurement,
    build_seconds: f64,
}

fn p99_from_send(measurement: &Measurement) -> f64 {
    measurement.from_send.value_at_quantile(0.99) as f64
}

pub(super) async fn run(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Report> {
    let target = pontoon.leader()?.1;
    fill(&target, "strings", STRINGS).await?;
    articles::load(&target, 0..args.documents, args.dimensions).await?;
    pontoon.wait_settled().await?;

    let header = [
        "",
        "build s",
        "before ms",
        "during ms",
        "ratio",
        "from schedule",
        "target",
    ];
    let mut cells = vec![header.map(String::from).to_vec()];
    let mut rows = Vec::new();
    for index in Index::ALL {
        let mut pairs = Vec::new();
        for pair in 0..args.pairs {
            progress!("{}: pair {} of {}", index.name(), pair + 1, args.pairs);
            pairs.push(measure(args, &target, index).await?);
        }

        let spread =
            |of: fn(&Pair) -> f64| Spread::of(pairs.iter().map(of)).context("GET got no replies");
        let build_seconds = spread(|pair| pair.build_seconds)?.median;
        let before = spread(|pair| p99_from_send(&pair.before))?.median;
        let during = spread(|pair| p99_from_send(&pair.during))?.median;
        let ratio = spread(|pair| p99_from_send(&pair.during) / p99_from_send(&pair.before))?;
        let scheduled = spread(|pair| pair.during.percentile(99.0) / pair.before.percentile(99.0))?;
        let worse = ratio.median.max(scheduled.median);

        cells.push(vec![
            index.name().into(),
            format!("{build_seconds:.2}"),
            ms(before),
            ms(during),
            ratio.text(),
            scheduled.text(),
            GOAL.text(worse),
        ]);
        rows.push(json!({
            "index": index.name(),
            "build_s": rounded(build_seconds),
            "p99_before_us": before,
            "p99_during_us": during,
            "p99_ratio": ratio.json(),
            "scheduled_p99_ratio": scheduled.json(),
            "target": GOAL.json(worse),
        }));
    }

    Ok(Report {
        text: format!(
            "The p99 of {} GETs per second while {} documents are indexed\n\n{}",
            args.rate,
            args.documents,
            table(&cells)
        ),
        json: json!({ "documents": args.documents, "rate": args.rate, "rows": rows }),
    })
}

async fn measure(args: &Args, target: &Target, index: Index) -> anyhow::Result<Pair> {
    let mut client = Client::connect(target).await?;
    let mut shape = Shape {
        rate: Some(args.rate.into()),
        ..args.shape(Workload::Get, 1, STRINGS.keys)
    };
    let before = Load::start(target.clone(), shape, 1)?.wait().await?;

    shape.duration = BUILD_TIMEOUT;
    let mut load = Load::start(target.clone(), shape, 1)?;
    let window_start = load.wait_started().await? + shape.warm_up;
    tokio::time::sleep_until(window_start.into()).await;

    let build = index
        .build(&mut client, args.documents, args.dimensions)
        .await?;
    tokio::time::sleep_until((window_start + WINDOW_MIN).into()).await;
    load.finish();
    let during = load.wait().await?;
    ensure!(during.replies > 0, "GET got no replies during the build");

    articles::drop_index(&mut client).await?;
    Ok(Pair {
        before,
        during,
        build_seconds: build.seconds,
    })
}
