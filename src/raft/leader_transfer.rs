//! Leadership transfer, for a switchover or before this node stops.
//!
//! Sessions are paused during the transfer. Everything that was executed commits first, and the
//! successor has the whole log before it is asked to take over, so no client sees an unknown
//! outcome. Once the successor is the leader, sessions resume, either here or forwarded to it.

use std::sync::Arc;
use std::time::Duration;

use openraft::rt::WatchReceiver as _;
use tokio::time::Instant;

use pontoon_common::fault_injection;
use pontoon_engine::durability;

use super::group::Group;
use super::reload::SETTLE_MAX;
use super::types::NodeId;

/// How long the successor may take to have the whole log. Beyond: this node goes on leading.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// How long a stopping standby stays while the primary has asynchronous connections.
const LINGER_MAX: Duration = Duration::from_secs(1);
const LINGER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Lets sessions go on, however the attempt ends.
struct Held<'a>(&'a Group);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.engine.pause.end();
    }
}

impl Group {
    /// Whether this node leads, as Raft sees it.
    pub fn leads(&self) -> bool {
        self.raft.server_metrics().borrow_watched().current_leader == Some(self.id)
    }

    /// The voter with data that answers and has most of the log.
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

    /// Tells `to` to lead, and returns who does as soon as it is another node than this: the word lets every voter
    /// stand, and one may be quicker than `to`.
    ///
    /// # Errors
    /// Why none does. Unless `to` was told already, this node goes on leading.
    pub async fn hand_over(
        self: &Arc<Self>,
        to: NodeId,
        within: Duration,
    ) -> Result<NodeId, String> {
        if !self.engine.pause.begin() {
            return Err("this node is reloading its data or already switching over".into());
        }
        let _held = Held(self);
        super::follower_delay::suspend(self);
        if fault_injection::is("lossy-switchover") {
            self.engine.end_epoch().await;
        }
        if !self.settle().await {
            return Err(if self.engine.long.active() {
                "a script is running; wait for it, or stop it with SCRIPT KILL or FUNCTION KILL"
            } else {
                "pending writes did not commit; check that a majority of the nodes is reachable"
            }
            .into());
        }
        let deadline = Instant::now() + CATCH_UP_MAX;
        let mut metrics = self.raft.metrics();
        // A successor that lacks an entry ignores the word, and the group would wait out an election timeout.
        loop {
            let behind = {
                let m = metrics.borrow_watched();
                if m.current_leader != Some(self.id) {
                    return Err(format!("node {} is no longer the primary", self.id));
                }
                let matched = m.replication.as_ref().and_then(|r| *r.get(&to)?);
                m.last_log_index > matched.map(|l| l.index)
            };
            if !behind {
                break;
            }
            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                _ => return Err(format!("node {to} is behind and did not catch up in time")),
            }
        }
        self.lease.revoke();
        let told = self.raft.trigger().transfer_leader(to).await;
        told.map_err(|e| e.to_string())?;
        let mut metrics = self.raft.server_metrics();
        let deadline = Instant::now() + within;
        loop {
            let leader = metrics.borrow_watched().current_leader;
            if let Some(leader) = leader.filter(|id| *id != self.id) {
                // Before sessions go on: who still took this node for the primary would lose what it writes, and its connection.
                self.end_epoch().await;
                return Ok(leader);
            }
            match tokio::time::timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                _ => {
                    let seconds = within.as_secs();
                    return Err(format!("node {to} did not take over within {seconds} s"));
                }
            }
        }
    }

    /// Prepares this node to stop, within a limited time. Acknowledged writes are committed, and a
    /// primary switches over if it has a standby.
    pub async fn step_down(self: &Arc<Self>, within: Duration) {
        durability::stop_early_replies(&self.engine);
        let _ = tokio::time::timeout(LINGER_MAX, self.linger()).await;

        if self.leads()
            && let Some(to) = self.successor()
        {
            match self.hand_over(to, within).await {
                Ok(to) => tracing::info!(to, "switched over before shutdown"),
                Err(why) => tracing::warn!(to, "switchover before shutdown failed: {why}"),
            }
        }

        if tokio::time::timeout(SETTLE_MAX, self.commit_acknowledged()).await != Ok(true) {
            tracing::warn!(
                "cannot commit before shutdown; the last asynchronous writes may be lost"
            );
        }
    }

    /// Waits while another primary may have acknowledged writes to commit. If the whole service is
    /// stopping, it needs this standby for them.
    async fn linger(&self) {
        while !self.leads() && durability::is_window_open(&*self.engine.locked().await) {
            tokio::time::sleep(LINGER_POLL_INTERVAL).await;
        }
    }

    /// Commits the writes that this node acknowledged early. Returns false if they were undone.
    async fn commit_acknowledged(&self) -> bool {
        if !self.engine.leading() {
            return true;
        }
        self.engine.end_script();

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
