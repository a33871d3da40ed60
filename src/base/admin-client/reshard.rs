//! What a controller does to change the number of shards. The shards move the slots themselves.
//!
//! 1. [`check`] refuses a change that would not fit. [`survey`] precedes a conversion.
//! 2. The controller starts the new shards, and lists them in the directory of all nodes.
//! 3. It calls [`advance`] until that returns [`Progress::Done`].
//! 4. It removes the shards that are left without slots.
//!
//! Invariant: each step depends only on what the shards report, so it can be repeated after a
//! crash.

use std::io;
use std::time::Duration;

use serde::de::DeserializeOwned;

use pontoon_net::shard_requests::{ControllerRequest, Dialect};
use pontoon_net::shard_status::{MapSummary, Stage, Status, Survey};
use pontoon_resp::{Value, slot};

use crate::resp_client::AdminSession;

/// How long a shard without slots keeps running, so that its clients are redirected.
pub const REMOVAL_DELAY: Duration = Duration::from_secs(5);
/// How long requests are observed before a conversion, by default and at most.
pub const SURVEY_TIME: Duration = Duration::from_secs(10);
pub const SURVEY_TIME_MAX: Duration = Duration::from_secs(3600);
/// The share of `maxmemory` that a shard may be expected to use afterwards, in percent.
const FILL_PERCENT_MAX: u64 = 95;

/// The state of a change of the number of shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// What is being done or waited for.
    Working(String),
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

/// Checks that the shards with these `statuses` can become `wanted` shards. With `may_evict`, a
/// cache may lose keys that do not fit. The error is a reason to show to the user.
pub fn check(statuses: &[Status], wanted: u16, may_evict: bool) -> Result<(), String> {
    let Some(map) = newest_map(statuses) else {
        return match statuses.first().and_then(|first| first.obstacles.first()) {
            Some(obstacle) if wanted > 1 => Err(obstacle.clone()),
            _ => Ok(()),
        };
    };

    // The bytes of a shard are taken to be spread evenly over its slots.
    let owners = map.owners();
    let mut expected = vec![0.0; wanted.into()];
    let mut gains = vec![false; wanted.into()];
    for (number, status) in (0..).zip(statuses) {
        let slots: Vec<u16> = slot::ranges_of(&owners, number)
            .into_iter()
            .flatten()
            .collect();
        for slot in &slots {
            let owner = slot::shard_of(*slot, wanted);
            expected[usize::from(owner)] += status.used_bytes as f64 / slots.len() as f64;
            gains[usize::from(owner)] |= owner != number;
        }
    }

    let first = &statuses[0];
    let limit = first.maxmemory * FILL_PERCENT_MAX / 100;
    // A new shard gets a part of each old one, and so cannot be fuller than those.
    let kept = (0..statuses.len().min(wanted.into())).filter(|number| gains[*number]);
    let fullest = kept.max_by(|a, b| expected[*a].total_cmp(&expected[*b]));
    let Some(number) = fullest.filter(|number| limit > 0 && expected[*number] > limit as f64)
    else {
        return Ok(());
    };
    if may_evict && first.evicts_all_keys {
        return Ok(());
    }

    let fix = if first.evicts_all_keys {
        "choose a larger plan first, or allow the eviction of keys"
    } else {
        "delete keys or choose a larger plan first"
    };
    Err(format!(
        "the data would not fit: shard {number} would need about {:.0} MiB, and has {} MiB; {fix}",
        expected[number] / f64::from(1 << 20),
        first.maxmemory >> 20
    ))
}

/// Takes the next step toward `wanted` shards. `sessions` are on the primaries of all running
/// shards, or `None` where there is no primary.
///
/// # Errors
/// Fails if a shard refuses the goal for good.
pub async fn advance(
    sessions: &mut [Option<AdminSession>],
    wanted: u16,
    awaits_archive: bool,
) -> Result<Progress, String> {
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

    let holder = match next_step(&statuses, wanted) {
        Step::Report(progress) => return Ok(progress),
        Step::SetGoal { holder } => usize::from(holder),
    };
    let request = ControllerRequest::Goal {
        count: wanted,
        awaits_archive,
    };
    if let Some(session) = &mut sessions[holder]
        && let Err(error) = ask(session, request).await
    {
        sessions[holder] = None;
        if let Some(reason) = error.to_string().strip_prefix("ERR ") {
            return Err(reason.into());
        }
    }
    Ok(Progress::Working("starting to move slots".into()))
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

fn next_step(statuses: &[Option<Status>], wanted: u16) -> Step {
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
            None if wanted == 1 => Step::Report(Progress::Done),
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

    let owners = map.map(MapSummary::owners).unwrap_or_default();
    let left = owners
        .iter()
        .zip(slot::layout(wanted))
        .filter(|(owner, goal)| owner != goal)
        .count();
    if let Some(map) = map.filter(|_| left > 0) {
        return match statuses.get(usize::from(map.holder)) {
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

fn progress_of_source(source: u16, status: &Status, slots_left: usize) -> Step {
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

    const MIB: u64 = 1 << 20;

    fn shards(count: u16, goal: u16, used_mib: u64) -> Vec<Status> {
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
            used_bytes: used_mib * MIB,
            maxmemory: 100 * MIB,
            ..Status::default()
        };
        vec![status; count.into()]
    }

    #[test]
    fn only_a_change_that_fits_is_accepted() {
        assert_eq!(check(&shards(3, 3, 100), 4, false), Ok(()));
        assert_eq!(check(&shards(3, 3, 60), 2, false), Ok(()));

        let mut full = shards(3, 3, 60);
        let refusal = check(&full, 1, true).unwrap_err();
        assert!(
            refusal.contains("about 180 MiB, and has 100 MiB"),
            "{refusal}"
        );

        full[0].evicts_all_keys = true;
        assert!(check(&full, 1, false).is_err());
        assert_eq!(check(&full, 1, true), Ok(()));
    }

    #[test]
    fn no_shard_is_removed_until_all_others_have_the_last_map() {
        let mut statuses: Vec<_> = shards(2, 2, 0).into_iter().map(Some).collect();
        statuses.push(None);
        assert_eq!(next_step(&statuses, 2), Step::Report(Progress::Done));
        assert_eq!(next_step(&statuses, 1), Step::SetGoal { holder: 0 });

        statuses[1].as_mut().unwrap().map.as_mut().unwrap().epoch -= 1;
        assert_eq!(
            next_step(&statuses, 2),
            working("waiting for shard 1".into())
        );
    }
}
