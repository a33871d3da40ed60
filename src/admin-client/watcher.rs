//! Follows every node's `Admin.Watch` stream, so that a change is known as soon as a node reports
//! it.
//!
//! Each node has one task, which reconnects at a limited rate for as long as the watcher exists.
//! Only state changes are logged. The watcher starts with the given nodes and, once it knows a
//! primary, follows the members that the primary lists.
//!
//! A gateway uses its own certificate. It falls back to an admin certificate for nodes of earlier
//! releases, which do not accept gateway certificates.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tonic::Streaming;

use pontoon_net::tls::files;
use pontoon_net::tls::peer::{ALPN_GRPC, Credentials, Files};
use pontoon_proto::{Empty, StatusReply};

use super::grpc;
use super::topology::{Address, ObservedNode, SILENCE, Topology};
use crate::limits;

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// The pause between two attempts at a node that does not answer.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a node that was never heard may take before it is mentioned.
const SLOW_START: Duration = Duration::from_secs(5);
/// How long there may be no primary, after the last one stepped down, before a warning is logged. A
/// switchover takes much less.
const SWITCHOVER_GRACE: Duration = Duration::from_secs(1);
/// How often silence is looked for.
const TIMEOUT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What a node's task reports.
enum Report {
    Said(u64, Address, Box<StatusReply>),
    Ended(u64, Address),
}

/// What nodes are asked with.
#[derive(Clone)]
struct Keys {
    own: Arc<Credentials>,
    /// An operator's certificate, for nodes that refuse `own`. It is read where one does, and not before.
    operator: Option<Files>,
}

/// The watch over all nodes. Dropping it ends its tasks.
pub struct Watcher {
    view: watch::Receiver<Topology>,
    task: JoinHandle<()>,
}

impl Watcher {
    /// Begins to follow `nodes`. With `fixed`, members that the primary names beyond those are not followed.
    #[must_use]
    pub fn start(
        credentials: Arc<Credentials>,
        nodes: BTreeMap<u64, Address>,
        fixed: bool,
    ) -> Watcher {
        let keys = Keys {
            own: credentials,
            operator: None,
        };
        Watcher::with(keys, nodes, fixed)
    }

    /// The same for a gateway. Nodes that refuse its certificate are asked with the one in `operator`, where it is given.
    #[must_use]
    pub fn for_gateway(
        own: Arc<Credentials>,
        operator: Option<Files>,
        nodes: BTreeMap<u64, Address>,
    ) -> Watcher {
        Watcher::with(Keys { own, operator }, nodes, false)
    }

    fn with(keys: Keys, nodes: BTreeMap<u64, Address>, fixed: bool) -> Watcher {
        // It is in use for as long as the cluster is: what it knows itself by is renewed meanwhile.
        files::watch(&keys.own, files::POLL_EVERY);
        let mut first = Topology::default();
        for (id, address) in &nodes {
            first.nodes.insert(*id, ObservedNode::new(address.clone()));
        }
        let (sender, view) = watch::channel(first);
        let task = tokio::spawn(follow(keys, nodes, fixed, sender));
        Watcher { view, task }
    }

    /// The latest view, and its changes.
    #[must_use]
    pub fn view(&self) -> watch::Receiver<Topology> {
        self.view.clone()
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The tasks by node; aborted when dropped.
#[derive(Default)]
struct Tasks(HashMap<u64, (Address, JoinHandle<()>)>);

impl Tasks {
    fn set(
        &mut self,
        nodes: &BTreeMap<u64, Address>,
        spawn: impl Fn(u64, Address) -> JoinHandle<()>,
    ) {
        self.0.retain(|id, (address, task)| {
            let stays = nodes.get(id) == Some(address);
            if !stays {
                task.abort();
            }
            stays
        });
        for (id, address) in nodes.iter().take(limits::MEMBERS_MAX) {
            self.0
                .entry(*id)
                .or_insert_with(|| (address.clone(), spawn(*id, address.clone())));
        }
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        for (_, task) in self.0.values() {
            task.abort();
        }
    }
}

async fn follow(
    keys: Keys,
    seeds: BTreeMap<u64, Address>,
    fixed: bool,
    sender: watch::Sender<Topology>,
) {
    let (reports, mut inbox) = mpsc::channel(limits::MEMBERS_MAX);
    let spawn = |id, address| tokio::spawn(node(keys.clone(), id, address, reports.clone()));
    let mut tasks = Tasks::default();
    tasks.set(&seeds, spawn);
    let mut tick = tokio::time::interval(TIMEOUT_POLL_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // When to warn that there is no primary.
    let mut warn_at = None;
    loop {
        let report = tokio::select! {
            report = inbox.recv() => report,
            _ = tick.tick() => None,
        };
        let now = Instant::now();
        let mut members = None;
        sender.send_if_modified(|view| {
            let mut changed = false;
            match report {
                Some(Report::Said(id, address, status)) => {
                    if let Some(o) = view.nodes.get_mut(&id).filter(|o| o.address == address) {
                        (o.connected, o.heard, o.status) = (true, Some(now), Some(*status));
                        changed = true;
                    }
                }
                Some(Report::Ended(id, address)) => {
                    if let Some(o) = view.nodes.get_mut(&id).filter(|o| o.address == address) {
                        changed = o.connected;
                        o.connected = false;
                    }
                }
                // Silence changes what follows from a view without anyone saying anything.
                None => changed = view.nodes.values().any(|o| o.connected && !o.answers(now)),
            }
            let previous = view.primary;
            if view.settle(now) {
                changed = true;
                warn_at = None;
                if let Some((id, addr)) = view.target() {
                    tracing::info!(node = id, addr, "primary available");
                } else {
                    let previous = previous.and_then(|(id, _)| view.nodes.get(&id));
                    let stepped_down = previous.is_some_and(|node| node.answers(now));
                    warn_at = Some(if stepped_down {
                        now + SWITCHOVER_GRACE
                    } else {
                        now
                    });
                }
            }
            if warn_at.take_if(|at| *at <= now).is_some() {
                tracing::warn!("no primary available");
            }
            if !fixed && let Some(known) = view.members() {
                let differs = known.len() != view.nodes.len()
                    || view
                        .nodes
                        .iter()
                        .any(|(id, o)| known.get(id) != Some(&o.address));
                if differs {
                    view.nodes.retain(|id, o| known.get(id) == Some(&o.address));
                    for (id, address) in &known {
                        view.nodes
                            .entry(*id)
                            .or_insert_with(|| ObservedNode::new(address.clone()));
                    }
                    members = Some(known);
                    changed = true;
                }
            }
            changed
        });
        if let Some(members) = members {
            tracing::info!(nodes = ?members.keys().collect::<Vec<_>>(), "membership changed");
            tasks.set(&members, spawn);
        }
        if sender.is_closed() {
            return;
        }
    }
}

/// Follows one node for ever.
async fn node(keys: Keys, id: u64, address: Address, reports: mpsc::Sender<Report>) {
    let mut silent_since = Some(Instant::now());
    loop {
        let mut heard = false;
        let was_unreachable = silent_since.is_none();
        let reason = stream(&keys, id, &address, &reports, was_unreachable, &mut heard).await;
        if reports
            .send(Report::Ended(id, address.clone()))
            .await
            .is_err()
        {
            return;
        }
        if heard {
            silent_since = Some(Instant::now());
        }
        // One line for each time that it goes away, not for each attempt, and none for one that is being started.
        if heard || silent_since.is_some_and(|s| s.elapsed() >= SLOW_START) {
            tracing::warn!(node = id, addr = address.peer, reason, "node unreachable");
            silent_since = None;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Follows one stream until it ends, and says why it did.
async fn stream(
    keys: &Keys,
    id: u64,
    address: &Address,
    reports: &mpsc::Sender<Report>,
    was_unreachable: bool,
    heard: &mut bool,
) -> String {
    let mut begun = begin(&keys.own, id, address).await;
    let is_refused = begun.as_ref().is_err_and(|failed| failed.refused);
    if is_refused && let Some(files) = &keys.operator {
        let operator = match Credentials::open(keys.own.cluster(), files.clone()) {
            Ok(operator) => operator,
            Err(e) => {
                return format!(
                    "the node rejected the gateway certificate, and the admin certificate is \
                     unusable: {e}"
                );
            }
        };
        begun = begin(&operator, id, address).await;
        if begun.is_ok() {
            tracing::warn!(
                node = id,
                "node rejected the gateway certificate, as earlier releases do; using the admin \
                 certificate"
            );
        }
    }
    // The client lives as long as its stream.
    let (_client, mut replies) = match begun {
        Ok(begun) => begun,
        Err(failed) => return failed.reason,
    };
    loop {
        // Twice the silence after which it counts as not answering: a paused node keeps its stream.
        match tokio::time::timeout(SILENCE * 2, replies.message()).await {
            Ok(Ok(Some(status))) => {
                if !std::mem::replace(heard, true) && was_unreachable {
                    tracing::info!(node = id, addr = address.peer, "node reachable again");
                }
                if reports
                    .send(Report::Said(id, address.clone(), Box::new(status)))
                    .await
                    .is_err()
                {
                    return "the watcher stopped".to_string();
                }
            }
            Ok(Ok(None)) => return "the node closed the status stream".to_string(),
            // A status has a source if the transport failed, and none if the node sent it.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                return "connection lost".to_string();
            }
            Ok(Err(status)) => return status.message().to_string(),
            Err(_) => return "status stream timed out".to_string(),
        }
    }
}

/// Why a node sends no status.
struct Failed {
    reason: String,
    /// It proved who it is, and ended the connection then: so it refuses a certificate that it does not know.
    refused: bool,
}

/// Begins the stream of a node's status.
async fn begin(
    credentials: &Arc<Credentials>,
    id: u64,
    address: &Address,
) -> Result<(grpc::Client, Streaming<StatusReply>), Failed> {
    let failed = |reason: String, refused: bool| Failed { reason, refused };
    let addr = &address.peer;
    let stream = grpc::stream(credentials, addr, Some(id), ALPN_GRPC, CONNECT_TIMEOUT).await;
    let stream = stream.map_err(|e| failed(e.reason, false))?;
    let client = grpc::client(stream, addr).await;
    let mut client = client.map_err(|e| failed(e.reason, true))?;
    match tokio::time::timeout(CONNECT_TIMEOUT, client.watch(Empty {})).await {
        Ok(Ok(reply)) => Ok((client, reply.into_inner())),
        Ok(Err(status)) => Err(failed(status.message().to_string(), true)),
        Err(_) => Err(failed("status request timed out".to_string(), false)),
    }
}
