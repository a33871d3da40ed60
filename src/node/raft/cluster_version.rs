//! The cluster version, which is the log format version in use. The leader raises it once every
//! member reports that it supports a newer one.
//!
//! A leader polls the members when it takes over and then every two seconds. The first leader of a
//! new or restored service polls them before it opens its epoch, and raises the version with the
//! epoch's first mutation, so that no client sees the old version.
//!
//! Invariants:
//!
//! - The version is not raised while any member is unreachable, nor beyond what a standby region
//!   supports. A standby region takes the version of its source.
//! - No node is added between polling the members and raising the version.
//! - Version 1 is implicit and is never written to the log, so releases that predate versioning
//!   never receive a version entry.

use std::sync::Arc;

use futures_util::future::join_all;
use openraft::rt::WatchReceiver as _;
use tokio::sync::OwnedMutexGuard;

use pontoon_engine::{EngineState, region};
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::region::Pairing;
use pontoon_keyspace::system::Table;
use pontoon_proto::ExtentReply;

use super::extent::fetch_extent;
use super::group::{Group, PURGE_INTERVAL};
use super::types::NodeId;

/// Why a node may not join at the cluster version in use.
#[derive(Debug, thiserror::Error)]
pub(super) enum MemberVersionError {
    #[error("node {0} is loading its data and does not know the cluster version yet; try again")]
    Loading(NodeId),
    #[error(
        "node {id} supports cluster version {supported}, but the cluster uses version {needed}; \
         start it with the same release as the other nodes"
    )]
    TooOld {
        id: NodeId,
        supported: u32,
        needed: u32,
    },
}

/// The newest version that a node supports: 1 if it predates versioning, and 0 if it did not reply.
fn supported_version(reply: Option<ExtentReply>) -> u32 {
    reply.map_or(0, |reply| reply.vocabulary.max(1))
}

/// The newest cluster version that each member supports. Holds a lock that prevents nodes from
/// being added until this value is dropped.
pub(super) struct VersionPoll {
    pub known: Vec<(NodeId, u32)>,
    _joining: OwnedMutexGuard<()>,
}

/// Whether this build supports a newer version than the one in use.
pub(super) fn can_raise_version(core: &EngineState) -> bool {
    core.ks.system.cluster_version() < highest_allowed(core)
}

/// The newest version that this build supports, and that the other region allows.
fn highest_allowed(core: &EngineState) -> u32 {
    let in_pair = match Pairing::of(&core.ks.system) {
        _ if region::is_standby(core) => 0,
        Some(pairing) => pairing.standby_version,
        None => u32::MAX,
    };
    in_pair.min(version::supported())
}

/// Raises the cluster version to the newest that all members in `core.settings.known` support. That
/// list must be empty, or come from a [`VersionPoll`] that has not been dropped.
pub(super) fn raise(core: &mut EngineState) {
    let common = core
        .settings
        .known
        .iter()
        .map(|(_, supported)| *supported)
        .min();
    let common = common.unwrap_or(0).min(highest_allowed(core));
    if common <= core.ks.system.cluster_version() {
        return;
    }

    let raised = core.ctx(0).mutate(Mutation::SystemPut {
        table: Table::ClusterVersion as u8,
        name: version::NAME,
        value: version::entry(common).as_bytes(),
    });
    match raised {
        Ok(()) => tracing::info!(version = common, "cluster version raised"),
        Err(why) => tracing::warn!("cannot raise the cluster version: {}", why.as_str()),
    }
}

impl Group {
    /// Raises the cluster version whenever this node is the leader and all members allow it.
    pub(super) async fn maintain_cluster_version(self: Arc<Self>) {
        let mut interval = tokio::time::interval(PURGE_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut role = self.engine.watch_role();

        loop {
            tokio::select! {
                _ = interval.tick() => {}
                Ok(()) = role.changed() => {}
            }
            if self.engine.leading() && !self.engine.pause.active() {
                self.try_raise_version().await;
            }
        }
    }

    async fn try_raise_version(&self) {
        let era = self.engine.era();
        if !can_raise_version(&*self.engine.locked().await) {
            return;
        }

        let poll = self.poll_versions().await;
        let mut core = self.engine.locked().await;
        // Discard the poll if this node's epoch ended meanwhile: another leader may have added a
        // member.
        if self.engine.era() != era || !core.is_serving() {
            return;
        }

        core.settings.known.clone_from(&poll.known);
        if !self.engine.pause.active() {
            raise(&mut core);
        }
    }

    /// Asks every member, including learners and witnesses, which version it supports.
    pub(super) async fn poll_versions(&self) -> VersionPoll {
        let joining = self.joining.clone().lock_owned().await;
        let members: Vec<_> = {
            let metrics = self.raft.metrics();
            let m = metrics.borrow_watched();
            let nodes = m.membership_config.membership().nodes();
            nodes.map(|(id, n)| (*id, n.peer_addr.clone())).collect()
        };

        let requests = members.iter().map(|(id, addr)| async move {
            let reply = if *id == self.id {
                Some(self.extent(*id))
            } else {
                fetch_extent(&self.peers, *id, addr).await
            };
            (*id, supported_version(reply))
        });
        VersionPoll {
            known: join_all(requests).await,
            _joining: joining,
        }
    }

    /// Checks that a node which is to be added or promoted supports the version in use.
    ///
    /// A node may be added before it is started. If it then turns out to be too old, it stops at
    /// the entry that raised the version, and is never promoted.
    ///
    /// # Errors
    /// Fails if node `id` reports support only for an older cluster version, or if this node is
    /// still loading its data and does not know the version in use.
    pub(super) async fn check_member_version(
        &self,
        id: NodeId,
        reply: Option<ExtentReply>,
    ) -> Result<(), MemberVersionError> {
        if self.engine.loading() && !self.is_witness() {
            return Err(MemberVersionError::Loading(self.id));
        }

        let needed = self.engine.locked().await.ks.system.cluster_version();
        match supported_version(reply) {
            supported if reply.is_some() && supported < needed => Err(MemberVersionError::TooOld {
                id,
                supported,
                needed,
            }),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_engine::Engine;
    use pontoon_keyspace::region::{Following, NAME, Stage};
    use pontoon_keyspace::{Effects, Keyspace};

    use super::*;

    #[test]
    fn the_version_waits_for_the_other_region() {
        let engine = Engine::new(Keyspace::new(1, Default::default()), Default::default());
        let mut core = engine.lock();
        core.ks.set_cluster_version(version::supported() - 1);
        assert!(can_raise_version(&core));

        let mut can_raise_with = |table: Table, value: Vec<u8>| {
            let put = Mutation::SystemPut {
                table: table as u8,
                name: NAME,
                value: &value,
            };
            core.ks.mutate(&put, &mut Effects::default()).unwrap();
            can_raise_version(&core)
        };
        let pairing = |standby_version| Pairing {
            standby_version,
            ..Pairing::default()
        };

        let older = pairing(version::supported() - 1);
        assert!(!can_raise_with(Table::Pairing, older.encode()));
        let upgraded = pairing(version::supported());
        assert!(can_raise_with(Table::Pairing, upgraded.encode()));
        let following = Following::at_stage(Stage::Follows);
        assert!(!can_raise_with(Table::Following, following.encode()));
    }
}
