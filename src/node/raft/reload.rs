//! `DEBUG RELOAD`: drops the data in memory and loads it again from the store and the log.
//!
//! Sessions are paused from before the data is dropped until the node serves again. A leader first
//! commits what it has executed, then closes its epoch and opens a new one. No acknowledged write
//! is lost, and only writes that did not commit in time have an unknown outcome.

use std::sync::Arc;
use std::time::Duration;

use pontoon_engine::durability;

use super::group::Group;

/// How long executed writes may take to commit before their outcome is reported as unknown.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum time that client sessions stay paused after a reload while the leader opens a new
/// epoch.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

impl Group {
    /// Starts a reload in the background. May be called with the engine's lock held. No command
    /// runs and no reply is sent until the data is loaded again. If the reload fails, the node
    /// stops.
    pub fn start_reload(self: &Arc<Self>) {
        if self.engine.pause.begin() {
            let group = self.clone();
            self.runtime.spawn(async move {
                match group.reload_now().await {
                    Ok(()) => group.engine.pause.end(),
                    Err(e) => {
                        tracing::error!("cannot reload the data: {e:#}");
                        let _ = group.raft.shutdown().await;
                    }
                }
            });
        }
    }

    async fn reload_now(&self) -> anyhow::Result<()> {
        self.wait_for_commits().await;
        let _suspension = self.direct.suspend().await;
        let log = self.log.clone();
        self.raft
            .with_state_machine(|sm| Box::pin(async move { sm.reload_data(&log).await }))
            .await??;

        // A leader opens no epoch while it has no data, so it must open one now.
        if self.is_leader() {
            self.reopen.notify_one();
            let mut roles = self.roles();
            let serves = async {
                while !self.engine.leading() && self.is_leader() {
                    roles.changed(REOPEN_TIMEOUT).await;
                }
            };
            let _ = tokio::time::timeout(REOPEN_TIMEOUT, serves).await;
        }
        Ok(())
    }

    /// Waits up to [`COMMIT_TIMEOUT`] for all executed writes to commit, and returns whether they
    /// did. Client sessions must be paused.
    pub(super) async fn wait_for_commits(&self) -> bool {
        let settled = async {
            loop {
                let last = {
                    let mut core = self.engine.locked().await;
                    durability::close_window(&mut core);
                    let batch = core.last_uncommitted_batch().filter(|_| core.is_primary());
                    batch.map(|batch| (core.era(), batch))
                };

                let Some((era, batch)) = last else {
                    return true;
                };
                if !durability::committed(&self.engine, era, batch).await {
                    return false;
                }
            }
        };
        tokio::time::timeout(COMMIT_TIMEOUT, settled).await == Ok(true)
    }
}
