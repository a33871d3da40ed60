//! Log matching: if two logs have an entry with the same index and term, they are identical up to
//! that entry.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64;

use super::RunningNode;
use crate::coverage::Coverage;

/// The number of entries at the end of each log that are compared.
const TAIL_LEN: u64 = 40;

/// The checksum of every entry that was observed in a log, by index and term.
#[derive(Default)]
pub(super) struct Matching {
    checksums: BTreeMap<(u64, u64), u64>,
    /// The last index and term of each log, by node ID and number of starts. Each start is tracked
    /// separately, so that entries lost in a power cut do not count as a truncation.
    last: BTreeMap<(u64, u64), (u64, u64)>,
}

impl Matching {
    pub(super) fn check(
        &mut self,
        nodes: &[RunningNode],
        coverage: &mut Coverage,
        violations: &mut Vec<String>,
    ) {
        let mut tails = Vec::new();
        for node in nodes {
            let log = &node.handles.group.log;
            let Some(last) = log.last() else {
                continue;
            };

            let now = (last.index, last.term);
            if let Some((index, term)) = self.last.insert((node.id, node.incarnation), now) {
                let current_term = log
                    .last_of_terms(index..index + 1)
                    .first()
                    .map(|id| id.term);
                let purged = log.purged().is_some_and(|p| p.index >= index);
                if !purged && current_term != Some(term) {
                    coverage.truncations += 1;
                }
            }

            let from = last
                .index
                .saturating_sub(TAIL_LEN)
                .max(log.first_index().unwrap_or(u64::MAX));
            let entries = log
                .read_memory(from..last.index + 1, usize::MAX)
                .unwrap_or_default();

            let mut tail = BTreeMap::new();
            for entry in entries {
                let log_id = (entry.id.index, entry.id.term);
                let checksum = xxh3_64(&entry.body);
                tail.insert(entry.id.index, entry.id.term);
                let known = *self.checksums.entry(log_id).or_insert(checksum);
                if known != checksum {
                    violations.push(format!(
                        "log matching: two entries of index {} and term {}; one at node {}",
                        log_id.0, log_id.1, node.id
                    ));
                }
            }
            tails.push((node.id, tail));
        }

        for (i, (a, one)) in tails.iter().enumerate() {
            for (b, other) in &tails[i + 1..] {
                let same = |(index, term): (&u64, &u64)| other.get(index).map(|t| t == term);
                let matches: Vec<_> = one.iter().filter_map(same).collect();
                // If the two logs agree on the term at an index, they must agree at all earlier
                // indexes.
                if matches.windows(2).any(|pair| !pair[0] && pair[1]) {
                    violations.push(format!(
                        "log matching: nodes {a} and {b} agree at an entry and differ before it"
                    ));
                }
            }
        }

        while self.checksums.len() > 50_000 {
            self.checksums.pop_first();
        }
    }
}
