//! Refuses a change of the number of shards that the data would not fit, or that would make
//! requests fail.
//!
//! The check of the size only saves a futile change. The shards themselves stop a move that would
//! evict keys.

use std::io;
use std::time::{Duration, Instant};

use pontoon_admin_client::reshard;
use pontoon_admin_client::resp_client::AdminSession;
use pontoon_net::shard_status::{FILL_PERCENT_MAX, Size, Status, Survey};
use pontoon_resp::slot;

use super::newest_map;
use crate::Wording;

/// How long requests are observed before a conversion, by default.
pub const SURVEY_TIME: Duration = Duration::from_secs(10);
/// How long a check is repeated while a shard changes its primary.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The share of its limit from which a cache counts as evicting, in percent.
const FULL_PERCENT: u64 = 98;

/// A change that a user has asked for.
#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub goal: u16,
    pub may_evict: bool,
    /// The service is converted although some requests would then fail.
    pub is_forced: bool,
    pub survey_time: Duration,
    /// An earlier change is unfinished.
    pub is_changing: bool,
    pub wording: Wording,
}

/// Why a service cannot have the requested number of shards.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The state of the shards or their data prevents the change.
    #[error("{0}")]
    State(String),
    /// Some of the observed requests would fail. Another survey might miss them.
    #[error("{0}")]
    Requests(String),
    /// A shard has no primary, or has changed it during the check.
    #[error("{0}")]
    Interrupted(String),
}

/// Explains why a request to a shard's primary has failed.
fn failure(context: &str, error: &io::Error) -> Refusal {
    let text = format!("{context}: {error}");
    let reply = error.to_string();
    let is_passing = ["TRYAGAIN", "LOADING", "CLUSTERDOWN"].map(|code| reply.starts_with(code));
    if error.kind() == io::ErrorKind::Other && !is_passing.contains(&true) {
        Refusal::State(text)
    } else {
        Refusal::Interrupted(text)
    }
}

/// Like [`admit`], but repeats the check after a change of primary, with sessions from `connect`.
///
/// # Errors
/// Returns a reason to show to the user.
pub async fn admit_through_failovers<F: Future<Output = Vec<Option<AdminSession>>>>(
    request: Request,
    connect: impl Fn() -> F,
) -> Result<Option<Survey>, Refusal> {
    let mut first_failure = None;
    loop {
        let result = admit(request, connect().await).await;
        if !matches!(result, Err(Refusal::Interrupted(_)))
            || first_failure.get_or_insert_with(Instant::now).elapsed() >= FAILOVER_TIMEOUT
        {
            return result;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Checks a request, which can measure every key of the service. `sessions` are on the primaries of
/// all shards. Before a conversion, returns the survey of the clients' requests.
///
/// # Errors
/// Returns a reason to show to the user.
pub async fn admit(
    request: Request,
    mut sessions: Vec<Option<AdminSession>>,
) -> Result<Option<Survey>, Refusal> {
    let mut statuses = Vec::new();
    for (number, session) in sessions.iter_mut().enumerate() {
        let status = match session {
            Some(open) => reshard::status(open).await,
            None => Err(io::Error::new(
                io::ErrorKind::NotConnected,
                "no primary is reachable; check its nodes, and try again",
            )),
        };
        statuses.push(match status {
            // A new shard that cannot start must not prevent the way back.
            Err(_) if request.is_changing && number > 0 => {
                *session = None;
                Status::default()
            }
            status => status.map_err(|error| failure(&format!("shard {number}"), &error))?,
        });
    }
    check_data(request, &mut sessions, &statuses).await?;

    let session = match sessions.as_mut_slice() {
        [Some(only)] if request.goal > 1 && statuses[0].map.is_none() => only,
        _ => return Ok(None),
    };
    let survey = reshard::survey(session, request.survey_time).await;
    let mut survey = survey.map_err(|error| failure("cannot observe the requests", &error))?;
    survey.crossing.retain(|shards, _| *shards == request.goal);
    if survey.refused.is_empty() || request.is_forced {
        return Ok(Some(survey));
    }
    Err(Refusal::Requests(format!(
        "{}; change those requests, or {}",
        describe_survey(&survey, request.survey_time),
        request.wording.force_conversion
    )))
}

/// Describes a survey of this length, with a count of each kind of refused request.
pub fn describe_survey(survey: &Survey, time: Duration) -> String {
    let refused: u64 = survey.refused.values().sum();
    let mut text = format!(
        "{refused} of {} requests in {} s would fail with shards",
        survey.requests,
        time.as_secs()
    );
    for (name, count) in &survey.refused {
        text += &format!("; {count} times {name}");
    }
    let crossing = survey.crossing.values().sum();
    text += &format!("; {}", describe_crossing(crossing, survey.requests));
    text
}

/// Describes how many of the observed `requests` would cross shards.
pub fn describe_crossing(crossing: u64, requests: u64) -> String {
    let percent = 100.0 * crossing as f64 / requests.max(1) as f64;
    format!("{crossing} requests ({percent:.1} %) would cross shards")
}

async fn check_data(
    request: Request,
    sessions: &mut [Option<AdminSession>],
    statuses: &[Status],
) -> Result<(), Refusal> {
    let wanted = request.goal;
    let map = newest_map(statuses);
    let is_change = map.map_or(1, |map| map.goal) != wanted;
    let mut obstacles = statuses.iter().enumerate().filter_map(|(number, status)| {
        // A shard that is being added reports the obstacles of an empty service.
        status
            .obstacles
            .first()
            .filter(|_| number == 0 || status.map.is_some())
    });
    if let Some(obstacle) = obstacles.next().filter(|_| is_change) {
        return Err(Refusal::State(obstacle.clone()));
    }

    let Some(map) = map else {
        return Ok(());
    };
    if statuses[0].maxmemory == 0 || request.may_evict && statuses[0].evicts_all_keys {
        return Ok(());
    }

    let mut parts = Vec::new();
    for (number, session) in sessions.iter_mut().enumerate() {
        parts.push(match session {
            Some(session) => reshard::measure(session, wanted)
                .await
                .map_err(|error| failure(&format!("cannot measure shard {number}"), &error))?,
            // A shard that does not answer counts as empty.
            None => vec![Size::default(); wanted.into()],
        });
    }

    // A full cache must be able to grow, and to go back.
    let starts_shrink = wanted < map.goal && slot::misplaced(&map.owners(), map.goal) == 0;
    let percent = if starts_shrink { FILL_PERCENT_MAX } else { 100 };
    check_parts(statuses, &parts, percent, request.wording)
}

/// Checks each shard that would receive keys. `parts` has the measured parts of each shard.
fn check_parts(
    statuses: &[Status],
    parts: &[Vec<Size>],
    percent: u64,
    wording: Wording,
) -> Result<(), Refusal> {
    for number in 0..parts[0].len() {
        let total: Size = parts.iter().map(|of_shard| of_shard[number]).sum();
        let kept_keys = parts.get(number).map_or(0, |own| own[number].keys);
        // A new shard will have the limits of shard 0.
        let target = statuses.get(number).filter(|status| status.map.is_some());
        let target = target.unwrap_or(&statuses[0]);

        if total.keys > kept_keys
            && let Err(shortage) = target.check_room(total, percent)
        {
            let fix = advise_on_room(wording, target);
            return Err(Refusal::State(format!(
                "the data would not fit: shard {number} {shortage}; {fix}"
            )));
        }
    }
    Ok(())
}

/// Whether `wanted` shards add room to a cache that evicts keys already. Its clients may fill a new
/// shard before the last slots arrive, and stopping then would only cost more keys.
pub(super) fn grows_full_cache(statuses: &[Option<Status>], wanted: u16) -> bool {
    let is_growth = newest_map(statuses.iter().flatten()).map_or(wanted > 1, |map| {
        wanted > map.goal && slot::misplaced(&map.owners(), map.goal) == 0
    });
    let is_evicting = |status: &Status| {
        let full_bytes = status.maxmemory / 100 * FULL_PERCENT;
        status.evicts_all_keys && full_bytes > 0 && status.used_bytes >= full_bytes
    };
    is_growth && statuses.iter().flatten().any(is_evicting)
}

/// What a user can do about data that does not fit in the shard with this `status`.
pub(super) fn advise_on_room(wording: Wording, status: &Status) -> String {
    if status.evicts_all_keys {
        format!("delete keys, choose a larger plan, or {}", wording.evict)
    } else {
        "delete keys or choose a larger plan (eviction needs an allkeys policy)".into()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_net::shard_status::Usage;

    use super::*;

    /// Checks a shrink from three shards to two. Each part is its data and resident data in MiB.
    fn shrink(usage: Usage, parts: [[(u64, u64); 2]; 3]) -> Result<(), String> {
        let status = Status {
            maxmemory: 100 << 20,
            usage,
            ..Status::default()
        };
        let size = |(data, resident): (u64, u64)| Size {
            keys: data,
            bytes: data << 20,
            resident_bytes: resident << 20,
        };
        let parts = parts.map(|of_shard| of_shard.map(size).to_vec());
        check_parts(
            &vec![status; 3],
            &parts,
            FILL_PERCENT_MAX,
            Wording::default(),
        )
        .map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn only_the_shards_that_receive_keys_must_have_room() {
        let check = |parts: [[u64; 2]; 3]| {
            shrink(
                Usage::default(),
                parts.map(|part| part.map(|mib| (mib, mib))),
            )
        };
        assert_eq!(check([[58, 0], [0, 58], [29, 29]]), Ok(()));
        assert_eq!(check([[100, 0], [0, 10], [0, 58]]), Ok(()));

        let refusal = check([[58, 0], [0, 58], [0, 58]]).unwrap_err();
        assert!(
            refusal.contains("shard 1 would need about 116 MiB"),
            "{refusal}"
        );
    }

    #[test]
    fn a_tiered_shard_has_two_limits() {
        let usage = Usage {
            maxdata: 1000 << 20,
            ..Usage::default()
        };
        let none = (0, 0);
        let receive = |part| shrink(usage, [[(500, 40), none], [none; 2], [part, none]]);

        assert_eq!(receive((400, 50)), Ok(()));
        assert!(receive((500, 10)).unwrap_err().contains("maxdata"));
        assert!(receive((60, 60)).unwrap_err().contains("maxmemory"));
    }
}
