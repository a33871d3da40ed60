//! `DEBUG RELOAD`: drops the data in memory and loads it again from the store and the log.
//!
//! Sessions are paused from before the data is dropped until the node serves again. A leader first
//! commits what it has executed, then closes its epoch and opens a new one. No acknowledged write
//! is lost, and only writes that did not commit in time have an unknown outcome.

use std::sync::Arc;
use std::time::Duration;

use pontoon_engine::durability;

use super::group::Group;

/// How long what was executed may take to commit before its outcome is said to be unknown.
pub(super) const SETTLE_MAX: Duration = Duration::from_secs(5);
/// How long the next epoch may take to open before sessions go on without it.
const REOPEN_MAX: Duration = Duration::from_secs(5);

impl Group {
    /// Begins to load the data again. May be called under the engine's lock: nothing is executed after it, no reply
    /// leaves, and both go on once the data is there.
    ///
    /// # Errors
    /// None at present; a node that cannot load its data stops.
    pub fn reload(self: &Arc<Self>) -> Result<(), String> {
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
        Ok(())
    }

    async fn reload_now(&self) -> anyhow::Result<()> {
        self.settle().await;
        let log = self.log.clone();
        self.raft
            .with_state_machine(|sm| Box::pin(async move { sm.reload(&log).await }))
            .await??;
        // It may have been elected meanwhile: without data it opened no epoch.
        if self.leads() {
            self.reopen.notify_one();
            let mut roles = self.roles();
            let serves = async {
                while !self.engine.leading() && self.leads() {
                    roles.changed(REOPEN_MAX).await;
                }
            };
            let _ = tokio::time::timeout(REOPEN_MAX, serves).await;
        }
        Ok(())
    }

    /// Waits a limited time until everything executed is committed, and returns whether it is.
    /// Sessions must be paused.
    pub(super) async fn settle(&self) -> bool {
        let settled = async {
            loop {
                let last = {
                    let mut core = self.engine.locked().await;
                    durability::close_window(&mut core);
                    let batch = core.unsettled().filter(|_| core.leading_role());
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
        tokio::time::timeout(SETTLE_MAX, settled).await == Ok(true)
    }
}
