//! Holds the shards of a new cache with `spec.restore` until all have loaded their backups. If
//! those have only a part of a transaction, all shards load again, up to an earlier time.
//!
//! Invariants: shard 0 decides, and the others follow its state. A shard that has served never
//! loads again, so no acknowledged write is lost.

use serde::{Deserialize, Serialize};

use pontoon_backup::shards::coverage::{RestoredShard, Tear};
use pontoon_kube::launch::{Origin, Target};
use pontoon_reconciler::{EventKind, Reporter};

use super::is_derived;
use crate::reconcile::Pass;
use crate::state::{State, Volume};

/// The progress of one held shard.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FirstLoad {
    /// The time to which the shard loads again, because the first attempt has torn a transaction.
    until_ms: Option<u64>,
    /// Set once the shard has loaded. See [`RestoredShard::encode`].
    slots: Option<String>,
}

#[derive(Debug, PartialEq)]
enum Step {
    Wait,
    Start,
    LoadAgain(Tear),
    Refuse(Tear),
}

impl Pass<'_> {
    /// Takes this shard's next step. Returns whether it now has another cluster.
    pub(crate) async fn advance_first_load(&mut self) -> anyhow::Result<bool> {
        let Some(own) = &mut self.state.first_load else {
            return Ok(false);
        };
        let restored = self.endpoints.restored.as_ref();
        let slots = restored.and_then(|r| r.slots.clone()).unwrap_or_default();
        own.slots = self.endpoints.is_loaded.then_some(slots);
        self.is_busy |= self.should_run();

        let cluster = self.state.cluster.clone();
        let volume = self.volume();
        if self.state.has_served {
            // A pod of release 0.4.0 cannot be held.
            self.state.first_load = None;
        } else if is_derived(self.cache) {
            match self.first_state().filter(|first| !first.cluster.is_empty()) {
                Some(State {
                    first_load: Some(first),
                    ..
                }) => load_until(&mut self.state, first.until_ms, &volume),
                Some(_) => self.state.first_load = None,
                None => {}
            }
        } else {
            let mut states = vec![Some(self.state.clone())];
            states.extend(self.other_states().into_iter().map(|(_, state)| state));

            match next_step(&states) {
                Step::Wait => {}
                Step::Start => self.state.first_load = None,
                Step::LoadAgain(tear) => {
                    load_until(&mut self.state, Some(tear.consistent_ms), &volume);
                    self.report(EventKind::Problem, tear.notice()).await;
                }
                Step::Refuse(tear) => {
                    let why = tear.warning();
                    self.problems.push(format!("the restore is refused: {why}"));
                }
            }
        }

        self.save().await?;
        Ok(self.state.cluster != cluster)
    }
}

/// Decides on the `states` of all shards, by number.
fn next_step(states: &[Option<State>]) -> Step {
    let mut loads = Vec::new();
    for state in states {
        let Some(state) = state.as_ref().filter(|state| !state.cluster.is_empty()) else {
            return Step::Wait;
        };
        // A shard that is not held may have served.
        let Some(load) = &state.first_load else {
            return Step::Start;
        };
        loads.push(load);
    }

    let until_ms = loads[0].until_ms;
    let is_loaded = |load: &&FirstLoad| load.until_ms == until_ms && load.slots.is_some();
    if !loads.iter().all(is_loaded) {
        return Step::Wait;
    }

    let decode = |load: &&FirstLoad| RestoredShard::decode(load.slots.as_ref()?);
    let restored: Option<Vec<_>> = loads.iter().map(decode).collect();
    match restored.and_then(|restored| Tear::find(&restored)) {
        None => Step::Start,
        Some(tear) if until_ms.is_none() => Step::LoadAgain(tear),
        Some(tear) => Step::Refuse(tear),
    }
}

/// Replaces the held cluster with one that loads up to `until_ms`, unless it has done so already.
fn load_until(state: &mut State, until_ms: Option<u64>, volume: &Volume) {
    let is_due = state.first_load.iter().any(|own| own.until_ms.is_none());
    let origin = state.nodes.first().map(|node| node.origin.clone());
    if let (true, Some(ms), Some(Origin::Restore(mut source))) = (is_due, until_ms, origin) {
        source.target = Target::Time(ms);
        state.start_from(Origin::Restore(source), volume);
        state.first_load = Some(FirstLoad {
            until_ms,
            slots: None,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A shard that has loaded up to `time_ms`, and needs shard 0 to reach `needed_ms`.
    fn loaded(until_ms: Option<u64>, time_ms: u64, needed_ms: u64) -> Option<State> {
        // Each log index equals its time.
        let end = format!("{time_ms:016x}");
        let needed = format!("{needed_ms:016x}");
        let slots = Some(format!("{end}01.{end}0000{needed}{needed}"));

        let mut state = State::default();
        state.start_cluster();
        state.first_load = Some(FirstLoad { until_ms, slots });
        Some(state)
    }

    #[test]
    fn shards_start_only_with_whole_transactions() {
        let tear = |consistent_ms| Tear {
            shard: 0,
            consistent_ms,
        };
        let again = Some(9);
        for (first, second, expected) in [
            (loaded(None, 10, 0), None, Step::Wait),
            (loaded(None, 10, 0), loaded(None, 20, 5), Step::Start),
            (
                loaded(None, 10, 0),
                loaded(None, 20, 15),
                Step::LoadAgain(tear(9)),
            ),
            (loaded(again, 8, 0), loaded(None, 20, 15), Step::Wait),
            (loaded(again, 8, 0), loaded(again, 9, 5), Step::Start),
            (
                loaded(again, 8, 0),
                loaded(again, 9, 9),
                Step::Refuse(tear(7)),
            ),
        ] {
            assert_eq!(next_step(&[first, second]), expected);
        }
    }
}
