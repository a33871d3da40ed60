//! State equality: nodes that have applied the same entries have the same digest of their data.

use std::collections::BTreeMap;

use super::RunningNode;
use crate::coverage::Coverage;

/// For each log index, the digest (checksum) of the data after that entry was applied, and the
/// first node that reported it.
#[derive(Default)]
pub(super) struct Equal {
    digests: BTreeMap<u64, (u128, u64)>,
    applied: BTreeMap<u64, u64>,
}

impl Equal {
    pub(super) fn check(
        &mut self,
        nodes: &[RunningNode],
        coverage: &mut Coverage,
        violations: &mut Vec<String>,
    ) {
        for node in RunningNode::with_data(nodes) {
            let (index, digest, differed) = {
                let mut engine = node.handles.server.engine.lock();
                let (index, digest) = engine.committed_digest();
                (index, digest, std::mem::take(&mut engine.differed))
            };
            if differed > 0 {
                violations.push(format!(
                    "state equality: up to entry {index} node {} held something else than the leader after {differed} batches",
                    node.id
                ));
            }
            if index == 0 {
                continue;
            }

            let before = self.applied.insert(node.id, index).unwrap_or(0);
            // Purging normally lags far behind applying. If the log is purged beyond the node's
            // previous applied index, the node has installed a snapshot.
            let purged = node.handles.group.log.purged().map_or(0, |p| p.index);
            coverage.snapshots += u64::from(before > 0 && index > before && purged > before);

            let (known, first_node) = *self.digests.entry(index).or_insert((digest, node.id));
            if known != digest {
                violations.push(format!(
                    "state equality: after entry {index} nodes {first_node} and {} hold different data",
                    node.id
                ));
            }
        }

        while self.digests.len() > 20_000 {
            self.digests.pop_first();
        }
    }
}
