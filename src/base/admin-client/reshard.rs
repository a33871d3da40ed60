//! What a controller does to change the number of shards. The shards move the slots themselves.
//!
//! 1. [`check`] refuses a change that would not fit. [`survey`] precedes a conversion.
//! 2. The controller starts the new shards, and lists them in the directory of all nodes.
//! 3. It calls [`advance`] until that returns [`Progress::Done`].
//! 4. It removes the shards that are left without slots.
//!
//! Invariant: each step depends only on what the shards report, so it can be repeated after a
//! crash.

mod capacity;

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;

use pontoon_net::shard_requests::{ControllerRequest, Dialect};
use pontoon_net::shard_status::{MapSummary, Sizes, Stage, Status, Survey};
use pontoon_resp::{Value, slot};

pub use self::capacity::{ALLOW_EVICTION, check};
use crate::resp_client::AdminSession;

/// How long a shard without slots keeps running, so that its clients are redirected.
pub const REMOVAL_DELAY: Duration = Duration::from_secs(5);
/// How long requests are observed before a conversion, by default and at most.
pub const SURVEY_TIME: Duration = Duration::from_secs(10);
pub const SURVEY_TIME_MAX: Duration = Duration::from_secs(3600);
/// How the description of a stalled change starts.
pub const STALLED: &str = "stopped: the data does not fit";

/// What a controller asks of the shards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Goal {
    pub shards: u16,
    /// Each move waits for [`confirm_archive`].
    pub awaits_archive: bool,
    /// A cache with an `allkeys` policy may evict keys that do not fit, until the change ends.
    pub may_evict: bool,
}

/// The result of [`advance`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub progress: Progress,
    /// See [`percent_done`].
    pub percent: Option<u8>,
}

/// The state of a change of the number of shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// What is being done or waited for.
    Working(String),
    /// The shard `source` has stopped, because its target has no room. All keys are still served.
    Stalled { source: u16, reason: String },
    /// The controller must archive the log of `target`, and then call [`confirm_archive`].
    AwaitsArchive {
        source: u16,
        target: u16,
        epoch: u64,
    },
    /// The remaining shards own all slots, and have deleted their leftovers.
    Done,
}

async fn ask(session: &mut AdminSession, request: ControllerRequest) -> io::Result<Value> {
    let mut reply = session.ask(&request.encode(Dialect::Current)).await?;
    if matches!(&reply, Value::Error(error) if error.starts_with("ERR unknown command")) {
        reply = session.ask(&request.encode(Dialect::Legacy)).await?;
    }

    match reply {
        Value::Error(error) if error.contains("nknown subcommand") => Err(io::Error::other(
            "a node runs a release without shards; upgrade all nodes",
        )),
        Value::Error(error) => Err(io::Error::other(error)),
        reply => Ok(reply),
    }
}

async fn ask_json<T: DeserializeOwned>(
    session: &mut AdminSession,
    request: ControllerRequest,
) -> io::Result<T> {
    let reply = ask(session, request).await?;
    Ok(serde_json::from_slice(
        reply.as_bytes().unwrap_or_default(),
    )?)
}

/// Asks a shard's primary for its status.
///
/// # Errors
/// Fails if the node is not the primary, or does not reply.
pub async fn status(session: &mut AdminSession) -> io::Result<Status> {
    ask_json(session, ControllerRequest::Status).await
}

/// Observes a service without shards for `time`, and returns the requests that shards would refuse.
///
/// # Errors
/// Fails as [`status`] does.
pub async fn survey(session: &mut AdminSession, time: Duration) -> io::Result<Survey> {
    let end = tokio::time::Instant::now() + time;
    // An earlier survey may still be running.
    let before: Survey = ask_json(session, ControllerRequest::Survey).await?;
    let mut survey = before.clone();
    while tokio::time::Instant::now() < end {
        tokio::time::sleep_until(end.min(tokio::time::Instant::now() + Duration::from_secs(1)))
            .await;
        survey = ask_json(session, ControllerRequest::Survey).await?;
    }

    survey.requests = survey.requests.saturating_sub(before.requests);
    survey.refused.retain(|name, count| {
        *count = count.saturating_sub(before.refused.get(name).copied().unwrap_or(0));
        *count > 0
    });
    survey.requests += survey.standing.values().sum::<u64>();
    survey.refused.append(&mut survey.standing);
    Ok(survey)
}

/// Describes a survey of this length, with one line for each kind of refused request.
pub fn describe_survey(survey: &Survey, time: Duration) -> String {
    let refused: u64 = survey.refused.values().sum();
    let mut text = format!(
        "{refused} of {} requests in {} s would fail with shards",
        survey.requests,
        time.as_secs()
    );
    for (name, count) in &survey.refused {
        text += &format!("\n  {count} times {name}");
    }
    text
}

/// The newest map that any shard has.
pub fn newest_map<'a>(statuses: impl IntoIterator<Item = &'a Status>) -> Option<&'a MapSummary> {
    let maps = statuses
        .into_iter()
        .filter_map(|status| status.map.as_ref());
    maps.max_by_key(|map| map.epoch)
}

/// The share of the current change that is done, by slots, unless the shard does not know it. Only
/// the holder of the map counts the move in progress.
pub fn percent_done(status: &Status) -> Option<u8> {
    /// The share of a move that counts as done once its keys are copied, in percent.
    const COPIED_PERCENT: u64 = 80;

    let map = status.map.as_ref()?;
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

/// Takes the next step toward the `goal`. `sessions` are on the primaries of all running
/// shards, or `None` where there is no primary.
///
/// # Errors
/// Fails if a shard refuses the goal for good.
pub async fn advance(sessions: &mut [Option<AdminSession>], goal: Goal) -> Result<Report, String> {
    let mut statuses = Vec::new();
    for slot in sessions.iter_mut() {
        let answer = match slot {
            Some(session) => status(session).await.ok(),
            None => None,
        };
        if answer.is_none() {
            *slot = None;
        }
        statuses.push(answer);
    }

    let map = newest_map(statuses.iter().flatten()).filter(|map| map.goal == goal.shards);
    let holder = map.and_then(|map| statuses.get(usize::from(map.holder))?.as_ref());
    let percent = holder
        .filter(|holder| holder.map.as_ref() == map)
        .and_then(percent_done);

    let progress = match next_step(&statuses, goal) {
        Step::Report(progress) => progress,
        Step::SetGoal { holder } => {
            let holder = usize::from(holder);
            let knows_flag = statuses[holder]
                .as_ref()
                .is_some_and(|s| s.may_evict.is_some());
            let is_implied = capacity::grows_full_cache(&statuses, goal.shards);
            let may_evict = (goal.may_evict || is_implied) && knows_flag;
            start(&mut sessions[holder], Goal { may_evict, ..goal }).await?
        }
    };
    Ok(Report { progress, percent })
}

/// Gives the `goal` to the `holder` of the map. Its session is dropped after a failure.
async fn start(holder: &mut Option<AdminSession>, goal: Goal) -> Result<Progress, String> {
    if let Some(session) = holder {
        let started = async {
            set_goal(session, goal).await?;
            status(session).await
        };
        match started.await {
            // A restored shard reports no map either, but accepts no goal until it has one.
            Ok(status) if goal.shards == 1 && status.map.is_none() => return Ok(Progress::Done),
            Ok(_) => {}
            Err(error) => {
                *holder = None;
                if let Some(reason) = error.to_string().strip_prefix("ERR ") {
                    return Err(reason.into());
                }
            }
        }
    }
    Ok(Progress::Working("starting to move slots".into()))
}

/// Sends the `goal` to the holder of the map. If that has stalled, it tries again at once.
///
/// # Errors
/// Fails as [`status`] does, or if the shard refuses the goal.
pub async fn set_goal(session: &mut AdminSession, goal: Goal) -> io::Result<()> {
    let request = ControllerRequest::Goal {
        count: goal.shards,
        awaits_archive: goal.awaits_archive,
        may_evict: goal.may_evict,
    };
    ask(session, request).await.map(drop)
}

async fn sizes(session: &mut AdminSession, count: u16, cursor: u64) -> io::Result<Sizes> {
    ask_json(session, ControllerRequest::Sizes { count, cursor }).await
}

/// Whether the shard of `session` has noticed that the service now consists of `count` shards. With
/// one, it then accepts requests across slots again.
pub async fn has_settled(session: &mut AdminSession, count: u16) -> bool {
    let is_settled = |status: Status| status.listed == count && (count > 1 || status.map.is_none());
    status(session).await.is_ok_and(is_settled)
}

/// Lets the move of this `epoch` go on. `session` is on the primary of its source.
///
/// # Errors
/// Fails as [`status`] does.
pub async fn confirm_archive(session: &mut AdminSession, epoch: u64) -> io::Result<()> {
    ask(session, ControllerRequest::Archived { epoch })
        .await
        .map(drop)
}

#[derive(Debug, PartialEq, Eq)]
enum Step {
    SetGoal { holder: u16 },
    Report(Progress),
}

fn working(text: String) -> Step {
    Step::Report(Progress::Working(text))
}

fn next_step(statuses: &[Option<Status>], goal: Goal) -> Step {
    let wanted = goal.shards;
    let waiting_for = |number: usize| {
        let hint = match statuses.get(number) {
            Some(Some(_)) => "",
            _ => ", which has no primary; its log shows why if that lasts",
        };
        working(format!("waiting for shard {number}{hint}"))
    };
    let remaining = || statuses.iter().take(wanted.into());
    let map = newest_map(statuses.iter().flatten());

    if map.is_none_or(|map| map.goal != wanted) {
        // Every shard must know the new ones before any slot goes there.
        let is_ready =
            |status: &Option<Status>| status.as_ref().is_some_and(|s| s.listed >= wanted);
        if let Some(number) = remaining().position(|status| !is_ready(status)) {
            return waiting_for(number);
        }
        return match map.map(|map| map.holder) {
            Some(holder)
                if statuses
                    .get(usize::from(holder))
                    .is_none_or(Option::is_none) =>
            {
                waiting_for(holder.into())
            }
            holder => Step::SetGoal {
                holder: holder.unwrap_or(0),
            },
        };
    }

    let left = map.map_or(0, |map| slot::misplaced(&map.owners(), wanted));
    if let Some(map) = map.filter(|_| left > 0) {
        return match statuses.get(usize::from(map.holder)) {
            Some(Some(source)) if source.map.as_ref() != Some(map) => {
                waiting_for(map.holder.into())
            }
            Some(Some(source)) if goal.may_evict && source.may_evict == Some(false) => {
                Step::SetGoal { holder: map.holder }
            }
            Some(Some(source)) => progress_of_source(map.holder, source, left),
            _ => waiting_for(map.holder.into()),
        };
    }

    let is_current =
        |status: &Option<Status>| status.as_ref().is_some_and(|s| s.map.as_ref() == map);
    if let Some(number) = remaining().position(|status| !is_current(status)) {
        return waiting_for(number);
    }
    match remaining()
        .flatten()
        .position(|status| status.has_leftovers)
    {
        Some(number) => working(format!("deleting the moved keys from shard {number}")),
        None => Step::Report(Progress::Done),
    }
}

fn progress_of_source(source: u16, status: &Status, slots_left: u16) -> Step {
    if let Some(stall) = &status.stall {
        let reason = format!(
            "{STALLED}, because {stall}; to continue, {}; to go back, choose the previous number \
             of shards",
            capacity::advice(status)
        );
        return Step::Report(Progress::Stalled { source, reason });
    }

    let failure = status
        .error
        .iter()
        .map(|error| format!("; retrying after: {error}"));
    let rest = format!("{slots_left} slots left{}", failure.collect::<String>());
    let Some(moving) = &status.moving else {
        return working(if status.has_leftovers {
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
            return Step::Report(Progress::AwaitsArchive {
                source,
                target: moving.target,
                epoch: moving.epoch,
            });
        }
    };
    working(format!(
        "moving {} slots from shard {source} to shard {}: {stage}; {rest}",
        moving.slots, moving.target
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn goal(shards: u16) -> Goal {
        Goal {
            shards,
            ..Goal::default()
        }
    }

    fn shards(count: u16, goal: u16) -> Vec<Status> {
        let runs =
            slot::runs(slot::layout(count)).map(|(range, owner)| (range.len() as u16, owner));
        let map = MapSummary {
            epoch: 5,
            goal,
            holder: 0,
            runs: runs.collect(),
        };
        let status = Status {
            listed: count,
            map: Some(map),
            ..Status::default()
        };
        vec![status; count.into()]
    }

    #[test]
    fn a_stalled_change_is_reported_until_eviction_is_accepted() {
        let mut statuses = shards(3, 2);
        statuses[0].may_evict = Some(false);
        statuses[0].stall = Some("shard 1 is full".into());
        let statuses: Vec<_> = statuses.into_iter().map(Some).collect();
        let step = next_step(&statuses, goal(2));
        assert!(matches!(step, Step::Report(Progress::Stalled { .. })));

        let evicting = Goal {
            may_evict: true,
            ..goal(2)
        };
        assert_eq!(next_step(&statuses, evicting), Step::SetGoal { holder: 0 });
    }

    #[test]
    fn only_the_growth_of_a_full_cache_implies_eviction() {
        let implies = |goal: u16, used_bytes: u64, wanted: u16| {
            let status = Status {
                used_bytes,
                maxmemory: 1000,
                evicts_all_keys: true,
                ..shards(3, goal).remove(0)
            };
            capacity::grows_full_cache(&[Some(status)], wanted)
        };
        assert!(implies(3, 999, 4));
        assert!(!implies(3, 900, 4));
        assert!(!implies(3, 999, 2));
        assert!(!implies(2, 999, 3), "going back is not a growth");
    }

    #[test]
    fn progress_counts_the_slots_that_have_moved() {
        let mut status = shards(2, 1).remove(0);
        assert_eq!(percent_done(&status), None);
        status.slots_planned = slot::misplaced(slot::layout(4), 1);
        assert_eq!(percent_done(&status), Some(33));
    }

    #[test]
    fn no_shard_is_removed_until_all_others_have_the_last_map() {
        let mut statuses: Vec<_> = shards(2, 2).into_iter().map(Some).collect();
        statuses.push(None);
        assert_eq!(next_step(&statuses, goal(2)), Step::Report(Progress::Done));
        assert_eq!(next_step(&statuses, goal(1)), Step::SetGoal { holder: 0 });

        statuses[1].as_mut().unwrap().map.as_mut().unwrap().epoch -= 1;
        assert_eq!(
            next_step(&statuses, goal(2)),
            working("waiting for shard 1".into())
        );
    }
}
