//! Checks that a synchronous client or a subscriber never sees a write before it is committed, that
//! is, before its log entry is durable on the disks of a majority of the voters.
//!
//! Each written value contains a unique number, its mark, which identifies the write in replies and
//! log entries. A reply that arrives in one round of the simulation was sent in an earlier round,
//! so it is checked against the writes that were committed by the end of the previous round.

use std::collections::{BTreeMap, BTreeSet};

use openraft::rt::WatchReceiver as _;

use super::RunningNode;
use crate::node::Node;

/// Number of entries that are read again when the end of a node's log was truncated or overwritten.
const REREAD_ENTRIES: u64 = 64;
/// An uncommitted entry that is more than this many entries behind the commit index must have been
/// overwritten, so it is no longer tracked.
const TRACKED_ENTRIES: u64 = 500;

/// The voter sets of a membership: one, or two during a joint consensus.
type Voters = Vec<BTreeSet<u64>>;

/// Tracks which writes are committed and which are in log entries that may still commit. A write is
/// identified by its mark, the unique number in its value.
#[derive(Default)]
pub(super) struct Gate {
    pub committed: BTreeSet<u64>,
    /// The writes that a client may assume to be committed, by their marks. Each has a description
    /// of the first reply or message that revealed it.
    pub confirmed: BTreeMap<u64, &'static str>,
    /// The marks (write IDs) in every entry that was ever in a log, by the entry's index and term.
    pub entries: BTreeMap<(u64, u64), Vec<u64>>,
    /// The entries that are not committed yet.
    uncommitted: BTreeMap<(u64, u64), Vec<u64>>,
    /// The last index and term of each node's log when it was last read.
    log_ends: BTreeMap<u64, (u64, u64)>,
    /// The voter sets that any node had in the current round of the simulation and in the previous
    /// one. A leader uses the membership in its own log, so an entry counts as committed if it has
    /// a majority under any of these memberships.
    voters: [BTreeSet<Voters>; 2],
}

/// Formats a mark, the unique number that identifies a write, for embedding in the written value.
pub(crate) fn mark(number: u64) -> String {
    format!("<{number}>")
}

/// Extracts all marks, the write IDs of the form `<123>`, from a value or a log entry.
pub(crate) fn marks(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.split(|b| *b == b'<').skip(1).filter_map(|rest| {
        let end = rest.iter().take(20).position(|b| *b == b'>')?;
        std::str::from_utf8(&rest[..end]).ok()?.parse().ok()
    })
}

impl Gate {
    /// Checks that the writes that clients have just seen (`received_marks`) were already
    /// committed. Then updates the set of committed writes from the nodes' logs and disks.
    pub(super) fn check(
        &mut self,
        running: &[RunningNode],
        nodes: &[Node],
        received_marks: Vec<(u64, &'static str)>,
        violations: &mut Vec<String>,
    ) {
        for (mark, source) in received_marks {
            self.confirmed.entry(mark).or_insert(source);
            if self.committed.contains(&mark) {
                continue;
            }

            let has = |(log_id, marks): (&(u64, u64), &Vec<u64>)| {
                marks.contains(&mark).then_some(*log_id)
            };
            let log_id = self.uncommitted.iter().find_map(has);
            let durable_at: Vec<u64> =
                log_id.map_or_else(Vec::new, |p| holders(nodes, p).collect());
            violations.push(format!(
                "gate: a client was told of value {mark} by {source} before it was committed: (index, term) {log_id:?}, durable at \
                 nodes {durable_at:?}"
            ));
        }

        for node in running {
            self.read_new_entries(node);
        }
        // Within one round, a single node can commit an entry and then purge it, or crash.
        for (log_id, marks) in nodes.iter().flat_map(|node| node.disk.take_written()) {
            self.entries.entry(log_id).or_insert_with(|| marks.clone());
            self.uncommitted.entry(log_id).or_insert(marks);
        }

        let members = running.iter().map(|node| {
            let metrics = node.handles.group.raft.server_metrics();
            let m = metrics.borrow_watched();
            m.membership_config.membership().get_joint_config().clone()
        });
        let now: BTreeSet<Voters> = members.collect();
        if !now.is_empty() {
            self.voters.swap(0, 1);
            self.voters[0] = now;
        }

        let mut last = 0;
        let committed = &mut self.committed;
        let voters = &self.voters;
        self.uncommitted.retain(|log_id, marks| {
            let durable_at: BTreeSet<u64> = holders(nodes, *log_id).collect();
            let has_majority =
                |part: &BTreeSet<u64>| 2 * part.intersection(&durable_at).count() > part.len();
            let is_committed = voters
                .iter()
                .flatten()
                .any(|v| !v.is_empty() && v.iter().all(has_majority));
            if is_committed {
                committed.extend(marks.iter());
                last = last.max(log_id.0);
            }
            !is_committed
        });

        let old = (last.saturating_sub(TRACKED_ENTRIES), 0);
        self.uncommitted = self.uncommitted.split_off(&old);
    }

    /// Reads the entries that were appended to a node's log since the last call, and records which
    /// writes they contain.
    fn read_new_entries(&mut self, node: &RunningNode) {
        let log = &node.handles.group.log;
        let Some(last) = log.last() else {
            return;
        };
        let before = self.log_ends.insert(node.id, (last.index, last.term));
        if before == Some((last.index, last.term)) {
            return;
        }

        let from = match before {
            Some((index, term)) => {
                let current = log.last_of_terms(index..index + 1);
                if current.first().is_some_and(|id| id.term == term) {
                    index + 1
                } else {
                    index.min(last.index).saturating_sub(REREAD_ENTRIES)
                }
            }
            None => last.index.saturating_sub(REREAD_ENTRIES),
        };

        let from = from.max(log.first_index().unwrap_or(u64::MAX));
        let entries = log.read_memory(from..last.index + 1, usize::MAX);
        for entry in entries.unwrap_or_default() {
            let log_id = (entry.id.index, entry.id.term);
            let marks = || marks(&entry.body).collect();
            let marks = self.uncommitted.entry(log_id).or_insert_with(marks);
            self.entries.entry(log_id).or_insert_with(|| marks.clone());
        }
    }
}

/// The IDs of the nodes on whose disks this entry is durable.
fn holders(nodes: &[Node], (index, term): (u64, u64)) -> impl Iterator<Item = u64> {
    let holding = nodes.iter().filter(move |n| n.disk.holds(index, term));
    holding.map(|n| n.id)
}
