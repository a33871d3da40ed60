//! A switchover with thousands of connections open. Each connection sends one INCR at the same
//! time: first without a switchover, and then right after one.
//!
//! Invariant: a run fails unless the counter equals the number of replies, plus at most the number
//! of connections that were closed.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use pontoon_common::limits::FILES_RESERVED;
use pontoon_common::rlimit::ensure_open_files;

use super::scenario::wait_for_info;
use crate::client::Client;
use crate::cluster::Pontoon;
use crate::stats::Spread;

/// The number of connections that are opened at a time.
const HANDSHAKES_MAX: usize = 50;

/// The outcome of one INCR on each connection.
struct Burst {
    slowest_ms: f64,
    /// The connections that got an error, or no reply.
    closed: u64,
}

pub(super) struct Report {
    connections: u64,
    /// The connections that were closed in all runs together.
    closed: u64,
    slowest_ms: Spread,
    slowest_without_ms: Spread,
    ratio: Spread,
}

pub(super) async fn measure(
    pontoon: &Pontoon,
    connections: u64,
    pairs: u32,
) -> anyhow::Result<Report> {
    ensure_open_files(connections + FILES_RESERVED, "the connections")?;

    let mut runs = Vec::new();
    for pair in 0..pairs {
        progress!("connections: pair {} of {pairs}", pair + 1);
        runs.push(run_pair(pontoon, connections).await?);
    }

    let slowest = || {
        runs.iter()
            .map(|[without, with]| (with.slowest_ms, without.slowest_ms))
    };
    Ok(Report {
        connections,
        closed: runs.iter().flatten().map(|burst| burst.closed).sum(),
        slowest_ms: Spread::of(slowest().map(|both| both.0)).context("no run")?,
        slowest_without_ms: Spread::of(slowest().map(|both| both.1)).context("no run")?,
        ratio: Spread::of_ratios(slowest()).context("no request was answered")?,
    })
}

async fn run_pair(pontoon: &Pontoon, connections: u64) -> anyhow::Result<[Burst; 2]> {
    let (_, target) = pontoon.leader()?;
    let connecting = stream::iter(0..connections).map(|_| Client::connect(&target));
    let connecting = connecting.buffer_unordered(HANDSHAKES_MAX);
    let mut clients: Vec<Client> = connecting.try_collect().await?;
    clients[0].ask(&[b"DEL", b"counter"]).await?;

    let without = burst(&mut clients).await;
    let former = pontoon.switch_over().await?;
    let with = burst(&mut clients).await;

    drop(clients);
    pontoon.wait_for_primary_other_than(former).await?;
    check_counter(pontoon, 2 * connections, without.closed + with.closed).await?;
    Ok([without, with])
}

async fn burst(clients: &mut [Client]) -> Burst {
    let started = Instant::now();
    let requests = clients.iter_mut().map(|client| async move {
        let reply = client.ask(&[b"INCR", b"counter"]).await;
        reply.ok().map(|_| started.elapsed())
    });
    let waits = join_all(requests).await;

    let slowest = waits.iter().flatten().max().unwrap_or(&Duration::ZERO);
    Burst {
        slowest_ms: slowest.as_secs_f64() * 1000.0,
        closed: waits.iter().filter(|wait| wait.is_none()).count() as u64,
    }
}

async fn check_counter(pontoon: &Pontoon, sent: u64, closed: u64) -> anyhow::Result<()> {
    let (_, target) = pontoon.leader()?;
    let mut client = Client::connect(&target).await?;
    let counter = client.ask(&[b"INCRBY", b"counter", b"0"]).await?.as_int();
    let counter = counter.unwrap_or(0).cast_unsigned();

    ensure!(
        (sent - closed..=sent).contains(&counter),
        "the counter is {counter} after {sent} increments, of which {closed} got no reply"
    );

    // The next run needs the closed connections' share of maxclients.
    wait_for_info(&mut client, "connected_clients", |n| n < 10).await
}

impl Report {
    pub(super) fn text(&self) -> String {
        format!(
            "One INCR on each of {} connections, right after a switchover\n\n\
             Closed, in all runs together: {}\n\
             Slowest reply in ms: {}\n\
             The same without a switchover: {}\n\
             Ratio: {}",
            self.connections,
            self.closed,
            self.slowest_ms.text(),
            self.slowest_without_ms.text(),
            self.ratio.text()
        )
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "connections": self.connections,
            "closed": self.closed,
            "slowest_ms": self.slowest_ms.json(),
            "slowest_without_switchover_ms": self.slowest_without_ms.json(),
            "ratio": self.ratio.json(),
        })
    }
}
