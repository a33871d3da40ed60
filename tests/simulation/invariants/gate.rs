//! The commit gate: whatever a synchronous client or a subscriber receives was committed before.
//! That is, its entry was durable on the disks of a majority of the voters.
//!
//! Values are known by marks, each of which is written once. What is heard in one step left its node in an earlier one.

use std::collections::{BTreeMap, BTreeSet};

use openraft::rt::WatchReceiver as _;

use super::Seen;
use crate::node::Node;

/// How far back a log is read again where its end was replaced.
const BACK: u64 = 64;
/// How far behind what is committed an entry that is not is forgotten: another one stands in its place.
const FORGOTTEN: u64 = 500;

/// The voters of each part of a membership.
type Voters = Vec<BTreeSet<u64>>;

/// What is committed, and what is in a log and may become so.
#[derive(Default)]
pub struct Gate {
    pub committed: BTreeSet<u64>,
    /// The marks that a client was entitled to take as committed, each with the first reason.
    pub confirmed: BTreeMap<u64, &'static str>,
    /// The marks of every entry that was ever in a log, by its index and term.
    pub entries: BTreeMap<(u64, u64), Vec<u64>>,
    /// The entries that are not committed yet.
    open: BTreeMap<(u64, u64), Vec<u64>>,
    /// What each node's log ended with when it was read.
    read: BTreeMap<u64, (u64, u64)>,
    /// As the nodes had them after this step and the one before: a leader counts by those of its log.
    voters: [BTreeSet<Voters>; 2],
}

/// A mark, as it stands in a value.
pub fn mark(number: u64) -> String {
    format!("<{number}>")
}

/// The marks in some bytes.
pub fn marks(bytes: &[u8]) -> impl Iterator<Item = u64> {
    bytes.split(|b| *b == b'<').skip(1).filter_map(|rest| {
        let end = rest.iter().take(20).position(|b| *b == b'>')?;
        std::str::from_utf8(&rest[..end]).ok()?.parse().ok()
    })
}

impl Gate {
    /// Holds what was heard since the last step, and how, against what was committed by then; then sees what is by now.
    pub fn look(
        &mut self,
        seen: &[Seen],
        nodes: &[Node],
        heard: Vec<(u64, &'static str)>,
        wrong: &mut Vec<String>,
    ) {
        for (mark, how) in heard {
            self.confirmed.entry(mark).or_insert(how);
            if self.committed.contains(&mark) {
                continue;
            }
            let has =
                |(place, marks): (&(u64, u64), &Vec<u64>)| marks.contains(&mark).then_some(*place);
            let place = self.open.iter().find_map(has);
            let at: Vec<u64> = place.map_or_else(Vec::new, |p| holders(nodes, p).collect());
            wrong.push(format!(
                "gate: a client was told of value {mark} by {how} before it was committed: (index, term) {place:?}, durable at \
                 nodes {at:?}"
            ));
        }
        for node in seen {
            self.read(node);
        }
        let members = seen.iter().map(|node| {
            let metrics = node.inside.group.raft.server_metrics();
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
        self.open.retain(|place, marks| {
            let at: BTreeSet<u64> = holders(nodes, *place).collect();
            let most = |part: &BTreeSet<u64>| 2 * part.intersection(&at).count() > part.len();
            let done = voters
                .iter()
                .flatten()
                .any(|v| !v.is_empty() && v.iter().all(most));
            if done {
                committed.extend(marks.iter());
                last = last.max(place.0);
            }
            !done
        });
        let old = (last.saturating_sub(FORGOTTEN), 0);
        self.open = self.open.split_off(&old);
    }

    /// Reads what is new in a node's log.
    fn read(&mut self, node: &Seen) {
        let log = &node.inside.group.log;
        let Some(last) = log.last() else {
            return;
        };
        let before = self.read.insert(node.id, (last.index, last.term));
        if before == Some((last.index, last.term)) {
            return;
        }
        let from = match before {
            Some((index, term)) => {
                let there = log.last_of_terms(index..index + 1);
                if there.first().is_some_and(|id| id.term == term) {
                    index + 1
                } else {
                    index.min(last.index).saturating_sub(BACK)
                }
            }
            None => last.index.saturating_sub(BACK),
        };
        let from = from.max(log.first_index().unwrap_or(u64::MAX));
        let entries = log.read_memory(from..last.index + 1, usize::MAX);
        for entry in entries.unwrap_or_default() {
            let place = (entry.id.index, entry.id.term);
            let marks = || marks(&entry.body).collect();
            let marks = self.open.entry(place).or_insert_with(marks);
            self.entries.entry(place).or_insert_with(|| marks.clone());
        }
    }
}

fn holders(nodes: &[Node], (index, term): (u64, u64)) -> impl Iterator<Item = u64> {
    let holding = nodes.iter().filter(move |n| n.disk.holds(index, term));
    holding.map(|n| n.id)
}
