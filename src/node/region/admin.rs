//! An operator's requests to the primary: status, promotion, a new copy, and the end of a pair.
//!
//! Invariant: a request succeeds only after its change has committed, and is safe to repeat.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use tonic::{Request, Response, Status};

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role, roles, suspension};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::region::{Following, Pairing, Stage};
use pontoon_proto::region_order::Kind;
use pontoon_proto::regions_server::{Regions, RegionsServer};
use pontoon_proto::{Empty, RegionPromotion, RegionRole, RegionStatus};
use pontoon_raft::listener::BoxService;

use crate::primary::Primary;
use crate::shards::requests;
use crate::suspension::SUSPENDED;
pub use crate::wire::Error;
use crate::{Region, driver};

/// A handover waits until the standby is at most this far behind, because writes pause while it
/// catches up.
const HANDOVER_LAG_MAX_MS: u64 = 1000;
/// How long a handover waits for a link that is down.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a forced promotion waits for the other shards.
const SHARDS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const AFTER_FORCE: &str = "this service was promoted by force, and an old source that is still \
    running accepts writes until it reaches this one";

pub(crate) fn status_of(core: &EngineState) -> RegionStatus {
    let status = region::status(core);
    let following = Following::of(&core.ks.system);
    let stage = following.map(|following| following.stage);

    let mut reported = RegionStatus {
        role: status.role.name().into(),
        generation: status.generation,
        peer: status.link.peer,
        link_up: status.link.is_up,
        problem: status.link.problem,
        lag_ms: status.lag_ms,
        lag_bytes: status.link.lag_bytes,
        current_ms: ClockOffset::of(&core.ks).to_cluster(status.link.current_ms),
        index: following.map_or(0, |following| following.position.index),
        needs_copy: matches!(stage, Some(Stage::Superseded | Stage::Outdated)),
        superseded: stage == Some(Stage::Superseded),
        is_lag_unknown: !status.is_lag_known,
        is_standby_unencrypted: status.link.is_standby_unencrypted,
        is_standby_smaller: status.link.is_standby_smaller,
        is_suspended: suspension::is_active(core),
        ..RegionStatus::default()
    };
    // Controllers of every release show no lag without this time.
    if !status.is_lag_known {
        reported.current_ms = 0;
    }

    let awaits_copy = Pairing::of(&core.ks.system).is_some_and(|pairing| pairing.awaits_copy);
    let context = match status.role {
        _ if reported.is_suspended => SUSPENDED,
        Role::Source if awaits_copy => AFTER_FORCE,
        _ => return reported,
    };
    reported.problem = match reported.problem.as_str() {
        "" => context.into(),
        problem => format!("{context}; {problem}"),
    };
    reported
}

fn not_paired() -> Error {
    Error::refused("the service is not a standby; create a standby first")
}

impl Region {
    pub async fn status(&self) -> Result<RegionStatus, Error> {
        requests::status(self, Primary::of(&self.group)?).await
    }

    /// Returns the primary for a request that changes the service.
    fn primary(&self) -> Result<Primary<'_>, Error> {
        requests::require_shard_0(self)?;
        Primary::of(&self.group)
    }

    /// Makes this standby the source without the other region, or lets a suspended source accept
    /// writes. Returns the status before that.
    pub async fn promote_by_force(&self) -> Result<RegionStatus, Error> {
        let primary = self.primary()?;
        if !primary.with(|core| region::is_standby(core)).await? {
            let before = requests::status(self, primary).await?;
            if before.is_suspended {
                requests::order_others(self, primary, Kind::Resume).await?;
                let resumed = primary.commit(|core| suspension::store(core, false));
                resumed.await?;
                tracing::warn!("accepting writes without an answer from the other region");
                return Ok(before);
            }
        }

        let has_shards =
            primary.with(|core| region::is_standby(core) && requests::has_shards(self, core));
        if has_shards.await? {
            return self.promote_shards_by_force(primary).await;
        }

        let promoted = primary.commit(|core| {
            let before = status_of(core);
            match region::role(core) {
                Role::Unpaired => return Err(not_paired()),
                Role::Source => return Ok(before),
                Role::Standby(_) => roles::promote_by_force(core, primary.cluster_id()),
            }

            tracing::warn!(
                source_index = before.index,
                lag_ms = before.lag_ms,
                "promoted by force: this service is now the source, and accepts writes"
            );
            Ok(before)
        });

        let before = promoted.await??;
        self.changed.notify_one();
        Ok(before)
    }

    async fn promote_shards_by_force(&self, primary: Primary<'_>) -> Result<RegionStatus, Error> {
        let mut before = requests::status(self, primary).await?;
        if let Some(cut_ms) = requests::begin_promotion(self, primary).await? {
            before.current_ms = cut_ms;
        }

        let deadline = Instant::now() + SHARDS_TIMEOUT;
        while primary.commit(|core| region::is_standby(core)).await? {
            if Instant::now() >= deadline {
                return Err(Error::interrupted(
                    "the promotion has started, and completes once every shard has a primary",
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(before)
    }

    /// Swaps the roles with the source, and loses nothing. Returns the status before that.
    pub async fn promote(&self, timeout: Duration) -> Result<RegionStatus, Error> {
        let _changing = self.changing.lock().await;
        let deadline = Instant::now() + timeout;
        let primary = self.primary()?;
        let before = await_short_lag(self, primary, deadline).await?;

        if let Some(token) = primary.commit(roles::request_handover).await? {
            self.handover.send_replace(token);
        }
        let _withdrawal = Withdrawal(self);

        while primary.commit(|core| region::role(core)).await? != Role::Source {
            if Instant::now() >= deadline {
                return Err(Error::refused(
                    "the source has not confirmed the promotion in time, but may have stopped its \
                     writes; the promotion then completes when the link is up again. Check the \
                     status of both services, or repeat the request",
                ));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(before)
    }

    /// Stops following, so that the supervisor replaces the data with a copy of the other region's.
    pub async fn resync(&self) -> Result<RegionStatus, Error> {
        let _changing = self.changing.lock().await;
        let primary = self.primary()?;
        let is_source = || {
            Error::refused("the service is the source; resync its standby, or promote that first")
        };
        if primary.with(|core| region::role(core)).await? == Role::Source {
            return Err(is_source());
        }

        let (_, _, theirs) = driver::call(self, primary).await?;
        if matches!(theirs.role(), RegionRole::Standby | RegionRole::HandedOver) {
            return Err(Error::refused(
                "the other service is a standby too; force the promotion of the one whose \
                 data you want to keep",
            ));
        }

        let stored = primary.commit(|core| {
            match region::role(core) {
                Role::Source | Role::Standby(Stage::Promoting) => return Err(is_source()),
                // These may have writes of their own, which are archived first.
                Role::Unpaired | Role::Standby(Stage::Superseded | Stage::HandedOver) => {
                    roles::await_copy(core, Stage::Superseded);
                }
                Role::Standby(_) => roles::await_copy(core, Stage::Outdated),
            }
            Ok(status_of(core))
        });
        stored.await?
    }

    /// Makes this source forget its standby. Returns the status before that.
    async fn detach(&self) -> Result<RegionStatus, Error> {
        let primary = self.primary()?;
        if !primary.with(|core| region::is_standby(core)).await? {
            requests::order_others(self, primary, Kind::Detach).await?;
        }

        let detached = primary.commit(|core| {
            if region::is_standby(core) {
                return Err(Error::refused(
                    "the service is a standby; to make it independent, first detach its source, \
                     then force the promotion of this service, and detach it too",
                ));
            }

            let before = status_of(core);
            roles::detach(core);
            Ok(before)
        });
        detached.await?
    }
}

/// Stops asking for a handover when the operator's request ends, even if it is cancelled.
struct Withdrawal<'a>(&'a Region);

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        self.0.handover.send_replace(0);
    }
}

/// Waits until a handover would be quick, or the service already is the source.
async fn await_short_lag(
    region: &Region,
    primary: Primary<'_>,
    deadline: Instant,
) -> Result<RegionStatus, Error> {
    let link_deadline = deadline.min(Instant::now() + LINK_TIMEOUT);
    loop {
        let status = requests::status(region, primary).await?;
        let role = primary.with(|core| region::role(core)).await?;
        let is_settled = [status.wanted_shards, status.settled_shards] == [status.listed_shards; 2];
        let is_ready = status.link_up && is_settled && status.lag_ms <= HANDOVER_LAG_MAX_MS;
        match role {
            _ if status.is_suspended => return Err(Error::refused(status.problem)),
            Role::Unpaired => return Err(not_paired()),
            Role::Source => return Ok(status),
            Role::Standby(Stage::Follows) if is_ready => return Ok(status),
            Role::Standby(_) => {}
        }

        let now = Instant::now();
        if !status.link_up && now >= link_deadline {
            return Err(Error::refused(format!(
                "nothing was changed, because the link to the source is down: {}. If the source is \
                 lost, force the promotion",
                status.problem
            )));
        }
        if now >= deadline && !is_settled {
            return Err(Error::refused(
                "nothing was changed, because the number of shards is changing; let that finish",
            ));
        }
        if now >= deadline {
            return Err(Error::refused(format!(
                "nothing was changed, because the standby is still {} ms behind; reduce the \
                 source's writes, or wait longer",
                status.lag_ms
            )));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the gRPC service `Regions`.
pub fn service(region: Arc<Region>) -> BoxService {
    BoxService::new(RegionsServer::new(Service(region)))
}

struct Service(Arc<Region>);

type Reply = Result<Response<RegionStatus>, Status>;

fn reply(result: Result<RegionStatus, Error>) -> Reply {
    result.map(Response::new).map_err(|error| match error {
        Error::Interrupted(text) => Status::unavailable(text),
        Error::Refused(text) | Error::Diverged(text) => Status::failed_precondition(text),
    })
}

#[tonic::async_trait]
impl Regions for Service {
    async fn status(&self, _: Request<Empty>) -> Reply {
        reply(self.0.status().await)
    }

    async fn promote(&self, request: Request<RegionPromotion>) -> Reply {
        let RegionPromotion { force, timeout_ms } = request.into_inner();
        if force {
            return reply(self.0.promote_by_force().await);
        }
        let timeout = Duration::from_millis(timeout_ms.min(u32::MAX.into()));
        reply(self.0.promote(timeout).await)
    }

    async fn resync(&self, _: Request<Empty>) -> Reply {
        reply(self.0.resync().await)
    }

    async fn detach(&self, _: Request<Empty>) -> Reply {
        reply(self.0.detach().await)
    }
}
