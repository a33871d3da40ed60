//! Changes the nodes of one shard: replaces failed ones, and applies another plan, release or disk
//! encryption.
//!
//! [`next`] asks the planner in `pontoon_control`, and [`perform`] carries out its actions on nodes.
//! A controller starts, stops and restores the whole shard itself.
//!
//! Invariants:
//! - Every action can be repeated, so nothing is recorded but the list of nodes.
//! - A node is deleted only after it has left the membership, and it leaves only after the log that
//!   no other node has is archived.
//! - A standby region is never restored unless a user asks for that, because the restored data
//!   would be older than its source's.

mod membership;

use std::time::{Duration, Instant};

use anyhow::anyhow;

use pontoon_control::planner::{self, Action, DiskStatus, ServiceSpec, ServiceStatus};
use pontoon_proto::AddRequest;

pub use self::membership::{Membership, Reply, Request};
use crate::{EventKind, Reporter, has_bug};

/// The least time between two replacements of failed nodes, in case storage fails again and again.
const REPLACEMENT_COOLDOWN: Duration = Duration::from_secs(20);

/// What a change of the nodes needs from a controller. Every call can be repeated.
pub trait Platform: Reporter {
    /// Creates an empty node that is not a member, and reports that.
    async fn create_node(&mut self, witness: bool, purpose: Purpose) -> anyhow::Result<()>;

    /// The addresses with which a node joins; `None` while it is not ready for that.
    fn addresses(&mut self, id: u64) -> Option<AddRequest>;

    /// Restarts a node with the current plan and release, and reports that.
    async fn restart_node(&mut self, id: u64) -> anyhow::Result<()>;

    /// Archives the log entries that only this node has. Returns whether none is left.
    async fn archive_log(&mut self, id: u64) -> anyhow::Result<bool>;

    /// Stops routing clients to a node that is about to leave. Returns whether that has taken
    /// effect. `successor` is the node that replaces it.
    async fn drain(&mut self, _id: u64, _successor: Option<u64>) -> anyhow::Result<bool> {
        Ok(true)
    }

    /// Deletes a node that is not a member, with its disk.
    async fn delete_node(&mut self, id: u64) -> anyhow::Result<()>;

    /// Sends a request to the primary, normally with [`Request::send`].
    async fn send(&mut self, request: Request) -> anyhow::Result<Reply>;

    /// The current time, which tests simulate.
    fn now(&self) -> Instant {
        Instant::now()
    }
}

/// Why a node is created. The ID is that of the node that it will replace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The plan needs another node, or a single node must be replaced without an outage.
    Resize,
    Failure(u64),
    /// The node is healthy, but shares its host or needs another volume.
    Move(u64),
    Encryption(u64),
}

/// What a controller has observed about a shard.
#[derive(Clone, Copy)]
pub struct Observed<'a> {
    pub service: &'a ServiceStatus,
    pub disks: &'a DiskStatus,
}

/// What a controller remembers between the steps. Losing it only allows an earlier replacement.
#[derive(Default)]
pub struct Memory {
    replaced_at: Option<Instant>,
    /// The progress of the snapshot that a new node was last seen receiving.
    pub snapshot_progress: Option<String>,
}

/// The next step for a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Act(Action),
    /// The majority is lost, but the disk of this node, whose log ends at `last`, has every
    /// committed write. Start a new cluster from that disk.
    Recover {
        node: u64,
        last: u64,
    },
    /// A standby region has lost its majority. Only its source has its data.
    Copy,
}

/// Returns the next step, or `None` if the shard matches `spec` or nothing can be done yet.
pub fn next(spec: &ServiceSpec, observed: Observed<'_>, is_standby: bool) -> Option<Step> {
    let action = planner::next_with_disks(spec, observed.service, observed.disks)?;

    let is_unrequested = matches!(action, Action::Restore | Action::Alarm(_)) && !spec.restore;
    if !is_unrequested || !observed.service.has_lost_majority() {
        return Some(Step::Act(action));
    }

    // The archive is used if it has everything, because a restore leaves the survivor untouched.
    let may_restore = action == Action::Restore && !is_standby;
    Some(match complete_survivor(observed.service) {
        Some((node, last)) if !may_restore => Step::Recover { node, last },
        None if is_standby => Step::Copy,
        _ => Step::Act(action),
    })
}

/// If a cluster of two voters has lost one, returns the other and its last log index. That happens
/// while a single node is being replaced. Every commit needed both, so the survivor has them all.
fn complete_survivor(service: &ServiceStatus) -> Option<(u64, u64)> {
    // With a third node, the survivor's list of voters could be outdated.
    let [first, second] = &service.nodes[..] else {
        return None;
    };

    let survivor = if first.lost { second } else { first };
    let is_complete = first.voter && second.voter && !survivor.lost && !survivor.witness;
    Some((survivor.id, survivor.last.filter(|_| is_complete)?))
}

/// The member that `action` removes, if there is one.
pub fn leaving_node(action: &Action) -> Option<u64> {
    match *action {
        Action::Leave(id) | Action::Replace { old: id, .. } => Some(id),
        _ => None,
    }
}

/// Carries out an action on nodes, or as much of it as is possible now.
///
/// # Errors
/// Fails if the platform or the primary does, or if `action` concerns the whole shard.
pub async fn perform(
    platform: &mut impl Platform,
    memory: &mut Memory,
    observed: Observed<'_>,
    action: &Action,
) -> anyhow::Result<()> {
    if let Some(id) = leaving_node(action)
        && !has_bug("removes-unarchived-node")
        && !platform.archive_log(id).await?
    {
        return Ok(());
    }

    let mut repair = Repair {
        platform,
        memory,
        observed,
    };
    match *action {
        Action::AddNode { witness, lost } => repair.add_node(witness, lost).await,
        Action::Join(id) => repair.join(id).await,
        Action::Replace { old, new } => repair.replace(old, new).await,
        Action::Leave(id) => repair.remove_member(id).await,
        Action::RemoveNode(id) => repair.delete_non_member(id).await,
        Action::Restart(id) => repair.platform.restart_node(id).await,
        Action::HandOver(id) => repair.send(Request::SwitchOver(id)).await.map(drop),
        _ => Err(anyhow!("{action:?} is not an action on nodes")),
    }
}

struct Repair<'a, P> {
    platform: &'a mut P,
    memory: &'a mut Memory,
    observed: Observed<'a>,
}

impl<P: Platform> Repair<'_, P> {
    /// Returns whether the request has taken effect.
    async fn send(&mut self, request: Request) -> anyhow::Result<bool> {
        let reply = self.platform.send(request).await?;
        let is_done = reply == Reply::Done;

        self.memory.snapshot_progress = match reply {
            Reply::Done => None,
            Reply::CatchingUp { snapshot_progress } => snapshot_progress,
        };
        Ok(is_done)
    }

    async fn add_node(&mut self, witness: bool, old: Option<u64>) -> anyhow::Result<()> {
        let nodes = &self.observed.service.nodes;

        // An earlier replacement that has failed would count toward quotas and the limit on nodes.
        if let Some(spare) = nodes.iter().find(|n| (n.lost || n.away) && !n.voter) {
            if spare.member {
                self.send(Request::Remove(spare.id)).await?;
            }
            let text = format!(
                "deleted node {}, which was lost before it could vote",
                spare.id
            );
            return self.delete(spare.id, EventKind::Replacement, text).await;
        }

        let is_mismatched = |id: u64| self.observed.disks.mismatched.contains(&id);
        let purpose = match nodes.iter().find(|node| Some(node.id) == old) {
            None => Purpose::Resize,
            Some(old) if old.lost => Purpose::Failure(old.id),
            Some(old) if old.answers && is_mismatched(old.id) => Purpose::Encryption(old.id),
            Some(old) if old.crowded => Purpose::Move(old.id),
            Some(old) => Purpose::Failure(old.id),
        };

        let is_failure = matches!(purpose, Purpose::Failure(_));
        let is_recent = |at: Instant| self.platform.now() - at < REPLACEMENT_COOLDOWN;
        if is_failure && self.memory.replaced_at.is_some_and(is_recent) {
            return Ok(());
        }

        self.platform.create_node(witness, purpose).await?;
        if is_failure {
            self.memory.replaced_at = Some(self.platform.now());
        }
        Ok(())
    }

    async fn join(&mut self, id: u64) -> anyhow::Result<()> {
        if let Some(node) = self.platform.addresses(id)
            && self.send(Request::Join(node)).await?
        {
            let text = format!("node {id} has caught up and is now a voter");
            self.platform.report(EventKind::Resize, text).await;
        }
        Ok(())
    }

    async fn replace(&mut self, old: u64, new: u64) -> anyhow::Result<()> {
        if !self.platform.drain(old, Some(new)).await? {
            return Ok(());
        }
        let Some(node) = self.platform.addresses(new) else {
            return Ok(());
        };
        if !self.send(Request::Replace { old, new: node }).await? {
            return Ok(());
        }

        let kind = if self.observed.disks.mismatched.contains(&old) {
            EventKind::Encryption
        } else {
            EventKind::Replacement
        };
        let text = format!("node {new} has caught up and replaced node {old}");
        self.delete(old, kind, text).await
    }

    async fn remove_member(&mut self, id: u64) -> anyhow::Result<()> {
        if !self.platform.drain(id, None).await? {
            return Ok(());
        }

        self.send(Request::Remove(id)).await?;
        let text = format!("node {id} was removed from the cluster");
        self.delete(id, EventKind::Resize, text).await
    }

    async fn delete_non_member(&mut self, id: u64) -> anyhow::Result<()> {
        self.platform.delete_node(id).await?;

        let text = format!("deleted node {id}, which is not a cluster member");
        self.platform.report(EventKind::Cleanup, text).await;
        Ok(())
    }

    /// Reports that a node has left, and deletes it. If the deletion fails, a later step repeats it.
    async fn delete(&mut self, id: u64, kind: EventKind, text: String) -> anyhow::Result<()> {
        self.platform.report(kind, text).await;
        self.platform.delete_node(id).await
    }
}
