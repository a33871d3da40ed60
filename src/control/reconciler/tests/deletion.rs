//! Deletes a service while clients write and actions fail.

use std::collections::BTreeMap;

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{Check, Fake, World, check_job, require};
use crate::EventKind;
use crate::deletion::{Outcome, Platform, attempt};

#[derive(Default)]
struct Shard {
    is_running: bool,
    acknowledged: u32,
    archived: u32,
    /// Archiving never succeeds, as with a corrupt disk.
    is_corrupt: bool,
    is_settled: bool,
    has_lost_disks: bool,
    is_gone: bool,
}

#[derive(Default)]
struct Service {
    shards: Vec<Shard>,
    is_loss_accepted: bool,
    is_loss_reported: bool,
    has_read_remains: bool,
}

impl Fake<Service> {
    /// Lets the clients write, and then changes a shard unless the action fails.
    async fn try_on(
        &self,
        name: &str,
        number: u16,
        effect: impl FnOnce(&mut Shard) -> bool,
    ) -> anyhow::Result<()> {
        let has_succeeded = self.act(format!("{name} {number}"), |service, rng| {
            for shard in &mut service.shards {
                shard.acknowledged += u32::from(shard.is_running);
            }

            let shard = &mut service.shards[usize::from(number)];
            service.has_read_remains |= name == "archive" && shard.has_lost_disks;
            rng.random_ratio(7, 8) && effect(shard)
        });
        ensure!(has_succeeded.await, "cannot {name}");
        Ok(())
    }

    async fn change(
        &self,
        name: &str,
        number: u16,
        effect: impl FnOnce(&mut Shard),
    ) -> anyhow::Result<()> {
        let effect = |shard: &mut Shard| {
            effect(shard);
            true
        };
        self.try_on(name, number, effect).await
    }
}

impl Platform for Fake<Service> {
    fn shards(&self) -> anyhow::Result<BTreeMap<u16, bool>> {
        let service = self.world();
        let remaining = (0..)
            .zip(&service.shards)
            .filter(|(_, shard)| !shard.is_gone);
        Ok(remaining
            .map(|(number, shard)| (number, shard.is_settled))
            .collect())
    }

    fn is_loss_accepted(&self) -> anyhow::Result<bool> {
        Ok(self.world().is_loss_accepted)
    }

    async fn stop(&mut self, shard: u16) -> anyhow::Result<()> {
        self.change("stop", shard, |shard| shard.is_running = false)
            .await
    }

    async fn archive(&mut self, shard: u16) -> anyhow::Result<()> {
        let archive = |shard: &mut Shard| {
            if !shard.is_corrupt {
                shard.archived = shard.acknowledged;
            }
            !shard.is_corrupt
        };
        self.try_on("archive", shard, archive).await
    }

    async fn settle(&mut self, shard: u16) -> anyhow::Result<()> {
        self.change("settle", shard, |shard| shard.is_settled = true)
            .await
    }

    async fn destroy(&mut self, shard: u16) -> anyhow::Result<()> {
        self.change("delete a disk of", shard, |shard| {
            shard.has_lost_disks = true
        })
        .await?;
        self.change("forget", shard, |shard| shard.is_gone = true)
            .await
    }
}

impl World for Service {
    const SEEDS: u64 = 200;
    type Memory = ();

    fn new(rng: &mut StdRng) -> Service {
        let count = rng.random_range(1..=3);
        let shards = (0..count).map(|_| Shard {
            is_running: rng.random_ratio(3, 4),
            acknowledged: 1,
            is_corrupt: rng.random_ratio(1, 10),
            ..Shard::default()
        });
        Service {
            shards: shards.collect(),
            is_loss_accepted: rng.random_ratio(1, 4),
            ..Service::default()
        }
    }

    async fn reconcile(fake: &mut Fake<Service>, (): &mut ()) -> bool {
        // The request is lost with shard 0.
        if fake.world().shards[0].is_gone {
            return true;
        }

        if let Ok(Outcome::Blocked(cause)) = attempt(fake).await {
            let has_shards = fake.world().shards.len() > 1;
            assert_eq!(cause.starts_with("shard "), has_shards, "{cause}");

            // The user gives up only on a failure that lasts.
            let decide = |service: &mut Service, _: &mut StdRng| {
                service.is_loss_accepted = service.shards.iter().any(|shard| shard.is_corrupt);
            };
            fake.apply("blocked".into(), decide);
        }
        false
    }

    fn note_event(&mut self, kind: EventKind) {
        self.is_loss_reported |= kind == EventKind::Problem;
    }

    fn check(&self) -> Check {
        require(!self.has_read_remains, "partly deleted disks were read")?;

        let has_destroyed = self.shards.iter().any(|shard| shard.has_lost_disks);
        let is_archived = self.shards.iter().all(|s| s.archived == s.acknowledged);
        let is_excused = self.is_loss_accepted && self.is_loss_reported;
        require(
            !has_destroyed || is_archived || is_excused,
            "an acknowledged write is not archived",
        )
    }

    fn check_end(&self) -> Check {
        require(
            self.shards.iter().all(|shard| shard.is_gone),
            "a shard is left",
        )
    }
}

#[test]
fn every_write_is_archived_before_anything_is_destroyed() {
    check_job::<Service>(&[("forgets-settling", "partly deleted disks were read")]);
}
