//! Election safety: a term has at most one leader, and no node holds a valid lease once another has
//! won a later term.

use std::collections::BTreeMap;

use openraft::ServerState;
use openraft::rt::WatchReceiver as _;

use super::RunningNode;
use crate::coverage::Coverage;
use crate::trace::Trace;

/// The leader of each term so far.
#[derive(Default)]
pub(super) struct Election {
    leaders: BTreeMap<u64, u64>,
    /// The first lease that outlasted an election. It is reported only at the end of a run, so that
    /// the clients can still show a stale read.
    pub outlasting_lease: Option<String>,
}

impl Election {
    /// The newest term that has had a leader, if that leader is node `id`.
    pub(super) fn current_term_of(&self, id: u64) -> Option<u64> {
        let (term, leader) = self.leaders.last_key_value()?;
        (*leader == id).then_some(*term)
    }

    pub(super) fn check(
        &mut self,
        nodes: &[RunningNode],
        coverage: &mut Coverage,
        trace: &Trace,
        violations: &mut Vec<String>,
    ) {
        for node in nodes {
            let metrics = node.handles.group.raft.server_metrics();
            let (is_leader, term) = {
                let m = metrics.borrow_watched();
                (m.state == ServerState::Leader, m.vote.leader_id.term)
            };
            if !is_leader {
                continue;
            }

            match self.leaders.get(&term) {
                None => {
                    // Neither the first election nor a re-election counts as a change of leader.
                    let before = self.leaders.last_key_value().map(|(_, leader)| *leader);
                    coverage.leaders += u64::from(before.is_some_and(|b| b != node.id));
                    self.leaders.insert(term, node.id);
                    coverage.witness += u64::from(node.witness);
                    trace.record(|| format!("node {} leads in term {term}", node.id));
                }
                Some(other) if *other != node.id => violations.push(format!(
                    "election safety: nodes {other} and {} lead in term {term}",
                    node.id
                )),
                Some(_) => {}
            }
        }
        self.check_leases(nodes);
    }

    fn check_leases(&mut self, nodes: &[RunningNode]) {
        let Some((newest_term, leader)) = self.leaders.last_key_value() else {
            return;
        };
        let is_stale = |n: &&RunningNode| n.id != *leader && n.handles.server.engine.lease_valid();
        if let Some(node) = nodes.iter().find(is_stale) {
            self.outlasting_lease.get_or_insert_with(|| {
                format!(
                    "lease: node {} holds a lease after node {leader} has won term {newest_term}",
                    node.id
                )
            });
        }
    }
}
