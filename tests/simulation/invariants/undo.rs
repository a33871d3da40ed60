//! Checks that a standby holds exactly the committed data. A former primary must therefore have
//! rolled back the writes that it executed but did not commit.

use pontoon_engine::Role;

use super::RunningNode;
use crate::coverage::Coverage;

pub(super) fn check(nodes: &[RunningNode], coverage: &mut Coverage, violations: &mut Vec<String>) {
    for node in RunningNode::with_data(nodes) {
        let mut engine = node.handles.server.engine.lock();
        coverage.undos += std::mem::take(&mut engine.undone);
        if engine.role == Role::Standby && engine.ks.digest() != engine.committed_digest().1 {
            violations.push(format!(
                "undo: node {} does not lead, and holds something else than what is committed up to entry {}",
                node.id, engine.applied.0
            ));
        }
    }
}
