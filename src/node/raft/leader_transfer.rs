//! Leadership transfer, for a switchover or before this node stops.
//!
//! Client sessions are paused during the transfer. All executed writes are committed first, and the
//! successor receives the whole log before it is asked to take over, so no client is left unsure
//! whether its write took effect. Once the successor is the leader, the sessions resume, and are
//! either served by this node or forwarded to the new leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::errors::Fatal;
use openraft::rt::WatchReceiver as _;
use tokio::time::Instant;

use pontoon_common::fault_injection;
use pontoon_engine::durability;
use pontoon_proto::ExtentRequest;

use super::group::Group;
use super::peers::Lane;
use super::reload::COMMIT_TIMEOUT;
use super::types::{Config, NodeId};

/// How long the successor may take to catch up. After that, this node stays the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time that a standby delays its shutdown while the primary may have asynchronous
/// writes to commit.
const LINGER_MAX: Duration = Duration::from_secs(1);
const LINGER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a primary that is stopping checks whether its standbys have exited.
const EXIT_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Why leadership was not transferred.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    #[error("this node is reloading its data or already switching over")]
    Paused,
    #[error("a script is running; wait for it, or stop it with SCRIPT KILL or FUNCTION KILL")]
    ScriptRunning,
    #[error("pending writes did not commit; check that a majority of the nodes is reachable")]
    UncommittedWrites,
    #[error("node {0} is no longer the primary")]
    NotPrimary(NodeId),
    #[error("node {0} is behind and did not catch up in time")]
    SuccessorBehind(NodeId),
    #[error("node {to} did not take over within {} s", timeout.as_secs())]
    TimedOut { to: NodeId, timeout: Duration },
    #[error(transparent)]
    RaftStopped(Box<Fatal<Config>>),
}

/// Resumes sessions when dropped, whether or not the transfer succeeded.
pub(super) struct PauseGuard<'a>(pub &'a Group);

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        self.0.engine.pause.end();
    }
}

impl Group {
    /// Whether Raft considers this node the leader. The engine may not be serving as the primary
    /// yet.
    pub fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().current_leader == Some(self.id)
    }

    /// Returns the best target for a switchover: the reachable voting standby with the longest log.
    pub fn successor(&self) -> Option<NodeId> {
        let metrics = self.raft.metrics();
        let m = metrics.borrow_watched().clone();
        let matched = |id: &NodeId| {
            let replication = m.replication.as_ref()?;
            replication.get(id)?.as_ref().map(|l| l.index)
        };
        m.membership_config
            .voter_ids()
            .filter(|id| *id != self.id && self.reachable(*id))
            .filter(|id| {
                let node = m.membership_config.membership().get_node(id);
                node.is_some_and(|n| n.data)
            })
            .max_by_key(matched)
    }

    /// Transfers leadership to `to`, and returns the new leader. That may be a different node,
    /// because the transfer lets every voter campaign.
    ///
    /// # Errors
    /// Fails if a reload or another switchover is running, pending writes do not commit, this node
    /// is no longer the leader, `to` does not catch up, or no node takes over within `timeout`.
    /// Only in the last case has the transfer been sent to the other nodes.
    pub async fn transfer_leadership(
        self: &Arc<Self>,
        to: NodeId,
        timeout: Duration,
    ) -> Result<NodeId, TransferError> {
        if !self.engine.pause.begin() {
            return Err(TransferError::Paused);
        }
        let _pause = PauseGuard(self);
        self.suspend_follower_delay();

        if fault_injection::is("lossy-switchover") {
            self.engine.end_epoch().await;
        }
        if !self.wait_for_commits().await {
            return Err(if self.engine.long.active() {
                TransferError::ScriptRunning
            } else {
                TransferError::UncommittedWrites
            });
        }
        let _suspension = self.direct.suspend().await;
        self.wait_for_catch_up(to).await?;

        self.lease.revoke();
        let triggered = self.raft.trigger().transfer_leader(to).await;
        triggered.map_err(|error| TransferError::RaftStopped(Box::new(error)))?;
        let leader = self.wait_for_other_leader(timeout).await;
        let leader = leader.ok_or(TransferError::TimedOut { to, timeout })?;

        // Close the epoch before sessions resume. A client that still wrote here would lose the
        // write and its connection.
        self.end_epoch().await;
        Ok(leader)
    }

    /// Waits until the successor has every log entry. Otherwise it ignores the transfer, and a new
    /// leader is elected only after an election timeout.
    pub(super) async fn wait_for_catch_up(&self, to: NodeId) -> Result<(), TransferError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut metrics = self.raft.metrics();
        loop {
            let behind = {
                let m = metrics.borrow_watched();
                if m.current_leader != Some(self.id) {
                    return Err(TransferError::NotPrimary(self.id));
                }
                let matched = m.replication.as_ref().and_then(|r| *r.get(&to)?);
                m.last_log_index > matched.map(|l| l.index)
            };
            if !behind {
                return Ok(());
            }
            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                _ => return Err(TransferError::SuccessorBehind(to)),
            }
        }
    }

    /// Returns the new leader, or `None` if no other node leads within `timeout`.
    async fn wait_for_other_leader(&self, timeout: Duration) -> Option<NodeId> {
        let deadline = Instant::now() + timeout;
        let mut metrics = self.raft.server_metrics();
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if leader.is_some_and(|id| id != self.id) {
                return leader;
            }
            let changed = tokio::time::timeout_at(deadline, metrics.changed()).await;
            changed.ok()?.ok()?;
        }
    }

    /// Prepares this node to stop, within a limited time. Acknowledged writes are committed, and a
    /// primary switches over if it has a standby.
    pub async fn step_down(self: &Arc<Self>, timeout: Duration) {
        durability::stop_early_replies(&self.engine);
        let _ = tokio::time::timeout(LINGER_MAX, self.linger()).await;

        if self.is_leader()
            && let Some(to) = self.successor()
        {
            let to = self.prefer_ready_successor(to, |_| true).await;
            tokio::select! {
                biased;
                result = self.transfer_leadership(to, timeout) => match result {
                    Ok(to) => tracing::info!(to, "switched over before shutdown"),
                    Err(why) => tracing::warn!(to, "switchover before shutdown failed: {why}"),
                },
                () = self.all_standbys_exited() => {
                    tracing::info!("no switchover before shutdown: all standbys have stopped");
                }
            }
        }

        if tokio::time::timeout(COMMIT_TIMEOUT, self.commit_acknowledged()).await != Ok(true) {
            tracing::warn!(
                "cannot commit before shutdown; the last asynchronous writes may be lost"
            );
        }
    }

    /// Waits until the connection to every voting standby fails, as it does when the whole service
    /// is stopping.
    async fn all_standbys_exited(&self) {
        let metrics = self.raft.server_metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let members = stored.membership();
        let voters: Vec<NodeId> = members.voter_ids().filter(|id| *id != self.id).collect();

        for id in voters {
            let Some(node) = members.get_node(&id).filter(|node| node.data) else {
                continue;
            };

            let mut client = self.peers.client(id, &node.peer_addr, Lane::Heartbeat);
            loop {
                tokio::time::sleep(EXIT_PROBE_INTERVAL).await;
                let reply = client.extent(ExtentRequest { admits: false }).await;
                if reply.is_err() {
                    break;
                }
            }
        }
    }

    /// On a standby, waits while the primary may have acknowledged writes that are not committed
    /// yet. If the whole service is stopping, the primary needs this standby to commit them.
    async fn linger(&self) {
        while !self.is_leader() && durability::is_window_open(&*self.engine.locked().await) {
            tokio::time::sleep(LINGER_POLL_INTERVAL).await;
        }
    }

    /// Waits for the commit of the writes that this node has acknowledged in `async` mode. Returns
    /// false if they were undone.
    async fn commit_acknowledged(&self) -> bool {
        if !self.engine.leading() {
            return true;
        }
        self.engine.abort_script();

        let last = {
            let mut core = self.engine.locked().await;
            durability::close_window(&mut core)
                .or(durability::last_acknowledged(&core))
                .map(|batch| (core.era(), batch))
        };
        match last {
            Some((era, batch)) => durability::committed(&self.engine, era, batch).await,
            None => true,
        }
    }
}
