//! Access to the engine for as long as this node remains the primary.
//!
//! Invariant: a [`Primary`] works only within the era in which it was created. Whatever it has read
//! or applied earlier is therefore still part of the data.

use std::time::Duration;

use pontoon_common::fault_injection;
use pontoon_engine::region::{self, Role, roles, suspension};
use pontoon_engine::{Engine, EngineState, durability, tiering};
use pontoon_keyspace::region::{Pairing, Stage};
use pontoon_proto::{RegionDisk, RegionHello, RegionRole};
use pontoon_raft::group::Group;
use pontoon_raft::region_source;

use crate::connector::Peer;
use crate::wire::{self, Error};

/// How often a pause of the sessions, as for a switchover, is checked for its end.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The problem that a link has between its first message and the comparison of the digests.
const VERIFYING: &str = "checking that the standby's data belongs to the source's history";

#[derive(Clone, Copy)]
pub(crate) struct Primary<'a> {
    pub group: &'a Group,
    era: u64,
}

fn deposed() -> Error {
    Error::interrupted("the node is not the primary")
}

impl<'a> Primary<'a> {
    pub(crate) fn of(group: &'a Group) -> Result<Primary<'a>, Error> {
        let era = group.engine.era();
        let primary = Primary { group, era };
        group
            .engine
            .leading()
            .then_some(primary)
            .ok_or_else(deposed)
    }

    pub(crate) fn engine(self) -> &'a Engine {
        &self.group.engine
    }

    pub(crate) fn cluster_id(self) -> &'a str {
        &self.group.cluster_id
    }

    /// Calls `work` with the engine's lock. Like a client's request, it waits for a pause to end.
    pub(crate) async fn with<T>(
        self,
        work: impl FnOnce(&mut EngineState) -> T,
    ) -> Result<T, Error> {
        let engine = self.engine();
        loop {
            {
                let mut core = engine.locked().await;
                if core.era() != self.era || !engine.leading() {
                    return Err(deposed());
                }
                if !engine.pause.active() && !engine.settling.active() {
                    return Ok(work(&mut core));
                }
            }
            tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
        }
    }

    /// Like [`Primary::with`], but returns only when all that `work` has seen or changed is
    /// committed.
    pub(crate) async fn commit<T>(
        self,
        work: impl FnOnce(&mut EngineState) -> T,
    ) -> Result<T, Error> {
        let executed = self.with(|core| (work(core), region::uncommitted(core)));
        let (result, uncommitted) = executed.await?;

        if let Some((era, batch)) = uncommitted
            && !durability::committed(self.engine(), era, batch).await
        {
            return Err(deposed());
        }
        Ok(result)
    }

    fn disk(self) -> RegionDisk {
        if region_source::is_encrypted(self.group) {
            RegionDisk::Encrypted
        } else {
            RegionDisk::Unencrypted
        }
    }

    /// Describes this service to the other end of `link`.
    pub(crate) async fn hello(self, link: u64) -> Result<RegionHello, Error> {
        let disk = self.disk();
        self.commit(|core| {
            // A service that is about to get a new copy needs no advice about its old history.
            let awaits_copy = matches!(
                region::role(core),
                Role::Standby(Stage::Superseded | Stage::Outdated)
            );
            let is_diverged = region::link_mut(core).is_diverged && !awaits_copy;

            let pairing = Pairing::of(&core.ks.system).filter(|pairing| pairing.link == link);
            let role = match region::role(core) {
                Role::Standby(Stage::HandedOver) if pairing.is_some() => RegionRole::HandedOver,
                Role::Standby(_) => RegionRole::Standby,
                Role::Source if pairing.is_some() => RegionRole::Source,
                Role::Source | Role::Unpaired => RegionRole::Unpaired,
            };

            let start = pairing.and_then(|pairing| pairing.start.as_ref());
            RegionHello {
                cluster_id: self.cluster_id().into(),
                role: role.into(),
                generation: pairing.map_or(0, |pairing| pairing.generation),
                handover: pairing.map_or(0, |pairing| pairing.handover),
                start: start.map(wire::to_wire),
                is_diverged,
                disk: disk.into(),
                memory_bytes: tiering::options(core).plan_bytes,
                ..RegionHello::default()
            }
        })
        .await
    }

    /// Records the other service's endpoint, and stops this service's writes if `theirs` shows
    /// that it is no longer the source. Otherwise, it ends their suspension.
    pub(crate) async fn observe(self, peer: &Peer, theirs: &RegionHello) -> Result<(), Error> {
        let own_disk = self.disk();
        self.with(|core| {
            compare_nodes(core, own_disk, theirs);
            if !theirs.endpoint.is_empty() {
                roles::record_endpoint(core, peer.link, wire::one_line(&theirs.endpoint));
            }

            // Two sources share a generation only if one was started from an old copy of its disks.
            let own = Pairing::of(&core.ks.system).map(|pairing| pairing.generation);
            let is_tied = region::role(core) == Role::Source
                && theirs.role() == RegionRole::Source
                && own == Some(theirs.generation);

            let bonus = u64::from(is_tied && peer.wins_ties);
            observe_generation(core, peer.link, theirs.generation.saturating_add(bonus));

            if describes_service(theirs) && suspension::is_active(core) {
                suspension::store(core, false);
                tracing::info!("the other region was not promoted, so this one accepts writes");
            }
        })
        .await
    }

    /// Records that the regions are connected, but have yet to compare their data.
    pub(crate) async fn report_verifying(self) -> Result<(), Error> {
        self.with(|core| {
            let link = region::link_mut(core);
            link.is_up = false;
            // A diverged standby tries again every second, which must not hide the cause.
            if !link.is_diverged {
                link.problem = VERIFYING.into();
            }
        })
        .await
    }

    /// Records that changes are flowing, and that the two services have the same history.
    pub(crate) async fn report_up(self) -> Result<(), Error> {
        self.with(record_up).await
    }

    /// Records why no changes are flowing, and logs each new reason once. The details after a colon
    /// can differ with every attempt, and are no new reason.
    pub(crate) async fn report_down(self, error: &Error) {
        let text = error.to_string();
        let recorded = self.with(|core| {
            let link = region::link_mut(core);
            link.is_up = false;
            link.is_diverged |= matches!(error, Error::Diverged(_));
            let previous = std::mem::replace(&mut link.problem, text);
            if previous.split(':').next() != link.problem.split(':').next() {
                tracing::warn!(peer = link.peer, "region link is down: {error}");
            }
        });
        let _ = recorded.await;
    }
}

/// Does the work of [`Primary::report_up`] for a caller that holds the engine's lock.
pub(crate) fn record_up(core: &mut EngineState) {
    let link = region::link_mut(core);
    link.problem.clear();
    link.is_diverged = false;
    if !std::mem::replace(&mut link.is_up, true) {
        tracing::info!(peer = link.peer, "region link is up");
    }
}

/// Records the other region's generation, unless a test has injected the bug of ignoring it.
pub(crate) fn observe_generation(core: &mut EngineState, link: u64, generation: u64) {
    if !fault_injection::is("returning-source-writes") {
        region::observe_generation(core, link, generation);
    }
}

/// A request for a copy, or from a node that is starting, describes no service.
fn describes_service(hello: &RegionHello) -> bool {
    !hello.cluster_id.is_empty()
}

/// Records whether the standby lacks its source's encryption, or some of its memory.
fn compare_nodes(core: &mut EngineState, own_disk: RegionDisk, theirs: &RegionHello) {
    if !describes_service(theirs) {
        return;
    }

    let own = (own_disk, tiering::options(core).plan_bytes);
    let other = (theirs.disk(), theirs.memory_bytes);
    let [(source_disk, source_bytes), (standby_disk, standby_bytes)] =
        match (region::role(core), theirs.role()) {
            (Role::Source, RegionRole::Standby | RegionRole::HandedOver) => [own, other],
            (Role::Standby(_), RegionRole::Source) => [other, own],
            _ => return,
        };
    let is_unencrypted =
        source_disk == RegionDisk::Encrypted && standby_disk == RegionDisk::Unencrypted;

    let link = region::link_mut(core);
    if is_unencrypted && !link.is_standby_unencrypted {
        tracing::warn!(
            "the source's disks are encrypted, but the standby region stores the same data \
             unencrypted; encrypt the standby's disks"
        );
    }
    link.is_standby_unencrypted = is_unencrypted;
    link.is_standby_smaller = (1..source_bytes).contains(&standby_bytes);
}
