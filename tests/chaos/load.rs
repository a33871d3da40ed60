//! The load: clients that continuously write and read, and record their replies.
//!
//! - Most clients read and write shared keys, whose histories are checked for linearizability.
//! - "Journal writers" set a new key with every write. No acknowledged key may ever be lost.
//! - Some clients transfer amounts between account keys with MULTI/EXEC or a script, while
//!   "auditors" check that the sum of all accounts stays constant.
//! - `multi_key.rs` adds clients that use a queue or a stream, or read at standbys.
//!
//! Invariant: a client has one request or pipeline in flight at a time, and never resends it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use pontoon_resp::Value;

use crate::client::{Client, ErrorOutcome, Request, Target, classify_error, request};
use crate::cluster::Service;
use crate::history::{Clock, Keys, Kind, TrackedKey};
use crate::model::{Op, Reply};
use crate::multi_key::MultiKeyHistory;

/// Number of clients whose operations are checked for linearizability, in the runs that inject one
/// fault at a time.
pub(crate) const CLIENTS: usize = 12;
/// Of the clients whose operations are checked for linearizability, one in this many connects
/// directly to a node. The others connect through the gateway.
const DIRECT_ONE_IN: usize = 3;
const KINDS: [Kind; 4] = [Kind::Register, Kind::Counter, Kind::Text, Kind::List];
const JOURNAL_WRITERS: usize = 3;
const TRANSFER_CLIENTS: usize = 2;
const AUDITORS: usize = 1;
const SCRIPTERS: usize = 1;
const PRODUCERS: usize = 2;
const CONSUMERS: usize = 2;
const APPENDERS: usize = 2;
pub(crate) const STANDBY_READERS: usize = 2;
/// The number of accounts, whose balances add up to `SUM`.
const ACCOUNTS: usize = 8;
const SUM: i64 = 8000;
/// The TTL of the write-once keys that detect lost writes. It outlasts a test round but is less
/// than the injected clock skew, so a node that used a skewed clock would expire the keys.
const JOURNAL_TTL_SECONDS: &[u8] = b"3000";
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between requests of a client whose history is checked. It leaves CPU time for the
/// nodes, which run on the same machine.
const THINK_TIME: Duration = Duration::from_micros(500);
/// The pause between requests of a client whose history is not checked for linearizability.
const LONG_THINK_TIME: Duration = Duration::from_millis(10);
/// The pause between attempts to connect. It is scaled up if the load has more than [`CLIENTS`]
/// clients.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);

/// The result of sending a pipeline.
pub(crate) struct Outcome {
    /// The times at which the pipeline was sent, and at which it completed or failed.
    pub call: u64,
    pub end: u64,
    /// The replies, or `None` if the connection failed or timed out, so that the outcome is
    /// unknown.
    pub replies: Option<Vec<Value>>,
}

/// Where a client connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    /// The service endpoint.
    Endpoint,
    /// The data node with this index, modulo the current number of data nodes.
    Node(usize),
    /// The standby with this index, modulo the current number of standbys.
    Standby(usize),
}

/// The outcomes of one journal writer's SETs. A journal is a sequence of numbered keys, called
/// entries, which are each written once so that a lost write can be detected.
#[derive(Default)]
pub(crate) struct Journal {
    /// The number of each acknowledged entry, and the time of its acknowledgement.
    pub acknowledged: Vec<(u64, u64)>,
    /// The numbers of the entries with an unknown outcome.
    pub unknown: Vec<u64>,
}

/// The state that all clients of a load share.
pub(crate) struct Shared {
    pub clock: Clock,
    pub keys: Keys,
    /// The number of clients that use `keys`, which is also the number of keys in use at one time.
    /// These clients have the lowest client IDs.
    pub clients: usize,
    pub prefix: String,
    /// The staleness limit for reads at standbys, in nanoseconds.
    pub staleness_limit: u64,
    pub multi_key: MultiKeyHistory,
    stop: AtomicBool,
    /// Number of writes that were sent and are waiting for a reply.
    in_flight: AtomicUsize,
    /// Every acknowledged write: when it was sent, and when it was acknowledged.
    acks: Mutex<Vec<(u64, u64)>>,
    journals: Vec<Mutex<Journal>>,
    /// The violations that clients noticed while they ran.
    violations: Mutex<Vec<String>>,
    exchanges: AtomicUsize,
    audits: AtomicUsize,
    /// The number of requests and pipelines that were sent.
    sent: AtomicUsize,
    /// The number of requests and pipelines that were answered without an error.
    answered: AtomicUsize,
}

/// A running load.
pub(crate) struct Load {
    pub shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    /// Creates the account keys and starts all client threads. `clients` is the number of clients
    /// whose operations are checked for linearizability. All key names start with `prefix`, which
    /// must be new to this cluster.
    pub(crate) fn start(
        dir: &Path,
        prefix: &str,
        clients: usize,
        staleness_limit: Duration,
        seed: u64,
    ) -> anyhow::Result<Load> {
        let endpoint = Service::read(dir)?.endpoint()?;
        let shared = Arc::new(Shared {
            clock: Clock::start(),
            keys: Keys::new(
                prefix,
                clients / KINDS.len(),
                &KINDS,
                clients + STANDBY_READERS,
            ),
            clients,
            prefix: prefix.to_string(),
            staleness_limit: staleness_limit.as_nanos() as u64,
            multi_key: MultiKeyHistory::default(),
            stop: AtomicBool::new(false),
            in_flight: AtomicUsize::new(0),
            acks: Mutex::default(),
            journals: (0..JOURNAL_WRITERS).map(|_| Mutex::default()).collect(),
            violations: Mutex::default(),
            exchanges: AtomicUsize::new(0),
            audits: AtomicUsize::new(0),
            sent: AtomicUsize::new(0),
            answered: AtomicUsize::new(0),
        });

        let mut setup = vec![request([b"MULTI"])];
        for i in 0..ACCOUNTS {
            let each = (SUM / ACCOUNTS as i64).to_string();
            setup.push(request([b"SET", &shared.account(i), each.as_bytes()]));
        }
        setup.push(request([b"EXEC"]));
        let replies = Client::connect(&endpoint, REPLY_TIMEOUT)?.call(&setup)?;
        ensure!(
            matches!(replies.last(), Some(Value::Array(_))),
            "the accounts were not made: {replies:?}"
        );

        let mut threads = Vec::new();
        let mut spawn = |route: Route, think: Duration, work: fn(&mut Worker)| {
            let id = threads.len();
            let mut worker = Worker {
                shared: shared.clone(),
                id,
                dir: dir.to_path_buf(),
                route,
                client: None,
                rng: StdRng::seed_from_u64(seed ^ (id as u64) << 32),
                number: 0,
            };
            threads.push(std::thread::spawn(move || {
                while !worker.shared.stop.load(SeqCst) {
                    work(&mut worker);
                    std::thread::sleep(think);
                }
            }));
        };

        for i in 0..clients {
            let route = if i < clients / DIRECT_ONE_IN {
                Route::Node(i)
            } else {
                Route::Endpoint
            };
            spawn(route, THINK_TIME, Worker::use_key);
        }

        for _ in 0..JOURNAL_WRITERS {
            spawn(Route::Endpoint, LONG_THINK_TIME, Worker::write_journal);
        }
        for i in 0..TRANSFER_CLIENTS {
            let route = if i == 0 {
                Route::Node(0)
            } else {
                Route::Endpoint
            };
            spawn(route, LONG_THINK_TIME, Worker::transfer);
        }
        for _ in 0..AUDITORS {
            spawn(Route::Endpoint, LONG_THINK_TIME, Worker::audit);
        }
        for _ in 0..SCRIPTERS {
            spawn(Route::Endpoint, LONG_THINK_TIME, Worker::transfer_by_script);
        }

        for (count, work) in [
            (PRODUCERS, Worker::produce as fn(&mut Worker)),
            (CONSUMERS, Worker::consume),
            (APPENDERS, Worker::add_entry),
        ] {
            for i in 0..count {
                // The first client of each kind uses the service endpoint, and the others a node.
                let route = if i == 0 {
                    Route::Endpoint
                } else {
                    Route::Node(i)
                };
                spawn(route, LONG_THINK_TIME, work);
            }
        }
        for i in 0..STANDBY_READERS {
            spawn(Route::Standby(i), LONG_THINK_TIME, Worker::read_at_standby);
        }

        Ok(Load { shared, threads })
    }

    /// Stops all client threads and waits for them to exit, so that all their operations are
    /// recorded.
    pub(crate) fn stop(&mut self) {
        self.shared.stop.store(true, SeqCst);
        for thread in self.threads.drain(..) {
            if thread.join().is_err() {
                self.shared
                    .report_violation("a client of the harness panicked".into());
            }
        }
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.stop();
    }
}

impl Shared {
    /// The number of writes that are waiting for a reply.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(SeqCst)
    }

    /// The number of writes that have been acknowledged so far.
    pub(crate) fn acknowledged(&self) -> usize {
        self.acks.lock().len()
    }

    /// Returns the number of operations sent, and the number answered without an error.
    pub(crate) fn operations(&self) -> (usize, usize) {
        (self.sent.load(SeqCst), self.answered.load(SeqCst))
    }

    /// Chooses an acknowledged write-once key (see [`Journal`]) to read at a standby, and returns
    /// it with its acknowledgement time. Usually this is the newest key that is older than the
    /// staleness limit `bound`, which the standby must therefore have. Otherwise it is a random
    /// key.
    pub(crate) fn choose_journal_entry(
        &self,
        now: u64,
        bound: u64,
        rng: &mut StdRng,
    ) -> Option<(Vec<u8>, u64)> {
        let journal = rng.random_range(0..JOURNAL_WRITERS);
        let acknowledged = &self.journals[journal].lock().acknowledged;
        let old_enough = acknowledged.partition_point(|(_, end)| *end + bound < now);
        let i = if rng.random_bool(0.7) {
            old_enough.checked_sub(1)?
        } else {
            rng.random_range(0..acknowledged.len().max(1))
        };
        let (number, end) = acknowledged.get(i)?;
        Some((self.entry(journal, *number), *end))
    }

    /// Returns the numbers of successful compare-and-swap transactions and of account audits.
    pub(crate) fn transactions(&self) -> (usize, usize) {
        (self.exchanges.load(SeqCst), self.audits.load(SeqCst))
    }

    /// The time of the first acknowledgement of a write that was sent after `time`.
    pub(crate) fn first_ack_sent_after(&self, time: u64) -> Option<u64> {
        let acks = self.acks.lock();
        let after = acks.iter().filter(|(sent, _)| *sent > time);
        after.map(|(_, acked)| *acked).min()
    }

    /// Returns the longest interval without an acknowledged write between `time` and the latest
    /// acknowledgement, in nanoseconds.
    pub(crate) fn longest_outage(&self, time: u64) -> u64 {
        let acks = self.acks.lock();
        let ends = acks.iter().map(|(_, acked)| *acked).filter(|t| *t >= time);
        let mut times: Vec<u64> = std::iter::once(time).chain(ends).collect();
        times.sort_unstable();
        let gaps = times.windows(2).map(|w| w[1] - w[0]);
        gaps.max().unwrap_or(0)
    }

    /// Waits until a write that was sent after `time` is acknowledged, and returns the time of that
    /// acknowledgement.
    pub(crate) fn wait_ack_after(&self, time: u64, timeout: Duration) -> anyhow::Result<u64> {
        let deadline = Instant::now() + timeout;
        loop {
            if let Some(acked) = self.first_ack_sent_after(time) {
                return Ok(acked);
            }
            ensure!(
                Instant::now() < deadline,
                "no write was acknowledged within {} s",
                timeout.as_secs()
            );
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Records a violation. Only the first 100 are kept.
    pub(crate) fn report_violation(&self, violation: String) {
        let mut violations = self.violations.lock();
        if violations.len() < 100 {
            violations.push(violation);
        }
    }

    /// Removes and returns the recorded violations.
    pub(crate) fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut *self.violations.lock())
    }

    fn account(&self, i: usize) -> Vec<u8> {
        format!("{}:account:{i}", self.prefix).into_bytes()
    }

    /// Returns the key for entry `number` of a journal writer. The value that is stored at this key
    /// is the key's own name.
    fn entry(&self, journal: usize, number: u64) -> Vec<u8> {
        format!("{}:journal:{journal}:{number}", self.prefix).into_bytes()
    }

    /// Returns every write-once key (see [`Journal`]) that may have been set, and whether its SET
    /// was acknowledged.
    pub(crate) fn entries(&self) -> Vec<(Vec<u8>, bool)> {
        let mut entries = Vec::new();
        for (i, journal) in self.journals.iter().enumerate() {
            let journal = journal.lock();
            let acknowledged = journal.acknowledged.iter().map(|(n, _)| (n, true));
            let unknown = journal.unknown.iter().map(|n| (n, false));
            let all = acknowledged.chain(unknown);
            entries.extend(all.map(|(n, acked)| (self.entry(i, *n), acked)));
        }
        entries
    }

    /// Returns the requests of an audit: a transaction that reads the balances of all accounts.
    pub(crate) fn audit(&self) -> Vec<Request> {
        let gets = (0..ACCOUNTS).map(|i| request([b"GET", &self.account(i)]));
        std::iter::once(request([b"MULTI"]))
            .chain(gets)
            .chain([request([b"EXEC"])])
            .collect()
    }

    /// Checks that the balances that an audit read add up to [`SUM`].
    pub(crate) fn check_audit(&self, replies: &[Value]) {
        let Some(Value::Array(values)) = replies.last() else {
            return;
        };
        let sum: Option<i64> = values.iter().map(number_of).sum();
        if sum != Some(SUM) {
            self.report_violation(format!(
                "the accounts hold {sum:?} together instead of {SUM}: {values:?}"
            ));
        }
        self.audits.fetch_add(1, SeqCst);
    }
}

/// Parses an integer reply, or a string of digits.
pub(crate) fn number_of(value: &Value) -> Option<i64> {
    if let Value::Int(number) = value {
        return Some(*number);
    }
    std::str::from_utf8(value.as_bytes()?).ok()?.parse().ok()
}

/// One client of the load.
pub(crate) struct Worker {
    pub shared: Arc<Shared>,
    pub id: usize,
    dir: PathBuf,
    route: Route,
    pub client: Option<Client>,
    pub rng: StdRng,
    pub number: u64,
}

impl Worker {
    /// Looks up the address to connect to. This is repeated for every connection, because nodes and
    /// their roles change.
    fn target(&self) -> Option<Target> {
        let service = Service::read(&self.dir).ok()?;
        let (i, standbys) = match self.route {
            Route::Endpoint => return service.endpoint().ok(),
            Route::Standby(i) => (i, true),
            Route::Node(i) => (i, false),
        };

        let fits = |role: &str| role == "standby" || (!standbys && role != "witness");
        let nodes: Vec<_> = service.nodes.iter().filter(|n| fits(&n.role)).collect();
        let node = nodes.get(i % nodes.len().max(1))?;
        service.target_at(node.client_addr).ok()
    }

    /// Sends a pipeline and waits for its replies. Returns `None` if the client cannot connect. If
    /// `write` is true, the pipeline counts toward [`Shared::in_flight`] until it completes.
    fn send(&mut self, requests: &[Request], write: bool) -> Option<Outcome> {
        if self.client.is_none() {
            let target = self.target();
            match target.and_then(|a| Client::connect(&a, REPLY_TIMEOUT).ok()) {
                Some(client) => self.client = Some(client),
                None => {
                    std::thread::sleep(RECONNECT_DELAY * (self.shared.clients / CLIENTS) as u32);
                    return None;
                }
            }
        }

        let client = self.client.as_mut()?;
        let shared = &self.shared;
        shared.in_flight.fetch_add(usize::from(write), SeqCst);
        let call = shared.clock.now();
        let replies = client.call(requests).ok();
        let end = shared.clock.now();

        let last = replies.as_ref().and_then(|r| r.last());
        let answered = last.is_some_and(|r| r.as_error().is_none());
        shared.sent.fetch_add(1, SeqCst);
        shared.answered.fetch_add(usize::from(answered), SeqCst);
        shared.in_flight.fetch_sub(usize::from(write), SeqCst);
        if replies.is_none() {
            self.client = None;
        }
        Some(Outcome { call, end, replies })
    }

    /// Sends one command. Returns its call time, end time and reply, which is absent if the outcome
    /// is unknown. Returns `None` if the command was certainly not executed.
    pub(crate) fn command(
        &mut self,
        request: Request,
        write: bool,
    ) -> Option<(u64, u64, Option<Value>)> {
        let name = String::from_utf8_lossy(&request[0]).into_owned();
        let outcome = self.send(&[request], write)?;
        let Some(reply) = outcome.replies.and_then(|mut r| r.pop()) else {
            return Some((outcome.call, outcome.end, None));
        };

        if let Some(error) = reply.as_error() {
            match classify_error(error) {
                ErrorOutcome::NotExecuted => return None,
                ErrorOutcome::Unknown => {}
                ErrorOutcome::Unexpected => self
                    .shared
                    .report_violation(format!("{name} was told: {error}")),
            }
            return Some((outcome.call, outcome.end, None));
        }

        if write {
            self.record_ack(outcome.call, outcome.end);
        }
        Some((outcome.call, outcome.end, Some(reply)))
    }

    fn record_ack(&self, call: u64, end: u64) {
        self.shared.acks.lock().push((call, end));
    }

    fn unique_value(&mut self) -> Vec<u8> {
        self.number += 1;
        format!("{}.{}", self.id, self.number).into_bytes()
    }

    /// Performs a random operation on a key whose history is checked.
    fn use_key(&mut self) {
        let key = self.shared.keys.pick(self.id, &mut self.rng);
        let name = key.name.as_bytes().to_vec();
        let draw = self.rng.random_range(0..10);
        let (request, op) = match key.kind {
            _ if draw < 4 => {
                self.read(&key);
                return;
            }
            Kind::Register if draw < 6 => return self.exchange(&key),
            Kind::Register => {
                let value = self.unique_value();
                (request([b"SET", &name, &value]), Op::Set(value))
            }
            Kind::Counter => {
                // Use a wide range of increments, so that the counter's value usually reveals which
                // increments with an unknown outcome took effect.
                let by = self.rng.random_range(-1_000_000..=1_000_000i64);
                let text = by.to_string();
                (request([b"INCRBY", &name, text.as_bytes()]), Op::Add(by))
            }
            Kind::Text => {
                let mut tail = self.unique_value();
                tail.push(b' ');
                (request([b"APPEND", &name, &tail]), Op::Append(tail))
            }
            Kind::List => {
                let mut element = self.unique_value();
                element.push(b' ');
                (request([b"RPUSH", &name, &element]), Op::Push(element))
            }
        };

        let Some((call, end, reply)) = self.command(request, true) else {
            return;
        };
        let reply = reply.and_then(|value| match (&op, value) {
            (Op::Set(_), Value::Simple(_)) => Some(Reply::Done),
            (_, Value::Int(n)) => Some(Reply::Number(n)),
            (_, other) => {
                self.shared
                    .report_violation(format!("{op:?} was told {other:?}"));
                None
            }
        });
        key.record(self.id, op, reply, call, end);
    }

    /// Reads a key and records the read. Returns `None` if it failed.
    pub(crate) fn read(&mut self, key: &TrackedKey) -> Option<crate::model::Value> {
        let (call, end, reply) = self.command(key.get(), false)?;
        let value = value_of(reply?)?;
        key.record(
            self.id,
            Op::Get,
            Some(Reply::Read(value.clone())),
            call,
            end,
        );
        Some(value)
    }

    /// Performs a compare-and-swap with WATCH, GET, MULTI, SET and EXEC.
    fn exchange(&mut self, key: &TrackedKey) {
        let name = key.name.as_bytes();
        if self
            .command(request([b"WATCH", name]), false)
            .is_none_or(|r| r.2.is_none())
        {
            return;
        }
        let Some(from) = self.read(key) else {
            // Closing the connection discards the WATCH.
            self.client = None;
            return;
        };

        let to = self.unique_value();
        let set = request([b"SET", name, &to]);
        let Some((call, end, done)) = self.transaction(vec![set]) else {
            return;
        };
        let reply = done.map(|_| Reply::Done);
        self.shared
            .exchanges
            .fetch_add(usize::from(reply.is_some()), SeqCst);
        key.record(self.id, Op::Exchange { from, to }, reply, call, end);
    }

    /// Runs write commands in a transaction. The result is like that of [`Worker::command`].
    fn transaction(&mut self, commands: Vec<Request>) -> Option<(u64, u64, Option<Vec<Value>>)> {
        let mut requests = vec![request([b"MULTI"])];
        let count = commands.len();
        requests.extend(commands);
        requests.push(request([b"EXEC"]));

        // Do not reconnect, because a new connection would lack the caller's WATCH.
        self.client.as_ref()?;
        let outcome = self.send(&requests, true)?;
        let Some(mut replies) = outcome.replies else {
            return Some((outcome.call, outcome.end, None));
        };

        let last = replies.pop();
        match last {
            Some(Value::NullArray | Value::Null) => None,
            Some(Value::Array(results))
                if results.len() == count && results.iter().all(|r| r.as_error().is_none()) =>
            {
                self.record_ack(outcome.call, outcome.end);
                Some((outcome.call, outcome.end, Some(results)))
            }
            Some(Value::Error(error)) => {
                let queued = replies.iter().skip(1);
                let executed = queued
                    .clone()
                    .any(|r| !matches!(r, Value::Error(_)) && *r != Value::Simple("QUEUED".into()));
                if executed {
                    self.shared.report_violation(format!(
                        "commands between MULTI and EXEC were executed one by one: {replies:?}, then {error}"
                    ));
                }

                match classify_error(&error) {
                    ErrorOutcome::NotExecuted => None,
                    ErrorOutcome::Unknown => Some((outcome.call, outcome.end, None)),
                    ErrorOutcome::Unexpected => {
                        self.shared.report_violation(format!(
                            "EXEC was told: {error} (before: {replies:?})"
                        ));
                        Some((outcome.call, outcome.end, None))
                    }
                }
            }
            other => {
                self.shared
                    .report_violation(format!("EXEC was told {other:?}"));
                Some((outcome.call, outcome.end, None))
            }
        }
    }

    /// Sets this client's next write-once key, and records the outcome in its [`Journal`].
    fn write_journal(&mut self) {
        let journal = self.id - self.shared.clients;
        let key = self.shared.entry(journal, self.number);
        let set = request([b"SET", &key, &key, b"EX", JOURNAL_TTL_SECONDS]);
        if let Some((_, end, reply)) = self.command(set, true) {
            let mut journal = self.shared.journals[journal].lock();
            match reply {
                Some(_) => journal.acknowledged.push((self.number, end)),
                None => journal.unknown.push(self.number),
            }
            self.number += 1;
        }
    }

    /// Chooses a source account, a destination account and an amount.
    pub(crate) fn choose_transfer(&mut self) -> (Vec<u8>, Vec<u8>, i64) {
        let i = self.rng.random_range(0..ACCOUNTS);
        let j = (i + self.rng.random_range(1..ACCOUNTS)) % ACCOUNTS;
        let amount = self.rng.random_range(1..50i64);
        (self.shared.account(i), self.shared.account(j), amount)
    }

    /// Transfers an amount between two accounts in a transaction: either with DECRBY and INCRBY, or
    /// with WATCH, GET and SET.
    fn transfer(&mut self) {
        let (from, to, amount) = self.choose_transfer();
        if self.rng.random_bool(0.7) {
            let text = amount.to_string();
            if self.client.is_none() {
                self.command(request([b"PING"]), false);
            }
            self.transaction(vec![
                request([b"DECRBY", &from, text.as_bytes()]),
                request([b"INCRBY", &to, text.as_bytes()]),
            ]);
            return;
        }

        if self
            .command(request([b"WATCH", &from, &to]), false)
            .is_none_or(|r| r.2.is_none())
        {
            return;
        }
        let mut read = |key: &Vec<u8>| {
            let reply = self.command(request([b"GET", key]), false)?.2?;
            number_of(&reply)
        };
        let (Some(a), Some(b)) = (read(&from), read(&to)) else {
            self.client = None;
            return;
        };

        let a = (a - amount).to_string();
        let b = (b + amount).to_string();
        self.transaction(vec![
            request([b"SET", &from, a.as_bytes()]),
            request([b"SET", &to, b.as_bytes()]),
        ]);
    }

    /// Reads all accounts atomically and checks their sum.
    fn audit(&mut self) {
        let audit = self.shared.audit();
        if let Some(replies) = self.send(&audit, false).and_then(|o| o.replies) {
            self.shared.check_audit(&replies);
        }
    }
}

/// Converts a GET or LRANGE reply to a value for the linearizability checker. A list's elements are
/// concatenated. Returns `None` for any other reply, such as an error.
pub(crate) fn value_of(reply: Value) -> Option<crate::model::Value> {
    match reply {
        Value::Null => Some(None),
        Value::Bulk(bytes) => Some(Some(bytes)),
        Value::Array(items) => {
            let items: Option<Vec<&[u8]>> = items.iter().map(Value::as_bytes).collect();
            Some(Some(items?.concat()).filter(|all| !all.is_empty()))
        }
        _ => None,
    }
}
