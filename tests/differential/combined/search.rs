//! The workload of search commands. Valkey has none, so the replies are compared with the
//! documents that the workload has written.
//!
//! Invariant: a document's contents depend only on its number, so a write with an unknown outcome
//! can be repeated.

use anyhow::ensure;
use rand::RngExt;

use super::client::{Client, request, text};
use super::worker::Worker;

const DOCUMENTS_MAX: usize = 300;
const DOCUMENTS_PER_STEP: usize = 10;
const PAGE_LEN: usize = 5;

/// Adds documents, and checks that queries find each exactly once, and score it among all.
pub(super) fn queries(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    let index = worker.new_name();
    worker.retry(|worker| create(&mut worker.connect(2)?, &index))?;

    let mut count = 0;
    worker.retry(|worker| {
        let mut client = worker.connect(2)?;
        while worker.is_running() {
            if count < DOCUMENTS_MAX {
                add_documents(&mut client, &index, count)?;
                count += DOCUMENTS_PER_STEP;
            }

            let offset = worker.rng.random_range(0..=count - PAGE_LEN);
            check_page(&mut client, &index, count, offset)?;
            check_sum(&mut client, &index, count)?;
            worker.complete_step();
        }
        Ok(())
    })
}

fn create(client: &mut Client<'_>, index: &str) -> anyhow::Result<()> {
    let command = format!("FT.CREATE {index} PREFIX 1 {index}: SCHEMA body TEXT number NUMERIC");
    let reply = text(&client.pipeline(&[request(&command)])?[0]);
    ensure!(
        reply == "OK" || reply == "Index already exists",
        "{command}: {reply}"
    );
    Ok(())
}

fn add_documents(client: &mut Client<'_>, index: &str, first: usize) -> anyhow::Result<()> {
    let write =
        |number: usize| request(&format!("HSET {index}:{number} body word number {number}"));
    let writes: Vec<_> = (first..first + DOCUMENTS_PER_STEP).map(write).collect();

    let replies = client.pipeline(&writes)?;
    ensure!(
        replies.iter().all(|reply| reply.kind == b':'),
        "HSET: {replies:?}"
    );
    Ok(())
}

fn check_page(
    client: &mut Client<'_>,
    index: &str,
    count: usize,
    offset: usize,
) -> anyhow::Result<()> {
    let command = format!(
        "FT.SEARCH {index} word WITHSCORES RETURN 1 number SORTBY number LIMIT {offset} {PAGE_LEN} \
         TIMEOUT 0"
    );
    let reply = client.call(&command)?;
    let results = reply.items.get(1..).unwrap_or_default();
    let results = results.as_chunks::<3>().0.iter();

    let keys: Vec<_> = results.clone().map(|result| text(&result[0])).collect();
    let expected = (offset..offset + PAGE_LEN).map(|number| format!("{index}:{number}"));
    ensure!(
        keys.into_iter().eq(expected) && text(&reply.items[0]) == count.to_string(),
        "{command}, with {count} documents: {reply:?}"
    );

    // All documents consist of the word, so its BM25 score is its rarity.
    let rarity = (0.5 / (count as f64 + 0.5)).ln_1p();
    for result in results {
        let score: f64 = text(&result[1]).parse()?;
        ensure!(
            (score / rarity - 1.0).abs() < 1e-9,
            "{command}: the score is {score} instead of {rarity}"
        );
    }
    Ok(())
}

fn check_sum(client: &mut Client<'_>, index: &str, count: usize) -> anyhow::Result<()> {
    let command = format!("FT.AGGREGATE {index} * TIMEOUT 0 GROUPBY 0 REDUCE SUM 1 @number");
    let reply = client.call(&command)?;
    let sum = count * (count - 1) / 2;
    ensure!(
        reply.has(sum.to_string().as_bytes()),
        "{command}, with {count} documents: {reply:?}"
    );
    Ok(())
}
