//! The resharding planner: a pure function from a controller's record of a change, and the reports
//! of the shards, to the next step. The shards move the slots themselves.
//!
//! Invariants:
//!
//! - Every step can be repeated, so a controller that has lost its memory continues.
//! - A handover is confirmed only once the new owner's archive has the keys. A shard that has
//!   waited ten minutes for that goes on by itself.
//! - A shard is removed only once its log is archived, and all remaining shards have the last map.
//! - Slots move to a shard only once a standby region follows it, and a shard is removed only once
//!   that standby has applied the last map.

#[cfg(test)]
mod tests;

use std::fmt;

use pontoon_net::shard_status::{MapSummary, Stage, Standby, Status};
use pontoon_resp::slot;

use super::admission;
use crate::Wording;

/// How the description of a stalled change starts.
pub const STALLED: &str = "stopped: the data does not fit";

/// A controller's record of an unfinished change.
#[derive(Debug, Clone)]
pub struct Change {
    pub goal: u16,
    /// A cache with an `allkeys` policy may evict keys that do not fit, until the change ends.
    pub may_evict: bool,
    pub has_archive: bool,
    /// For each shard of the service, whether it may have had slots.
    pub established: Vec<bool>,
    /// [`Step::Add`] is complete.
    pub has_added: bool,
    /// [`Step::MarkMoved`] is complete.
    pub has_moved: bool,
    pub wording: Wording,
}

/// The steps of a change, in their usual order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Create the shards that the goal needs, and list them in the directory of all nodes.
    Add,
    /// A step that needs only the admin ports of the shards.
    Shards(ShardStep),
    /// Archive the logs of these shards in this order, after a full backup if one has none.
    Archive(Occasion, Vec<u16>),
    /// Report that a shard has no room for its slots. All keys are still served.
    Stalled(String),
    /// Record that all slots have moved. The goal must not change while that record exists.
    MarkMoved,
    /// Remove the shards beyond the goal from the service, but keep their archives.
    Unlist,
    /// Delete what is left of the shards beyond the goal.
    Delete,
    /// Remove the record of the change.
    Finish,
}

/// A step that is the same for all controllers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShardStep {
    /// Send the goal to the holder of the map. If that has stalled, it tries again at once.
    SetGoal { holder: u16, may_evict: bool },
    /// Let the move of this epoch hand its slots over.
    Confirm { source: u16, epoch: u64 },
    /// Let the shards without slots redirect their clients for a while.
    Drain,
    /// Wait for what the text describes.
    Wait(String),
}

/// What must wait until the shards are archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    Handover { target: u16, epoch: u64 },
    Removal,
    End,
}

/// The completed steps that no record shows. They are repeated after a crash.
#[derive(Debug, Default)]
pub(super) struct Completed {
    pub has_sent_goal: bool,
    /// Shard 0 has accepted a goal of 1 without creating a map. A restored shard reports no map
    /// either, but accepts no goal until it has one.
    pub needs_no_map: bool,
    pub archived: Option<Occasion>,
    pub has_drained: bool,
    pub has_deleted: bool,
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Step::Add => "preparing the shards",
            Step::Shards(ShardStep::SetGoal { .. }) => "starting to move slots",
            Step::Shards(ShardStep::Wait(text)) | Step::Stalled(text) => text.as_str(),
            Step::Archive(Occasion::Handover { target, .. }, _) => {
                return write!(f, "archiving the keys that shard {target} has received");
            }
            Step::Shards(ShardStep::Confirm { .. }) => "handing the slots over",
            Step::Shards(ShardStep::Drain) | Step::Archive(Occasion::Removal, _) | Step::Unlist => {
                "removing the empty shards"
            }
            Step::Archive(Occasion::End, _) => "archiving the result",
            Step::MarkMoved | Step::Delete | Step::Finish => "all slots have moved",
        })
    }
}

/// All that the planner knows.
pub(super) struct Observed<'a> {
    pub change: &'a Change,
    pub completed: &'a Completed,
    /// The report of each shard that has a primary.
    pub statuses: &'a [Option<Status>],
}

fn wait(text: String) -> Step {
    Step::Shards(ShardStep::Wait(text))
}

impl Observed<'_> {
    pub(super) fn next_step(&self) -> Step {
        if self.change.has_moved {
            return self.end();
        }
        if !self.change.has_added {
            return Step::Add;
        }

        let goal = self.change.goal;
        match newest_map(self.statuses.iter().flatten()) {
            Some(map) if map.goal == goal => self.follow(map),
            None if self.completed.needs_no_map => Step::MarkMoved,
            // Every shard must know the new ones before any slot goes there.
            map => self
                .wait_for_all(goal, |status| status.listed >= goal)
                .or_else(|| self.wait_for_standby(|standby| goal == 1 || standby.followed >= goal))
                .unwrap_or_else(|| self.set_goal(map.map_or(0, |map| map.holder))),
        }
    }

    fn set_goal(&self, holder: u16) -> Step {
        if self.status(holder).is_none() {
            return self.wait_for(holder);
        }
        let is_implied = admission::grows_full_cache(self.statuses, self.change.goal);
        let may_evict = self.change.may_evict || is_implied;
        Step::Shards(ShardStep::SetGoal { holder, may_evict })
    }

    /// The step while the newest `map` has the goal.
    fn follow(&self, map: &MapSummary) -> Step {
        let is_current = |status: &Status| status.map.as_ref() == Some(map);
        let slots_left = slot::misplaced(&map.owners(), map.goal);
        if slots_left > 0 {
            return match self.status(map.holder) {
                Some(status) if is_current(status) => {
                    self.follow_source(map.holder, status, slots_left)
                }
                _ => self.wait_for(map.holder),
            };
        }

        if let Some(step) = self.wait_for_all(map.goal, is_current) {
            return step;
        }
        match self.first_unready(map.goal, |status| !status.has_leftovers) {
            Some(number) => wait(format!("deleting the moved keys from shard {number}")),
            None if self.change.established.len() > usize::from(map.goal) => self
                .wait_for_standby(|standby| standby.map_epoch >= map.epoch)
                .unwrap_or(Step::MarkMoved),
            None => Step::MarkMoved,
        }
    }

    fn follow_source(&self, source: u16, status: &Status, slots_left: u16) -> Step {
        // The user may have made room since an earlier controller saw the stall.
        let should_retry = status.stall.is_some() && !self.completed.has_sent_goal;
        if should_retry || self.change.may_evict && !status.may_evict {
            return self.set_goal(source);
        }
        if let Some(stall) = &status.stall {
            return Step::Stalled(format!(
                "{STALLED}, because {stall}; to continue, {}; to go back, choose the previous \
                 number of shards",
                admission::advise_on_room(self.change.wording, status)
            ));
        }

        let failure = status
            .error
            .iter()
            .map(|error| format!("; retrying after: {error}"));
        let rest = format!("{slots_left} slots left{}", failure.collect::<String>());
        let Some(moving) = &status.moving else {
            return wait(if status.has_leftovers {
                format!("deleting the moved keys from shard {source}; {rest}")
            } else {
                format!("shard {source} is preparing a move; {rest}")
            });
        };

        let stage = match moving.stage {
            Stage::Copying => format!(
                "{} of about {} keys copied",
                moving.keys_copied, moving.keys_expected
            ),
            Stage::Verifying => format!("verifying {} keys", moving.keys_copied),
            Stage::CatchingUp => "catching up".into(),
            Stage::AwaitingArchive => {
                let target = moving.target;
                let epoch = moving.epoch;
                // A restore finds a shard only if all shards before it have a backup.
                let archive = self.archive(Occasion::Handover { target, epoch }, target + 1);
                return archive.unwrap_or(Step::Shards(ShardStep::Confirm { source, epoch }));
            }
        };
        wait(format!(
            "moving {} slots from shard {source} to shard {}: {stage}; {rest}",
            moving.slots, moving.target
        ))
    }

    /// The step after all slots have moved.
    fn end(&self) -> Step {
        let goal = self.change.goal;
        if self.change.established.len() > usize::from(goal) {
            if !self.completed.has_drained {
                return Step::Shards(ShardStep::Drain);
            }
            return self
                .archive(Occasion::Removal, goal)
                .unwrap_or(Step::Unlist);
        }
        if !self.completed.has_deleted {
            return Step::Delete;
        }

        // A single shard accepts requests across slots again once it has discarded its map.
        self.wait_for_all(1, |first| {
            first.listed == goal && (goal > 1 || first.map.is_none())
        })
        .or_else(|| self.archive(Occasion::End, goal))
        .or_else(|| self.wait_for_standby(|standby| standby.listed == goal))
        .unwrap_or(Step::Finish)
    }

    /// Archives the first `required` shards and all others that respond, unless that is done.
    fn archive(&self, occasion: Occasion, required: u16) -> Option<Step> {
        if !self.change.has_archive || self.completed.archived == Some(occasion) {
            return None;
        }

        let mut shards = Vec::new();
        for (number, is_established) in (0..).zip(&self.change.established) {
            // A new shard that cannot start has nothing to lose, and must not prevent the way back.
            if self.status(number).is_some() || occasion == Occasion::Removal && *is_established {
                shards.push(number);
            }
        }
        // The archive of shard 0 lists the others, so they must exist first.
        shards.reverse();
        self.wait_for_all(required, |_| true)
            .or(Some(Step::Archive(occasion, shards)))
    }

    fn status(&self, number: u16) -> Option<&Status> {
        self.statuses.get(usize::from(number))?.as_ref()
    }

    fn first_unready(&self, count: u16, is_ready: impl Fn(&Status) -> bool) -> Option<u16> {
        (0..count).find(|number| !self.status(*number).is_some_and(&is_ready))
    }

    /// Waits until the first `count` shards are ready.
    fn wait_for_all(&self, count: u16, is_ready: impl Fn(&Status) -> bool) -> Option<Step> {
        Some(self.wait_for(self.first_unready(count, is_ready)?))
    }

    /// Waits until the standby region is ready, if there is one.
    fn wait_for_standby(&self, is_ready: impl Fn(Standby) -> bool) -> Option<Step> {
        let standby = self.status(0)?.standby?;
        let text = "waiting for the standby region; if it is gone, detach it";
        (!standby.awaits_copy && !is_ready(standby))
            .then(|| wait(self.change.wording.explain(text)))
    }

    fn wait_for(&self, number: u16) -> Step {
        let hint = match self.status(number) {
            Some(_) => "",
            None => ", which has no primary; its log shows why if that lasts",
        };
        wait(format!("waiting for shard {number}{hint}"))
    }
}

/// The newest map that any shard has.
pub fn newest_map<'a>(statuses: impl IntoIterator<Item = &'a Status>) -> Option<&'a MapSummary> {
    let maps = statuses
        .into_iter()
        .filter_map(|status| status.map.as_ref());
    maps.max_by_key(|map| map.epoch)
}

/// The share of the change to `goal` shards that is done, by slots, if the shards know it.
pub fn percent_done(statuses: &[Option<Status>], goal: u16) -> Option<u8> {
    /// The share of a move that counts as done once its keys are copied, in percent.
    const COPIED_PERCENT: u64 = 80;

    let map = newest_map(statuses.iter().flatten()).filter(|map| map.goal == goal)?;
    let current = statuses
        .iter()
        .flatten()
        .filter(|status| status.map.as_ref() == Some(map));
    // Only the holder of the map counts the move in progress.
    let status = current.max_by_key(|status| (status.slots_planned, status.moving.is_some()))?;

    let left = slot::misplaced(&map.owners(), map.goal);
    let moved = 100 * u64::from(status.slots_planned.saturating_sub(left));
    let moving = status
        .moving
        .as_ref()
        .filter(|moving| moving.epoch == map.epoch);
    let copied = moving.map_or(0, |moving| {
        let percent = COPIED_PERCENT * moving.keys_copied / moving.keys_expected.max(1);
        u64::from(moving.slots) * percent.min(COPIED_PERCENT)
    });
    let percent = (moved + copied).checked_div(status.slots_planned.into())?;
    Some(percent.min(100) as u8)
}
