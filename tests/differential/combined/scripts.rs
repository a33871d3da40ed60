//! The workloads of scripts and functions, which all shards must know or lack alike.

use std::collections::VecDeque;

use anyhow::ensure;
use rand::RngExt;

use super::client::{Client, request, request_with, text, transaction};
use super::service::{SHARDS_MAX, tag_of};
use super::spanning;
use super::worker::Worker;
use crate::wire::Request;

/// The libraries that exist at once. Some are thus deleted after a move has started to copy them.
const LIBRARIES: usize = 2;

/// Sends a new script once, as drivers do, and then calls it by its digest in another slot.
pub(super) fn scripts(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    worker.retry(|worker| {
        let mut clients = [worker.connect(2)?, worker.connect(3)?];
        while worker.is_running() {
            let first = worker.new_key();
            let script = format!("return{{redis.call('INCR',KEYS[1]),'{first}'}}");
            let load = request_with("SCRIPT LOAD", [&script]);
            let sha = text(&clients[0].valkey.call(&load)?);

            let eval = request(&format!("EVAL {script} 1 {first}"));
            let introduction = match worker.rng.random_range(0..4) {
                0 => vec![load],
                1 => transaction([eval]),
                _ => vec![eval],
            };
            clients[0].compare(&introduction)?;

            let second = worker.new_key();
            let mut calls = vec![
                request(&format!("INCR {second}")),
                request(&format!("EVALSHA {sha} 1 {second}")),
            ];
            if worker.rng.random() {
                calls = transaction(calls);
            }
            calls.push(request(&format!("DEL {first} {second}")));
            clients[worker.rng.random_range(0..2)].compare(&calls)?;
            worker.complete_step();
        }
        Ok(())
    })
}

/// Loads and deletes libraries, and calls their functions on every shard.
pub(super) fn functions(worker: &mut Worker<'_>) -> anyhow::Result<()> {
    let tags: Vec<String> = (0..SHARDS_MAX).map(tag_of).collect();
    let calls_of = |name: &str| -> Vec<Request> {
        tags.iter()
            .map(|tag| request(&format!("FCALL_RO {name} 1 {tag}")))
            .collect()
    };

    // A library is in neither list if its last change was not acknowledged.
    let mut loaded = VecDeque::new();
    let mut deleted = Vec::new();
    worker.retry(|worker| {
        let mut client = worker.connect(2)?;
        while worker.is_running() {
            // Fail before the load if a shard is down, or partly loaded libraries would pile up.
            if let Some(name) = loaded.back().map(String::as_str) {
                client.compare(&calls_of(name))?;
            }

            let name = worker.new_name();
            let library = format!(
                "#!lua name={name}\nredis.register_function{{function_name='{name}', \
                 callback=function() return '{name}' end, flags={{'no-writes'}}}}"
            );
            spanning::write(
                worker,
                &mut client,
                request_with("FUNCTION LOAD", [library]),
            )?;
            loaded.push_back(name);

            while loaded.len() > LIBRARIES
                && let Some(name) = loaded.remove(worker.rng.random_range(0..loaded.len()))
            {
                spanning::write(
                    worker,
                    &mut client,
                    request_with("FUNCTION DELETE", [&name]),
                )?;
                deleted.push(name);
            }

            let tag = &tags[worker.rng.random_range(0..tags.len())];
            check_deleted(&mut client, tag, &deleted)?;
            worker.complete_step();
        }
        Ok(())
    })?;

    worker.retry(|worker| {
        let mut client = worker.connect(2)?;
        for tag in &tags {
            check_deleted(&mut client, tag, &deleted)?;
        }

        let mut names = loaded.iter().chain(deleted.last());
        names.try_for_each(|name| client.compare(&calls_of(name)))
    })
}

/// Checks that the shard of a hash tag has none of the `deleted` libraries.
fn check_deleted(client: &mut Client<'_>, tag: &str, deleted: &[String]) -> anyhow::Result<()> {
    let listing = transaction([request_with("EXISTS", [tag]), request("FUNCTION LIST")]);
    let result = client.pipeline(&listing)?.remove(3);
    ensure!(result.items.len() == 2, "FUNCTION LIST: {result:?}");

    for name in deleted {
        ensure!(
            !result.has(name.as_bytes()),
            "the shard of {tag} has the deleted library {name}"
        );
    }
    Ok(())
}
