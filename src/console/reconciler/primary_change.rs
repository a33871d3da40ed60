//! Tells a switchover, which is planned, from a failover.
//!
//! Invariant: the stored kind of a local service's change of primary is `failover` in both cases,
//! as API clients expect. The field `event` records the difference.

use std::time::{Duration, Instant};

use pontoon_admin_client::{Topology, grpc};
use pontoon_control::events::{Details, FAILOVER, Outage, SWITCHOVER};
use pontoon_proto::{ChangeReply, NodeRequest};

use super::answer;
use super::reasons::{STEPPED_DOWN, why_succeeded};
use crate::Console;
use crate::events::Report;
use crate::provider::Deployment;

/// How long after a request a change of primary is attributed to it.
const SWITCHOVER_WINDOW: Duration = Duration::from_secs(10);

/// The event that node `new` has succeeded node `old`. Only a failover reports the `outage`.
pub fn describe(
    old: u64,
    new: u64,
    was_requested: bool,
    outage: Outage,
    place: Option<&Deployment>,
    view: &Topology,
) -> Report {
    let why = why_succeeded(old, place, view);
    let term = |id: u64| Some(view.nodes.get(&id)?.status.as_ref()?.term);
    // `pontoon admin switchover` bypasses the console. A primary that hangs or is cut off from its
    // peers can look healthy too, but it has not heard of the election.
    if was_requested || why == STEPPED_DOWN && term(old) >= term(new) {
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
    Report::new(text, Details::of(FAILOVER).with_outage(outage))
}

impl Console {
    /// Asks a service's `primary` to switch over to node `to`.
    pub(crate) async fn switch_over(
        &self,
        id: &str,
        primary: &mut grpc::Client,
        to: u64,
    ) -> Result<tonic::Response<ChangeReply>, tonic::Status> {
        // The reconciler may observe the new primary before the reply arrives.
        let requests = &self.board.switchovers;
        let earlier = requests.lock().insert(id.into(), Instant::now());
        let done = answer(primary.transfer(NodeRequest { id: to })).await;
        // A refused request must not cancel an earlier one that is still in progress.
        if done.is_err() && earlier.is_none_or(|at| at.elapsed() >= SWITCHOVER_WINDOW) {
            requests.lock().remove(id);
        }
        done
    }

    /// Whether the change of primary that was just observed had been requested.
    pub(super) fn take_switchover(&self, id: &str) -> bool {
        let requested = self.board.switchovers.lock().remove(id);
        requested.is_some_and(|at| at.elapsed() < SWITCHOVER_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::events::Cause;

    use super::*;
    use crate::reconciler::reasons::tests::{deployment, observed};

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
            let Report { text, details } =
                describe(1, 2, was_requested, outage, Some(&deployment()), &view);
            assert_eq!(details.event, expected);
            assert_eq!(details.outage.is_some(), expected == FAILOVER);
            assert_eq!(text.contains("healthy"), expected == SWITCHOVER, "{text}");
        }
    }
}
