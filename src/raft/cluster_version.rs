//! The cluster version, which is the log format version in use. The leader raises it once every
//! member reports that it supports a newer one.
//!
//! Invariants: an unreachable member counts as supporting no version, and no node joins between the
//! poll and the change. Version 1 has no log entry, so releases that predate versioning never see
//! one.

use std::sync::Arc;

use futures_util::future::join_all;
use openraft::rt::WatchReceiver as _;

use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::Table;
use pontoon_proto::ExtentReply;

use super::group::{Group, PURGE_EVERY};
use super::types::NodeId;
use super::witness::extent;

/// What a node says that it knows. Builds that say nothing know version 1.
fn knows(held: Option<ExtentReply>) -> u32 {
    held.map_or(0, |held| held.vocabulary.max(1))
}

impl Group {
    /// While this node leads: raises the version in force where it can.
    pub(super) async fn keep_vocabulary(self: Arc<Self>) {
        let mut every = tokio::time::interval(PURGE_EVERY);
        every.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            every.tick().await;
            if self.engine.leading() && !self.engine.pause.active() {
                self.raise_vocabulary().await;
            }
        }
    }

    async fn raise_vocabulary(&self) {
        let _joining = self.joining.lock().await;
        if self.engine.locked().await.ks.system.vocabulary() >= version::known() {
            return;
        }
        let members: Vec<_> = {
            let metrics = self.raft.metrics();
            let m = metrics.borrow_watched();
            let nodes = m.membership_config.membership().nodes();
            nodes.map(|(id, n)| (*id, n.peer_addr.clone())).collect()
        };
        let asked = members.iter().map(|(id, addr)| async move {
            let held = if *id == self.id {
                Some(self.extent(*id))
            } else {
                extent(&self.peers, *id, addr).await
            };
            (*id, knows(held))
        });
        let known = join_all(asked).await;
        let all = known.iter().map(|(_, knows)| *knows).min().unwrap_or(0);
        let all = all.min(version::known());
        let mut core = self.engine.locked().await;
        core.settings.known = known;
        if all <= core.ks.system.vocabulary() || self.engine.pause.active() {
            return;
        }
        let raised = core.ctx(0).apply(Mutation::SystemPut {
            table: Table::Vocabulary as u8,
            name: version::NAME,
            value: version::entry(all).as_bytes(),
        });
        match raised {
            Ok(()) => tracing::info!(version = all, "cluster version raised"),
            Err(why) => tracing::warn!("cannot raise the cluster version: {}", why.as_str()),
        }
    }

    /// Whether a node that is to join knows the version in force.
    ///
    /// # Errors
    /// What is wrong with it.
    pub(super) async fn knows_enough(
        &self,
        id: NodeId,
        held: Option<ExtentReply>,
    ) -> Result<(), String> {
        if self.engine.loading() && !self.is_witness() {
            return Err(format!(
                "node {} is loading its data and does not know the cluster version yet; try again",
                self.id
            ));
        }
        let needed = self.engine.locked().await.ks.system.vocabulary();
        // All builds know the first: such a node may as well begin later.
        match knows(held) {
            _ if needed <= 1 => Ok(()),
            0 => Err(format!(
                "node {id} is unreachable and must confirm that it supports cluster version \
                 {needed}; start it first"
            )),
            old if old < needed => Err(format!(
                "node {id} supports cluster version {old}, but the cluster uses version {needed}; \
                 start it with the same release as the other nodes"
            )),
            _ => Ok(()),
        }
    }
}
