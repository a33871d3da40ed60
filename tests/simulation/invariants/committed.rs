//! Leader completeness and state machine safety: once any node has applied an entry, every later
//! leader has that entry, and no node applies a different one at its index.

use std::collections::BTreeMap;

use super::RunningNode;
use super::election::Election;

/// How many of the newest committed entries are looked up in the leader's log.
const ENTRIES_CHECKED: usize = 64;

/// The term of each entry that some node has applied, by index.
#[derive(Default)]
pub(super) struct Committed {
    terms: BTreeMap<u64, u64>,
}

impl Committed {
    pub(super) fn check(
        &mut self,
        nodes: &[RunningNode],
        election: &Election,
        violations: &mut Vec<String>,
    ) {
        for node in RunningNode::with_data(nodes) {
            let (index, term) = node.handles.server.engine.lock().applied;
            if index == 0 {
                continue;
            }
            let known = *self.terms.entry(index).or_insert(term);
            if known != term {
                violations.push(format!(
                    "committed: node {} applied entry {index} of term {term}, another that of term {known}",
                    node.id
                ));
            }
        }

        for node in nodes {
            let log = &node.handles.group.log;
            let Some(term) = election.current_term_of(node.id) else {
                continue;
            };

            let newest: Vec<_> = self.terms.iter().rev().take(ENTRIES_CHECKED).collect();
            for (index, committed) in newest {
                // A stale leader need not have entries from later terms.
                if *committed > term || log.purged().is_some_and(|p| p.index >= *index) {
                    continue;
                }
                let term_in_log = log
                    .last_of_terms(*index..*index + 1)
                    .first()
                    .map(|id| id.term);
                if term_in_log != Some(*committed) && node.handles.group.is_leader() {
                    violations.push(format!(
                        "leader completeness: node {} leads in term {term} and has {term_in_log:?} for entry {index}, which was \
                         committed in term {committed}",
                        node.id
                    ));
                }
            }
        }

        while self.terms.len() > 20_000 {
            self.terms.pop_first();
        }
    }
}
