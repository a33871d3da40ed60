//! The workload of several databases, in which the same names have different values.

use rand::RngExt;

use super::client::{Client, request, request_with, transaction};
use super::worker::Worker;
use crate::wire::Request;

/// The other workloads use database 0.
const DATABASES: [u32; 3] = [1, 2, 3];

/// The commands for each pair of keys. `A` and `B` stand for those, and `X` and `Y` for databases.
const COMMANDS: &[&str] = &[
    "RPUSH A X Y",
    "LMOVE A B LEFT RIGHT",
    "BLPOP B:empty A 0",
    "COPY A B DB Y REPLACE",
    "MOVE A Y",
    "RENAME A B",
    "EXISTS A B",
];
const KEYS_PER_PIPELINE: usize = 100;
const SCRIPT: &str = "redis.call('SELECT',ARGV[1])return(redis.call('RPUSH',KEYS[1],'script'))";

/// Changes one pair of new keys after another, and reads all keys again at the end of the round.
pub(super) fn run(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    // A pair is not compared if a fault has interrupted its commands.
    let mut settled = Vec::new();

    worker.retry(|worker| {
        let mut client = worker.connect(2)?;
        while worker.is_running() {
            let keys = [worker.new_key(), worker.new_key()];
            for command in COMMANDS {
                run_command(worker, &mut client, command, &keys)?;
                worker.complete_step();
            }
            compare_keys(&mut client, &keys)?;
            settled.push(keys);
        }
        Ok(())
    })?;

    worker.retry(|worker| {
        let mut client = worker.connect(3)?;
        let mut batches = settled.as_flattened().chunks(KEYS_PER_PIPELINE);
        batches.try_for_each(|keys| compare_keys(&mut client, keys))
    })
}

/// Runs a command in a random database, which a pipeline or a transaction selects.
fn run_command(
    worker: &mut Worker<'_>,
    client: &mut Client<'_>,
    command: &str,
    [a, b]: &[String; 2],
) -> anyhow::Result<()> {
    let first = worker.rng.random_range(0..DATABASES.len());
    let [x, y] = [first, first + 1].map(|at| DATABASES[at % DATABASES.len()].to_string());
    let fill = |text: &str| -> Request {
        let words = text.split(' ').map(|word| match word {
            "A" => a.clone(),
            "B" => b.clone(),
            "B:empty" => format!("{b}:empty"),
            "X" => x.clone(),
            "Y" => y.clone(),
            _ => word.to_owned(),
        });
        words.map(Vec::from).collect()
    };

    // The push gives every command something to work on.
    let requests = ["SELECT X", "RPUSH A X X", command].map(fill);
    if worker.rng.random() {
        client.compare(&transaction(requests))?;
    } else {
        // After a refused push, BLPOP would block.
        client.compare(&requests[..2])?;
        client.compare(&requests[2..])?;
    }

    client.compare(&[
        request_with("EVAL", [SCRIPT, "1", b.as_str(), y.as_str()]),
        fill("LLEN B"),
    ])
}

fn compare_keys(client: &mut Client<'_>, keys: &[String]) -> anyhow::Result<()> {
    let mut reads = Vec::new();
    for db in DATABASES {
        reads.push(request(&format!("SELECT {db}")));
        reads.extend(
            keys.iter()
                .map(|key| request(&format!("LRANGE {key} 0 -1"))),
        );
    }
    client.compare(&reads)
}
