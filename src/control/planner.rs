//! The planner: a pure function from a service's desired and observed state to the next action.
//!
//! Invariants:
//!
//! - It returns one action at a time, and every action can safely be repeated.
//! - "Unknown" is a valid observation. Nothing is concluded from an unreachable node alone.
//! - A node is replaced only while there is a primary, and only if its disk is known to be lost,
//!   its whole host has long been unreachable, or it has long been unreachable and the witness has
//!   no space to keep the log for it.
//! - No step breaks a majority: a healthy standby is restarted or removed only while all voters are
//!   healthy, and a hung one only while the others form a majority.

use super::model::DesiredState;
use super::plan::Plan;

/// How many entries a voter may lag and still count as one that has all.
const LAG_MAX: u64 = 1000;

/// With that many voters one can begin anew, and the others are a majority.
const VOTERS_TO_RESTART: usize = 3;

/// What is wanted of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceSpec {
    /// On, off or gone.
    pub wanted: DesiredState,
    /// How many nodes with data its plan has.
    pub data: usize,
    /// How many witnesses.
    pub witnesses: usize,
    /// What it holds is to be replaced by what a backup has.
    pub restore: bool,
}

/// The number of data nodes and of witnesses in the plan with this ID. An unknown tier counts as
/// one data node.
pub fn shape_of(plan: &str) -> (usize, usize) {
    Plan::of_id(plan).unwrap_or(Plan::Hobbyist).shape()
}

/// What is seen of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceStatus {
    /// There is something of it on the host.
    pub exists: bool,
    /// What keeps its processes running runs.
    pub supervised: bool,
    /// New nodes are begun as its plan has it.
    pub planned: bool,
    /// Something of it is archived.
    pub archived: bool,
    /// For so long nobody could write that what its nodes said last of their logs holds.
    pub quiet: bool,
    /// Up to which index its log is archived, where a majority of its disks is gone and that was asked.
    pub archived_to: Option<u64>,
    /// The witness keeps what a node with data lacks, and has no room for more.
    pub witness_full: bool,
    /// The node that serves as primary.
    pub primary: Option<u64>,
    /// Its nodes.
    pub nodes: Vec<NodeStatus>,
}

/// What is seen of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeStatus {
    /// Its id.
    pub id: u64,
    /// Whether the primary counts it as a member: as voter or learner.
    pub member: bool,
    /// Whether it votes.
    pub voter: bool,
    /// Whether it keeps the log alone.
    pub witness: bool,
    /// Whether its process runs.
    pub running: bool,
    /// Whether it answers.
    pub answers: bool,
    /// It has not answered for longer than a node takes that is begun anew.
    pub silent: bool,
    /// Its process runs and has answered nobody for minutes, the primary neither; its disk and host are fine, and it loads nothing.
    pub hangs: bool,
    /// Its disk is gone, or damaged.
    pub lost: bool,
    /// It is there, and damaged: something of it may be saved.
    pub damaged: bool,
    /// It is silent, and so is its host, for so long that both are given up.
    pub away: bool,
    /// It votes on a host with others, while another host is free.
    pub crowded: bool,
    /// It runs with another memory than the plan has, or another release.
    pub outdated: bool,
    /// Entries that the primary committed and it has not.
    pub lag: u64,
    /// The last index of its log, while it answers.
    pub last: Option<u64>,
}

impl ServiceStatus {
    /// No primary serves, and so many disks are gone that none will.
    pub fn has_lost_majority(&self) -> bool {
        self.lacks_majority(|n| n.lost)
    }

    /// No primary is heard of, and none can be until hosts answer that have been silent for long.
    pub fn is_cut_off(&self) -> bool {
        self.lacks_majority(|n| n.lost || n.away)
    }

    fn lacks_majority(&self, is_gone: impl Fn(&NodeStatus) -> bool) -> bool {
        // Where nobody says who votes, all do that are not empty still.
        let is_known = self.nodes.iter().any(|n| n.voter);
        let voters = self
            .nodes
            .iter()
            .filter(|n| if is_known { n.voter } else { n.last != Some(0) });
        let (gone, left): (Vec<_>, Vec<_>) = voters.partition(|n| is_gone(n));
        self.supervised && self.primary.is_none() && !gone.is_empty() && gone.len() >= left.len()
    }

    /// Another node is to take its place.
    fn is_gone(&self, n: &NodeStatus) -> bool {
        // Without it the log could be purged, and no write is taken once the witness's disk is full.
        let blocks = self.witness_full && n.silent && n.voter && !n.witness;
        n.lost || n.away || blocks
    }

    /// One that hangs, where those that answer are a majority without it.
    fn hanging(&self) -> Option<u64> {
        let hangs = |n: &&NodeStatus| n.hangs && !n.answers && !self.is_gone(n);
        let node = self.nodes.iter().find(hangs)?;
        let voters = || self.nodes.iter().filter(|n| n.voter);
        let answer = voters().filter(|n| n.answers && !n.lost).count();
        (answer * 2 > voters().count()).then_some(node.id)
    }

    /// The new nodes that do not answer, although they are not lost.
    fn stalled(&self) -> impl Iterator<Item = &NodeStatus> {
        self.nodes
            .iter()
            .filter(|n| !n.voter && n.silent && !self.is_gone(n))
    }

    fn voters_are_up(&self) -> bool {
        self.nodes.iter().filter(|n| n.voter).all(NodeStatus::up)
    }
}

impl NodeStatus {
    /// It answers and has all.
    fn up(&self) -> bool {
        self.answers && !self.lost && self.lag <= LAG_MAX
    }
}

/// One step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start what keeps its processes running.
    Start,
    /// Stop all its processes.
    Stop,
    /// Remove all that it has on the host, and then the service itself.
    Delete,
    /// Stop it, and replace what it holds by what its newest backup has, or by the one that was asked for.
    Restore,
    /// Have new nodes begun as the plan has it.
    SetPlan,
    /// Hand the primary's place to that node.
    HandOver(u64),
    /// Begin an empty node.
    AddNode {
        /// One that keeps the log alone.
        witness: bool,
        /// For the place of that one.
        lost: Option<u64>,
    },
    /// Make that node a member, and a voter once it has caught up.
    Join(u64),
    /// Put the node `new` in the place of `old`, once it has caught up.
    Replace {
        /// Whose disk or host is gone, which is silent, or which shares its host.
        old: u64,
        /// Which takes its place.
        new: u64,
    },
    /// Begin that standby or witness anew, as the plan and the release have it.
    Restart(u64),
    /// Begin that one anew, whose process hangs.
    Revive(u64),
    /// Take that member out, and remove it.
    Leave(u64),
    /// Remove a node that is no member.
    RemoveNode(u64),
    /// Nothing can be done: someone has to know why.
    Alarm(String),
}

/// What is being done, for people.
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

/// The next step; none where all is as wanted, or has to be waited for.
pub fn next(wish: &ServiceSpec, seen: &ServiceStatus) -> Option<Action> {
    match wish.wanted {
        DesiredState::Gone if seen.supervised => Some(Action::Stop),
        DesiredState::Gone => Some(Action::Delete),
        DesiredState::Off => seen.supervised.then_some(Action::Stop),
        // An empty one must not take its place, there and then in the archive.
        DesiredState::On if !seen.exists && seen.archived => Some(Action::Alarm(
            "the service directory is missing, so the data exists only in the backups; create a \
             new service from them with `pontoon service fork`"
                .into(),
        )),
        DesiredState::On if wish.restore => Some(Action::Restore),
        DesiredState::On if !seen.supervised => Some(Action::Start),
        DesiredState::On => match seen.primary {
            // Before all else: what takes another's place may hang itself.
            Some(_) if seen.hanging().is_some() => seen.hanging().map(Action::Revive),
            // A new node may be unable to start with a size or a release that has been reverted.
            Some(_) if !seen.planned && seen.stalled().next().is_some() => Some(Action::SetPlan),
            Some(_) if seen.stalled().any(|n| n.outdated) => seen
                .stalled()
                .find(|n| n.outdated)
                .map(|n| Action::Restart(n.id)),
            Some(primary) if seen.nodes.iter().any(|n| seen.is_gone(n) && n.voter) => {
                replace(primary, seen, |n| seen.is_gone(n) && n.voter)
            }
            Some(primary) if seen.nodes.iter().any(|n| n.crowded) && seen.voters_are_up() => {
                replace(primary, seen, |n| n.crowded)
            }
            Some(primary) => match seen.nodes.iter().find(|n| seen.is_gone(n) && n.member) {
                // It was lost while it caught up.
                Some(learner) => Some(Action::Leave(learner.id)),
                None => shape(wish, primary, seen),
            },
            None => leaderless(seen),
        },
    }
}

/// Without a primary nobody knows who is a member.
fn leaderless(seen: &ServiceStatus) -> Option<Action> {
    if !seen.has_lost_majority() {
        // The others elect one of themselves, unless too few hosts answer. Those may live, and serve clients that reach them.
        return seen.is_cut_off().then(|| cut_off(seen));
    }
    // It may serve on without its disk, and only not be heard at this moment.
    let serves = |n: &NodeStatus| n.lost && n.running && !n.silent;
    if seen.nodes.iter().any(serves) {
        return None;
    }
    if !seen.quiet && seen.nodes.iter().any(|n| !n.lost) {
        // What is left has not said yet how far it reaches.
        return None;
    }
    let ids = |lost: bool| {
        let nodes = seen.nodes.iter().filter(move |n| n.lost == lost);
        nodes.map(|n| n.id.to_string()).collect::<Vec<_>>()
    };
    let gone = ids(true);
    let left = ids(false);
    let damaged = seen.nodes.iter().any(|n| n.damaged);
    // What is left holds nothing that the archive has not.
    let is_archived = |n: &NodeStatus| n.last.is_some() && n.last <= seen.archived_to;
    let mut others = seen.nodes.iter().filter(|n| !n.lost);
    if others.all(is_archived) && seen.archived && !damaged {
        return Some(Action::Restore);
    }
    if damaged {
        // What is left may hold more than the archive: a person decides.
        return Some(Action::Alarm(format!(
            "no primary is available: disk lost or corrupt on {}. Either restore the newest \
             backup, which may be older than the remaining data, or start the node with its \
             remaining data by removing the file `damaged` from its data directory",
            node_list(&gone)
        )));
    }
    let what = if left.is_empty() {
        "The service has no backups, so its data is lost".to_string()
    } else {
        // A disk that is left may hold more than the archive.
        format!(
            "The data on {} may be newer than the archive; choose which to recover from on the \
             service page or with `pontoon service recover`",
            node_list(&left)
        )
    };
    Some(Action::Alarm(format!(
        "no primary is available: disk lost on {}. {what}",
        node_list(&gone)
    )))
}

/// "node 1", or "nodes 1 and 2".
fn node_list(ids: &[String]) -> String {
    let noun = if ids.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", ids.join(" and "))
}

/// Hosts are silent without which there is no majority: a person knows whether they come back.
fn cut_off(seen: &ServiceStatus) -> Action {
    let away = seen.nodes.iter().filter(|n| n.away);
    let away: Vec<_> = away.map(|n| n.id.to_string()).collect();
    Action::Alarm(format!(
        "no primary is reachable: cannot reach the host of {}. The service recovers automatically \
         once contact is restored. Only if the loss is permanent, choose what to recover from on \
         the service page or with `pontoon service recover`",
        node_list(&away)
    ))
}

/// What to do about a member that is to give its place to another node.
fn replace(
    primary: u64,
    seen: &ServiceStatus,
    which: impl Fn(&NodeStatus) -> bool,
) -> Option<Action> {
    let old = seen.nodes.iter().find(|n| which(n))?;
    if old.id == primary {
        let heir = seen
            .nodes
            .iter()
            .find(|n| n.voter && n.answers && !seen.is_gone(n) && !n.witness && n.id != primary);
        return heir.map(|n| Action::HandOver(n.id));
    }
    let spare = seen
        .nodes
        .iter()
        .find(|n| !seen.is_gone(n) && !n.voter && n.witness == old.witness);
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

/// Brings the nodes to what the plan has, a step at a time and never below a majority: what is missing joins first, then
/// standbys begin anew, then the primary's place is handed over, then what is too many leaves.
fn shape(wish: &ServiceSpec, primary: u64, seen: &ServiceStatus) -> Option<Action> {
    if !seen.planned {
        return Some(Action::SetPlan);
    }
    let voters = |witness: bool| {
        let nodes = seen.nodes.iter();
        nodes.filter(move |n| n.voter && !n.lost && n.witness == witness)
    };
    let data = voters(false).count();
    let witnesses = voters(true).count();
    let outdated = voters(false).any(|n| n.outdated);
    let fresh = voters(false).filter(|n| !n.outdated).count();
    // A node cannot begin anew without a gap where fewer than three vote: another one takes its place.
    let room = match outdated && wish.data == 1 {
        true if fresh == 0 && data + witnesses < VOTERS_TO_RESTART => data + 1,
        true => 2,
        false => wish.data,
    };
    let missing = |witness: bool| {
        if witness {
            // A witness beside one node with data would only be in the way.
            witnesses < wish.witnesses && data > 1
        } else {
            data < room
        }
    };
    if let Some(new) = seen.nodes.iter().find(|n| !n.voter && !seen.is_gone(n)) {
        return match (missing(new.witness), new.member) {
            (true, _) => Some(Action::Join(new.id)),
            (false, true) => Some(Action::Leave(new.id)),
            (false, false) => Some(Action::RemoveNode(new.id)),
        };
    }
    // What was replaced.
    if let Some(left) = seen.nodes.iter().find(|n| !n.member) {
        return Some(Action::RemoveNode(left.id));
    }
    for witness in [false, true] {
        if missing(witness) {
            let lost = None;
            return Some(Action::AddNode { witness, lost });
        }
    }
    // What keeps it from answering may be the release or memory that is not wanted any more, and it is missed already.
    let mut others = seen.nodes.iter().filter(|n| n.id != primary);
    if let Some(down) = others.find(|n| n.outdated && n.silent) {
        return Some(Action::Restart(down.id));
    }
    // From here on something is taken away for a while or for good.
    if !seen.nodes.iter().all(NodeStatus::up) {
        return None;
    }
    let standby = |outdated: bool| {
        let others = voters(false).filter(move |n| n.id != primary && n.outdated == outdated);
        others.max_by_key(|n| n.id).map(|n| n.id)
    };
    if fresh < wish.data {
        return match standby(true) {
            Some(next) => Some(Action::Restart(next)),
            None => standby(false).map(Action::HandOver),
        };
    }
    // A witness that stays: the two with data are a majority meanwhile.
    if witnesses <= wish.witnesses
        && data + witnesses >= VOTERS_TO_RESTART
        && let Some(witness) = voters(true).find(|n| n.outdated)
    {
        return Some(Action::Restart(witness.id));
    }
    // What is too many goes: the witness before the last standby, and the primary not before it has handed over.
    if witnesses > wish.witnesses {
        return voters(true).next().map(|n| Action::Leave(n.id));
    }
    if data <= wish.data {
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
mod convergence_tests;
#[cfg(test)]
mod tests;
