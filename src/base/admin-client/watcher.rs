//! Follows every node's `Admin.Watch` stream, so that a change is known as soon as a node reports
//! it.
//!
//! Each node has one task, which reconnects at a limited rate for as long as the watcher exists.
//! Only state changes are logged. The watcher starts with the given nodes and, once it knows a
//! primary, follows the members that the primary lists.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tonic::Streaming;

use pontoon_net::tls::files;
use pontoon_net::tls::peer::{ALPN_GRPC, Credentials};
use pontoon_proto::{Empty, StatusReply};

use super::grpc;
use super::topology::{Address, ObservedNode, SILENCE, Topology};
use crate::limits;

/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1000);
/// The pause between two attempts to connect to a node.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long a node that has never responded may take to start before a warning is logged.
const SLOW_START: Duration = Duration::from_secs(5);
/// How long to wait for a new primary after the old one steps down, before logging a warning. A
/// normal switchover is much faster.
const SWITCHOVER_GRACE: Duration = Duration::from_secs(1);
/// How often the nodes are checked for an overdue status.
const TIMEOUT_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// An event from the task that watches one node.
enum Report {
    Status(u64, Address, Box<StatusReply>),
    Disconnected(u64, Address),
}

/// Watches the status of all nodes. Dropping it stops its tasks.
pub struct Watcher {
    view: watch::Receiver<Topology>,
    task: JoinHandle<()>,
}

impl Watcher {
    /// Starts watching `nodes`. With `fixed`, membership changes that the primary reports are
    /// ignored.
    #[must_use]
    pub fn start(
        credentials: Arc<Credentials>,
        nodes: BTreeMap<u64, Address>,
        fixed: bool,
    ) -> Watcher {
        // The watcher can outlive its certificate, so reload the files when they are renewed.
        files::watch(&credentials, files::POLL_EVERY);

        let mut initial = Topology::default();
        for (id, address) in &nodes {
            initial
                .nodes
                .insert(*id, ObservedNode::new(address.clone()));
        }
        let (sender, view) = watch::channel(initial);
        let task = tokio::spawn(track_topology(credentials, nodes, fixed, sender));
        Watcher { view, task }
    }

    /// Subscribes to the observed topology.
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

/// The task that watches each node, by node id. Dropping this aborts the tasks.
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

async fn track_topology(
    credentials: Arc<Credentials>,
    seeds: BTreeMap<u64, Address>,
    fixed: bool,
    sender: watch::Sender<Topology>,
) {
    let (reports, mut inbox) = mpsc::channel(limits::MEMBERS_MAX);
    let spawn = |id, address| {
        tokio::spawn(watch_node(
            credentials.clone(),
            id,
            address,
            reports.clone(),
        ))
    };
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
                Some(Report::Status(id, address, status)) => {
                    if let Some(node) = view
                        .nodes
                        .get_mut(&id)
                        .filter(|node| node.address == address)
                    {
                        (node.connected, node.heard, node.status) =
                            (true, Some(now), Some(*status));
                        changed = true;
                    }
                }
                Some(Report::Disconnected(id, address)) => {
                    if let Some(node) = view
                        .nodes
                        .get_mut(&id)
                        .filter(|node| node.address == address)
                    {
                        changed = node.connected;
                        node.connected = false;
                    }
                }
                // On a timer tick, look for nodes whose status is overdue, because no event reports
                // that.
                None => {
                    changed = view
                        .nodes
                        .values()
                        .any(|node| node.connected && !node.answers(now))
                }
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
                        .any(|(id, node)| known.get(id) != Some(&node.address));
                if differs {
                    view.nodes
                        .retain(|id, node| known.get(id) == Some(&node.address));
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

/// Watches one node, reconnecting until the watcher stops.
async fn watch_node(
    credentials: Arc<Credentials>,
    id: u64,
    address: Address,
    reports: mpsc::Sender<Report>,
) {
    let mut silent_since = Some(Instant::now());
    loop {
        let mut got_status = false;
        let was_unreachable = silent_since.is_none();
        let reason = read_statuses(
            &credentials,
            id,
            &address,
            &reports,
            was_unreachable,
            &mut got_status,
        )
        .await;
        if reports
            .send(Report::Disconnected(id, address.clone()))
            .await
            .is_err()
        {
            return;
        }

        if got_status {
            silent_since = Some(Instant::now());
        }
        // Warn once per outage rather than per attempt, and give a starting node time to come up.
        if got_status || silent_since.is_some_and(|s| s.elapsed() >= SLOW_START) {
            tracing::warn!(node = id, addr = address.peer, reason, "node unreachable");
            silent_since = None;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Reads one status stream until it ends, and returns the reason.
async fn read_statuses(
    credentials: &Arc<Credentials>,
    id: u64,
    address: &Address,
    reports: &mpsc::Sender<Report>,
    was_unreachable: bool,
    got_status: &mut bool,
) -> String {
    // The client must live as long as its stream.
    let (_client, mut replies) = match subscribe(credentials, id, address).await {
        Ok(subscription) => subscription,
        Err(error) => return error.to_string(),
    };
    loop {
        // Wait twice the reachability timeout, so that a briefly paused node keeps its stream.
        match tokio::time::timeout(SILENCE * 2, replies.message()).await {
            Ok(Ok(Some(status))) => {
                if !std::mem::replace(got_status, true) && was_unreachable {
                    tracing::info!(node = id, addr = address.peer, "node reachable again");
                }
                if reports
                    .send(Report::Status(id, address.clone(), Box::new(status)))
                    .await
                    .is_err()
                {
                    return "the watcher stopped".to_string();
                }
            }
            Ok(Ok(None)) => return "the node closed the status stream".to_string(),
            // A gRPC error has a `source` if the transport failed, but not if the node sent the
            // error.
            Ok(Err(status)) if std::error::Error::source(&status).is_some() => {
                return "connection lost".to_string();
            }
            Ok(Err(status)) => return status.message().to_string(),
            Err(_) => return "status stream timed out".to_string(),
        }
    }
}

/// Opens a node's status stream.
async fn subscribe(
    credentials: &Arc<Credentials>,
    id: u64,
    address: &Address,
) -> io::Result<(grpc::Client, Streaming<StatusReply>)> {
    let addr = &address.peer;
    let stream = grpc::open_stream(credentials, addr, Some(id), ALPN_GRPC, CONNECT_TIMEOUT).await;
    let stream = stream.map_err(|e| io::Error::other(e.reason))?;
    let client = grpc::client(stream, addr).await;
    let mut client = client.map_err(|e| io::Error::other(e.reason))?;

    match tokio::time::timeout(CONNECT_TIMEOUT, client.watch(Empty {})).await {
        Ok(Ok(reply)) => Ok((client, reply.into_inner())),
        Ok(Err(status)) => Err(io::Error::other(status.message())),
        Err(_) => Err(io::Error::other("status request timed out")),
    }
}
