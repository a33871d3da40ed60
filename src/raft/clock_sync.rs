//! Fetches the cluster time for a new leader that has not recently heard it from another leader.
//! The node queries the other voters before it opens its epoch.
//!
//! Invariant: a single node's wall clock is trusted only if that node is the only voter.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use pontoon_engine::clock::{ClockAnchor, middle};

use super::group::Group;
use super::types::StoredMembership;
use super::witness::extent;

/// How long the other voters may take once one of them has answered and does not know either.
const REMAINING_VOTERS_TIMEOUT: Duration = Duration::from_millis(200);

impl Group {
    /// Whether this node knows where service time is.
    pub(super) fn knows_time(&self) -> bool {
        let known = self.engine.course.lock().known(self.clock.boottime_us());
        known || pontoon_common::fault_injection::is("time-by-own-clock")
    }

    /// Takes service time from the first voter that knows it. Where none does, all were begun at once, and wall clocks are all
    /// there is: the middle one counts. Nothing is learnt where no other voter answers: without one no epoch opens either.
    pub(super) async fn learn_time(&self, membership: &StoredMembership) {
        let own_ms = self.clock.wall_ms();
        let voters: Vec<_> = membership.voter_ids().collect();
        let others = membership.membership().nodes();
        let mut asked: FuturesUnordered<_> = others
            .filter(|(id, _)| **id != self.id && voters.contains(id))
            .map(|(id, node)| extent(&self.peers, *id, &node.peer_addr))
            .collect();
        let alone = asked.is_empty();
        let mut walls = vec![own_ms];
        let mut known = None;
        let late = tokio::time::sleep(REMAINING_VOTERS_TIMEOUT);
        tokio::pin!(late);
        while known.is_none() {
            let answer = tokio::select! {
                answer = asked.next() => answer,
                () = &mut late, if walls.len() > 1 => None,
            };
            match answer {
                Some(Some(reply)) if reply.service_ms > 0 => known = Some(reply.service_ms),
                // An earlier build does not tell its clock: it stands for this node's.
                Some(Some(reply)) if reply.wall_ms == 0 => walls.push(own_ms),
                Some(Some(reply)) => walls.push(reply.wall_ms),
                Some(None) => {}
                None => break,
            }
        }
        if known.is_none() && walls.len() == 1 && !alone {
            return;
        }
        let boot_us = self.clock.boottime_us();
        let mut course = self.engine.course.lock();
        let time_ms = known.unwrap_or_else(|| {
            // What this node saw long ago still bounds it.
            course.resume_ms(0, middle(walls) * 1000, boot_us)
        });
        *course = ClockAnchor::told(time_ms, boot_us);
        tracing::info!(time_ms, asked = known.is_some(), "cluster time initialized");
    }
}
