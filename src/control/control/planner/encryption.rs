//! Plans the replacement of nodes whose disk encryption differs from the specification.
//!
//! Whether a directory is encrypted is decided when it is created, so a restart does not help.
//!
//! Invariants:
//!
//! - Repairs, changes of plan and upgrades come first.
//! - One voter is replaced at a time, only while all voters are healthy, and the primary last.
//! - A voter that lacks its key is never marked as failed: its data is intact.

use std::collections::BTreeSet;

use super::{Action, DesiredState, NodeStatus, ServiceSpec, ServiceStatus, next, plan_replacement};

/// What a controller knows about the encryption of its nodes' disks. [`NodeStatus`] is a released
/// type, which cannot gain fields.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DiskStatus {
    /// The nodes, including witnesses and non-members, that were created with encryption although
    /// the specification has none, or the reverse. This must come from the controller's own
    /// records, because a node that is down reports nothing.
    pub mismatched: BTreeSet<u64>,
    /// The nodes that cannot start because their key is missing or wrong. The controller reports
    /// them; the planner only waits.
    pub locked: BTreeSet<u64>,
}

/// Like [`next`], and also replaces the nodes in [`DiskStatus::mismatched`]. Once
/// [`ServiceStatus::planned`] is set, a new node must get the desired encryption.
pub fn next_with_disks(
    spec: &ServiceSpec,
    status: &ServiceStatus,
    disks: &DiskStatus,
) -> Option<Action> {
    let mut status = status.clone();
    let voters_are_known = status.nodes.iter().any(|n| n.voter);
    for node in &mut status.nodes {
        if disks.locked.contains(&node.id) && (node.voter || !voters_are_known) {
            node.silent = false;
            node.hangs = false;
            node.away = false;
        }
    }

    let is_running = spec.wanted == DesiredState::On && !spec.restore && status.supervised;
    let Some(primary) = status.primary.filter(|_| is_running && status.planned) else {
        return next(spec, &status);
    };
    let is_mismatched = |n: &NodeStatus| disks.mismatched.contains(&n.id);

    // Such a node has been replaced, or was added before the specification changed. In the second
    // case it may be unable to start, and would then block every repair.
    if let Some(spare) = status.nodes.iter().find(|n| !n.voter && is_mismatched(n)) {
        return Some(if spare.member {
            Action::Leave(spare.id)
        } else {
            Action::RemoveNode(spare.id)
        });
    }

    let needs_repair =
        status.hung_node().is_some() || status.nodes.iter().any(|n| status.is_gone(n) || n.crowded);
    if needs_repair || !status.nodes.iter().any(is_mismatched) {
        return next(spec, &status);
    }
    if spec.data == 1 {
        return plan_single_node(spec, &status, is_mismatched);
    }

    let voters = |witness: bool| {
        let nodes = status.nodes.iter();
        nodes.filter(|n| n.voter && n.witness == witness).count()
    };
    let matches_plan = voters(false) == spec.data
        && voters(true) == spec.witnesses
        && !status.nodes.iter().any(|n| n.outdated);
    if !matches_plan {
        return next(spec, &status);
    }
    if !status.voters_are_up() {
        return None;
    }

    // Finish the replacement that is under way before starting another.
    let has_spare = |old: &NodeStatus| {
        let mut nodes = status.nodes.iter();
        nodes.any(|n| !n.voter && n.witness == old.witness)
    };
    let candidates = status.nodes.iter().filter(|n| is_mismatched(n));
    let old = candidates.min_by_key(|n| (n.id == primary, !has_spare(n)))?;
    plan_replacement(primary, &status, |n| n.id == old.id)
}

/// A single node has no standby to switch over to. It is replaced as in an upgrade: a second node
/// joins and becomes the primary, and the first one leaves.
fn plan_single_node(
    spec: &ServiceSpec,
    status: &ServiceStatus,
    is_mismatched: impl Fn(&NodeStatus) -> bool,
) -> Option<Action> {
    let voters = || status.nodes.iter().filter(|n| n.voter);
    let has_successor = voters().any(|n| !n.witness && !n.outdated && !is_mismatched(n));
    if voters().count() > 1 && !has_successor {
        // The surplus nodes of a larger plan leave first.
        return next(spec, status);
    }

    let mut marked = status.clone();
    for node in &mut marked.nodes {
        node.outdated |= is_mismatched(node);
    }

    let is_outdated = |id: u64| status.nodes.iter().any(|n| n.id == id && n.outdated);
    next(spec, &marked).filter(|action| match action {
        Action::Restart(id) => is_outdated(*id),
        _ => true,
    })
}
