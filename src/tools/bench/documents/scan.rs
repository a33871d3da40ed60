//! Compares the time to build a small index among many unrelated keys with the time in which a
//! client scans them, while a busy loop runs for each core.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde_json::json;

use pontoon_term::table;

use super::articles::{self, Index};
use super::{Args, Report};
use crate::client::Client;
use crate::cluster::Pontoon;
use crate::fill::{DataArgs, fill_in_groups};
use crate::goal::Goal;
use crate::stats::Spread;

const GOAL: Goal = Goal::AtMost(4.0);
const DOCUMENTS: u64 = 10;

pub(super) async fn run(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Report> {
    let target = pontoon.leader()?.1;
    let strings = DataArgs {
        keys: args.keys,
        value_size: 100,
    };
    fill_in_groups(&target, "strings", strings).await?;
    articles::load(&target, 0..DOCUMENTS, args.dimensions).await?;
    pontoon.wait_settled().await?;

    let mut client = Client::connect(&target).await?;
    let mut pairs = Vec::new();
    let _busy_loops = start_busy_loops()?;
    for _ in 0..args.pairs {
        let build = Index::Text
            .build(&mut client, DOCUMENTS, args.dimensions)
            .await?;
        articles::drop_index(&mut client).await?;
        let scan = time_scan(&mut client).await?;
        pairs.push((build.seconds * 1000.0, scan.as_secs_f64() * 1000.0));
    }

    let build = Spread::of(pairs.iter().map(|pair| pair.0)).context("no build was timed")?;
    let scan = Spread::of(pairs.iter().map(|pair| pair.1)).context("no scan was timed")?;
    let ratio = Spread::of_ratios(pairs).context("a scan took no time")?;
    let cells = [
        ["build ms", "SCAN ms", "ratio", "target"]
            .map(String::from)
            .to_vec(),
        vec![
            build.text(),
            scan.text(),
            ratio.text(),
            GOAL.text(ratio.median),
        ],
    ];
    Ok(Report {
        text: format!(
            "A new index beside {} unrelated keys, on a busy machine\n\n{}",
            args.keys,
            table(&cells)
        ),
        json: json!({
            "keys": args.keys,
            "build_ms": build.json(),
            "scan_ms": scan.json(),
            "ratio": ratio.json(),
            "target": GOAL.json(ratio.median),
        }),
    })
}

/// The loops run until the result is dropped.
fn start_busy_loops() -> anyhow::Result<Arc<()>> {
    let running = Arc::new(());
    for _ in 0..thread::available_parallelism()?.get() {
        let running = Arc::downgrade(&running);
        thread::Builder::new().spawn(move || while running.strong_count() > 0 {})?;
    }
    Ok(running)
}

/// Finds the documents with SCAN. The server filters the keys, so the client's speed hardly counts.
async fn time_scan(client: &mut Client) -> anyhow::Result<Duration> {
    let started = Instant::now();
    let mut cursor = b"0".to_vec();
    loop {
        let words: [&[u8]; 6] = [b"SCAN", &cursor, b"MATCH", b"article:*", b"COUNT", b"1000"];
        let reply = client.ask(&words).await?;
        match reply.as_slice().and_then(|parts| parts.first()?.as_bytes()) {
            Some(b"0") => return Ok(started.elapsed()),
            Some(next) => cursor = next.to_vec(),
            None => bail!("the reply to SCAN has no cursor"),
        }
    }
}
