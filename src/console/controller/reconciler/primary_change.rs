//! Raises an event for each change of primary, and classifies it as a switchover (planned) or a
//! failover (unplanned).
//!
//! Invariant: for a service outside Kubernetes, the event's `kind` is `failover` in both cases,
//! because API clients expect that. Its `event` field distinguishes the two.

use std::time::Instant;

use pontoon_admin_client::Topology;
use pontoon_console_provisioning::provider::Deployment;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::Report;
use pontoon_control::durability::AsyncLoss;
use pontoon_control::events::{Cause, Details, FAILOVER, Outage, PROBLEM, SWITCHOVER};
use pontoon_control::planner::ServiceStatus;

use super::Reconciler;
use super::reasons::{STEPPED_DOWN, failover_reason};
use super::restore_backoff::RestoreBackoff;

/// Builds the event for a change of primary from node `old` to node `new`, as a switchover or a
/// failover. Only a failover event includes the `outage`.
fn describe(
    old: u64,
    new: u64,
    was_requested: bool,
    outage: Outage,
    loss: Option<AsyncLoss>,
    deployment: Option<&Deployment>,
    view: &Topology,
) -> Report {
    let why = failover_reason(old, deployment, view);
    let term = |id: u64| Some(view.nodes.get(&id)?.status.as_ref()?.term);
    // A switchover by `pontoon admin switchover` bypasses the console, so it is recognized by a
    // healthy old primary that knows the new term. A primary that hangs or is cut off from its
    // peers can look healthy too, but is still in its old term.
    let looks_planned = was_requested || why == STEPPED_DOWN && term(old) >= term(new);
    // A switchover loses no writes, so lost asynchronous writes prove that this was a failover.
    if looks_planned && loss.is_none() {
        let text = format!(
            "node {new} was promoted to primary in a switchover: node {old} {STEPPED_DOWN}"
        );
        return Report::new(text, Details::of(SWITCHOVER));
    }

    let why = match why {
        STEPPED_DOWN => "is unreachable for the other nodes",
        why => why,
    };
    let text = format!("node {new} was promoted to primary: node {old} {why}");
    let (text, details) = match loss {
        Some(loss) => (format!("{text}; {loss}"), Details::of_async_loss(FAILOVER)),
        None => (text, Details::of(FAILOVER)),
    };
    Report::new(text, details.with_outage(outage))
}

impl Reconciler {
    /// Records the first primary since the service was started, and each change of primary.
    pub(super) async fn note_primary(
        &mut self,
        deployment: Option<&Deployment>,
        observed: &ServiceStatus,
        view: &Topology,
    ) {
        let Some(new) = observed.primary else { return };
        let node = view.nodes.get(&new);

        match self.primary {
            None => {
                // After a restore, report the keys that expired between the restore point and now.
                let status = node.and_then(|node| node.status.as_ref());
                let expired = match status.map_or(0, |status| status.expired_before) {
                    0 => String::new(),
                    n => format!("; {n} keys had already expired"),
                };
                self.note("serving", format!("node {new} is the primary{expired}"));
            }
            Some(old) if old != new => self.note_change(old, new, deployment, view).await,
            Some(_) => {}
        }

        let heard = node.and_then(|node| node.heard);
        self.primary_heard = heard.unwrap_or_else(Instant::now);
        self.primary = Some(new);
        self.served = true;
        self.restore_backoff = RestoreBackoff::default();
    }

    async fn note_change(
        &mut self,
        old: u64,
        new: u64,
        deployment: Option<&Deployment>,
        view: &Topology,
    ) {
        let id = self.service.id.clone();
        let was_requested = self.context.services.status_cache.take_switchover(&id);
        let unix_ms = |at: Instant| now_ms() - at.elapsed().as_millis() as i64;
        let promoted_ms = view.primary.map_or_else(now_ms, |(_, at)| unix_ms(at));
        let outage = Outage::since(unix_ms(self.primary_heard), Cause::Failover).until(promoted_ms);

        // Build the event before querying the new primary. `view` is a snapshot, and after a slow
        // query its statuses would be old enough for the old primary to look unreachable.
        let mut report = describe(old, new, was_requested, outage, None, deployment, view);
        if let Some(deployment) = deployment {
            self.context
                .services
                .durabilities
                .refresh_at(&id, deployment, new)
                .await;
        }
        if let Some(loss) = self.take_loss(new, view) {
            report = describe(
                old,
                new,
                was_requested,
                outage,
                Some(loss),
                deployment,
                view,
            );
        }
        self.context.events.note_report(&id, FAILOVER, report);
    }

    /// Reports asynchronous writes that were lost without a failover, as after the crash of a
    /// service's only node.
    pub(super) fn note_loss(&mut self, primary: u64, view: &Topology) {
        if let Some(loss) = self.take_loss(primary, view) {
            let report = Report::new(loss.event_text(), Details::of_async_loss(PROBLEM));
            self.context
                .events
                .note_report(&self.service.id, PROBLEM, report);
        }
    }

    fn take_loss(&mut self, primary: u64, view: &Topology) -> Option<AsyncLoss> {
        let status = view.nodes.get(&primary)?.status.as_ref()?;
        let taken = self
            .context
            .services
            .durabilities
            .take_loss(&self.service.id, status);
        let loss = taken.as_ref().ok().copied().flatten();

        let result = taken.map(drop).map_err(Error::from);
        self.debug_once("cannot track losses of asynchronous writes", result);
        loss
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::events::Reason;

    use super::*;
    use crate::reconciler::testing::{deployment, observed};

    #[test]
    fn a_switchover_was_requested_or_the_old_primary_took_part_in_it() {
        for (was_requested, uptime_s, term, expected) in [
            (true, 1, 4, SWITCHOVER),
            (false, 3600, 5, SWITCHOVER),
            (false, 3600, 4, FAILOVER),
            (false, 1, 5, FAILOVER),
        ] {
            let mut view = Topology::default();
            view.nodes.insert(1, observed(uptime_s, term));
            view.nodes.insert(2, observed(3600, 5));
            let outage = Outage::since(1, Cause::Failover).until(2);
            let Report { text, details } = describe(
                1,
                2,
                was_requested,
                outage,
                None,
                Some(&deployment()),
                &view,
            );
            assert_eq!(details.event, expected);
            assert_eq!(details.outage.is_some(), expected == FAILOVER);
            assert_eq!(text.contains("healthy"), expected == SWITCHOVER, "{text}");

            let loss = Some(AsyncLoss::default());
            let lossy = describe(1, 2, was_requested, outage, loss, None, &view);
            assert_eq!(lossy.details.event, FAILOVER);
            assert_eq!(lossy.details.reason, Some(Reason::AsyncLoss));
        }
    }
}
