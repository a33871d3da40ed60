//! The planner: a pure function from a service's desired and observed state to the next action.
//!
//! Invariants:
//!
//! - It returns one action at a time, and every action can safely be repeated.
//! - A node's state may be unknown. Being unreachable does not by itself mark a node as failed.
//! - A node is marked as failed only if its disk is known to be lost, its whole host has long been
//!   unreachable, or it has long been unreachable and the witness has no space to keep the log for
//!   it. It is replaced only while there is a primary.
//! - No step breaks a majority: a healthy standby is restarted or removed only while all voters are
//!   healthy, and a hung one only while the others form a majority.

mod encryption;

use super::model::DesiredState;
use super::plan::Plan;
pub use encryption::{DiskStatus, next_with_disks};

/// The number of entries by which a voter may lag and still count as caught up.
const LAG_MAX: u64 = 1000;

/// The number of voters needed to keep a majority while one of them restarts.
const VOTERS_TO_RESTART: usize = 3;

/// The desired state of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceSpec {
    /// Whether the service should be running, powered off or deleted.
    pub wanted: DesiredState,
    /// The number of data nodes in the plan.
    pub data: usize,
    /// The number of witnesses in the plan.
    pub witnesses: usize,
    /// A restore in place has been requested.
    pub restore: bool,
}

/// The number of data nodes and of witnesses in the plan with this ID. An unknown tier counts as
/// one data node.
pub fn shape_of(plan: &str) -> (usize, usize) {
    Plan::of_id(plan).unwrap_or(Plan::Hobbyist).shape()
}

/// The observed state of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceStatus {
    /// The service's directory exists.
    pub exists: bool,
    /// The supervisor is running.
    pub supervised: bool,
    /// The desired plan and release have been applied, so any node that starts now will use them.
    pub planned: bool,
    /// The service has at least one backup.
    pub archived: bool,
    /// The service has been unable to commit writes for so long that the nodes' reported log
    /// indexes ([`NodeStatus::last`]) can no longer change.
    pub quiet: bool,
    /// The last archived log index. It is looked up only after a majority of the disks is lost.
    pub archived_to: Option<u64>,
    /// The witness has run out of space for the log that it retains for a lagging data node.
    pub witness_full: bool,
    /// The ID of the current primary.
    pub primary: Option<u64>,
    /// All deployed nodes, including those that are not members.
    pub nodes: Vec<NodeStatus>,
}

/// The observed state of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// The node ID.
    pub id: u64,
    /// The primary lists the node as a voter or learner.
    pub member: bool,
    /// The node is a voting member.
    pub voter: bool,
    /// The node is a witness, which stores only the log.
    pub witness: bool,
    /// The node's process is running.
    pub running: bool,
    /// The node responds to status requests.
    pub answers: bool,
    /// The node has been unreachable for longer than a restart takes.
    pub silent: bool,
    /// The process is running, but has not responded to the controller or the primary for minutes,
    /// although its disk and host are healthy and it is not loading data.
    pub hangs: bool,
    /// The node's disk is missing or corrupt.
    pub lost: bool,
    /// The disk is corrupt rather than missing, so some data may be recoverable.
    pub damaged: bool,
    /// The node and its host have been unreachable for so long that both count as failed.
    pub away: bool,
    /// The node is a voter that shares its host with other nodes while another host is free.
    pub crowded: bool,
    /// The node's memory size or release differs from the desired one.
    pub outdated: bool,
    /// The number of entries by which the node is behind the primary's commit index.
    pub lag: u64,
    /// The node's last log index, if it responds.
    pub last: Option<u64>,
}

impl ServiceStatus {
    /// Whether there is no primary, and too many disks are lost to elect one.
    pub fn has_lost_majority(&self) -> bool {
        self.lacks_majority(|n| n.lost)
    }

    /// Whether no primary is reachable, and lost disks and failed hosts together leave no majority.
    pub fn is_cut_off(&self) -> bool {
        self.lacks_majority(|n| n.lost || n.away)
    }

    fn lacks_majority(&self, is_gone: impl Fn(&NodeStatus) -> bool) -> bool {
        // If no node reports the membership, assume that all nodes vote except those with an empty
        // log.
        let is_known = self.nodes.iter().any(|n| n.voter);
        let voters = self
            .nodes
            .iter()
            .filter(|n| if is_known { n.voter } else { n.last != Some(0) });
        let (gone, left): (Vec<_>, Vec<_>) = voters.partition(|n| is_gone(n));
        self.supervised && self.primary.is_none() && !gone.is_empty() && gone.len() >= left.len()
    }

    /// Whether the node must be replaced.
    fn is_gone(&self, n: &NodeStatus) -> bool {
        // The witness cannot purge its log while a data node is unreachable, and writes stop once
        // the witness's disk is full.
        let blocks = self.witness_full && n.silent && n.voter && !n.witness;
        n.lost || n.away || blocks
    }

    /// Finds a hung node to restart, provided that the responsive voters form a majority.
    fn hung_node(&self) -> Option<u64> {
        let hangs = |n: &&NodeStatus| n.hangs && !n.answers && !self.is_gone(n);
        let node = self.nodes.iter().find(hangs)?;
        let voters = || self.nodes.iter().filter(|n| n.voter);
        let responsive = voters().filter(|n| n.answers && !n.lost).count();
        (responsive * 2 > voters().count()).then_some(node.id)
    }

    /// The non-voters that are unreachable but have not been declared failed.
    fn stalled(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes
            .iter()
            .filter(|n| !n.voter && n.silent && !self.is_gone(n))
    }

    fn voters_are_up(&self) -> bool {
        self.nodes.iter().filter(|n| n.voter).all(NodeStatus::is_up)
    }
}

impl NodeStatus {
    /// Whether the node is responsive, has its disk and is caught up.
    fn is_up(&self) -> bool {
        self.answers && !self.lost && self.lag <= LAG_MAX
    }
}

/// One step towards the desired state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start the supervisor.
    Start,
    /// Stop all processes of the service.
    Stop,
    /// Delete the service's data, and then its record.
    Delete,
    /// Stop the service and replace its data with the requested backup, by default the newest.
    Restore,
    /// Apply the desired plan and release to nodes that start from now on.
    SetPlan,
    /// Switch over to this node.
    HandOver(u64),
    /// Start an empty node.
    AddNode {
        /// Whether the new node is a witness.
        witness: bool,
        /// The node that the new one will replace.
        lost: Option<u64>,
    },
    /// Add this node as a learner, and promote it to voter once it has caught up.
    Join(u64),
    /// Replace `old` with `new` once `new` has caught up.
    Replace {
        /// A node that has failed, shares its host, or has the wrong disk encryption.
        old: u64,
        /// The replacement node.
        new: u64,
    },
    /// Restart this standby or witness with the desired plan and release.
    Restart(u64),
    /// Restart this hung node.
    Revive(u64),
    /// Remove this node from the membership and delete it.
    Leave(u64),
    /// Delete a node that is not a member.
    RemoveNode(u64),
    /// Report a problem that needs manual intervention.
    Alarm(String),
}

/// Describes an action in progress, for display.
pub fn doing(action: &Action) -> String {
    match action {
        Action::Start => "starting the service".into(),
        Action::Stop => "stopping the service".into(),
        Action::Delete => "deleting the service and its data".into(),
        Action::HandOver(to) => format!("switching over to node {to}"),
        Action::Restore => "restoring the service".into(),
        Action::SetPlan => "applying the plan and release".into(),
        Action::AddNode { lost, .. } => match lost {
            Some(old) => format!("adding a node to replace node {old}"),
            None => "adding a node".into(),
        },
        Action::Join(new) => format!("waiting for node {new} to catch up"),
        Action::Restart(node) => format!("restarting node {node}"),
        Action::Revive(node) => format!("restarting unresponsive node {node}"),
        Action::Leave(node) => format!("removing node {node} from the cluster"),
        Action::Replace { old, new } => {
            format!("replacing node {old} with node {new}, which is catching up")
        }
        Action::RemoveNode(id) => format!("deleting node {id}"),
        Action::Alarm(why) => why.clone(),
    }
}

/// Returns the next step, or `None` if the service has converged or the planner must wait.
pub fn next(spec: &ServiceSpec, status: &ServiceStatus) -> Option<Action> {
    match spec.wanted {
        DesiredState::Gone if status.supervised => Some(Action::Stop),
        DesiredState::Gone => Some(Action::Delete),
        DesiredState::Off => status.supervised.then_some(Action::Stop),
        // Starting would create an empty service, whose backups would then supersede the real ones.
        DesiredState::On if !status.exists && status.archived => Some(Action::Alarm(
            "the service directory is missing, so the data exists only in the backups; create a \
             new service from them with `pontoon service fork`"
                .into(),
        )),
        DesiredState::On if spec.restore => Some(Action::Restore),
        DesiredState::On if !status.supervised => Some(Action::Start),
        DesiredState::On => match status.primary {
            // Restart hung nodes before planning replacements: a replacement node can hang too.
            Some(_) if status.hung_node().is_some() => status.hung_node().map(Action::Revive),
            // A new node may be failing to start because of a memory size or release that the user
            // has since reverted. Apply the current plan, so that the node can be restarted with
            // it.
            Some(_) if !status.planned && status.stalled().next().is_some() => {
                Some(Action::SetPlan)
            }
            Some(_) if status.stalled().any(|n| n.outdated) => status
                .stalled()
                .find(|n| n.outdated)
                .map(|n| Action::Restart(n.id)),
            Some(primary) if status.nodes.iter().any(|n| status.is_gone(n) && n.voter) => {
                plan_replacement(primary, status, |n| status.is_gone(n) && n.voter)
            }
            Some(primary) if status.nodes.iter().any(|n| n.crowded) && status.voters_are_up() => {
                plan_replacement(primary, status, |n| n.crowded)
            }
            Some(primary) => match status.nodes.iter().find(|n| status.is_gone(n) && n.member) {
                // The learner failed while it was catching up.
                Some(learner) => Some(Action::Leave(learner.id)),
                None => plan_resize(spec, primary, status),
            },
            None => plan_without_primary(status),
        },
    }
}

/// Plans for a service without a primary, whose membership cannot be changed.
fn plan_without_primary(status: &ServiceStatus) -> Option<Action> {
    if !status.has_lost_majority() {
        // The remaining nodes elect a primary unless too many hosts are unreachable. Such hosts may
        // still be serving other clients, so only raise an alarm.
        return status
            .is_cut_off()
            .then(|| unreachable_majority_alarm(status));
    }

    // A node that lost its disk may still be serving from memory and be only briefly unreachable.
    let serves = |n: &NodeStatus| n.lost && n.running && !n.silent;
    if status.nodes.iter().any(serves) {
        return None;
    }
    if !status.quiet && status.nodes.iter().any(|n| !n.lost) {
        // The surviving nodes have not reported their final log indexes yet.
        return None;
    }

    let ids = |lost: bool| {
        let nodes = status.nodes.iter().filter(move |n| n.lost == lost);
        nodes.map(|n| n.id.to_string()).collect::<Vec<_>>()
    };
    let gone = ids(true);
    let left = ids(false);
    let damaged = status.nodes.iter().any(|n| n.damaged);

    // Restore automatically only if the surviving disks hold nothing newer than the archive.
    let is_archived = |n: &NodeStatus| n.last.is_some() && n.last <= status.archived_to;
    let mut others = status.nodes.iter().filter(|n| !n.lost);
    if others.all(is_archived) && status.archived && !damaged {
        return Some(Action::Restore);
    }
    if damaged {
        // A corrupt disk may hold newer data than the archive, so an operator must decide.
        return Some(Action::Alarm(format!(
            "no primary is available: disk lost or corrupt on {}. Either restore the newest \
             backup, which may be older than the remaining data, or start the node with its \
             remaining data by removing the file `damaged` from its data directory",
            node_list(&gone)
        )));
    }

    let advice = if let Some(index) = status.archived_to.filter(|_| left.is_empty()) {
        format!(
            "The archive is damaged and can be restored only up to log index {index}; confirm that \
             on the service page or with `pontoon service recover`"
        )
    } else if left.is_empty() {
        "The service has no backups, so its data is lost".to_string()
    } else {
        format!(
            "The data on {} may be newer than the archive; choose which to recover from on the \
             service page or with `pontoon service recover`",
            node_list(&left)
        )
    };
    Some(Action::Alarm(format!(
        "no primary is available: disk lost on {}. {advice}",
        node_list(&gone)
    )))
}

/// Formats node IDs as "node 1" or "nodes 1 and 2".
fn node_list(ids: &[String]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", ids.join(" and "))
}

/// The alarm for a majority that is unreachable. Only an operator knows whether the hosts will
/// return.
fn unreachable_majority_alarm(status: &ServiceStatus) -> Action {
    let away = status.nodes.iter().filter(|n| n.away);
    let away: Vec<_> = away.map(|n| n.id.to_string()).collect();
    Action::Alarm(format!(
        "no primary is reachable: cannot reach the host of {}. The service recovers automatically \
         once contact is restored. Only if the loss is permanent, choose what to recover from on \
         the service page or with `pontoon service recover`",
        node_list(&away)
    ))
}

/// Returns the next step in replacing the first node that matches `must_go`.
fn plan_replacement(
    primary: u64,
    status: &ServiceStatus,
    must_go: impl Fn(&NodeStatus) -> bool,
) -> Option<Action> {
    let old = status.nodes.iter().find(|n| must_go(n))?;
    if old.id == primary {
        let successor = status
            .nodes
            .iter()
            .find(|n| n.voter && n.answers && !status.is_gone(n) && !n.witness && n.id != primary);
        return successor.map(|n| Action::HandOver(n.id));
    }

    let spare = status
        .nodes
        .iter()
        .find(|n| !status.is_gone(n) && !n.voter && n.witness == old.witness);
    Some(match spare {
        Some(new) => Action::Replace {
            old: old.id,
            new: new.id,
        },
        None => Action::AddNode {
            witness: old.witness,
            lost: Some(old.id),
        },
    })
}

/// The next step in matching the nodes to the plan without losing the majority. Missing nodes join
/// first, then outdated standbys restart, then the primary switches over, and finally surplus nodes
/// leave.
fn plan_resize(spec: &ServiceSpec, primary: u64, status: &ServiceStatus) -> Option<Action> {
    if !status.planned {
        return Some(Action::SetPlan);
    }

    let voters = |witness: bool| {
        let nodes = status.nodes.iter();
        nodes.filter(move |n| n.voter && !n.lost && n.witness == witness)
    };
    let data = voters(false).count();
    let witnesses = voters(true).count();
    let outdated = voters(false).any(|n| n.outdated);
    let up_to_date = voters(false).filter(|n| !n.outdated).count();

    // With fewer than three voters a restart causes an outage, so add a replacement node instead.
    let data_needed = match outdated && spec.data == 1 {
        true if up_to_date == 0 && data + witnesses < VOTERS_TO_RESTART => data + 1,
        true => 2,
        false => spec.data,
    };
    let missing = |witness: bool| {
        if witness {
            // A witness beside a single data node would only add a point of failure.
            witnesses < spec.witnesses && data > 1
        } else {
            data < data_needed
        }
    };

    if let Some(new) = status.nodes.iter().find(|n| !n.voter && !status.is_gone(n)) {
        return match (missing(new.witness), new.member) {
            (true, _) => Some(Action::Join(new.id)),
            (false, true) => Some(Action::Leave(new.id)),
            (false, false) => Some(Action::RemoveNode(new.id)),
        };
    }

    // Delete nodes that have been replaced.
    if let Some(left) = status.nodes.iter().find(|n| !n.member) {
        return Some(Action::RemoveNode(left.id));
    }
    for witness in [false, true] {
        if missing(witness) {
            let lost = None;
            return Some(Action::AddNode { witness, lost });
        }
    }

    // An outdated release or memory size may be why a node is unreachable. Restarting it costs
    // nothing, because it is already down.
    let mut others = status.nodes.iter().filter(|n| n.id != primary);
    if let Some(down) = others.find(|n| n.outdated && n.silent) {
        return Some(Action::Restart(down.id));
    }

    // The remaining steps restart or remove a node, so all nodes must be healthy.
    if !status.nodes.iter().all(NodeStatus::is_up) {
        return None;
    }
    let standby = |outdated: bool| {
        let others = voters(false).filter(move |n| n.id != primary && n.outdated == outdated);
        others.max_by_key(|n| n.id).map(|n| n.id)
    };
    if up_to_date < spec.data {
        return match standby(true) {
            Some(next) => Some(Action::Restart(next)),
            None => standby(false).map(Action::HandOver),
        };
    }

    // Update a witness that the plan keeps. The data nodes form a majority while it restarts.
    if witnesses <= spec.witnesses
        && data + witnesses >= VOTERS_TO_RESTART
        && let Some(witness) = voters(true).find(|n| n.outdated)
    {
        return Some(Action::Restart(witness.id));
    }

    // Remove surplus nodes: the witness before the last standby, and the primary only after a
    // switchover.
    if witnesses > spec.witnesses {
        return voters(true).next().map(|n| Action::Leave(n.id));
    }
    if data <= spec.data {
        return None;
    }

    let primary_outdated = voters(false).any(|n| n.id == primary && n.outdated);
    match standby(true) {
        Some(victim) => Some(Action::Leave(victim)),
        None if primary_outdated => standby(false).map(Action::HandOver),
        None => standby(false).map(Action::Leave),
    }
}

#[cfg(test)]
mod tests;
