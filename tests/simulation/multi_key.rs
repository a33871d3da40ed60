//! Multi-key clients: transfers between accounts by EXEC and by script, audits of all accounts,
//! increments under WATCH, and reads at standbys.
//!
//! Invariants: a transfer keeps the sum of all accounts at zero, whatever its outcome. No request
//! is sent twice.

use std::io;
use std::time::Duration;

use rand::RngExt;

use pontoon_resp::Value;

use crate::clients::{Client, REPLY_TIMEOUT, needs_newer_version, request};

pub(crate) const CLIENTS: usize = 3;
const ACCOUNTS: usize = 4;
/// The default staleness limit for reads at a standby.
pub(crate) const STALENESS_LIMIT: Duration = Duration::from_secs(1);
const TRANSFER: &[u8] =
    b"redis.call('DECRBY', KEYS[1], ARGV[1]) return redis.call('INCRBY', KEYS[2], ARGV[1])";

/// The results that the multi-key clients have received, for the atomicity and staleness checks.
#[derive(Default)]
pub(crate) struct MultiKeyHistory {
    /// Sums of all accounts, each with a description of how it was read.
    pub sums: Vec<(i64, &'static str)>,
    /// The time and the result of each acknowledged increment of the counter.
    pub increments: Vec<(u64, i64)>,
    /// The call time and the result of each READONLY read of the counter.
    pub standby_reads: Vec<(u64, i64)>,
    /// The value that each successful increment under WATCH replaced. No value may occur twice.
    pub exchanged: Vec<i64>,
    /// The numbers of acknowledged transfers by EXEC and by script.
    pub transfers: [u64; 2],
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Transfer,
    Script,
    Audit,
    Increment,
    Exchange,
    StandbyRead,
    Publish,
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

/// Parses a reply as an array of numbers.
fn numbers(value: &Value) -> Option<Vec<i64>> {
    match value {
        Value::Array(items) => items.iter().map(number).collect(),
        _ => None,
    }
}

/// Sends requests until the clients are stopped. If `is_readonly`, sends only READONLY reads.
pub(crate) async fn run(mut client: Client, is_readonly: bool) {
    loop {
        let (action, from, to, amount, pause) = {
            let observed = &mut *client.observed.lock();
            if observed.stop {
                return;
            }
            let action = match observed.rng.random_range(0..7) {
                _ if is_readonly => Action::StandbyRead,
                0 | 1 => Action::Transfer,
                2 => Action::Script,
                3 => Action::Audit,
                4 => Action::Increment,
                5 => Action::Publish,
                _ => Action::Exchange,
            };
            let from = observed.rng.random_range(0..ACCOUNTS);
            let to = (from + observed.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
            let amount = observed.rng.random_range(1..100_i64);
            let pause = Duration::from_micros(observed.rng.random_range(0..20_000));
            (action, from, to, amount, pause)
        };

        tokio::time::sleep(pause).await;
        if client.stream.is_none() && client.connect().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        }

        let from = account(from);
        let to = account(to);
        let done = perform(&mut client, action, &from, &to, amount);
        if !matches!(tokio::time::timeout(REPLY_TIMEOUT, done).await, Ok(Ok(()))) {
            client.stream = None;
        }
    }
}

/// Performs one action. Fails if the connection breaks or the server returns an error.
async fn perform(
    client: &mut Client,
    action: Action,
    from: &[u8],
    to: &[u8],
    amount: i64,
) -> io::Result<()> {
    let amount = amount.to_string().into_bytes();
    match action {
        Action::Transfer => {
            let commands = [
                request(&[b"DECRBY", from, &amount]),
                request(&[b"INCRBY", to, &amount]),
            ];
            client.transaction(&commands).await?;
            client.observed.lock().multi_key.transfers[0] += 1;
        }
        Action::Script => {
            let words = request(&[b"EVAL", TRANSFER, b"2", from, to, &amount]);
            client.call(&words).await?;
            client.observed.lock().multi_key.transfers[1] += 1;
        }
        Action::Audit => {
            let gets: Vec<_> = (0..ACCOUNTS)
                .map(|n| request(&[b"GET", &account(n)]))
                .collect();
            let read = client.transaction(&gets).await?;
            client.record_sum(&read, "by EXEC");
        }
        Action::Increment => {
            let reply = client.call(&request(&[b"INCR", b"counted"])).await?;
            let observed = &mut *client.observed.lock();
            let now = observed.now();
            observed
                .multi_key
                .increments
                .extend(number(&reply).map(|n| (now, n)));
        }
        Action::Exchange => {
            client.call(&request(&[b"WATCH", b"watched"])).await?;
            let old = client.call(&request(&[b"GET", b"watched"])).await?;
            let old = number(&old).unwrap_or_default();
            let next = (old + 1).to_string().into_bytes();
            let set = [request(&[b"SET", b"watched", &next])];
            if matches!(client.transaction(&set).await?, Value::Array(_)) {
                client.observed.lock().multi_key.exchanged.push(old);
            }
        }
        Action::Publish => client.set_and_publish().await?,
        Action::StandbyRead => {
            client.call(&request(&[b"READONLY"])).await?;
            let call = client.observed.lock().now();
            let reply = client.call(&request(&[b"GET", b"counted"])).await?;
            let sample = number(&reply).map(|n| (call, n));
            client
                .observed
                .lock()
                .multi_key
                .standby_reads
                .extend(sample);

            let mut words: Vec<Vec<u8>> = vec![b"MGET".to_vec()];
            words.extend((0..ACCOUNTS).map(account));
            let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let read = client.call(&request(&words)).await?;
            client.record_sum(&read, "with READONLY");
        }
    }
    Ok(())
}

impl Client {
    /// Sends a request and returns its reply. [`Client::check_reply`] turns an error reply into
    /// `Err`.
    pub(crate) async fn call(&mut self, words: &[u8]) -> io::Result<Value> {
        let reply = self.exchange(words).await?;
        self.check_reply(words, reply)
    }

    /// Converts an error reply to `Err`. Also records it as a violation, unless it is an error that
    /// faults can legitimately cause.
    pub(crate) fn check_reply(&self, words: &[u8], reply: Value) -> io::Result<Value> {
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
                let violation = format!("together: {:?}: {text}", String::from_utf8_lossy(words));
                self.observed.lock().violations.push(violation);
            }
            return Err(io::Error::other(text));
        }
        Ok(reply)
    }

    /// Runs `commands` in a transaction, and returns the reply to EXEC.
    pub(crate) async fn transaction(&mut self, commands: &[Vec<u8>]) -> io::Result<Value> {
        self.call(&request(&[b"MULTI"])).await?;
        for command in commands {
            self.call(command).await?;
        }
        self.call(&request(&[b"EXEC"])).await
    }

    fn record_sum(&self, read: &Value, source: &'static str) {
        let sum = numbers(read).map(|n| n.iter().sum());
        let observed = &mut *self.observed.lock();
        match sum {
            Some(sum) => observed.multi_key.sums.push((sum, source)),
            None => observed
                .violations
                .push(format!("together: an audit read {read:?}")),
        }
    }
}
