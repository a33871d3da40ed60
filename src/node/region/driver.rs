//! The primary's loop: it reads the service's role, and takes the step that the role calls for.
//!
//! Invariant: each step starts from the replicated rows alone, so a new primary continues where
//! its predecessor stopped.

use std::sync::Arc;
use std::time::Duration;

use pontoon_engine::EngineState;
use pontoon_engine::region::{self, Role, held, roles, suspension};
use pontoon_keyspace::region::{Following, Stage};
use pontoon_proto::{RegionHello, RegionRole};

use crate::connector::Peer;
use crate::decision::{self, Step};
use crate::primary::Primary;
use crate::revocations::Revocations;
use crate::suspension::{Contact, ask_if_active};
use crate::wire::{self, Connection, DETACHED, Error};
use crate::{Region, revocations, standby};

/// How often a node checks whether it has become the primary of a paired service.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// How soon a standby calls again after an interruption.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// How often the other region is called otherwise.
const CALL_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(region: Arc<Region>) {
    let mut contact = Contact::now();
    loop {
        let delay = match Primary::of(&region.group) {
            Ok(primary) => {
                let delay = take_step(&region, primary).await;
                contact = Contact::now();
                delay
            }
            Err(_) => {
                contact.review(&region.group).await;
                IDLE_INTERVAL
            }
        };
        if !delay.is_zero() {
            let _ = tokio::time::timeout(delay, region.changed.notified()).await;
        }
    }
}

/// Returns how long to wait before the next step.
async fn take_step(region: &Region, primary: Primary<'_>) -> Duration {
    let role = primary.with(|core| {
        region::time::settle(core);
        let is_suspended = suspension::is_active(core);
        suspension::store(core, is_suspended);
        region::role(core)
    });
    let result = match role.await {
        Ok(Role::Standby(Stage::Promoting)) | Err(_) => return IDLE_INTERVAL,
        Ok(Role::Unpaired) => ask_if_active(region, primary).await.map(|()| IDLE_INTERVAL),
        Ok(Role::Source) => watch_standby(region, primary).await,
        Ok(Role::Standby(Stage::Follows | Stage::HandedOver)) => follow(region, primary).await,
        Ok(Role::Standby(stage)) => await_copy(region, primary, stage).await,
    };

    match result {
        Ok(delay) => delay,
        Err(error) => {
            primary.report_down(&error).await;
            match error {
                Error::Interrupted(_) => RECONNECT_DELAY,
                Error::Refused(_) | Error::Diverged(_) => CALL_INTERVAL,
            }
        }
    }
}

pub(crate) async fn find_peer(region: &Region, primary: Primary<'_>) -> Result<Peer, Error> {
    let peer = region.connector.peer().await;
    let peer = peer.map_err(|error| Error::refused(format!("{error:#}")))?;
    let peer = peer.ok_or_else(|| {
        Error::refused(
            "the link file is missing; put it back, or detach this service to make it \
             independent. If it is a standby, first force the promotion",
        )
    })?;

    let resolved = primary.with(|core| {
        let announced = region::announced_endpoint(core, peer.link);
        let peer = peer.or_at(&announced);
        region::link_mut(core).peer.clone_from(&peer.endpoint);
        peer
    });
    resolved.await
}

/// Calls the other region. Returns the connection, this service's state, and the other's.
pub(crate) async fn call(
    region: &Region,
    primary: Primary<'_>,
) -> Result<(Connection, RegionHello, RegionHello), Error> {
    let peer = find_peer(region, primary).await?;
    let mut own = primary.hello(peer.link).await?;
    own.shard = region.shards.own().into();
    let unsent = primary.with(|core| revocations::unsent(region, core));
    unsent.await?.put(&mut own);

    let (connection, theirs) = wire::call(&*region.connector, &peer, own.clone()).await?;
    primary.observe(&peer, &theirs).await?;
    let is_writable = matches!(theirs.role(), RegionRole::Source | RegionRole::Unpaired);
    let sent = Revocations::take(&mut own);
    if is_writable && !sent.is_empty() {
        region.sent_revocations.send_replace(sent);
    }
    Ok((connection, own, theirs))
}

/// While no standby follows, asks the other region whether it has been promoted.
async fn watch_standby(region: &Region, primary: Primary<'_>) -> Result<Duration, Error> {
    let is_followed = || region.follower.receiver_count() > 0;
    if is_followed() {
        // Deleting the link file revokes the standby's access.
        if let Err(error) = find_peer(region, primary).await {
            region.follower.send_replace(String::new());
            return Err(error);
        }
        return Ok(CALL_INTERVAL);
    }

    let problem = match call(region, primary).await {
        Ok((_, own, theirs)) => decision::for_source(&own, &theirs),
        Err(error) => error,
    };
    if matches!(&problem, Error::Refused(text) if text.starts_with(DETACHED)) {
        primary.with(|core| suspension::store(core, true)).await?;
    }
    if primary.with(|core| region::is_standby(core)).await? {
        return Ok(Duration::ZERO);
    }
    if !is_followed() {
        primary.report_down(&problem).await;
    }
    Ok(CALL_INTERVAL)
}

async fn follow(region: &Region, primary: Primary<'_>) -> Result<Duration, Error> {
    let unconfirmed = primary.with(|core| region::restored::unconfirmed_generation(core));
    if unconfirmed.await?.is_some() {
        return crate::restored::settle(region, primary).await;
    }
    if primary.with(|core| awaits_shard_0(region, core)).await? {
        return Ok(IDLE_INTERVAL);
    }
    if primary.with(|core| roles::holds_handover(core)).await? {
        complete_handover(region, primary, roles::holds_handover).await?;
        // The former source calls at once, so there is no need to look for it.
        return Ok(CALL_INTERVAL);
    }

    let (connection, own, theirs) = call(region, primary).await?;
    let step = primary.commit(|core| {
        let following = Following::of(&core.ks.system).filter(|_| standby::may_follow(core))?;
        let step = decision::for_standby(following, &own, &theirs);
        if matches!(step, Ok(Step::Yield)) {
            roles::await_copy(core, Stage::Superseded);
        }
        Some(step.map(|step| (step, held::digest_at_position(core))))
    });

    if let Some((Step::Follow(position), digest)) = step.await?.transpose()? {
        wire::refuse_old_peer(&theirs)?;
        standby::follow(region, primary, connection, position, digest).await?;
    }
    Ok(Duration::ZERO)
}

/// Whether this shard has applied a handover, which takes effect once all shards have.
fn awaits_shard_0(region: &Region, core: &EngineState) -> bool {
    match region.shards.own() {
        0 => held::is_required(core) && roles::holds_handover(core),
        _ => roles::applied_handover(core).is_some(),
    }
}

/// Makes the standby the source, unless `is_granted` has ceased to hold.
pub(crate) async fn complete_handover(
    region: &Region,
    primary: Primary<'_>,
    is_granted: impl Fn(&EngineState) -> bool,
) -> Result<(), Error> {
    // Each attempt that finds uncommitted batches waits for them.
    loop {
        let attempt = primary.commit(|core| {
            let is_ready = is_granted(core) && region::uncommitted(core).is_none();
            if is_ready {
                roles::complete_handover(core, primary.cluster_id());
            }
            (is_ready, is_granted(core))
        });

        match attempt.await? {
            (true, _) => break,
            (false, true) => {}
            (false, false) => return Ok(()),
        }
    }

    region.shards.service.notify();
    tracing::info!("promoted: this service is now the source, and accepts writes");
    Ok(())
}

/// Stores that the data must be replaced, which the supervisor then does.
async fn await_copy(
    region: &Region,
    primary: Primary<'_>,
    stage: Stage,
) -> Result<Duration, Error> {
    let stored = primary.commit(|core| {
        if region::role(core) == Role::Standby(stage) && Following::of(&core.ks.system).is_none() {
            roles::await_copy(core, stage);
        }
    });
    stored.await?;

    let text = match stage {
        Stage::Superseded => {
            "the other region was promoted, so this service accepts no writes; its supervisor \
             archives its data and takes a new copy"
        }
        _ => "the standby is waiting for its supervisor to take a new copy",
    };

    // A forced promotion of this service must outrank whatever the other has become.
    let called = call(region, primary).await.map(drop);
    let problem = match called {
        Err(refusal @ Error::Refused(_)) => refusal,
        _ => Error::refused(text),
    };
    primary.report_down(&problem).await;
    Ok(CALL_INTERVAL)
}
