//! Reports a cluster time that disagrees with the clocks of the nodes' machines.

use pontoon_admin_client::resp_client::info;
use pontoon_control::clock::ClockStatus;

use crate::observe::CONNECT_TIMEOUT;
use crate::reconcile::Pass;

/// The text has no amount, because every change of it would cause another event.
const WRONG_TIME: &str = "cluster time disagrees with a majority of the nodes' clocks; if they are \
                          right, run `pontoon admin correct-clock`";

impl Pass<'_> {
    /// Asks the primary about its clocks. If that times out, the next pass tries again.
    pub(crate) async fn check_cluster_time(&mut self) {
        let ask = async {
            let mut session = self.session().await.ok()?;
            ClockStatus::from_info(&info(&mut session, "pontoon").await?)
        };
        let status = tokio::time::timeout(CONNECT_TIMEOUT, ask).await;
        if status.ok().flatten().is_some_and(|s| s.needs_correction()) {
            self.problems.push(WRONG_TIME.into());
        }
    }
}
