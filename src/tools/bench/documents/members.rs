//! Compares access to one member of a 1 kB JSON document with access to a field of an equal hash,
//! and the documents' memory with the length of their text.
//!
//! Memory is measured before the hashes are loaded, as the growth since the node was empty.

use std::time::Duration;

use anyhow::Context;
use serde_json::{Value as Json, json};

use pontoon_term::table;

use super::{Args, Report};
use crate::client::{Client, request};
use crate::cluster::Pontoon;
use crate::fill::fill_with;
use crate::goal::Goal;
use crate::pairs::{self, Server};
use crate::process::resident;
use crate::stats::rounded;
use crate::workload::members::{document_key, set_document, set_hash};
use crate::workload::{Random, Requests, Workload};

const RATE_GOAL: Goal = Goal::AtLeast(0.7);
const MEMORY_GOAL: Goal = Goal::AtMost(1.5);
/// The average number of edits to a document before its memory is measured again.
const EDITS_PER_DOCUMENT: u64 = 10;
/// The number of documents from which the average length of the text is taken.
const SAMPLE_MAX: u64 = 1000;

const COMPARISONS: [(&str, [Workload; 2]); 2] = [
    ("JSON.GET", [Workload::JsonGet, Workload::FieldGet]),
    ("JSON.SET", [Workload::JsonSet, Workload::FieldSet]),
];

pub(super) async fn run(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Report> {
    let memory = measure_memory(args, pontoon).await?;
    fill_with(&pontoon.leader()?.1, "hashes", args.keys, &set_hash).await?;
    let rates = measure_rates(args, pontoon).await?;

    Ok(Report {
        text: format!(
            "One member of {} documents of 1 kB, beside HGET and HSET\n\n{}\n\
             Memory per document, divided by the length of its text\n\n{}",
            args.keys, rates.text, memory.text
        ),
        json: json!({ "keys": args.keys, "rows": rates.json, "memory": memory.json }),
    })
}

async fn measure_rates(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Report> {
    let mut server = Server::Pontoon(pontoon);
    let mut rows = Vec::new();
    for (command, workloads) in COMPARISONS {
        for &pipeline in &args.pipeline {
            let name = format!("{command}, pipeline {pipeline}");
            let shapes = workloads.map(|mix| args.shape(mix, pipeline, args.keys));
            rows.push(pairs::compare_loads(name, &mut server, shapes, args.pairs).await?);
        }
    }

    let mut text = pairs::table(&rows, "hash") + "\n\n";
    let mut entries = Vec::new();
    for row in &rows {
        text += &format!("{}: {}\n", row.load, RATE_GOAL.text(row.ratio.median));
        let mut entry = row.json();
        entry["target"] = RATE_GOAL.json(row.ratio.median);
        entries.push(entry);
    }
    Ok(Report {
        text,
        json: Json::Array(entries),
    })
}

async fn measure_memory(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Report> {
    let target = pontoon.leader()?.1;
    let empty = Usage::of(args, pontoon).await?;

    fill_with(&target, "documents", args.keys, &set_document).await?;
    let fresh = Usage::when_idle(args, pontoon).await?;

    let requests = Requests::new(Workload::JsonSet, 0, args.keys);
    let edit = |number| {
        let mut request = Vec::new();
        requests.write(&mut request, &mut Random::new(number));
        request
    };
    fill_with(&target, "edits", args.keys * EDITS_PER_DOCUMENT, &edit).await?;
    let edited = Usage::when_idle(args, pontoon).await?;

    let header = ["", "text bytes", "used_memory", "resident", "target"];
    let mut cells = vec![header.map(String::from).to_vec()];
    let mut json = json!({});
    for (state, usage) in [("fresh", fresh), ("edited", edited)] {
        let all_text = usage.text_len * args.keys as f64;
        let used = (usage.used_memory - empty.used_memory) / all_text;
        let resident = (usage.resident - empty.resident) / all_text;

        cells.push(vec![
            state.into(),
            format!("{:.0}", usage.text_len),
            format!("{used:.2}"),
            format!("{resident:.2}"),
            MEMORY_GOAL.text(used.max(resident)),
        ]);
        json[state] = json!({
            "text_bytes": rounded(usage.text_len),
            "used_memory_ratio": rounded(used),
            "resident_ratio": rounded(resident),
            "target": MEMORY_GOAL.json(used.max(resident)),
        });
    }

    let text = table(&cells);
    Ok(Report { text, json })
}

/// The node's memory and the average length of a document's text, in bytes.
struct Usage {
    used_memory: f64,
    resident: f64,
    text_len: f64,
}

impl Usage {
    async fn when_idle(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Usage> {
        pontoon.wait_settled().await?;
        progress!("idling for {} s", args.settle);
        tokio::time::sleep(Duration::from_secs(args.settle)).await;
        Usage::of(args, pontoon).await
    }

    async fn of(args: &Args, pontoon: &Pontoon) -> anyhow::Result<Usage> {
        let pid = pontoon.pids(false)?.pop().context("the node has stopped")?;
        let mut client = Client::connect(&pontoon.leader()?.1).await?;
        let used_memory = client.info_number("used_memory").await? as f64;
        let resident = resident(pid)?.0 as f64;

        let count = args.keys.min(SAMPLE_MAX);
        let get = |number| request(&[b"JSON.GET", &document_key(number)]);
        let requests: Vec<u8> = (0..count).flat_map(get).collect();
        let replies = client.answers(&requests, count as usize).await?;
        let texts = replies.iter().filter_map(|reply| reply.as_bytes());

        Ok(Usage {
            used_memory,
            resident,
            text_len: texts.map(<[u8]>::len).sum::<usize>() as f64 / count as f64,
        })
    }
}
