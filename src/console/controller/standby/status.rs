//! Describes a service's part in a pair of regions for the API and the pages, and finds its alerts.
//!
//! Invariant: nothing here contacts a node.

use std::collections::BTreeMap;

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_common::time::stamp;
use pontoon_console_monitoring::alerts::{Kind, Subject};
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::provider::ShardPorts;
use pontoon_console_service_state::pairs::{Observed, Pair, PairRole, Unreplicated};
use pontoon_control::model::DesiredState;
use pontoon_control::pair::STANDBY_SMALLER;
use pontoon_reconciler::needs_user;
use pontoon_supervisor::region::{PROGRESS_FILE, STARTING_COPY, resync};

use super::Pairing;
use crate::advice::WORDING;

/// The tolerated lag of a standby region. A failover on either side causes less.
const LAG_MAX_MS: u64 = 10_000;
/// How the supervisor's progress message starts while it waits to repeat a copy.
const COPY_FAILED: &str = "the copy failed";

/// The problem of a paired service that was restored.
pub const RESTORED: &str = "this service was restored, so it accepts writes and is no longer \
    linked to the other region; resync the service whose data is to be replaced, or detach this one";
/// How the problem of a paired service that has no primary starts.
pub const NO_PRIMARY: &str = "the service has no primary";
/// The words with which the nodes report that a source has suspended its writes.
pub const SUSPENDED: &str = "this source refuses writes";
const PASSWORD_OUTDATED: &str = "the source has revoked the password in this standby's URI; use \
    the source's password, and give it to this console with PUT /api/v1/services/ID/standby/password";
const SUPERVISOR_OUTDATED: &str = "the service has been running since before the console's upgrade, \
    and so cannot copy the shards of the other region; power it off and on";

const UNENCRYPTED: &str = "the source's disks are encrypted, but the standby stores the same data \
    unencrypted; turn on encrypted disks for the standby";

/// A service's part in a pair of regions.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
pub struct StandbyStatus {
    /// The role, which is the last known one while the service has no primary.
    pub role: PairRole,
    /// Increases with each promotion; 0 before the standby's first copy.
    pub generation: u64,
    /// The other service's endpoint, as `host:port`; null until it is known.
    pub peer: Option<String>,
    /// The other service's ID, if the pair was created with `standby_of` and has not been detached.
    pub peer_service: Option<String>,
    /// Whether the standby is following its source.
    pub link_up: bool,
    /// The age of the oldest write that the standby may lack; null if it is unknown. It keeps
    /// growing while the link is down.
    pub lag_seconds: Option<f64>,
    /// The size of the log that the standby lacked at its last report; null if it is unknown.
    pub lag_bytes: Option<u64>,
    /// The time up to which the standby has all writes, in RFC 3339 format; null if it is unknown.
    pub current_at: Option<String>,
    /// What is wrong with the pair, and what to do about it; null if nothing is.
    pub problem: Option<String>,
    /// A risk that does not stop the replication, and what to do about it; null if there is none.
    pub warning: Option<String>,
    /// The progress of a copy from the source; null if none is being taken.
    pub copy: Option<String>,
    /// The data that the service had when the other region last superseded it, which may hold
    /// writes that the other region lacks; null if there is none.
    pub unreplicated: Option<Unreplicated>,
}

/// Returns the problem that lasts until a user acts, if there is one.
fn lasting_problem(pair: &Pair, observed: &Observed, progress: Option<&str>) -> Option<String> {
    if pair.is_restored && observed.status.as_ref().is_none_or(|s| !s.is_suspended) {
        return Some(RESTORED.into());
    }
    if let Some(failure) = progress.filter(|text| text.starts_with(COPY_FAILED)) {
        return Some(WORDING.explain(failure));
    }

    let problem = &observed.status.as_ref().filter(|s| !s.link_up)?.problem;
    needs_user(problem).then(|| WORDING.explain(problem))
}

/// Whether the service is a standby that has yet to copy the shards which its source has added.
fn lacks_shards(observed: &Observed) -> bool {
    let status = observed.status.as_ref();
    status.is_some_and(|status| status.wanted_shards > status.listed_shards)
}

/// A source gets a new password instead.
fn password_problem(pair: &Pair, observed: &Observed) -> Option<String> {
    let is_outdated = observed.is_password_outdated && pair.role == PairRole::Standby;
    is_outdated.then(|| PASSWORD_OUTDATED.into())
}

fn encryption_warning(observed: &Observed) -> Option<String> {
    let status = observed.status.as_ref()?;
    status.is_standby_unencrypted.then(|| UNENCRYPTED.into())
}

fn memory_warning(observed: &Observed) -> Option<String> {
    let status = observed.status.as_ref()?;
    let is_smaller = status.is_standby_smaller;
    is_smaller.then(|| WORDING.explain(STANDBY_SMALLER))
}

impl Pairing<'_> {
    fn copy_progress(&self, id: &str) -> Option<String> {
        if let Some(remote) = self.services.remotes.of(id) {
            return remote.pair().copy_progress();
        }
        let text = std::fs::read_to_string(self.dir(id).ok()?.join(PROGRESS_FILE)).ok()?;
        Some(text).filter(|text| !text.is_empty())
    }

    fn supervisor_problem(&self, id: &str, observed: &Observed) -> Option<String> {
        let status = observed.status.as_ref()?;
        let is_outdated = status.listed_shards.max(status.wanted_shards) > 1
            && !self.services.provider.kept_elsewhere(id)
            && !ShardPorts::are_available(&self.dir(id).ok()?);
        is_outdated.then(|| SUPERVISOR_OUTDATED.into())
    }

    /// Returns `None` unless the service `id` is paired.
    pub(crate) fn status(&self, id: &str) -> anyhow::Result<Option<StandbyStatus>> {
        let pairs = &self.services.pairs;
        let Some((pair, service)) = pairs.get(id)?.zip(self.services.store.service(id)?) else {
            return Ok(None);
        };
        let observed = pairs.observed(id);
        let is_on = service.wanted == DesiredState::On;
        let is_new = pair.generation == 0;
        let dir = self.dir(id).ok();
        let is_rebuilding = dir.as_deref().is_some_and(resync::is_running);
        let progress = self.copy_progress(id);
        let is_restarting = progress.as_deref() == Some(STARTING_COPY);
        let wants_copy = pair.needs_copy
            || is_restarting
            || is_rebuilding
            || lacks_shards(&observed)
            || is_new && pair.role == PairRole::Standby;
        let progress = progress.filter(|_| wants_copy && is_on);

        let current = observed.status.as_ref();
        let current = current.filter(|_| observed.is_current && is_on);
        let link_up = current.is_some_and(|status| status.link_up);
        let measured = current.filter(|status| status.current_ms != 0 && !status.needs_copy);

        let lasting = self.supervisor_problem(id, &observed);
        let lasting = lasting.or_else(|| lasting_problem(&pair, &observed, progress.as_deref()));
        let problem = match current {
            _ if !is_on => Some("the service is not powered on".into()),
            _ if is_new => observed.start_error.clone(),
            None if is_restarting => None,
            None => Some(match dir.as_deref().and_then(resync::failure) {
                Some(failure) => {
                    format!("{NO_PRIMARY}; last resync: {}", WORDING.explain(&failure))
                }
                None if wants_copy || pair.role == PairRole::Source => NO_PRIMARY.into(),
                None => format!("{NO_PRIMARY}; if its disks or their key are lost, resync it"),
            }),
            Some(_) if link_up => lasting.or_else(|| password_problem(&pair, &observed)),
            Some(status) => lasting
                .or_else(|| Some(WORDING.explain(&status.problem)))
                .filter(|text| !text.is_empty()),
        };
        let copy = match progress {
            Some(text) if !text.starts_with(COPY_FAILED) => Some(text),
            _ => (wants_copy && is_on).then(|| "waiting for the source".into()),
        };

        let unreplicated = pairs.unreplicated(id)?;
        Ok(Some(StandbyStatus {
            role: pair.role,
            generation: pair.generation,
            peer: pair.peer,
            peer_service: pair.peer_service,
            link_up,
            lag_seconds: measured.map(|status| status.lag_ms as f64 / 1000.0),
            lag_bytes: measured.map(|status| status.lag_bytes),
            current_at: measured.map(|status| stamp(status.current_ms)),
            problem,
            warning: encryption_warning(&observed).or_else(|| memory_warning(&observed)),
            copy,
            unreplicated: unreplicated.filter(|data| now_ms() < data.kept_until_ms),
        }))
    }

    /// The alert conditions of the service `id`, by subject. Without a primary, the last ones
    /// remain.
    pub(crate) fn conditions(&self, id: &str) -> anyhow::Result<[Conditions; 5]> {
        let pairs = &self.services.pairs;
        let observed = pairs.observed(id);
        let pair = pairs.get(id)?.filter(|pair| pair.generation > 0);
        let progress = pair
            .as_ref()
            .filter(|pair| pair.needs_copy || lacks_shards(&observed));
        let progress = progress.and_then(|_| self.copy_progress(id));

        let stopped = pair.as_ref().and_then(|pair| {
            let outdated = self.supervisor_problem(id, &observed);
            outdated.or_else(|| lasting_problem(pair, &observed, progress.as_deref()))
        });
        let password = pair.as_ref().and_then(|p| password_problem(p, &observed));
        // A standby whose encryption a user has chosen needs no alert.
        let is_standby = pair.as_ref().is_some_and(|p| p.role == PairRole::Standby);
        let is_unintended = is_standby && self.services.encryptions.requested(id)?.is_none();
        let unencrypted = encryption_warning(&observed).filter(|_| is_unintended);
        let smaller = memory_warning(&observed);

        let status = observed.status.filter(|_| pair.is_some());
        let late = status.filter(|s| s.lag_ms > LAG_MAX_MS && !s.needs_copy && stopped.is_none());
        let late = late.map(|status| {
            let seconds = LAG_MAX_MS / 1000;
            let cause = if status.link_up {
                "reduce the source's writes, or check the standby's load and the network".into()
            } else {
                format!("the link is down: {}", WORDING.explain(&status.problem))
            };
            format!("the standby region is over {seconds} s behind; {cause}")
        });

        let condition = |subject, text: Option<String>| {
            (
                subject,
                BTreeMap::from_iter(text.map(|text| (Kind::Lag, text))),
            )
        };
        Ok([
            condition(Subject::RegionLag, late),
            condition(Subject::RegionStopped, stopped),
            condition(Subject::RegionPassword, password),
            condition(Subject::RegionUnencrypted, unencrypted),
            condition(Subject::RegionSmaller, smaller),
        ])
    }
}

/// A subject with its alert conditions.
type Conditions = (Subject, BTreeMap<Kind, String>);

#[cfg(test)]
mod tests {
    use pontoon_proto::RegionStatus;

    use super::*;

    #[test]
    fn only_a_problem_that_needs_a_user_lasts() {
        let lasting = |problem: &str, progress| {
            let status = RegionStatus {
                problem: problem.into(),
                ..RegionStatus::default()
            };
            let observed = Observed {
                status: Some(status),
                ..Observed::default()
            };
            lasting_problem(&Pair::planned(PairRole::Standby, None), &observed, progress)
        };

        assert_eq!(lasting("connection refused", None), None);
        assert_eq!(lasting("", Some("1 of 9 MiB copied")), None);
        assert!(lasting("", Some("the copy failed, and is repeated in 2 s")).is_some());
        assert!(lasting("the standby's disk is nearly full; free disk space", None).is_some());
        let purged = lasting("no log; resync the standby", None);
        assert_eq!(purged.unwrap(), "no log; resync the standby");
    }
}
