//! Changes the number of shards of a running service.
//!
//! A controller asks [`admit`], records the change, and calls [`Driver::advance`] until that returns
//! [`Step::Finish`]. `plan` chooses each step, and the shards move the slots themselves.

mod admission;
mod plan;

use std::io;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use pontoon_admin_client::reshard;
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_net::shard_requests::ControllerRequest;
use pontoon_net::shard_status::Status;

pub use self::admission::{
    Refusal, Request, SURVEY_TIME, admit, admit_through_failovers, describe_crossing,
    describe_survey,
};
pub use self::plan::{Change, Occasion, STALLED, ShardStep, Step, newest_map, percent_done};
use self::plan::{Completed, Observed};
use crate::has_bug;

/// How long a shard without slots keeps running, so that its clients are redirected.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// How long it may keep running to close the clients of the service URI between their requests.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(30);

/// What a resharding needs from a controller. Every call can be repeated.
pub trait Platform {
    type Session: Session;

    /// Reads the record of the change.
    fn change(&self) -> anyhow::Result<Change>;

    /// Opens a session on the shard's primary, if it has one.
    async fn connect(&self, shard: u16) -> Option<Self::Session>;

    /// Shows the step that is about to be taken, and how much of the change is done.
    fn show_progress(&mut self, step: &Step, percent: Option<u8>);

    /// Performs [`Step::Add`]. `statuses` has the report of each shard that has a primary.
    async fn add_shards(&mut self, statuses: &[Option<Status>]) -> anyhow::Result<()>;

    /// Performs [`Step::Archive`]. Returns false while that continues in the background.
    async fn archive(&mut self, occasion: Occasion, shards: &[u16]) -> anyhow::Result<bool>;

    /// Performs [`Step::MarkMoved`].
    async fn mark_moved(&mut self) -> anyhow::Result<()>;

    /// Performs [`Step::Unlist`].
    async fn unlist_shards(&mut self) -> anyhow::Result<()>;

    /// Performs [`Step::Delete`]. Returns false while that continues in the background.
    async fn delete_shards(&mut self) -> anyhow::Result<bool>;

    /// Performs [`Step::Finish`].
    async fn finish(&mut self) -> anyhow::Result<()>;

    /// The current time, which tests simulate.
    fn now(&self) -> Instant {
        Instant::now()
    }
}

/// A connection to the primary of a shard.
pub trait Session {
    async fn status(&mut self) -> io::Result<Status>;

    async fn send(&mut self, request: ControllerRequest) -> io::Result<()>;
}

impl Session for AdminSession {
    async fn status(&mut self) -> io::Result<Status> {
        reshard::status(self).await
    }

    async fn send(&mut self, request: ControllerRequest) -> io::Result<()> {
        reshard::ask(self, request).await.map(drop)
    }
}

/// What a controller keeps in memory during one change. Losing it only repeats some steps.
pub struct Driver<S = AdminSession> {
    /// The last report of each shard.
    pub statuses: Vec<Option<Status>>,
    /// The session on each shard's primary. One that has failed is dropped, and opened again.
    sessions: Vec<Option<S>>,
    goal: u16,
    completed: Completed,
    draining_since: Option<Instant>,
}

impl<S> Default for Driver<S> {
    fn default() -> Self {
        Driver {
            statuses: Vec::new(),
            sessions: Vec::new(),
            goal: 0,
            completed: Completed::default(),
            draining_since: None,
        }
    }
}

impl<S: Session> Driver<S> {
    /// Takes the next step, and returns it.
    ///
    /// # Errors
    /// Fails with a [`Refusal`] if a shard refuses the goal, or with the platform's error.
    pub async fn advance(
        &mut self,
        platform: &mut impl Platform<Session = S>,
    ) -> anyhow::Result<Step> {
        let change = platform.change()?;
        if self.goal != change.goal {
            *self = Driver {
                goal: change.goal,
                ..Driver::default()
            };
        }

        self.observe(platform, change.established.len()).await;
        let observed = Observed {
            change: &change,
            completed: &self.completed,
            statuses: &self.statuses,
        };
        let step = observed.next_step();
        platform.show_progress(&step, percent_done(&self.statuses, self.goal));

        match &step {
            Step::Add => platform.add_shards(&self.statuses).await?,
            Step::Shards(step) => self.instruct_shards(step, &change, platform.now()).await?,
            Step::Archive(occasion, shards) => {
                let is_archived = platform.archive(*occasion, shards).await?;
                self.completed.archived =
                    (is_archived || has_bug("assumes-archived")).then_some(*occasion);
            }
            Step::Stalled(_) => {}
            Step::MarkMoved => platform.mark_moved().await?,
            Step::Unlist => platform.unlist_shards().await?,
            Step::Delete => self.completed.has_deleted = platform.delete_shards().await?,
            Step::Finish => {
                platform.finish().await?;
                *self = Driver::default();
            }
        }
        Ok(step)
    }

    /// Closes the sessions, so that the next step does not wait for a primary whose host is lost.
    pub fn disconnect(&mut self) {
        self.sessions.clear();
    }

    async fn observe(&mut self, platform: &impl Platform<Session = S>, count: usize) {
        self.sessions.resize_with(count, || None);

        let mut polls = Vec::new();
        for (shard, kept) in (0..).zip(&mut self.sessions) {
            polls.push(poll(platform, shard, kept));
        }
        self.statuses = join_all(polls).await;
    }

    async fn instruct_shards(
        &mut self,
        step: &ShardStep,
        change: &Change,
        now: Instant,
    ) -> Result<(), Refusal> {
        match *step {
            ShardStep::SetGoal { holder, may_evict } => {
                let request = ControllerRequest::Goal {
                    count: change.goal,
                    awaits_archive: change.has_archive,
                    may_evict,
                };
                if let Some(after) = self.send(holder, request).await? {
                    self.completed.has_sent_goal = true;
                    self.completed.needs_no_map = change.goal == 1 && after.map.is_none();
                }
            }
            ShardStep::Confirm { source, epoch } => {
                self.send(source, ControllerRequest::Archived { epoch })
                    .await?;
            }
            ShardStep::Drain => {
                let mut statuses = self.statuses.iter().flatten();
                let has_guests = statuses.any(|status| status.is_dismissing_guests);
                let time = if has_guests {
                    DRAIN_TIME_MAX
                } else {
                    DRAIN_TIME
                };

                let since = *self.draining_since.get_or_insert(now);
                self.completed.has_drained = now - since >= time;
            }
            ShardStep::Wait(_) => {}
        }
        Ok(())
    }

    /// Sends a request, and returns the shard's status after it, or `None` if it must be repeated.
    async fn send(
        &mut self,
        shard: u16,
        request: ControllerRequest,
    ) -> Result<Option<Status>, Refusal> {
        let kept = &mut self.sessions[usize::from(shard)];
        let Some(mut session) = kept.take() else {
            return Ok(None);
        };

        if let Err(error) = session.send(request).await {
            return match error.to_string().strip_prefix("ERR ") {
                Some(reason) => Err(Refusal::State(reason.into())),
                None => Ok(None),
            };
        }

        let after = session.status().await.ok();
        *kept = after.is_some().then_some(session);
        Ok(after)
    }
}

/// Asks the primary of a shard for its status. The session is `kept` only after an answer.
async fn poll<P: Platform>(
    platform: &P,
    shard: u16,
    kept: &mut Option<P::Session>,
) -> Option<Status> {
    let mut session = match kept.take() {
        Some(session) => session,
        None => platform.connect(shard).await?,
    };

    let status = session.status().await.ok()?;
    *kept = Some(session);
    Some(status)
}
