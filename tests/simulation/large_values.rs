//! Clients that change values of every type and of many sizes. On tiered nodes, these values keep
//! leaving memory and coming back.
//!
//! Each value has a twin: a string key in which the same script stores the value's checksum. So no
//! client needs to know which of its writes took effect.
//!
//! Whenever a script reads a value, its checksum must be the one that the twin holds.

use std::io;
use std::time::Duration;

use rand::RngExt;

use pontoon_resp::Value;

use crate::clients::{Client, REPLY_TIMEOUT, request};

const CLIENTS: usize = 2;
const TYPES: [&str; 5] = ["string", "list", "hash", "set", "zset"];
const KEYS_PER_TYPE: usize = 2;
/// The lengths of what one action adds. They lie on both sides of the limits of the compact
/// encodings, and of the length from which a string has a row of its own.
const LENS: [usize; 4] = [8, 70, 300, 1500];
const ACTIONS: [&str; 9] = [
    "add", "add", "add", "replace", "delete", "rename", "expire", "read", "read",
];

/// Applies one action to a value, and stores the new checksum in its twin. ARGV are the key, the
/// twin, a spare key, the type, the action and an element. Returns the value's checksum and the
/// twin from before the action.
const SCRIPT: &[u8] = b"
local key, twin, spare, kind, action, element = unpack(ARGV)
local function checksum()
    local parts = kind == 'string' and {redis.call('GET', key) or nil}
        or kind == 'list' and redis.call('LRANGE', key, 0, -1)
        or kind == 'hash' and redis.call('HGETALL', key)
        or kind == 'set' and redis.call('SMEMBERS', key)
        or redis.call('ZRANGE', key, 0, -1, 'WITHSCORES')
    if kind == 'hash' or kind == 'set' then table.sort(parts) end
    local text = table.concat(parts, ',')
    return #parts > 0 and redis.sha1hex(text), #text
end
local sum, len = checksum()
local before = {sum, redis.call('GET', twin)}
if action == 'read' then return before end

if action == 'delete' or action == 'replace' or len > 4000 then redis.call('DEL', key) end
if action == 'add' or action == 'replace' then
    local add = {string = {'APPEND', key, element}, list = {'RPUSH', key, element},
        hash = {'HSET', key, element:sub(-8), element}, set = {'SADD', key, element},
        zset = {'ZADD', key, #element, element}}
    redis.call(unpack(add[kind]))
elseif action == 'rename' and redis.call('EXISTS', key) == 1 then
    redis.call('RENAME', key, spare)
    redis.call('COPY', spare, key)
elseif action == 'expire' then
    redis.call('PEXPIRE', key, 36000000)
end
sum = checksum()
if sum then redis.call('SET', twin, sum) else redis.call('DEL', twin) end
return before";

pub(crate) fn start(local: &tokio::task::LocalSet, client: impl Fn() -> Client) {
    for _ in 0..CLIENTS {
        local.spawn_local(run(client()));
    }
}

/// Sends requests until the clients are stopped.
async fn run(mut client: Client) {
    while !client.observed.lock().stop {
        let pause = client.observed.lock().rng.random_range(0..120_000);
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
    let (key, words) = {
        let observed = &mut *client.observed.lock();
        let number = observed.next_number();
        let rng = &mut observed.rng;
        let kind = TYPES[rng.random_range(0..TYPES.len())];
        let key = format!("large-{kind}-{}", rng.random_range(0..KEYS_PER_TYPE));
        let [twin, spare] = ["twin", "spare"].map(|role| format!("{key}-{role}"));
        let action = ACTIONS[rng.random_range(0..ACTIONS.len())];
        let width = LENS[rng.random_range(0..LENS.len())];
        let element = format!("{number:0width$}");

        // Declared keys are read before the script starts, and others while it runs.
        let keys = [&key[..], &twin, &spare].map(str::as_bytes);
        let mut words = vec![b"EVAL", SCRIPT];
        if rng.random_bool(0.75) {
            words.push(b"3");
            words.extend(keys);
        } else {
            words.push(b"0");
        }
        words.extend(keys);
        words.extend([kind, action, &element].map(str::as_bytes));
        let words = request(&words);
        (key, words)
    };

    match client.call(&words).await? {
        Value::Array(items) if items.len() == 2 && items[0] == items[1] => {}
        reply => {
            let violation = format!("cold value: {key} differs from its twin: {reply:?}");
            client.observed.lock().violations.push(violation);
        }
    }
    Ok(())
}
