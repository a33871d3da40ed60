//! Tells a switchover, which is planned, from a failover.
//!
//! Invariant: the stored kind of a local service's change of primary is `failover` in both cases,
//! as API clients expect. The event's text records the difference.

use std::time::{Duration, Instant};

use pontoon_admin_client::{Topology, grpc};
use pontoon_proto::{ChangeReply, NodeRequest};

use super::answer;
use super::reasons::{STEPPED_DOWN, why_succeeded};
use crate::Console;
use crate::provider::Deployment;

/// How long after a request a change of primary is attributed to it.
const SWITCHOVER_WINDOW: Duration = Duration::from_secs(10);
/// Marks the event of a local service's switchover.
const IN_A_SWITCHOVER: &str = "promoted to primary in a switchover";

/// How a service got another primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrimaryChange {
    Failover,
    Switchover,
}

impl PrimaryChange {
    /// The change that an event reports. A request for a switchover is not a change.
    pub fn of(kind: &str, by: &str, text: &str) -> Option<PrimaryChange> {
        match kind {
            "failover" if text.contains(IN_A_SWITCHOVER) => Some(PrimaryChange::Switchover),
            "failover" => Some(PrimaryChange::Failover),
            // The Kubernetes operator's Switchover event.
            "hand-over" if by.is_empty() && text.starts_with("switchover from") => {
                Some(PrimaryChange::Switchover)
            }
            _ => None,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            PrimaryChange::Failover => "failover",
            PrimaryChange::Switchover => "switchover",
        }
    }
}

/// The text of the event that node `new` has succeeded node `old`.
pub fn describe(
    old: u64,
    new: u64,
    was_requested: bool,
    place: Option<&Deployment>,
    view: &Topology,
) -> String {
    let why = why_succeeded(old, place, view);
    let term = |id: u64| Some(view.nodes.get(&id)?.status.as_ref()?.term);
    // `pontoon admin switchover` bypasses the console. A primary that hangs or is cut off from its
    // peers can look healthy too, but it has not heard of the election.
    if was_requested || why == STEPPED_DOWN && term(old) >= term(new) {
        return format!("node {new} was {IN_A_SWITCHOVER}: node {old} {STEPPED_DOWN}");
    }
    let why = match why {
        STEPPED_DOWN => "is unreachable for the other nodes",
        why => why,
    };
    format!("node {new} was promoted to primary: node {old} {why}")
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
    use super::PrimaryChange::{Failover, Switchover};
    use super::*;
    use crate::reconciler::reasons::tests::{deployment, observed};

    #[test]
    fn a_switchover_was_requested_or_the_old_primary_took_part_in_it() {
        for (was_requested, uptime_s, term, expected) in [
            (true, 1, 4, Switchover),
            (false, 3600, 5, Switchover),
            (false, 3600, 4, Failover),
            (false, 1, 5, Failover),
        ] {
            let mut view = Topology::default();
            view.nodes.insert(1, observed(uptime_s, term));
            view.nodes.insert(2, observed(3600, 5));
            let text = describe(1, 2, was_requested, Some(&deployment()), &view);
            assert_eq!(PrimaryChange::of("failover", "", &text), Some(expected));
            assert_eq!(text.contains("healthy"), expected == Switchover, "{text}");
        }
    }

    #[test]
    fn a_request_is_not_a_change() {
        let of = |by, text| PrimaryChange::of("hand-over", by, text);
        assert_eq!(of("", "switchover from node 1 to node 2"), Some(Switchover));
        assert_eq!(of("ada", "switchover from node 1 to node 2"), None);
        assert_eq!(of("", "requested a switchover so that"), None);
    }
}
