//! The connections of the simulation with regions, and what its clients share with the world.
//!
//! Invariant: no request is sent twice, and each reply is attributed to the cluster that gave it.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;

use pontoon_resp::Value;
use pontoon_resp_client::AsyncClient;

use super::Side;
use super::history::History;
use crate::clients::REPLY_TIMEOUT;
use crate::net::{Net, Socket};
use crate::trace::Trace;

/// The errors that promise that a transaction has not run.
const REJECTIONS: [&str; 5] = [
    "CLUSTERDOWN",
    "EXECABORT",
    "LOADING",
    "READONLY",
    "TRYAGAIN",
];

/// The cluster that a region currently runs.
#[derive(Default)]
pub(super) struct Cluster {
    pub id: String,
    pub data_nodes: Vec<u64>,
}

pub(super) struct Shared {
    net: Net,
    pub trace: Trace,
    rng: RefCell<SmallRng>,
    pub clusters: RefCell<[Cluster; 2]>,
    /// The clusters that must never write again, and since when.
    fenced: RefCell<BTreeMap<String, Instant>>,
    /// When a source last started from a time that it had taken from the wall clocks.
    pub time_guessed_at: Cell<Instant>,
    /// Whether all transactions are to be large.
    pub is_flooding: Cell<bool>,
    pub is_stopping: Cell<bool>,
    pub history: RefCell<History>,
    pub violations: RefCell<Vec<String>>,
    counts: RefCell<BTreeMap<&'static str, u64>>,
}

impl Shared {
    pub(super) fn new(seed: u64, net: Net, trace: Trace) -> Shared {
        Shared {
            net,
            trace,
            rng: RefCell::new(SmallRng::seed_from_u64(seed)),
            clusters: RefCell::default(),
            fenced: RefCell::default(),
            time_guessed_at: Cell::new(Instant::now()),
            is_flooding: Cell::new(false),
            is_stopping: Cell::new(false),
            history: RefCell::default(),
            violations: RefCell::default(),
            counts: RefCell::default(),
        }
    }

    pub(super) fn cluster_id(&self, side: Side) -> String {
        self.clusters.borrow()[side as usize].id.clone()
    }

    /// Makes any later write of a region's current cluster a violation.
    pub(super) fn fence(&self, side: Side) {
        let mut fenced = self.fenced.borrow_mut();
        fenced
            .entry(self.cluster_id(side))
            .or_insert_with(Instant::now);
    }

    pub(super) fn is_fenced(&self, cluster_id: &str) -> bool {
        self.was_fenced(cluster_id, Instant::now())
    }

    pub(super) fn was_fenced(&self, cluster_id: &str, at: Instant) -> bool {
        let fenced = self.fenced.borrow();
        fenced.get(cluster_id).is_some_and(|since| *since <= at)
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

    /// Waits for up to `ms`. Returns whether the clients should go on.
    pub(super) async fn pause(&self, ms: usize) -> bool {
        tokio::time::sleep(Duration::from_millis(self.random(1..ms) as u64)).await;
        !self.is_stopping.get()
    }
}

pub(super) enum Outcome {
    /// The replies to the transaction's commands.
    Replied(Vec<Value>),
    Rejected,
    Unknown,
}

/// A client of one region, which uses any of its data nodes.
pub(super) struct Client {
    shared: Rc<Shared>,
    pub side: Side,
    pub is_async: bool,
    /// The cluster of the latest connection.
    pub cluster_id: String,
    connection: Option<AsyncClient<Socket>>,
}

impl Client {
    pub(super) fn new(shared: &Rc<Shared>, side: Side) -> Client {
        Client {
            shared: shared.clone(),
            side,
            is_async: false,
            cluster_id: String::new(),
            connection: None,
        }
    }

    async fn connect(&mut self) -> io::Result<AsyncClient<Socket>> {
        let node = {
            let nodes = &self.shared.clusters.borrow()[self.side as usize].data_nodes;
            nodes.choose(&mut self.shared.rng.borrow_mut()).copied()
        };
        let node = node.ok_or(io::ErrorKind::ConnectionRefused)?;
        let socket = self.shared.net.client(node).await?;
        self.cluster_id = self.shared.cluster_id(self.side);
        let mut connection = AsyncClient::new(socket, usize::MAX, None);

        let opening = [&["AUTH", "secret"][..], &["CLIENT", "DURABILITY", "ASYNC"]];
        let opening = &opening[..1 + usize::from(self.is_async)];
        connection.send(opening).await?;
        let replies = connection.read_replies(opening.len()).await?;
        if replies.iter().any(|reply| matches!(reply, Value::Error(_))) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(connection)
    }

    /// Runs commands, whose words are separated by spaces, between MULTI and EXEC.
    pub(super) async fn transact(&mut self, commands: &[String]) -> Outcome {
        let connected = match self.connection.take() {
            Some(connection) => Ok(Ok(connection)),
            None => timeout(REPLY_TIMEOUT, self.connect()).await,
        };
        let Ok(Ok(mut connection)) = connected else {
            return Outcome::Rejected;
        };

        let mut requests = vec![vec!["MULTI"]];
        requests.extend(commands.iter().map(|line| line.split(' ').collect()));
        requests.push(vec!["EXEC"]);
        let exchange = async {
            connection.send(&requests).await?;
            io::Result::Ok(connection.read_replies(requests.len()).await?)
        };
        let Ok(Ok(mut replies)) = timeout(REPLY_TIMEOUT, exchange).await else {
            return Outcome::Unknown;
        };

        // Without MULTI, the commands have run one by one, if at all.
        if let Some(Value::Error(error)) = replies.first() {
            self.shared.trace.record(|| format!("MULTI: {error}"));
            return Outcome::Unknown;
        }
        let outcome = self.outcome_of(replies.pop());
        if !matches!(outcome, Outcome::Unknown) {
            self.connection = Some(connection);
        }
        outcome
    }

    fn outcome_of(&self, reply: Option<Value>) -> Outcome {
        let is_error = |reply: &Value| matches!(reply, Value::Error(_));
        let code = |error: &str| error.split(' ').next().unwrap_or_default().to_owned();
        match reply {
            Some(Value::Array(replies)) if !replies.iter().any(is_error) => {
                Outcome::Replied(replies)
            }
            Some(Value::Error(error)) if REJECTIONS.contains(&&*code(&error)) => Outcome::Rejected,
            Some(Value::Error(error)) if code(&error) == "UNKNOWNOUTCOME" => Outcome::Unknown,
            other => {
                self.shared.violate(format!("reply: {other:?}"));
                Outcome::Unknown
            }
        }
    }
}

/// The number with which a bulk reply starts, or 0 if it has none.
pub(super) fn number_in(reply: &Value) -> u64 {
    let Value::Bulk(bytes) = reply else {
        return 0;
    };
    let digits = bytes.iter().take_while(|byte| byte.is_ascii_digit());
    digits.fold(0, |number, digit| number * 10 + u64::from(digit - b'0'))
}
