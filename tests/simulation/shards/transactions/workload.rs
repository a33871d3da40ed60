//! Random transactions from plain clients on all shards.
//!
//! Requests start at a steady rate, without waiting for earlier ones. Otherwise a fault would soon
//! stall all clients, and none would observe its effects.

use std::rc::Rc;
use std::time::Duration;

use tokio::time::timeout;

use pontoon_resp::Value;

use super::bank::{ACCOUNTS, Bank, Method, Operation};
use crate::shards::clients::Client;

const INTERVAL_MAX_MS: usize = 40;
const BUSY_CLIENTS_MAX: usize = 16;
/// The times to live of a group of keys, so that one of them ends during most transactions.
const TTLS_MS: [u64; 8] = [20, 30, 40, 50, 70, 100, 150, 300];

pub(super) async fn run(bank: Rc<Bank>) {
    while bank.shared.pause(INTERVAL_MAX_MS).await {
        if bank.busy.get() < BUSY_CLIENTS_MAX {
            bank.busy.set(bank.busy.get() + 1);
            tokio::task::spawn_local(use_client(bank.clone()));
        }
    }
}

async fn use_client(bank: Rc<Bank>) {
    let shared = &bank.shared;
    let idle = bank.idle.borrow_mut().pop();
    let mut client = idle.unwrap_or_else(|| Client::new(shared, false));

    // Some clients disconnect in the middle of their request.
    let request = send_random_request(&bank, &mut client);
    if shared.random(0..15) == 0 {
        let delay = Duration::from_millis(shared.random(5..40) as u64);
        let _ = timeout(delay, request).await;
    } else {
        request.await;
        bank.idle.borrow_mut().insert(0, client);
    }
    bank.busy.set(bank.busy.get() - 1);
}

async fn send_random_request(bank: &Bank, client: &mut Client) {
    let shared = &bank.shared;
    let account = shared.random(0..ACCOUNTS);
    let from = shared.random(0..ACCOUNTS);
    let pair = [from, (from + shared.random(1..ACCOUNTS)) % ACCOUNTS];

    let operation = match shared.random(0..22) {
        0..4 => Operation::Read(account),
        4 => Operation::Append(account),
        5..7 => Operation::ReadBoth(pair),
        7..9 => Operation::Audit,
        9..12 => Operation::Transfer(pair),
        12 => Operation::ReadAndTransfer(account, pair, Method::Multi),
        13..16 => Operation::ReadAndTransfer(account, pair, Method::Watch),
        16 => Operation::ReadAndTransfer(account, pair, Method::Script),
        17 => Operation::ReadAndTransfer(account, pair, Method::UndeclaredKeys),
        18..21 => return move_token(bank, client, pair).await,
        _ => {
            if let Some(keys) = set_expiring_keys(bank, client, pair).await {
                persist(bank, client, keys).await;
            }
            return;
        }
    };
    bank.perform(client, operation).await;
}

async fn move_token(bank: &Bank, client: &mut Client, pair: [usize; 2]) {
    let [from, to] = pair.map(|account| bank.key(account, "purse"));
    let request = match bank.shared.random(0..3) {
        0 => format!("BLMOVE {from} {to} LEFT RIGHT 0.2"),
        1 => format!("RPOPLPUSH {from} {to}"),
        _ => format!("LMOVE {from} {to} LEFT RIGHT"),
    };
    if let Some(Value::Bulk(_)) = client.ask(request).await {
        bank.shared.count("lmoves");
    }
}

/// Creates keys that are about to expire, in the slots of two accounts.
pub(super) async fn set_expiring_keys(
    bank: &Bank,
    client: &mut Client,
    pair: [usize; 2],
) -> Option<Vec<String>> {
    let group = bank.shared.random(0..usize::MAX);
    let mut keys = Vec::new();
    let mut commands = Vec::new();
    for account in pair {
        for ttl in TTLS_MS {
            let key = bank.key(account, &format!("expiring:{group}:{ttl}"));
            commands.push(format!("SET {key} value PX {ttl}"));
            keys.push(key);
        }
    }

    bank.exec(client, &commands).await.ok().map(|_| keys)
}

/// Saves keys from their expiry in one transaction. Those for which that succeeds must remain.
pub(super) async fn persist(bank: &Bank, client: &mut Client, keys: Vec<String>) {
    let commands: Vec<_> = keys.iter().map(|key| format!("PERSIST {key}")).collect();
    let Ok(replies) = bank.exec(client, &commands).await else {
        return;
    };
    let saved: i64 = replies.iter().filter_map(Value::as_int).sum();

    let request = format!("EXISTS {}", keys.join(" "));
    let mut found = None;
    while found.is_none() {
        bank.shared.pause(40).await;
        found = client.ask(request.clone()).await;
    }

    bank.shared.count("persists");
    if found != Some(Value::Int(saved)) {
        bank.shared.violate(format!(
            "expiry: PERSIST has saved {saved} keys, but {request} returns {found:?}"
        ));
    }
}
