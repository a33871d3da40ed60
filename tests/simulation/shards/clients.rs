//! The clients of the simulation with shards. A plain one uses any node of any shard, and a cluster
//! client follows redirections.
//!
//! No request is sent twice, unless it was rejected. A rejected request is left out of the history,
//! so a check fails if it took effect anyway.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::LocalSet;
use tokio::time::timeout;

use pontoon_resp::Value;
use pontoon_resp_client::AsyncClient;

use super::{SHARDS, nodes_of};
use crate::clients::REPLY_TIMEOUT;
use crate::model::{NEVER, Op, Operation, Reply};
use crate::net::{Net, Socket};
use crate::trace::Trace;

/// The prefix of the keys that expire within moments.
pub(super) const EXPIRING: &str = "expiring:";
/// The number of keys that exist throughout, of each of four types.
const FIXED_PER_TYPE: usize = 15;
/// The number of keys whose histories are being recorded at a time.
const KEYS: usize = 8;
/// The operations after which a new key is used, so that each history can be checked quickly. A
/// write with an unknown outcome counts as several.
const OPS_MAX: usize = 200;
const UNKNOWN_COST: usize = 30;
/// The errors that promise that a request has not run.
const REJECTIONS: [&str; 5] = ["CLUSTERDOWN", "EXECABORT", "LOADING", "TRYAGAIN", "MOVED"];

/// What the clients share with each other, and with the world.
pub(super) struct Shared {
    pub net: Net,
    pub trace: Trace,
    rng: RefCell<SmallRng>,
    started: Instant,
    /// The number of shards that the slots are to be divided among.
    pub goal: Cell<u16>,
    /// The shard whose log the controller wants to be stored, until it is.
    pub to_archive: Cell<Option<u16>>,
    /// Whether all fixed keys exist.
    pub is_filled: Cell<bool>,
    pub is_stopping: Cell<bool>,
    /// How much each position among the current keys has been used.
    uses: RefCell<[usize; KEYS]>,
    pub histories: RefCell<BTreeMap<String, Vec<Operation>>>,
    pub violations: RefCell<Vec<String>>,
    counts: RefCell<BTreeMap<&'static str, u64>>,
}

impl Shared {
    pub(super) fn new(seed: u64, net: Net, trace: Trace) -> Shared {
        Shared {
            net,
            trace,
            rng: RefCell::new(SmallRng::seed_from_u64(seed)),
            started: Instant::now(),
            goal: Cell::new(SHARDS),
            to_archive: Cell::new(None),
            is_filled: Cell::new(false),
            is_stopping: Cell::new(false),
            uses: RefCell::default(),
            histories: RefCell::default(),
            violations: RefCell::default(),
            counts: RefCell::default(),
        }
    }

    pub(super) fn violate(&self, text: String) {
        self.violations.borrow_mut().push(text);
    }

    pub(super) fn has_violations(&self) -> bool {
        !self.violations.borrow().is_empty()
    }

    pub(super) fn coverage(&self) -> Vec<(&'static str, u64)> {
        self.counts.borrow().clone().into_iter().collect()
    }

    pub(super) fn count(&self, name: &'static str) {
        self.add(name, 1);
    }

    pub(super) fn add(&self, name: &'static str, events: u64) {
        *self.counts.borrow_mut().entry(name).or_default() += events;
    }

    pub(super) fn random(&self, range: Range<usize>) -> usize {
        self.rng.borrow_mut().random_range(range)
    }

    pub(super) fn now(&self) -> u64 {
        self.started.elapsed().as_nanos() as u64
    }

    /// Waits for up to `ms`. Returns whether the clients should go on.
    pub(super) async fn pause(&self, ms: usize) -> bool {
        tokio::time::sleep(Duration::from_millis(self.random(1..ms) as u64)).await;
        !self.is_stopping.get()
    }
}

pub(super) fn start(local: &LocalSet, shared: &Rc<Shared>, is_async: bool) {
    let shared = shared.clone();
    local.spawn_local(async move {
        let client = |is_cluster| Client::new(&shared, is_cluster);
        client(true).fill(is_async).await;
        shared.is_filled.set(true);

        for number in 0..6 {
            tokio::task::spawn_local(client(number % 2 == 1).use_keys(number));
        }
        for number in 0..2 {
            tokio::task::spawn_local(client(false).pipeline(number));
        }
        tokio::task::spawn_local(client(false).scan());
        tokio::task::spawn_local(client(false).set_expiring_keys());
    });
}

/// Stops the clients, and reads every key once more.
pub(super) async fn read_all(shared: Rc<Shared>) {
    shared.is_stopping.set(true);
    let names: Vec<String> = shared.histories.borrow().keys().cloned().collect();
    let mut client = Client::new(&shared, false);
    for name in names {
        while client.perform(0, &name, Op::Get).await != Some(true) {}
    }
    while client.scan_once().await.is_none() {}
}

pub(super) fn fixed_keys() -> impl Iterator<Item = String> {
    (0..4 * FIXED_PER_TYPE).map(|number| format!("fixed:{number}"))
}

pub(super) enum Outcome {
    Replied(Value),
    Rejected,
    Unknown,
}

pub(super) struct Client {
    shared: Rc<Shared>,
    is_cluster: bool,
    /// The shard that the last redirection named.
    redirected_to: Option<u16>,
    /// The only node that the client connects to.
    node: Option<u64>,
    connection: Option<AsyncClient<Socket>>,
}

impl Client {
    pub(super) fn new(shared: &Rc<Shared>, is_cluster: bool) -> Client {
        Client {
            shared: shared.clone(),
            is_cluster,
            redirected_to: None,
            node: None,
            connection: None,
        }
    }

    /// A plain client of one node.
    pub(super) fn at(shared: &Rc<Shared>, node: u64) -> Client {
        Client {
            node: Some(node),
            ..Client::new(shared, false)
        }
    }

    async fn connect(&mut self) -> std::io::Result<AsyncClient<Socket>> {
        let shard = self.redirected_to.take();
        let shard = shard.unwrap_or_else(|| self.shared.random(0..SHARDS.into()) as u16);
        let node = self
            .node
            .unwrap_or(nodes_of(shard)[self.shared.random(0..2)]);
        let socket = self.shared.net.client(node).await?;
        let mut connection = AsyncClient::new(socket, usize::MAX, None);

        let opening = [&["AUTH", "secret"][..], &["CLIENT", "CAPA", "SHARDS"]];
        let opening = &opening[..1 + usize::from(self.is_cluster)];
        connection.send(opening).await?;
        let replies = connection.read_replies(opening.len()).await?;
        if replies
            .iter()
            .all(|reply| matches!(reply, Value::Simple(_)))
        {
            Ok(connection)
        } else {
            Err(std::io::ErrorKind::ConnectionRefused.into())
        }
    }

    /// Sends requests whose words are separated by spaces, without waiting for replies.
    pub(super) async fn send(&mut self, requests: &[String]) -> Vec<Outcome> {
        let connected = match self.connection.take() {
            Some(connection) => Some(connection),
            None => timeout(REPLY_TIMEOUT, self.connect())
                .await
                .ok()
                .and_then(Result::ok),
        };
        let Some(mut connection) = connected else {
            self.shared.pause(40).await;
            return requests.iter().map(|_| Outcome::Rejected).collect();
        };

        let words: Vec<Vec<&str>> = requests
            .iter()
            .map(|line| line.split(' ').collect())
            .collect();
        let mut replies = Vec::new();
        let exchange = async {
            // Later requests must be able to meet another slot map than the pending ones.
            for (number, part) in words.chunks(4).enumerate() {
                tokio::time::sleep(Duration::from_millis(number.min(1) as u64)).await;
                connection.send(part).await?;
            }
            while replies.len() < requests.len() {
                replies.push(connection.read_reply().await?);
            }
            std::io::Result::Ok(())
        };
        let _ = timeout(REPLY_TIMEOUT, exchange).await;

        let mut outcomes: Vec<_> = replies
            .into_iter()
            .map(|reply| self.outcome_of(reply))
            .collect();
        outcomes.resize_with(requests.len(), || Outcome::Unknown);
        if outcomes
            .iter()
            .all(|outcome| matches!(outcome, Outcome::Replied(_)))
        {
            self.connection = Some(connection);
        }
        outcomes
    }

    fn outcome_of(&mut self, reply: Value) -> Outcome {
        let Value::Error(error) = &reply else {
            return Outcome::Replied(reply);
        };
        let code = error.split(' ').next().unwrap_or_default();
        if code == "MOVED" {
            self.redirected_to = error.rsplit(':').next().and_then(|port| port.parse().ok());
            self.shared.count("redirections");
        }

        let is_expected = self.is_cluster || code != "MOVED";
        if REJECTIONS.contains(&code) && is_expected {
            return Outcome::Rejected;
        }
        if code != "UNKNOWNOUTCOME" {
            self.shared.violate(format!("reply: {error}"));
        }
        Outcome::Unknown
    }

    pub(super) async fn ask(&mut self, request: String) -> Option<Value> {
        match self.send(&[request]).await.pop()? {
            Outcome::Replied(reply) => Some(reply),
            _ => None,
        }
    }

    async fn fill(mut self, is_async: bool) {
        let forms = [
            "SET KEY value",
            "HSET KEY a 1 b 2",
            "ZADD KEY 1 a 2 b",
            "SET KEY value EX 9999",
        ];
        let writes = fixed_keys()
            .zip(forms.iter().cycle())
            .map(|(key, form)| form.replace("KEY", &key));
        for request in writes.chain(is_async.then(|| "CONFIG SET durability async".into())) {
            while self.ask(request.clone()).await.is_none() {}
        }
    }

    /// Reads and writes registers and counters, whose histories must be linearizable.
    async fn use_keys(mut self, number: usize) {
        let shared = self.shared.clone();
        while shared.pause(20).await {
            let position = shared.random(0..KEYS);
            let name = format!(
                "key:{position}:{}",
                shared.uses.borrow()[position] / OPS_MAX
            );
            let op = match (shared.random(0..3), position % 2) {
                (0, _) => Op::Get,
                (_, 0) => Op::Set(format!("{number}-{}", shared.now()).into()),
                _ => Op::Add(1),
            };

            shared.uses.borrow_mut()[position] += 1;
            if self.perform(number, &name, op).await == Some(false) {
                shared.uses.borrow_mut()[position] += UNKNOWN_COST;
            }
        }
    }

    /// Records one operation. Returns whether it was acknowledged, or `None` if it has no effect.
    async fn perform(&mut self, client: usize, key: &str, op: Op) -> Option<bool> {
        let request = match &op {
            Op::Set(value) => format!("SET {key} {}", String::from_utf8_lossy(value)),
            Op::Add(by) => format!("INCRBY {key} {by}"),
            _ => format!("GET {key}"),
        };
        let call = self.shared.now();
        let reply = match self.send(&[request]).await.pop()? {
            Outcome::Replied(Value::Int(number)) => Some(Reply::Number(number)),
            Outcome::Replied(Value::Simple(_)) => Some(Reply::Done),
            Outcome::Replied(value) => Some(Reply::Read(value.as_bytes().map(Vec::from))),
            Outcome::Unknown if op != Op::Get => None,
            _ => return None,
        };

        let shared = &self.shared;
        let is_known = reply.is_some();
        let end = if is_known { shared.now() } else { NEVER };
        let operation = Operation {
            client,
            op,
            reply,
            call,
            end,
        };
        shared.trace.record(|| format!("{key}: {operation}"));
        shared.count(if is_known { "acknowledged" } else { "unknown" });
        shared
            .histories
            .borrow_mut()
            .entry(key.into())
            .or_default()
            .push(operation);
        Some(is_known)
    }

    /// Increments counters of its own in pipelines. Each reply must be one more than the last.
    async fn pipeline(mut self, number: usize) {
        // The last known value of each counter. One with an unknown outcome is given up.
        let mut generation = 0;
        let mut values = [0; 4];
        while self.shared.pause(6).await {
            let key =
                |position: usize| format!("INCR counter:{number}:{generation}:{}", position % 4);
            let outcomes = self.send(&Vec::from_iter((0..24).map(key))).await;

            let mut is_known = true;
            for (position, outcome) in outcomes.into_iter().enumerate() {
                let value = &mut values[position % 4];
                match outcome {
                    Outcome::Replied(reply) if is_known && reply.as_int() != Some(*value + 1) => {
                        let request = key(position);
                        return self
                            .shared
                            .violate(format!("order: {request} gave {reply:?} after {value}"));
                    }
                    Outcome::Replied(_) => *value += 1,
                    Outcome::Rejected => {}
                    Outcome::Unknown => is_known = false,
                }
            }

            if is_known {
                self.shared.count("pipelines");
            } else {
                generation += 1;
                values = [0; 4];
            }
        }
    }

    /// Increments a shared counter in one pipeline, whose replies must increase.
    pub(super) async fn burst(mut self, key: String) {
        let requests = vec![format!("INCR {key}"); 16];
        let mut values = Vec::new();
        for outcome in self.send(&requests).await {
            if let Outcome::Replied(Value::Int(value)) = outcome {
                values.push(value);
            }
        }

        if !values.is_sorted() {
            self.shared
                .violate(format!("order: a pipeline of INCR {key} gave {values:?}"));
        }
    }

    async fn set_expiring_keys(mut self) {
        while self.shared.pause(10).await {
            let (key, ttl) = (self.shared.random(0..50), self.shared.random(1..150));
            self.ask(format!("APPEND {EXPIRING}{key} x")).await;
            self.ask(format!("PEXPIRE {EXPIRING}{key} {ttl}")).await;
        }
    }

    async fn scan(mut self) {
        while self.shared.pause(10).await {
            self.scan_once().await;
        }
    }

    /// KEYS must return each fixed key once, and SCAN at least once. Returns `None` after an error.
    async fn scan_once(&mut self) -> Option<()> {
        let names = |keys: &Value| -> Vec<String> {
            let keys = keys
                .as_slice()
                .unwrap_or_default()
                .iter()
                .filter_map(Value::as_bytes);
            keys.map(|key| String::from_utf8_lossy(key).into_owned())
                .collect()
        };
        let expected: BTreeSet<String> = fixed_keys().collect();

        for _ in 0..5 {
            let mut listed = names(&self.ask("KEYS fixed:*".into()).await?);
            listed.sort();
            if !listed.iter().eq(&expected) {
                self.shared
                    .violate(format!("scan: KEYS returned {} keys", listed.len()));
            }
        }

        let mut found = BTreeSet::new();
        let mut cursor = None;
        while cursor.as_deref() != Some("0") {
            let from = cursor.as_deref().unwrap_or("0");
            let reply = self
                .ask(format!("SCAN {from} MATCH fixed:* COUNT 20"))
                .await?;
            found.extend(names(reply.as_slice()?.get(1)?));
            cursor = names(&reply).pop();
        }
        if let Some(key) = expected.difference(&found).next() {
            self.shared.violate(format!("scan: SCAN left out {key}"));
        }
        self.shared.count("scans");
        Some(())
    }
}
