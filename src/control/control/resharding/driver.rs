//! Observes the shards for the planner, and performs the steps that need only their admin ports.
//!
//! Invariant: a session that has failed is set to `None`, so that the controller opens another.

use std::time::{Duration, Instant};

use pontoon_admin_client::reshard::{ask, status};
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_net::shard_requests::ControllerRequest;
use pontoon_net::shard_status::Status;

use super::{Change, Completed, Observed, Occasion, Refusal, ShardStep, Step};

/// How long a shard without slots keeps running, so that its clients are redirected.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// How long it may keep running to close the clients of the service URI between their requests.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

/// What a controller keeps in memory during one change.
#[derive(Default)]
pub struct Driver {
    /// The last report of each shard.
    pub statuses: Vec<Option<Status>>,
    goal: u16,
    completed: Completed,
    draining_since: Option<Instant>,
}

impl Driver {
    /// Returns the next step, which the caller must perform unless it is a [`Step::Shards`].
    /// `sessions` are on the primaries of all shards, or `None` where there is no primary.
    ///
    /// # Errors
    /// Fails if a shard refuses the goal.
    pub async fn advance(
        &mut self,
        change: &Change,
        sessions: &mut [Option<AdminSession>],
    ) -> Result<Step, Refusal> {
        if self.goal != change.goal {
            *self = Driver {
                goal: change.goal,
                ..Driver::default()
            };
        }

        self.statuses.clear();
        for session in sessions.iter_mut() {
            let report = match session {
                Some(open) => status(open).await.ok(),
                None => None,
            };
            if report.is_none() {
                *session = None;
            }
            self.statuses.push(report);
        }

        let observed = Observed {
            change,
            completed: &self.completed,
            statuses: &self.statuses,
        };
        let step = observed.next_step();
        match step {
            Step::Shards(ShardStep::SetGoal { holder, may_evict }) => {
                let request = ControllerRequest::Goal {
                    count: change.goal,
                    awaits_archive: change.has_archive,
                    may_evict,
                };
                if let Some(after) = send(&mut sessions[usize::from(holder)], request).await? {
                    self.completed.has_sent_goal = true;
                    self.completed.needs_no_map = change.goal == 1 && after.map.is_none();
                }
            }
            Step::Shards(ShardStep::Confirm { source, epoch }) => {
                let request = ControllerRequest::Archived { epoch };
                send(&mut sessions[usize::from(source)], request).await?;
            }
            Step::Shards(ShardStep::Drain) => {
                let since = self.draining_since.get_or_insert_with(Instant::now);
                let has_guests = self
                    .statuses
                    .iter()
                    .flatten()
                    .any(|status| status.is_dismissing_guests);
                let time = if has_guests {
                    DRAIN_TIME_MAX
                } else {
                    DRAIN_TIME
                };
                self.completed.has_drained = since.elapsed() >= time;
            }
            _ => {}
        }
        Ok(step)
    }

    /// Records that [`Step::Archive`] is complete.
    pub fn mark_archived(&mut self, occasion: Occasion) {
        self.completed.archived = Some(occasion);
    }

    /// Records that [`Step::Delete`] is complete.
    pub fn mark_deleted(&mut self) {
        self.completed.has_deleted = true;
    }

    /// See [`super::percent_done`].
    pub fn percent_done(&self) -> Option<u8> {
        super::percent_done(&self.statuses, self.goal)
    }
}

/// Sends a request, and returns the shard's status after it, or `None` if it must be repeated.
async fn send(
    session: &mut Option<AdminSession>,
    request: ControllerRequest,
) -> Result<Option<Status>, Refusal> {
    let Some(mut open) = session.take() else {
        return Ok(None);
    };
    if let Err(error) = ask(&mut open, request).await {
        return match error.to_string().strip_prefix("ERR ") {
            Some(reason) => Err(Refusal::State(reason.into())),
            None => Ok(None),
        };
    }

    let after = status(&mut open).await.ok();
    *session = after.is_some().then_some(open);
    Ok(after)
}
