//! Gives a service a new copy of the other region, while a user may force its promotion.

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;

use pontoon_proto::RegionStatus;

use super::{Check, Fake, World, check_job, require};
use crate::pair::{Platform, prepare_copy};

#[derive(Default)]
struct Service {
    status: RegionStatus,
    /// The data has writes that neither the other region nor an archive has.
    has_unsaved_writes: bool,
    /// The controller holds the lock that keeps promotions out.
    is_locked: bool,
    has_lost_writes: bool,
}

impl Service {
    fn maybe_promote(&mut self, rng: &mut StdRng) {
        if self.status.needs_copy && !self.is_locked && rng.random_ratio(1, 5) {
            self.status = RegionStatus {
                generation: self.status.generation + 1,
                ..RegionStatus::default()
            };
            self.has_unsaved_writes = true;
        }
    }
}

impl Platform for Fake<Service> {
    type Copy = ();

    async fn save_own_writes(&mut self) -> anyhow::Result<bool> {
        let save = |service: &mut Service, rng: &mut StdRng| {
            let is_saved = rng.random_ratio(1, 2);
            service.has_unsaved_writes &= !is_saved;
            is_saved
        };
        Ok(self.act("archive", save).await)
    }

    async fn load_copy(&mut self, _: &RegionStatus) -> anyhow::Result<()> {
        let download = |service: &mut Service, rng: &mut StdRng| {
            service.maybe_promote(rng);
            rng.random_ratio(3, 4)
        };
        ensure!(self.act("download", download).await, "the link is down");

        self.act("lock", |service, _| service.is_locked = true)
            .await;
        Ok(())
    }

    async fn status(&mut self) -> anyhow::Result<RegionStatus> {
        Ok(self.world().status.clone())
    }
}

impl World for Service {
    const SEEDS: u64 = 200;
    type Memory = ();

    fn new(rng: &mut StdRng) -> Service {
        let superseded = rng.random();
        Service {
            status: RegionStatus {
                needs_copy: true,
                superseded,
                ..RegionStatus::default()
            },
            has_unsaved_writes: superseded,
            ..Service::default()
        }
    }

    async fn reconcile(fake: &mut Fake<Service>, (): &mut ()) -> bool {
        let status = fake.world().status.clone();
        if let Ok(Some(())) = prepare_copy(fake, &status).await {
            let switch = |service: &mut Service, _: &mut StdRng| {
                service.has_lost_writes = service.has_unsaved_writes;
                service.status.needs_copy = false;
            };
            fake.act("switch", switch).await;
        }
        !status.needs_copy
    }

    fn pass_time(&mut self, rng: &mut StdRng) {
        self.is_locked = false;
        self.maybe_promote(rng);
    }

    fn check(&self) -> Check {
        require(
            !self.has_lost_writes,
            "the only copy of a write was replaced",
        )
    }

    fn check_end(&self) -> Check {
        require(!self.status.needs_copy, "the service still needs a copy")
    }
}

#[test]
fn a_copy_replaces_no_write_that_exists_nowhere_else() {
    check_job::<Service>(&[("ignores-promotion", "the only copy of a write")]);
}
