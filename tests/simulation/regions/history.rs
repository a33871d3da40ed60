//! Clients that keep trying to write and read in both regions. Each transaction writes its number
//! to several keys, and appends it to one list, which is therefore the history of the data.
//!
//! Checks:
//! - `whole`: the keys always hold the list's last number.
//! - `lost`: whatever was acknowledged or read is in the final list, at the same place. A forced
//!   promotion may lose only what the old source had beyond the last read at its standby.
//! - `rejected`: no rejected transaction is in the list.
//! - `fence`: a source that must know of a forced promotion acknowledges no write.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Instant;

use tokio::task::LocalSet;

use pontoon_resp::Value;

use super::Side;
use super::clients::{Client, Outcome, Shared, number_in};

/// The number of keys that each transaction writes.
const PARTS: usize = 8;
/// The length of each value in a large transaction, which takes several log entries, and more than
/// one of a standby's turns.
const LARGE_PART_LEN: usize = 6000;
/// One in this many transactions is large.
const LARGE_INTERVAL: usize = 25;
/// The number of further large values in a huge transaction, which takes several of the link's
/// messages. Only then does a standby have time to commit between two entries of one batch.
const HUGE_VALUES: usize = 100;
/// One in this many transactions is huge, in one of [`HUGE_SEED_INTERVAL`] seeds.
const HUGE_INTERVAL: u64 = 100;
const HUGE_SEED_INTERVAL: u64 = 10;

#[derive(Default)]
pub(super) struct History {
    /// The number of synchronous writes that each region has acknowledged.
    pub acknowledged: [u64; 2],
    last_number: u64,
    /// For each cluster, the lengths that its list has had, each with the last number.
    seen: BTreeMap<String, BTreeSet<(usize, u64)>>,
    /// The clusters that a forced promotion has superseded, and the length that it had to keep.
    kept_lens: BTreeMap<String, usize>,
    rejected: BTreeSet<u64>,
}

impl History {
    /// The greatest length that a client has seen the list have in this cluster.
    pub(super) fn len_seen_at(&self, cluster_id: &str) -> usize {
        let last = self.seen.get(cluster_id).and_then(BTreeSet::last);
        last.map_or(0, |(len, _)| *len)
    }

    pub(super) fn allow_loss(&mut self, cluster_id: String, kept_len: usize) {
        self.kept_lens.insert(cluster_id, kept_len);
    }

    fn record(&mut self, cluster_id: &str, len: usize, number: u64) {
        if len > 0 {
            let seen = self.seen.entry(cluster_id.into()).or_default();
            seen.insert((len, number));
        }
    }
}

pub(super) fn start(local: &LocalSet, shared: &Rc<Shared>, seed: u64) {
    let has_async_writes = seed % 5 < 2;
    let has_huge_writes = seed % HUGE_SEED_INTERVAL == 1;

    for side in Side::BOTH {
        let client = Client::new(shared, side);
        local.spawn_local(write(shared.clone(), client, has_huge_writes));
        local.spawn_local(read(shared.clone(), Client::new(shared, side)));

        if has_async_writes {
            let mut client = Client::new(shared, side);
            client.is_async = true;
            local.spawn_local(write(shared.clone(), client, false));
        }
    }
}

/// The commands with which every transaction starts.
fn reads() -> Vec<String> {
    let mut commands = vec!["LLEN history".into(), "LINDEX history -1".into()];
    commands.extend((0..PARTS).map(|part| format!("GETRANGE part:{part} 0 11")));
    commands
}

/// Checks the replies to [`reads`]. Returns the list's length and last number.
fn check_whole(shared: &Shared, client: &Client, replies: &[Value]) -> (usize, u64) {
    let numbers: Vec<u64> = replies[1..2 + PARTS].iter().map(number_in).collect();
    if numbers.iter().any(|number| *number != numbers[0]) {
        let cluster_id = &client.cluster_id;
        shared.violate(format!("whole: {cluster_id} has the parts {numbers:?}"));
    }

    match replies[0] {
        Value::Int(len) => (len as usize, numbers[0]),
        _ => (0, 0),
    }
}

async fn read(shared: Rc<Shared>, mut client: Client) {
    while shared.pause(150).await {
        if let Outcome::Replied(replies) = client.transact(&reads()).await {
            let (len, number) = check_whole(&shared, &client, &replies);
            let mut history = shared.history.borrow_mut();
            history.record(&client.cluster_id, len, number);
            shared.count("reads");
        }
    }
}

async fn write(shared: Rc<Shared>, mut client: Client, has_huge_writes: bool) {
    while shared.pause(60).await {
        shared.history.borrow_mut().last_number += 1;
        let number = shared.history.borrow().last_number;
        let is_large = shared.is_flooding.get() || shared.random(0..LARGE_INTERVAL) == 0;
        let is_huge = has_huge_writes && number.is_multiple_of(HUGE_INTERVAL);
        let is_large = is_large || is_huge;
        let padding = ".".repeat(if is_large { LARGE_PART_LEN } else { 40 });

        let mut commands = reads();
        commands.extend((0..PARTS).map(|part| format!("SET part:{part} {number}{padding}")));
        if is_huge {
            commands.extend((0..HUGE_VALUES).map(|_| format!("SET filler {number}{padding}")));
        }
        commands.push(format!("RPUSH history {number}"));
        let sent_at = Instant::now();

        match client.transact(&commands).await {
            Outcome::Replied(replies) => {
                shared.add("large-writes", u64::from(is_large));
                shared.add("huge-writes", u64::from(is_huge));
                record_write(&shared, &client, number, &replies);
                if shared.was_fenced(&client.cluster_id, sent_at) {
                    let cluster_id = &client.cluster_id;
                    shared.violate(format!("fence: {cluster_id} acknowledged write {number}"));
                }
            }
            Outcome::Rejected => {
                shared.history.borrow_mut().rejected.insert(number);
                shared.pause(60).await;
            }
            Outcome::Unknown => shared.count("unknown"),
        }
    }
}

fn record_write(shared: &Shared, client: &Client, number: u64, replies: &[Value]) {
    let (len, previous) = check_whole(shared, client, replies);
    let cluster_id = &client.cluster_id;
    let describe = || format!("{cluster_id} has write {number} at place {}", len + 1);
    shared.trace.record(describe);

    // A failover may lose an asynchronous write, and whatever it has read.
    if client.is_async {
        return shared.count("async-writes");
    }
    let mut history = shared.history.borrow_mut();
    history.record(cluster_id, len, previous);
    history.record(cluster_id, len + 1, number);
    history.acknowledged[client.side as usize] += 1;
    shared.count("acknowledged");
}

/// Compares the list at the `source` with all that the clients have seen so far.
pub(super) async fn check(shared: Rc<Shared>, source: Side) {
    let seen = shared.history.borrow().seen.clone();
    let mut client = Client::new(&shared, source);
    let list: Vec<u64> = loop {
        if let Outcome::Replied(replies) = client.transact(&["LRANGE history 0 -1".into()]).await
            && let [Value::Array(items)] = &replies[..]
        {
            break items.iter().map(number_in).collect();
        }
        shared.pause(50).await;
    };

    let history = shared.history.borrow();
    if let Some(number) = list.iter().find(|number| history.rejected.contains(number)) {
        shared.violate(format!("rejected: write {number} has taken effect"));
    }

    for (cluster_id, seen) in &seen {
        let kept_len = history.kept_lens.get(cluster_id);
        let is_lost = |(len, number): &&(usize, u64)| list.get(len - 1) != Some(number);
        let lost: Vec<_> = seen.iter().filter(is_lost).collect();
        match lost.first() {
            Some((len, number)) if kept_len.is_none_or(|kept_len| len <= kept_len) => {
                shared.violate(format!(
                    "lost: {cluster_id} had write {number} at place {len}"
                ));
            }
            _ => shared.add("forfeited", lost.len() as u64),
        }
    }
}
