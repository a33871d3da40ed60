//! Deletes a modeled service while clients write, actions fail and the controller crashes.

use rand::Rng;
use rand::rngs::StdRng;

use super::*;
use crate::testing::{Crash, Faults, Model, crash_at_every_step};

#[derive(Default)]
struct Shard {
    is_running: bool,
    acknowledged: u32,
    archived: u32,
    /// Archiving never succeeds, as with a corrupt disk.
    is_broken: bool,
    has_failed: bool,
    is_loss_reported: bool,
    is_settled: bool,
    has_lost_disks: bool,
    is_gone: bool,
}

/// A mistake in the controller, which the checks must find.
#[derive(Clone, Copy, PartialEq)]
enum Bug {
    LeavesNodesRunning,
    ForgetsSettling,
    IgnoresFailures,
}

struct World {
    shards: Vec<Shard>,
    attempt: Attempt,
    is_loss_accepted: bool,
    has_read_remains: bool,
    bug: Option<Bug>,
}

impl World {
    fn new(rng: &mut StdRng, bug: Option<Bug>) -> World {
        let count = rng.random_range(1..=4);
        let shards = (0..count).map(|_| Shard {
            is_running: rng.random_ratio(3, 4),
            acknowledged: 1,
            is_broken: rng.random_ratio(1, 10),
            ..Shard::default()
        });

        let mut world = World {
            shards: shards.collect(),
            attempt: Attempt::new([]),
            is_loss_accepted: rng.random_ratio(1, 4),
            has_read_remains: false,
            bug,
        };
        world.restart();
        world
    }

    /// Returns whether the action has succeeded.
    fn act(&mut self, number: u16, action: Action, faults: &mut Faults) -> Result<bool, Crash> {
        let shard = &mut self.shards[usize::from(number)];
        if faults.rng.random_ratio(1, 8) || shard.is_broken && action == Action::Archive {
            shard.has_failed = true;
            return Ok(self.bug == Some(Bug::IgnoresFailures) && action == Action::Archive);
        }

        match action {
            Action::Stop => shard.is_running &= self.bug == Some(Bug::LeavesNodesRunning),
            Action::Archive => {
                self.has_read_remains |= shard.has_lost_disks;
                shard.archived = shard.acknowledged;
            }
            Action::Settle { loss } => {
                shard.is_loss_reported |= loss.is_some();
                faults.crash_point()?;
                shard.is_settled = self.bug != Some(Bug::ForgetsSettling);
            }
            Action::Destroy => {
                shard.has_lost_disks = true;
                faults.crash_point()?;
                shard.is_gone = true;
            }
        }
        Ok(true)
    }
}

impl Model for World {
    type Step = Step;

    fn plan(&self) -> Option<Step> {
        let step = self.attempt.plan(self.is_loss_accepted);
        (step != Step::Done).then_some(step)
    }

    fn perform(&mut self, step: Step, faults: &mut Faults) -> Result<(), Crash> {
        for shard in &mut self.shards {
            shard.acknowledged += u32::from(shard.is_running);
        }

        let Step::Act(number, action) = step else {
            // The user gives up only on a failure that lasts.
            self.is_loss_accepted = self.shards.iter().any(|shard| shard.is_broken);
            self.restart();
            return Ok(());
        };
        let result = self
            .act(number, action, faults)?
            .then_some(())
            .ok_or("it failed");
        if self.attempt.record(number, result).is_err() {
            self.restart();
        }
        Ok(())
    }

    fn restart(&mut self) {
        // The request is lost with shard 0.
        let is_requested = !self.shards[0].is_gone;
        let shards = (0..).zip(&self.shards);
        let remaining = shards.filter(|(_, shard)| is_requested && !shard.is_gone);
        self.attempt = Attempt::new(remaining.map(|(number, shard)| (number, shard.is_settled)));
    }

    fn check(&self) -> Result<(), String> {
        if self.has_read_remains {
            return Err("partly deleted disks were read".into());
        }

        let is_safe = |shard: &Shard| {
            let is_excused = self.is_loss_accepted && shard.has_failed && shard.is_loss_reported;
            shard.archived == shard.acknowledged || is_excused
        };
        let has_destroyed = self.shards.iter().any(|shard| shard.has_lost_disks);
        if has_destroyed && !self.shards.iter().all(is_safe) {
            return Err("an acknowledged write is not archived".into());
        }
        Ok(())
    }

    fn check_end(&self) -> Result<(), String> {
        match self.shards.iter().position(|shard| !shard.is_gone) {
            Some(number) => Err(format!("shard {number} is left")),
            None => Ok(()),
        }
    }
}

#[test]
fn every_write_is_archived_before_anything_is_destroyed() {
    crash_at_every_step(300, |rng| World::new(rng, None)).unwrap();
}

#[test]
fn the_model_finds_mistakes() {
    for (bug, violation) in [
        (Bug::LeavesNodesRunning, "is not archived"),
        (Bug::IgnoresFailures, "is not archived"),
        (Bug::ForgetsSettling, "disks were read"),
    ] {
        let found = crash_at_every_step(300, |rng| World::new(rng, Some(bug))).unwrap_err();
        assert!(found.contains(violation), "{found}");
    }
}

#[test]
fn a_blocked_deletion_names_the_shard() {
    let mut attempt = Attempt::new([(0, true), (2, false)]);
    attempt.record(2, Err("no reply")).unwrap();
    assert_eq!(
        attempt.plan(false),
        Step::Blocked("shard 2: no reply".into())
    );
}
