//! Clients whose keys belong together: transfers by EXEC and by a script, audits of all accounts, increments under WATCH, and reads
//! at standbys.
//!
//! Always: every transfer leaves the sum of all accounts at zero, whatever its outcome; a client's request is sent once.

use std::io;
use std::time::Duration;

use rand::Rng;

use pontoon_resp::Value;

use crate::clients::{Client, PATIENCE, needs_newer_version, request};

/// How many of them.
pub const CLIENTS: usize = 3;
const ACCOUNTS: usize = 4;
/// How old a standby's answer may be: the service's default.
pub const STALE: Duration = Duration::from_secs(1);
const TRANSFER: &[u8] =
    b"redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

/// What they saw.
#[derive(Default)]
pub struct Together {
    /// Sums of all accounts, each with how it was read.
    pub sums: Vec<(i64, &'static str)>,
    /// Acknowledged values of the counter, each with when.
    pub counted: Vec<(u64, i64)>,
    /// Values of it that were read with READONLY, at a standby unless the primary was met, each with when it was asked for.
    pub looks: Vec<(u64, i64)>,
    /// Values that were replaced under WATCH by the next.
    pub exchanged: Vec<i64>,
    /// Transfers that were acknowledged, by EXEC and by script.
    pub transfers: [u64; 2],
}

/// What one of them does next.
#[derive(Debug, Clone, Copy)]
enum Act {
    Transfer,
    Script,
    Audit,
    Count,
    Exchange,
    Look,
    Tell,
}

fn account(n: usize) -> Vec<u8> {
    format!("account-{n}").into_bytes()
}

fn number(value: &Value) -> Option<i64> {
    match value {
        Value::Int(n) => Some(*n),
        Value::Null => Some(0),
        Value::Bulk(text) => std::str::from_utf8(text).ok()?.parse().ok(),
        _ => None,
    }
}

/// All numbers of an array, where it is one of numbers.
fn numbers(value: &Value) -> Option<Vec<i64>> {
    match value {
        Value::Array(items) => items.iter().map(number).collect(),
        _ => None,
    }
}

/// Works until no more is asked. One that looks at standbys asks for nothing else.
pub async fn run(mut client: Client, looks: bool) {
    loop {
        let (act, from, to, amount, pause) = {
            let seen = &mut *client.seen.lock();
            if seen.stop {
                return;
            }
            let act = match seen.rng.random_range(0..7) {
                _ if looks => Act::Look,
                0 | 1 => Act::Transfer,
                2 => Act::Script,
                3 => Act::Audit,
                4 => Act::Count,
                5 => Act::Tell,
                _ => Act::Exchange,
            };
            let from = seen.rng.random_range(0..ACCOUNTS);
            let to = (from + seen.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
            let amount = seen.rng.random_range(1..100_i64);
            let pause = Duration::from_micros(seen.rng.random_range(0..20_000));
            (act, from, to, amount, pause)
        };
        tokio::time::sleep(pause).await;
        if client.stream.is_none() && client.connect().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        }
        let from = account(from);
        let to = account(to);
        let done = act_once(&mut client, act, &from, &to, amount);
        if !matches!(tokio::time::timeout(PATIENCE, done).await, Ok(Ok(()))) {
            client.stream = None;
        }
    }
}

/// One act. An error where the connection is of no more use, or the server has none for this now.
async fn act_once(
    client: &mut Client,
    act: Act,
    from: &[u8],
    to: &[u8],
    amount: i64,
) -> io::Result<()> {
    let amount = amount.to_string().into_bytes();
    match act {
        Act::Transfer => {
            let half = [
                request(&[b"DECRBY", from, &amount]),
                request(&[b"INCRBY", to, &amount]),
            ];
            client.transaction(&half).await?;
            client.seen.lock().together.transfers[0] += 1;
        }
        Act::Script => {
            let words = request(&[b"EVAL", TRANSFER, b"2", from, to, &amount]);
            client.told(&words).await?;
            client.seen.lock().together.transfers[1] += 1;
        }
        Act::Audit => {
            let gets: Vec<_> = (0..ACCOUNTS)
                .map(|n| request(&[b"GET", &account(n)]))
                .collect();
            let read = client.transaction(&gets).await?;
            client.note_sum(&read, "by EXEC");
        }
        Act::Count => {
            let reply = client.told(&request(&[b"INCR", b"counted"])).await?;
            let seen = &mut *client.seen.lock();
            let now = seen.now();
            seen.together
                .counted
                .extend(number(&reply).map(|n| (now, n)));
        }
        Act::Exchange => {
            client.told(&request(&[b"WATCH", b"watched"])).await?;
            let was = client.told(&request(&[b"GET", b"watched"])).await?;
            let was = number(&was).unwrap_or_default();
            let next = (was + 1).to_string().into_bytes();
            let set = [request(&[b"SET", b"watched", &next])];
            if matches!(client.transaction(&set).await?, Value::Array(_)) {
                client.seen.lock().together.exchanged.push(was);
            }
        }
        Act::Tell => client.tell().await?,
        Act::Look => {
            client.told(&request(&[b"READONLY"])).await?;
            let call = client.seen.lock().now();
            let reply = client.told(&request(&[b"GET", b"counted"])).await?;
            let looked = number(&reply).map(|n| (call, n));
            client.seen.lock().together.looks.extend(looked);
            let mut words: Vec<Vec<u8>> = vec![b"MGET".to_vec()];
            words.extend((0..ACCOUNTS).map(account));
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let read = client.told(&request(&words)).await?;
            client.note_sum(&read, "with READONLY");
        }
    }
    Ok(())
}

impl Client {
    /// Asks, and fails on an error: an expected one where the service has no answer now.
    pub async fn told(&mut self, words: &[u8]) -> io::Result<Value> {
        let reply = self.exchange(words).await?;
        self.check_reply(words, reply)
    }

    /// Turns an error reply into an error, and records it as a violation unless it is expected.
    pub fn check_reply(&self, words: &[u8], reply: Value) -> io::Result<Value> {
        if let Value::Error(text) = &reply {
            const EXPECTED: [&str; 5] = [
                "UNKNOWNOUTCOME",
                "CLUSTERDOWN",
                "LOADING",
                "STALE",
                "EXECABORT",
            ];
            let text = text.to_string();
            let kind = text.split(' ').next().unwrap_or_default();
            if !EXPECTED.contains(&kind) && !needs_newer_version(&text) {
                let what = format!("together: {:?}: {text}", String::from_utf8_lossy(words));
                self.seen.lock().wrong.push(what);
            }
            return Err(io::Error::other(text));
        }
        Ok(reply)
    }

    /// What EXEC of these comes to.
    pub async fn transaction(&mut self, commands: &[Vec<u8>]) -> io::Result<Value> {
        self.told(&request(&[b"MULTI"])).await?;
        for command in commands {
            self.told(command).await?;
        }
        self.told(&request(&[b"EXEC"])).await
    }

    fn note_sum(&self, read: &Value, how: &'static str) {
        let sum = numbers(read).map(|n| n.iter().sum());
        let seen = &mut *self.seen.lock();
        match sum {
            Some(sum) => seen.together.sums.push((sum, how)),
            None => seen.wrong.push(format!("together: an audit read {read:?}")),
        }
    }
}
