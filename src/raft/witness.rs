//! How a witness differs from a data node. It starts an election only if no data node does, becomes
//! the leader only to replicate its log tail to a data node, and purges entries only when both data
//! nodes have them on disk.
//!
//! A witness may hold the only second copy of an acknowledged write, so a witness that lost its
//! disk never rejoins (`join_guard.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use openraft::ServerState;
use openraft::rt::WatchReceiver as _;

use pontoon_common::clock::Clock;
use pontoon_common::disk_space::Space;
use pontoon_keyspace::mutation::version;
use pontoon_proto::{ExtentReply, ExtentRequest};

use super::group::Group;
use super::peer_service::VoteGate;
use super::peers::{Lane, Peers};
use super::types::NodeId;

/// How long a data node may take to say what it holds.
pub(super) const EXTENT_TIME: Duration = Duration::from_millis(500);
/// How long handing the tail over may take before it is tried again.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two attempts to hand over.
const TRANSFER_RETRY_DELAY: Duration = Duration::from_millis(50);

/// When a leader was last heard of.
pub struct Watchdog {
    clock: Clock,
    patience: Duration,
    heard_ms: AtomicU64,
    gate: VoteGate,
}

impl Watchdog {
    /// `patience`: the silence after which the witness stands, unless `gate` holds back its vote.
    pub fn new(clock: Clock, patience: Duration, gate: VoteGate) -> Arc<Self> {
        let heard_ms = clock.boottime_ms().into();
        Arc::new(Self {
            clock,
            patience,
            heard_ms,
            gate,
        })
    }

    /// A leader's append or heartbeat was taken, or a vote was granted. A vote that was refused is nobody's word.
    pub fn heard(&self) {
        self.heard_ms
            .store(self.clock.boottime_ms(), Ordering::Relaxed);
    }

    /// Whether the data nodes were silent for so long that this node is to stand.
    pub fn expired(&self) -> bool {
        let silent = self
            .clock
            .boottime_ms()
            .saturating_sub(self.heard_ms.load(Ordering::Relaxed));
        silent >= self.patience.as_millis() as u64 && self.gate.remaining().is_zero()
    }
}

/// Up to which entry a witness may purge its log: what every data voter has said is durable in its store, and no more
/// than its own marker covers. `None`: nothing, since one of them has never said.
pub fn purge_upto(
    voters: impl IntoIterator<Item = NodeId>,
    durable: &BTreeMap<NodeId, u64>,
    marker: u64,
) -> Option<u64> {
    let mut upto = None;
    for voter in voters {
        let has = *durable.get(&voter)?;
        upto = Some(upto.map_or(has, |least: u64| least.min(has)));
    }
    upto.map(|least| least.min(marker)).filter(|upto| *upto > 0)
}

/// Asks a node what it holds.
pub(super) async fn extent(peers: &Peers, id: NodeId, addr: &str) -> Option<ExtentReply> {
    ask(peers, id, addr, false).await
}

/// The same; `admits`: and tells it that it is new.
pub(super) async fn ask(
    peers: &Peers,
    id: NodeId,
    addr: &str,
    admits: bool,
) -> Option<ExtentReply> {
    let mut client = peers.client(id, addr, Lane::Heartbeat);
    let asked = client.extent(ExtentRequest { admits });
    let reply = tokio::time::timeout(EXTENT_TIME, asked).await.ok()?.ok()?;
    Some(reply.into_inner())
}

impl Group {
    /// Whether this node is a witness.
    pub fn is_witness(&self) -> bool {
        self.watchdog.is_some()
    }

    /// What this node holds, for `caller`.
    pub fn extent(&self, caller: NodeId) -> ExtentReply {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched().clone();
        let matched = m
            .replication
            .as_ref()
            .and_then(|r| r.get(&caller)?.as_ref().map(|l| l.index));
        let first = self.log.first_index();
        let wall_us = self.clock.wall_us();
        let boot_us = self.clock.boottime_us();
        let course = *self.engine.course.lock();
        let service_ms = if course.known(boot_us) {
            course.resume_ms(0, wall_us, boot_us)
        } else {
            0
        };
        ExtentReply {
            durable: self.store.durable().map_or(0, |p| p.index),
            first: first.unwrap_or_else(|| self.log.purged().map_or(0, |id| id.index + 1)),
            leads: m.state == ServerState::Leader && self.lease.valid(),
            matched: matched.unwrap_or(0),
            witness: self.is_witness(),
            voter: m.membership_config.voter_ids().any(|id| id == caller),
            blank: self.blank(),
            admitted: !self.gate.is_shut(),
            service_ms,
            wall_ms: wall_us / 1000,
            vocabulary: version::known(),
        }
    }

    /// What is wrong with promoting a voter now: a data node among `data` that has less on disk than one of `witnesses`
    /// still holds could never be given the rest by it.
    ///
    /// # Errors
    /// What is in the way.
    pub async fn covered(&self, without: NodeId, also: NodeId) -> Result<(), String> {
        let members: Vec<_> = {
            let metrics = self.raft.metrics();
            let m = metrics.borrow_watched();
            let membership = m.membership_config.membership();
            let voters: Vec<NodeId> = membership.voter_ids().collect();
            let concerned = |id: NodeId| id != without && (id == also || voters.contains(&id));
            membership
                .nodes()
                .filter(|(id, _)| concerned(**id))
                .map(|(id, node)| (*id, node.clone()))
                .collect()
        };
        if members.iter().all(|(_, node)| node.data) {
            return Ok(());
        }
        let mut durable = (u64::MAX, 0);
        let mut first = (0, 0);
        for (id, node) in members {
            let held = if id == self.id {
                Some(self.extent(id))
            } else {
                extent(&self.peers, id, &node.peer_addr).await
            };
            let Some(held) = held else {
                return Err(format!("node {id} did not report its log position"));
            };
            if node.data {
                durable = durable.min((held.durable, id));
            } else {
                first = first.max((held.first, id));
            }
        }
        if durable.0 + 1 < first.0 {
            Err(format!(
                "node {} has stored entries up to {}, but the log of witness {} starts at entry \
             {}; wait for the data node to catch up",
                durable.1, durable.0, first.1, first.0
            ))
        } else {
            Ok(())
        }
    }

    /// Stands when the data nodes stayed silent, and hands leadership over whenever this witness has it.
    pub(super) async fn watch_leader(self: Arc<Self>, dog: Arc<Watchdog>) {
        let mut metrics = self.raft.server_metrics();
        // Both actions are retried until they succeed. Only the first attempt is logged.
        let mut logged_election = false;
        let mut logged_failure = None;
        loop {
            let current = metrics.borrow_watched().clone();
            self.factory.events().observe(&current);
            let state = current.state;
            logged_election &= dog.expired();
            logged_failure.take_if(|_| state != ServerState::Leader);
            match state {
                ServerState::Leader => {
                    dog.heard();
                    if let Some(to) = self.successor() {
                        match self.hand_over(to, TRANSFER_TIMEOUT).await {
                            Ok(to) => {
                                tracing::info!(to, "witness transferred leadership to a data node")
                            }
                            Err(why) if logged_failure.as_ref() == Some(&why) => {}
                            Err(why) => {
                                tracing::warn!(to, "witness cannot transfer leadership yet: {why}");
                                logged_failure = Some(why);
                            }
                        }
                    }
                }
                ServerState::Follower | ServerState::Candidate
                    if dog.expired()
                        && !pontoon_common::fault_injection::is("witness-may-not-lead") =>
                {
                    if !std::mem::replace(&mut logged_election, true) {
                        tracing::info!("no data node leads; witness is seeking election");
                    }
                    if self.raft.trigger().elect(true).await.is_err() {
                        return;
                    }
                    // Whoever refused may grant in a moment; the clock goes on.
                    tokio::time::sleep(self.options.election_timeout_min).await;
                }
                _ => {}
            }
            if let Ok(Err(_)) = tokio::time::timeout(TRANSFER_RETRY_DELAY, metrics.changed()).await
            {
                return;
            }
        }
    }

    /// Purges up to what all data voters have on disk, when the log has grown.
    pub(super) async fn purge_witness(self: Arc<Self>) {
        let mut every = tokio::time::interval(super::group::PURGE_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut durable = BTreeMap::new();
        let mut alarmed = false;
        loop {
            every.tick().await;
            if self.log.stats().bytes < self.options.log_keep_bytes {
                alarmed = false;
                continue;
            }
            if let Err(e) = self.purge_witness_once(&mut durable).await {
                tracing::warn!("cannot purge the log: {e:#}");
            }
            if self.log_over_cap() && !alarmed {
                alarmed = true;
                tracing::error!(
                    ?durable,
                    "ALARM: the witness's log reached its cap because a data node has not stored \
                     its entries; replace that data node"
                );
            }
        }
    }

    async fn purge_witness_once(&self, durable: &mut BTreeMap<NodeId, u64>) -> anyhow::Result<()> {
        let (voters, marker): (Vec<_>, u64) = {
            let metrics = self.raft.metrics();
            let m = metrics.borrow_watched().clone();
            let membership = m.membership_config.membership();
            let data = |id| membership.get_node(&id).filter(|n| n.data).cloned();
            let voters = membership
                .voter_ids()
                .filter_map(|id| Some((id, data(id)?.peer_addr)));
            let voters = voters.collect();
            (voters, m.snapshot.as_ref().map_or(0, |id| id.index))
        };
        for (id, addr) in &voters {
            if let Some(reply) = extent(&self.peers, *id, addr).await {
                durable.insert(*id, reply.durable);
            }
        }
        let ids = || voters.iter().map(|(id, _)| *id);
        let Some(wanted) = purge_upto(ids(), durable, u64::MAX) else {
            return Ok(());
        };
        if marker < wanted {
            self.raft
                .trigger()
                .snapshot()
                .await
                .context("cannot create a snapshot")?;
        }
        if let Some(upto) = purge_upto(ids(), durable, marker) {
            self.raft.trigger().purge_log(upto).await?;
        }
        Ok(())
    }

    /// Whether this node's log has outgrown the disk that it may use, or that is there.
    pub fn log_over_cap(&self) -> bool {
        let bytes = self.log.stats().bytes;
        let is_long = bytes >= self.options.log_keep_bytes;
        bytes > self.options.log_cap_bytes || is_long && self.log.space() != Space::Ok
    }
}

#[cfg(test)]
mod tests {
    use pontoon_common::clock::Manual;

    use super::*;

    #[test]
    fn a_witness_stands_after_silence_alone() {
        let time = Manual::new(1_000, 0);
        let clock = Clock::new(time.clone());
        let gate = VoteGate::shut(clock.clone());
        let dog = Watchdog::new(clock, Duration::from_millis(1200), gate.clone());
        time.advance(5000);
        assert!(!dog.expired(), "it was not admitted");
        gate.open_now();
        dog.heard();
        time.advance(1199);
        assert!(!dog.expired(), "one millisecond early");
        time.advance(1);
        assert!(dog.expired());
        dog.heard();
        assert!(!dog.expired(), "a leader's word begins the time anew");
        time.advance(1200);
        assert!(dog.expired());
    }

    #[test]
    fn nothing_is_purged_that_a_data_node_lacks_on_disk() {
        let durable = BTreeMap::from([(1, 70), (2, 50), (9, 10)]);
        assert_eq!(purge_upto([1, 2], &durable, 100), Some(50));
        assert_eq!(purge_upto([1, 2], &durable, 40), Some(40), "the marker");
        assert_eq!(
            purge_upto([1, 3], &durable, 100),
            None,
            "node 3 never said what it has"
        );
        assert_eq!(purge_upto([], &durable, 100), None);
        let none = BTreeMap::from([(1, 70), (2, 0)]);
        assert_eq!(purge_upto([1, 2], &none, 100), None);
    }
}
