//! Clients that give hash fields short TTLs, extend, persist and overwrite them, and watch them
//! expire.
//!
//! Each field has a twin: a string key that the same script changes in the same way. The test
//! compares field expiry with ordinary key expiry, so no client needs to know which of its writes
//! took effect.
//!
//! Whenever a script reads a field and its twin, both must have the same value and expiry time.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use rand::RngExt;

use pontoon_resp::Value;

use crate::clients::{Client, REPLY_TIMEOUT, request};

pub(crate) const CLIENTS: usize = 2;
/// The longest TTL of a field, which is long enough to span a failover.
pub(crate) const TTL_MS_MAX: u64 = 3000;
const FIELDS: usize = 4;
/// The value length for each of the two hashes. The second is too long for the compact encoding.
const VALUE_LENS: [usize; 2] = [8, 80];

/// Applies one action to a hash field and to its twin, the string key that mirrors the field. KEYS
/// are the hash and the twin; ARGV are the action, field, value and TTL. Returns the value and
/// expiry time of the field and of the twin from before the action.
const SCRIPT: &[u8] = b"
local hash, twin, action, field, value, life = KEYS[1], KEYS[2], unpack(ARGV)
local function time() return redis.call('HPEXPIRETIME', hash, 'FIELDS', 1, field)[1] end
local before = {redis.call('HGET', hash, field), time(),
                redis.call('GET', twin), redis.call('PEXPIRETIME', twin)}
if action == 'set' then
    redis.call('HSETEX', hash, 'PX', life, 'FIELDS', 1, field, value)
    redis.call('SET', twin, value, 'PX', life)
elseif action == 'expire' then
    redis.call('HPEXPIRE', hash, life, 'FIELDS', 1, field)
    redis.call('PEXPIRE', twin, life)
elseif action == 'persist' then
    redis.call('HPERSIST', hash, 'FIELDS', 1, field)
    redis.call('PERSIST', twin)
elseif action == 'overwrite' then
    redis.call('HSET', hash, field, value)
    redis.call('SET', twin, value)
end
return before";

const ACTIONS: [&str; 7] = [
    "set",
    "set",
    "expire",
    "expire",
    "persist",
    "overwrite",
    "read",
];

/// What the clients that test hash field expiry have observed.
#[derive(Default)]
pub(crate) struct Observed {
    /// Number of times that a field was read and had an expiry time.
    pub expiring: u64,
    /// Number of fields that disappeared. No action deletes a field, so they must have expired.
    pub expired: u64,
    /// The fields that existed when they were last read, each identified by the name of the string
    /// key that mirrors it.
    present: BTreeSet<String>,
}

/// Sends requests until the clients are stopped.
pub(crate) async fn run(mut client: Client) {
    while !client.observed.lock().stop {
        let pause = client.observed.lock().rng.random_range(0..40_000);
        tokio::time::sleep(Duration::from_micros(pause)).await;
        if client.stream.is_none() && client.connect().await.is_err() {
            continue;
        }

        let done = tokio::time::timeout(REPLY_TIMEOUT, act_and_compare(&mut client)).await;
        if !matches!(done, Ok(Ok(()))) {
            client.stream = None;
        }
    }
}

async fn act_and_compare(client: &mut Client) -> io::Result<()> {
    let (twin, words) = {
        let observed = &mut *client.observed.lock();
        let number = observed.next_number();
        let rng = &mut observed.rng;
        let width = VALUE_LENS[rng.random_range(0..VALUE_LENS.len())];
        let field = rng.random_range(0..FIELDS).to_string();
        let hash = format!("fields-{width}");
        let twin = format!("twin-{width}-{field}");
        let action = ACTIONS[rng.random_range(0..ACTIONS.len())];
        let value = format!("{number:0width$}");
        let longest = [100, TTL_MS_MAX][rng.random_range(0..2)];
        let ttl = rng.random_range(1..=longest).to_string();

        let mut words = vec![b"EVAL", SCRIPT, b"2"];
        words.extend([&hash[..], &twin, action, &field, &value, &ttl].map(str::as_bytes));
        let words = request(&words);
        (twin, words)
    };

    let reply = client.call(&words).await?;
    let observed = &mut *client.observed.lock();
    let fields = &mut observed.fields;
    match &reply {
        Value::Array(items) if items.len() == 4 && items[..2] == items[2..] => {
            fields.expiring += u64::from(matches!(items[1], Value::Int(1..)));
            if matches!(items[0], Value::Null) {
                fields.expired += u64::from(fields.present.remove(&twin));
            } else {
                fields.present.insert(twin);
            }
        }
        _ => observed
            .violations
            .push(format!("expiry: a field differs from {twin}: {reply:?}")),
    }
    Ok(())
}
