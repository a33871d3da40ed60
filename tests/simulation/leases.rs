//! Clients that look for stale reads at a leader that has been replaced.
//!
//! The other workloads rarely provoke such a read. At a leader that is cut off, their clients soon
//! block on a write that cannot commit, or on a read of a key with such a write. Here, a single
//! writer times out quickly and moves on to another key and node. One reader per node reads only
//! the key whose INCR was acknowledged last, so only the leader's lease check can stop that read.
//!
//! Each read must return at least the counter value that was acknowledged before the read was sent.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

use pontoon_resp::Value;

use crate::clients::{Client, REPLY_TIMEOUT, request};

const READERS: usize = 3;
const KEYS: usize = 32;
const INTERVAL: Duration = Duration::from_millis(40);
/// How long the writer waits for a reply before it reconnects. It is shorter than an election, so
/// that the writer finds a new leader soon.
const WRITE_TIMEOUT: Duration = Duration::from_millis(150);

/// The most recently acknowledged INCR: the number of its key, and the value that it returned.
type Latest = Rc<Cell<Option<(usize, i64)>>>;

pub(crate) fn start(tasks: &LocalSet, client: impl Fn() -> Client) {
    let latest = Latest::default();
    for node_index in 0..READERS {
        tasks.spawn_local(read(client(), node_index, latest.clone()));
    }
    tasks.spawn_local(write(client(), latest));
}

fn command(name: &[u8], key: usize) -> Vec<u8> {
    request(&[name, format!("lease-{key}").as_bytes()])
}

async fn write(mut client: Client, latest: Latest) {
    for key in (0..KEYS).cycle() {
        sleep(INTERVAL).await;
        if client.observed.lock().stop {
            return;
        }

        let increment = async {
            if client.stream.is_none() {
                client.connect().await?;
            }
            client.call(&command(b"INCR", key)).await
        };
        match timeout(WRITE_TIMEOUT, increment).await {
            Ok(Ok(Value::Int(count))) => latest.set(Some((key, count))),
            _ => client.stream = None,
        }
    }
}

/// Repeatedly reads the most recently incremented key at one node, and reports stale values.
/// `node_index` is that node's position in the clients' list of nodes.
async fn read(mut client: Client, node_index: usize, latest: Latest) {
    while !client.observed.lock().stop {
        sleep(INTERVAL).await;
        let Some(node) = client.observed.lock().nodes.get(node_index).copied() else {
            continue;
        };
        if client.stream.is_none() && client.connect_to(node).await.is_err() {
            continue;
        }

        let Some((key, acknowledged)) = latest.get() else {
            continue;
        };
        let count = match timeout(REPLY_TIMEOUT, client.call(&command(b"GET", key))).await {
            Ok(Ok(Value::Bulk(text))) => String::from_utf8_lossy(&text).parse().unwrap_or(0),
            Ok(Ok(_)) => 0,
            _ => {
                client.stream = None;
                continue;
            }
        };

        if count < acknowledged {
            client.observed.lock().violations.push(format!(
                "linearizable: node {node} read {count} from lease-{key} after {acknowledged} was acknowledged"
            ));
        }
    }
}
