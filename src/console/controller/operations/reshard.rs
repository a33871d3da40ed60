//! Requests to change a service's number of shards.
//!
//! Invariant: a change that would not fit, or a conversion that would make requests fail, is
//! refused before anything is stored.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_console_db::resharding::Resharding;
use pontoon_console_provisioning::Error;
use pontoon_console_service_state::jobs::JobKind;
use pontoon_control::model::{DesiredState, Service};
use pontoon_control::shards::checked_count;
use pontoon_net::shard_status::Survey;
use pontoon_reconciler::resharding::{Request, SURVEY_TIME, admit_through_failovers};

use super::Operations;
use crate::advice::WORDING;
use crate::job_outcomes::resharding_title;

/// The longest time for which a request waits while a service is observed.
const SURVEY_SECONDS_MAX: u64 = 600;

/// A change of the number of shards.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReshardRequest {
    /// The number of shards. With 1, the service has no shards.
    #[schema(minimum = 1, maximum = 16)]
    pub shards: u64,
    /// Only checks the change, and reports the requests that would fail.
    #[serde(default)]
    pub check: bool,
    /// The time for which the requests of a service without shards are observed first. The default
    /// is 10.
    #[schema(minimum = 0, maximum = 600)]
    pub observe_seconds: Option<u64>,
    /// Converts the service although some of the observed requests would then fail.
    #[serde(default)]
    pub force: bool,
    /// Lets a cache with an `allkeys` policy evict the keys that do not fit in their shard.
    #[serde(default)]
    pub evict: bool,
}

/// An accepted change of the number of shards.
#[derive(Debug, Serialize, ToSchema)]
pub struct ReshardResult {
    pub shards: u16,
    /// The number of requests that were observed before a conversion.
    pub observed_requests: u64,
    /// Those that would fail with shards, by command and reason.
    pub failing_requests: BTreeMap<String, u64>,
    /// Those that would work, but more slowly, because they are atomic across several shards.
    pub crossing_requests: u64,
}

fn conflict(error: impl ToString) -> Error {
    Error::Conflict(WORDING.explain(&error.to_string()))
}

impl Operations {
    /// Changes the number of shards. The service stays available while its slots move. The new
    /// shards must fit the host with `next_plan`, if the caller will then change to that.
    ///
    /// # Errors
    /// Fails if a shard has no primary, the data or the new shards do not fit, or requests would
    /// fail.
    pub async fn reshard(
        &self,
        id: &str,
        request: &ReshardRequest,
        next_plan: Option<String>,
    ) -> Result<ReshardResult, Error> {
        let service = self.authorize_change(id)?;
        let goal = checked_count(request.shards).map_err(Error::Invalid)?;
        let seconds = request.observe_seconds.unwrap_or(SURVEY_TIME.as_secs());
        if seconds > SURVEY_SECONDS_MAX {
            return Err(Error::Invalid(format!(
                "observe for at most {SURVEY_SECONDS_MAX} seconds"
            )));
        }

        // A service that has just been promoted may have shards that are not recorded yet.
        self.console.launcher.follow_directory(id)?;

        let services = &self.console.services;
        let count = services.shard_count(id)?;
        let unfinished = self.console.store.resharding(id)?;
        let current = unfinished.map_or(count, |change| change.goal);
        let accepts_eviction = request.evict
            && unfinished.is_some_and(|change| !change.may_evict && !change.is_ending);
        let mut survey = Survey::default();
        if goal != current {
            self.check_not_standby(id, "number of shards")?;
            let plan = next_plan.unwrap_or_else(|| service.plan.clone());
            self.check_room_for_shards(&Service { plan, ..service }, count, goal)?;
            let shards = &self.console.store.shard_ids(id)?;
            let connect = || async move {
                let mut sessions = Vec::new();
                for shard in shards {
                    sessions.push(services.admin_session(shard).await.ok());
                }
                sessions
            };

            let request = Request {
                goal,
                may_evict: request.evict,
                is_forced: request.force || request.check,
                survey_time: Duration::from_secs(seconds),
                is_changing: unfinished.is_some(),
                wording: WORDING,
            };
            let admitted = admit_through_failovers(request, connect).await;
            survey = admitted.map_err(conflict)?.unwrap_or_default();
        }

        if (goal != current || accepts_eviction) && !request.check {
            let may_evict = request.evict;
            let change = Resharding {
                goal,
                may_evict,
                ..Resharding::default()
            };
            self.console.launcher.reshard(id, change)?;
            self.start_job(id, JobKind::Resharding, &resharding_title(goal));
            let text = if goal == current {
                format!("eviction accepted for the change to {goal} shards")
            } else {
                format!("change from {current} to {goal} shards requested")
            };
            self.note(Some(id), "reshard", &text);
        }
        Ok(ReshardResult {
            shards: goal,
            observed_requests: survey.requests,
            crossing_requests: survey.crossing.values().sum(),
            failing_requests: survey.refused,
        })
    }

    pub(super) fn check_room_for_shards(
        &self,
        service: &Service,
        count: u16,
        goal: u16,
    ) -> Result<(), Error> {
        if service.wanted != DesiredState::On {
            return Err(conflict("the service is not powered on"));
        }
        self.check_managed_here(&service.id, "use `pontoon cluster reshard`")?;
        if self.console.admin.imports.of(&service.id).is_some() {
            return Err(conflict(
                "an import is in progress; try again when it has finished",
            ));
        }
        if goal <= count {
            return Ok(());
        }

        let services = &self.console.services;
        let runtime = services.runtime_of(&self.console.overview(&service.id)?);
        services.check_service_limit(goal - count)?;
        services.check_shards_fit(services.catalog.chosen(&service.plan)?, runtime, goal)
    }
}
