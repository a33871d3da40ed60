//! Fetches the cluster time for a new leader that has not recently received it from a previous
//! leader. The new leader queries the other voters before it starts executing commands.
//!
//! Invariant: a single node's wall clock is trusted only if that node is the only voter.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use pontoon_engine::clock::{ClockAnchor, middle};

use super::extent::fetch_extent;
use super::group::Group;
use super::types::StoredMembership;

/// How long to wait for the remaining voters if one has answered without knowing the cluster time.
const REMAINING_VOTERS_TIMEOUT: Duration = Duration::from_millis(200);

impl Group {
    /// Whether this node has observed a leader's timestamps for long enough, and recently enough,
    /// to know the cluster time.
    pub(super) fn knows_cluster_time(&self) -> bool {
        let known = self.engine.course.lock().known(self.clock.boottime_us());
        known || pontoon_common::fault_injection::is("time-by-own-clock")
    }

    /// Asks the other voters for the cluster time, and adopts the first one reported. If no voter
    /// knows it, as after a restart of all nodes, the median of their wall clocks is used. If there
    /// are other voters but none answers, nothing changes: no write could commit then anyway.
    pub(super) async fn fetch_cluster_time(&self, membership: &StoredMembership) {
        let own_ms = self.clock.wall_ms();
        let voters: Vec<_> = membership.voter_ids().collect();
        let others = membership.membership().nodes();
        let mut requests: FuturesUnordered<_> = others
            .filter(|(id, _)| **id != self.id && voters.contains(id))
            .map(|(id, node)| fetch_extent(&self.peers, *id, &node.peer_addr))
            .collect();
        let alone = requests.is_empty();

        let mut wall_clocks = vec![own_ms];
        let mut known = None;
        let deadline = tokio::time::sleep(REMAINING_VOTERS_TIMEOUT);
        tokio::pin!(deadline);
        while known.is_none() {
            let answer = tokio::select! {
                answer = requests.next() => answer,
                () = &mut deadline, if wall_clocks.len() > 1 => None,
            };
            match answer {
                Some(Some(reply)) if reply.service_ms > 0 => known = Some(reply.service_ms),
                // Older builds do not report their wall clock, so use this node's in its place.
                Some(Some(reply)) if reply.wall_ms == 0 => wall_clocks.push(own_ms),
                Some(Some(reply)) => wall_clocks.push(reply.wall_ms),
                Some(None) => {}
                None => break,
            }
        }

        if known.is_none() && wall_clocks.len() == 1 && !alone {
            return;
        }

        let boot_us = self.clock.boottime_us();
        let mut anchor = self.engine.course.lock();
        let time_ms = known.unwrap_or_else(|| {
            // This node's last reading of the cluster time, however old, still constrains the
            // result.
            anchor.resume_ms(0, middle(wall_clocks) * 1000, boot_us)
        });
        *anchor = ClockAnchor::told(time_ms, boot_us);
        tracing::info!(time_ms, asked = known.is_some(), "cluster time initialized");
    }
}
