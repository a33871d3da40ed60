//! Reads the primary's durability mode and lag, and reports lost asynchronous writes.
//!
//! Invariant: `State::reported_loss` records the last loss that was reported, so each loss causes
//! only one Kubernetes event.

use pontoon_admin_client::resp_client::info;
use pontoon_control::durability::{AsyncLoss, DurabilityStatus};
use pontoon_kube::names::{ASYNC_LOSS, reason};
use pontoon_kube::status::DurabilityReport;

use crate::context::now_s;
use crate::observe::CONNECT_TIMEOUT;
use crate::reconcile::Pass;

/// The reported lag is rounded up to a multiple of this, so that a steady load does not keep
/// changing the cache's status.
const LAG_STEP_MS: u64 = 10;

impl Pass<'_> {
    /// Reads the primary's durability status. If that times out, the next pass tries again.
    pub(crate) async fn observe_durability(&mut self) {
        let ask = async {
            let mut session = self.session().await.ok()?;
            DurabilityStatus::from_info(&info(&mut session, "persistence").await?)
        };
        let node_status = tokio::time::timeout(CONNECT_TIMEOUT, ask).await;
        self.observed.durability = node_status.ok().flatten();
    }

    pub(crate) fn durability_report(&self) -> Option<DurabilityReport> {
        let observed = self.observed.durability.as_ref()?;
        Some(DurabilityReport {
            mode: observed.mode.clone(),
            lag_ms: observed.lag_ms.next_multiple_of(LAG_STEP_MS),
            lag_limit_ms: observed.lag_limit_ms,
        })
    }

    /// Marks all losses of asynchronous writes up to now as reported. Called when a cluster gets
    /// its first primary, which would otherwise mistake the end of restored data for a crash.
    pub(crate) fn ignore_earlier_losses(&mut self) {
        self.state.reported_loss = AsyncLoss {
            term: self.endpoints.term,
            after_ms: (now_s() + 1).cast_unsigned() * 1000,
        };
    }

    /// Returns the primary's last loss of asynchronous writes, unless an event has reported it.
    pub(crate) fn new_loss(&self) -> Option<AsyncLoss> {
        let loss = self.observed.durability.as_ref()?.loss;
        loss.filter(|loss| self.state.has_served && *loss > self.state.reported_loss)
    }

    /// Marks a loss of asynchronous writes as reported, and emits a warning event for it.
    pub(crate) async fn report_loss(
        &mut self,
        loss: AsyncLoss,
        reason: &str,
        text: String,
    ) -> anyhow::Result<()> {
        self.state.reported_loss = loss;
        self.save().await?;
        self.ctx
            .warn_with_cause(self.cache, reason, ASYNC_LOSS, text)
            .await;
        Ok(())
    }

    /// Reports a loss of asynchronous writes that involved no failover, such as after the crash of
    /// a cache's only node.
    pub(crate) async fn note_loss(&mut self) -> anyhow::Result<()> {
        let Some(loss) = self.new_loss() else {
            return Ok(());
        };
        self.report_loss(loss, reason::PROBLEM, loss.event_text())
            .await
    }
}
