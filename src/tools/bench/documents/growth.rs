//! Measures how an index's build time, memory and query times grow with ten times the documents.
//!
//! Each index is built once at each size, and both sizes get the same queries.

use std::time::Instant;

use anyhow::ensure;
use serde_json::json;

use pontoon_resp::Value;
use pontoon_term::table;

use super::articles::{self, Index, Query};
use super::{Args, Report};
use crate::client::Client;
use crate::cluster::Pontoon;
use crate::stats::rounded;

const FACTOR: u64 = 10;
/// The number of searches of each kind.
const SEARCHES_MAX: u64 = 500;

struct Figure {
    name: String,
    unit: &'static str,
    value: f64,
}

pub(super) async fn run(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Report> {
    let target = pontoon.leader()?.1;
    let few = args.documents;
    let many = few * FACTOR;

    articles::load(&target, 0..few, args.dimensions).await?;
    let small = measure(args, pontoon, few).await?;
    articles::load(&target, few..many, args.dimensions).await?;
    let large = measure(args, pontoon, many).await?;

    let header = vec![
        "documents".into(),
        few.to_string(),
        many.to_string(),
        "ratio".into(),
    ];
    let mut cells = vec![header];
    let mut rows = Vec::new();
    for (small, large) in small.iter().zip(&large) {
        let ratio = large.value / small.value;
        cells.push(vec![
            format!("{}, {}", small.name, small.unit),
            format!("{:.2}", small.value),
            format!("{:.2}", large.value),
            format!("{ratio:.1}"),
        ]);
        rows.push(json!({
            "figure": small.name,
            "unit": small.unit,
            "values": [rounded(small.value), rounded(large.value)],
            "ratio": rounded(ratio),
        }));
    }

    Ok(Report {
        text: format!(
            "Indexes at two sizes, with vectors of {} dimensions\n\n{}",
            args.dimensions,
            table(&cells)
        ),
        json: json!({ "documents": [few, many], "dimensions": args.dimensions, "rows": rows }),
    })
}

async fn measure(args: &Args, pontoon: &Pontoon, documents: u64) -> anyhow::Result<Vec<Figure>> {
    pontoon.wait_settled().await?;
    let mut client = Client::connect(&pontoon.leader()?.1).await?;

    let mut figures = Vec::new();
    for index in Index::ALL {
        let mut record = |name: &str, unit: &'static str, value: f64| {
            let name = format!("{}: {name}", index.name());
            figures.push(Figure { name, unit, value });
        };

        let build = index.build(&mut client, documents, args.dimensions).await?;
        record("build", "s", build.seconds);
        record("memory", "MiB", build.bytes as f64 / 1_048_576.0);

        for &query in index.queries() {
            record(
                query.name(),
                "us",
                time_query(args, &mut client, query).await?,
            );
        }
        articles::drop_index(&mut client).await?;
    }
    Ok(figures)
}

/// Returns the mean time of a search in microseconds. The searches share one pipeline, because
/// round trips would hide the growth of a fast query.
async fn time_query(args: &Args, client: &mut Client, query: Query) -> anyhow::Result<f64> {
    let count = args.documents.min(SEARCHES_MAX);
    let search = |number| query.request(number, args.dimensions);
    let requests: Vec<u8> = (0..count).flat_map(search).collect();

    let started = Instant::now();
    let replies = client.answers(&requests, count as usize).await?;
    let elapsed = started.elapsed();

    for reply in &replies {
        ensure!(
            matches!(reply.as_slice(), Some([Value::Int(1..), _, ..])),
            "the query \"{}\" returned no document: {reply:?}",
            query.name()
        );
    }
    Ok(elapsed.as_secs_f64() * 1e6 / count as f64)
}
