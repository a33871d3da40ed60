//! Notifications of changes to Raft's leader, this node's role and the membership.
//!
//! openraft's server metrics also hold the time of the leader's last message, so on a follower they
//! change with every batch. A task that waits for a change must use [`Group::role_metrics`].
//!
//! Invariant: those metrics follow openraft's in everything but that time, one task later.

use std::time::Duration;

use openraft::alias::{WatchReceiverOf, WatchSenderOf};
use openraft::metrics::RaftServerMetrics;
use openraft::rt::{WatchReceiver as _, WatchSender as _};
use openraft::type_config::TypeConfigExt as _;
use tokio::sync::watch;

use super::Group;
use crate::types::Config;

/// A channel with the leader, this node's role and the membership. It closes when Raft stops.
pub(crate) type RoleMetrics = WatchReceiverOf<Config, RaftServerMetrics<Config>>;

/// Returns a channel that follows `source`, except for the time of the leader's last message.
pub(super) fn without_contact_time(source: RoleMetrics) -> RoleMetrics {
    let (sender, receiver) = Config::watch_channel(stable_part(&source));
    tokio::spawn(relay(source, sender));
    receiver
}

fn stable_part(source: &RoleMetrics) -> RaftServerMetrics<Config> {
    let mut metrics = source.borrow_watched().clone();
    metrics.last_leader_contact = None;
    metrics
}

async fn relay(mut source: RoleMetrics, sender: WatchSenderOf<Config, RaftServerMetrics<Config>>) {
    while source.changed().await.is_ok() {
        let new = stable_part(&source);
        sender.send_if_modified(|old| std::mem::replace(old, new) != *old);
    }
}

/// Watches for this node gaining or losing leadership, both in Raft and in the engine. The engine
/// follows Raft's changes within milliseconds.
pub(crate) struct RoleWatch {
    raft: RoleMetrics,
    engine: watch::Receiver<bool>,
}

impl RoleWatch {
    /// Waits until the role may have changed, but at most for `timeout`.
    pub(crate) async fn changed(&mut self, timeout: Duration) {
        tokio::select! {
            Ok(()) = self.raft.changed() => {}
            Ok(()) = self.engine.changed() => {}
            () = tokio::time::sleep(timeout) => {}
        }
    }
}

impl Group {
    pub fn role_metrics(&self) -> RoleMetrics {
        self.role_metrics.clone()
    }

    /// Returns a watcher that wakes when this node may have gained or lost leadership.
    pub(crate) fn roles(&self) -> RoleWatch {
        RoleWatch {
            raft: self.role_metrics(),
            engine: self.engine.watch_role(),
        }
    }
}
