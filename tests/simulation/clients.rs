//! Clients: what they ask, and what they were told.
//!
//! Always: nothing is sent twice. A reply that did not come, or that says so, leaves an outcome unknown; one that says that
//! nothing was done is held against that.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use pontoon_engine::command::CommandError;
use pontoon_resp::{Value, parse_value};

use crate::hash_fields;
use crate::invariants::{mark, marks};
use crate::leases;
use crate::ledger::Ledger;
use crate::messages;
use crate::mixed;
use crate::model::{self, NEVER, Op, Operation, Reply};
use crate::multi_key::{self, Together};
use crate::net::{End, Net};
use crate::trace::Trace;

/// Clients; the checker decides histories of up to eight.
const CLIENTS: usize = 6;
/// Keys in use at a time.
const KEYS: usize = 6;
/// Operations and unknown outcomes after which a key is retired.
const OPS_MAX: usize = 300;
const UNKNOWN_MAX: usize = 8;
/// How long what fades lives, milliseconds of the service time: less than a clock is wrong.
const LIFE_MS: i64 = 30 * 60_000;
/// How long a client waits for a reply.
pub const PATIENCE: Duration = Duration::from_secs(3);

/// What is done with a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Register,
    Counter,
    List,
    /// A register whose values expire, long after the world has ended.
    Fading,
    /// The same in a field of a hash.
    FadingField,
}

struct Key {
    name: String,
    kind: Kind,
    issued: usize,
    unknown: usize,
}

/// What was seen so far. Shared by the clients.
pub struct Seen {
    pub rng: SmallRng,
    began: Instant,
    keys: Vec<Key>,
    made: usize,
    values: u64,
    /// Every key's history.
    pub histories: BTreeMap<String, Vec<Operation>>,
    kinds: BTreeMap<String, Kind>,
    /// Nodes that clients know.
    pub nodes: Vec<u64>,
    /// No more is asked.
    pub stop: bool,
    /// Acknowledged operations, and those of unknown outcome.
    pub acknowledged: u64,
    pub unknown: u64,
    /// Marks of values that a client was told of since the last step, each with how.
    pub heard: Vec<(u64, &'static str)>,
    /// Messages that were heard.
    pub messages: u64,
    /// What clients of keys that belong together saw.
    pub together: Together,
    pub fields: hash_fields::Observed,
    pub ledger: Ledger,
    /// Replies that no right server gives.
    pub wrong: Vec<String>,
}

/// The clients' host.
pub struct Clients {
    pub runtime: Runtime,
    pub local: LocalSet,
    pub seen: Arc<Mutex<Seen>>,
}

impl Clients {
    /// Starts them.
    pub fn start(seed: u64, net: &Net, nodes: Vec<u64>, trace: &Trace) -> Clients {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("a runtime");
        let local = LocalSet::new();
        let seen = Arc::new(Mutex::new(Seen {
            rng: SmallRng::seed_from_u64(seed),
            began: Instant::now(),
            keys: Vec::new(),
            made: 0,
            values: 0,
            histories: BTreeMap::new(),
            kinds: BTreeMap::new(),
            nodes,
            stop: false,
            acknowledged: 0,
            unknown: 0,
            heard: Vec::new(),
            messages: 0,
            together: Together::default(),
            fields: hash_fields::Observed::default(),
            ledger: Ledger::default(),
            wrong: Vec::new(),
        }));
        let client = |number| Client {
            number,
            net: net.clone(),
            seen: seen.clone(),
            trace: trace.clone(),
            stream: None,
        };
        for number in 0..CLIENTS {
            local.spawn_local(client(number).run());
        }
        for number in 0..multi_key::CLIENTS {
            let looks = number == 0;
            local.spawn_local(multi_key::run(client(CLIENTS + 1 + number), looks));
        }
        local.spawn_local(messages::listen(client(CLIENTS + 1 + multi_key::CLIENTS)));
        for number in 0..hash_fields::CLIENTS {
            let number = CLIENTS + 2 + multi_key::CLIENTS + number;
            local.spawn_local(hash_fields::run(client(number)));
        }
        leases::start(&local, || client(CLIENTS));
        let first_mixed = CLIENTS + 2 + multi_key::CLIENTS + hash_fields::CLIENTS;
        mixed::start(&local, |number| client(first_mixed + number));
        Clients {
            runtime,
            local,
            seen,
        }
    }

    /// Reads every key that was ever used once more, at one of the nodes. Ready when `done` says so.
    pub fn read_all(&self, net: &Net, trace: &Trace, done: Arc<Mutex<bool>>) {
        let seen = self.seen.clone();
        let net = net.clone();
        let trace = trace.clone();
        self.local.spawn_local(async move {
            let names: Vec<_> = seen.lock().histories.keys().cloned().collect();
            let mut client = Client {
                number: CLIENTS,
                net,
                seen,
                trace,
                stream: None,
            };
            for name in names {
                let kind = client.seen.lock().kinds[&name];
                while !client.one(&name, kind, Op::Get).await {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            }
            mixed::read_final_values(&mut client).await;
            *done.lock() = true;
        });
    }
}

pub struct Client {
    pub number: usize,
    pub net: Net,
    pub seen: Arc<Mutex<Seen>>,
    pub trace: Trace,
    pub stream: Option<(u64, End, Vec<u8>)>,
}

pub fn request(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

/// Whether an error says that the cluster version is too old. It stays so for as long as a member
/// has been unreachable at every poll.
pub fn needs_newer_version(error: &str) -> bool {
    CommandError::text(error.to_owned()).is_vocabulary()
}

/// What a request came to.
enum Came {
    /// Replied.
    To(Reply),
    /// Not executed.
    Nothing,
    Unknown,
}

impl Client {
    async fn run(mut self) {
        loop {
            let (key, kind, op, pause) = {
                let mut seen = self.seen.lock();
                if seen.stop {
                    return;
                }
                seen.next()
            };
            tokio::time::sleep(pause).await;
            self.one(&key, kind, op).await;
        }
    }

    /// One operation; whether it was acknowledged.
    async fn one(&mut self, key: &str, kind: Kind, op: Op) -> bool {
        if self.stream.is_none() && self.connect().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
            return false;
        }
        let call = self.seen.lock().now();
        let came = tokio::time::timeout(PATIENCE, self.ask(key, kind, &op)).await;
        let (came, keep) = match came {
            Ok(Ok(came)) => (came, true),
            Ok(Err(_)) | Err(_) => (Came::Unknown, false),
        };
        let node = self.stream.as_ref().map_or(0, |s| s.0);
        if !keep {
            self.stream = None;
        }
        let reply = match came {
            Came::Nothing => {
                // Somewhere else it may go better.
                self.stream = None;
                return false;
            }
            Came::To(reply) => Some(reply),
            Came::Unknown => None,
        };
        let mut seen = self.seen.lock();
        let end = if reply.is_some() { seen.now() } else { NEVER };
        let operation = Operation {
            client: self.number,
            op,
            reply,
            call,
            end,
        };
        self.trace.note(|| format!("at {node}, {key}: {operation}"));
        let acknowledged = operation.reply.is_some();
        seen.note(key, operation);
        acknowledged
    }

    pub async fn connect(&mut self) -> io::Result<()> {
        let node = {
            let seen = &mut *self.seen.lock();
            seen.nodes[seen.rng.random_range(0..seen.nodes.len())]
        };
        self.connect_to(node).await
    }

    pub async fn connect_to(&mut self, node: u64) -> io::Result<()> {
        let stream = self.net.client(node).await?;
        self.stream = Some((node, stream, Vec::new()));
        let auth = request(&[b"AUTH", b"secret"]);
        let greeted = tokio::time::timeout(PATIENCE, self.exchange(&auth)).await;
        if !matches!(greeted, Ok(Ok(Value::Simple(_)))) {
            self.stream = None;
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(())
    }

    pub async fn exchange(&mut self, bytes: &[u8]) -> io::Result<Value> {
        let (_, stream, input) = self.stream.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        stream.write_all(bytes).await?;
        loop {
            if let Some((value, used)) = parse_value(input).map_err(io::Error::other)? {
                input.drain(..used);
                return Ok(value);
            }
            if stream.read_buf(input).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Service time never goes back: what lives has no longer to live than when it was written, however wrong a clock is.
    async fn look_at_life(&mut self, key: &[u8], kind: Kind) -> io::Result<()> {
        let words = match kind {
            Kind::Fading => request(&[b"PTTL", key]),
            Kind::FadingField => request(&[b"HPTTL", key, b"FIELDS", b"1", b"f"]),
            _ => return Ok(()),
        };
        let left = match self.exchange(&words).await? {
            Value::Array(mut one) => one.pop(),
            other => Some(other),
        };
        if let Some(Value::Int(left)) = left
            && (left > LIFE_MS || left == -1)
        {
            let what = format!("expiry: a key that lives {LIFE_MS} ms has {left} ms left");
            self.seen.lock().wrong.push(what);
        }
        Ok(())
    }

    async fn ask(&mut self, key: &str, kind: Kind, op: &Op) -> io::Result<Came> {
        let key = key.as_bytes();
        let words = match (op, kind) {
            (Op::Get, Kind::List) => request(&[b"LRANGE", key, b"0", b"-1"]),
            (Op::Get, Kind::FadingField) => request(&[b"HGET", key, b"f"]),
            (Op::Get, _) => request(&[b"GET", key]),
            (Op::Set(v), Kind::Fading) => {
                request(&[b"SET", key, v, b"PX", LIFE_MS.to_string().as_bytes()])
            }
            (Op::Set(v), Kind::FadingField) => {
                let life = LIFE_MS.to_string().into_bytes();
                request(&[b"HSETEX", key, b"PX", &life, b"FIELDS", b"1", b"f", v])
            }
            (Op::Set(v), _) => request(&[b"SET", key, v]),
            (Op::Add(by), _) => request(&[b"INCRBY", key, by.to_string().as_bytes()]),
            (Op::Push(v), _) => request(&[b"RPUSH", key, v]),
            (op, _) => return Err(io::Error::other(format!("{op:?} is not asked"))),
        };
        let reply = self.exchange(&words).await?;
        let text = match &reply {
            Value::Error(text) => {
                let text = text.to_string();
                return Ok(match text.split(' ').next().unwrap_or_default() {
                    "UNKNOWNOUTCOME" => Came::Unknown,
                    "CLUSTERDOWN" | "LOADING" => Came::Nothing,
                    _ if needs_newer_version(&text) => Came::Nothing,
                    _ => {
                        let node = self.stream.as_ref().map_or(0, |s| s.0);
                        let what = format!("node {node} answered {op:?}: {text}");
                        self.seen.lock().wrong.push(what);
                        Came::Unknown
                    }
                });
            }
            other => other,
        };
        if matches!(op, Op::Get) {
            self.look_at_life(key, kind).await?;
        }
        let told = match (op, text) {
            (Op::Get, Value::Bulk(bytes)) => Some(Reply::Read(Some(bytes.to_vec()))),
            (Op::Get, Value::Null) => Some(Reply::Read(None)),
            (Op::Get, Value::Array(items)) => {
                let mut all = Vec::new();
                for item in items {
                    if let Value::Bulk(bytes) = item {
                        all.extend_from_slice(bytes);
                    }
                }
                Some(Reply::Read((!items.is_empty()).then_some(all)))
            }
            (Op::Set(_), Value::Simple(_) | Value::Int(1)) => Some(Reply::Done),
            (Op::Add(_) | Op::Push(_), Value::Int(n)) => Some(Reply::Number(*n)),
            _ => None,
        };
        match told {
            Some(reply) => Ok(Came::To(reply)),
            None => {
                self.seen.lock().wrong.push(format!("{op:?}: {reply:?}"));
                Ok(Came::Unknown)
            }
        }
    }
}

impl Seen {
    pub fn now(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// The number of a value that nobody wrote yet.
    pub fn number(&mut self) -> u64 {
        self.values += 1;
        self.values
    }

    fn next(&mut self) -> (String, Kind, Op, Duration) {
        while self.keys.len() < KEYS {
            use Kind::*;
            let kind = [Register, Counter, List, Fading, FadingField][self.made % 5];
            self.made += 1;
            let name = format!("key-{}", self.made);
            self.kinds.insert(name.clone(), kind);
            self.keys.push(Key {
                name,
                kind,
                issued: 0,
                unknown: 0,
            });
        }
        let at = self.rng.random_range(0..KEYS);
        let mark = mark(self.number());
        let key = &mut self.keys[at];
        key.issued += 1;
        let op = match (key.kind, self.rng.random_range(0..5)) {
            (_, 0 | 1) => Op::Get,
            (Kind::Register | Kind::Fading | Kind::FadingField, _) => {
                // Of some length, so that the log grows.
                let mut value = mark.into_bytes();
                value.resize(self.rng.random_range(12..3500), b'.');
                Op::Set(value)
            }
            (Kind::Counter, _) => Op::Add(1 << self.rng.random_range(0..20)),
            (Kind::List, _) => Op::Push(format!("{mark} ").into_bytes()),
        };
        let name = key.name.clone();
        let kind = key.kind;
        if key.issued >= OPS_MAX || key.unknown >= UNKNOWN_MAX {
            self.keys.swap_remove(at);
        }
        let pause = Duration::from_micros(self.rng.random_range(0..10_000));
        (name, kind, op, pause)
    }

    fn note(&mut self, key: &str, operation: Operation) {
        let told = match (&operation.op, &operation.reply) {
            (Op::Set(value) | Op::Push(value), Some(_)) => Some((value, "the answer to a write")),
            (_, Some(Reply::Read(Some(value)))) => Some((value, "the answer to a read")),
            _ => None,
        };
        // Of a list the newest was committed last.
        let newest = told.and_then(|(value, how)| Some((marks(value).last()?, how)));
        self.heard.extend(newest);
        match operation.reply {
            Some(_) => self.acknowledged += 1,
            // A read of unknown outcome says nothing.
            None if operation.op == model::Op::Get => return,
            None => {
                self.unknown += 1;
                if let Some(key) = self.keys.iter_mut().find(|k| k.name == key) {
                    key.unknown += 1;
                }
            }
        }
        self.histories
            .entry(key.to_owned())
            .or_default()
            .push(operation);
    }
}
