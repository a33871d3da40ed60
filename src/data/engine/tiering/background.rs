//! The background work of a tiered node: fills free memory, brings back values that have become
//! popular, and deletes the rows of dead values.
//!
//! A standby learns from the primary's access hints which values are popular, so it has them in
//! memory when it is promoted.
//!
//! Invariant: the engine's lock is never held during a read from the store.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use pontoon_common::background;
use pontoon_common::memory::pressure;
use pontoon_keyspace::KeyRef;
use pontoon_keyspace::tiering::{self as tiers, ColdCursor, Cooling, ValueStore, sweep};
use pontoon_keyspace::types::Small;

use super::fetch::{Fetch, Owner};
use super::{Forced, SLACK_SHARE, adopt, may_have_cold_keys};
use crate::lock_times::{self, Cause};
use crate::{Engine, EngineState, Guard, slices};

/// The pause between two steps, and that while memory is far from its target.
const INTERVAL: Duration = Duration::from_millis(100);
const BUSY_INTERVAL: Duration = Duration::from_millis(5);
/// The most values, and bytes of them, that one step brings into memory.
const WARMED_KEYS_MAX: usize = 256;
const WARMED_BYTES_MAX: u64 = 1 << 20;
/// The number of keys in each database that one step of [`Forced::Idle`] visits.
const FORCED_KEYS: usize = 256;
/// The pause between two passes over the dead values, unless the first has found some.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

async fn lock(engine: &Engine) -> Guard<'_> {
    let mut state = engine.locked().await;
    if may_have_cold_keys(&state) {
        lock_times::attribute(&mut state, Cause::Tiering);
    }
    state
}

/// Moves values between memory and the store for as long as the node runs.
pub async fn maintain(engine: &Engine) {
    let mut positions = Positions::default();
    let mut is_busy = false;
    loop {
        sleep(if is_busy { BUSY_INTERVAL } else { INTERVAL }).await;
        let fetch = {
            let mut state = lock(engine).await;
            if !engine.pause.active() {
                adopt(&mut state);
            }
            let (fetch, has_more) = state.maintain_tiers(&mut positions);
            is_busy = has_more;
            fetch
        };

        if let Some(fetch) = fetch {
            fetch.finished().await;
            lock(engine).await.collect(Owner::Background);
        }
    }
}

/// Where the background task continues.
#[derive(Default)]
struct Positions {
    cold: ColdCursor,
    /// The SCAN cursor of each database, for [`Forced::Idle`].
    forced: Vec<u64>,
    /// The boot clock's time at which abandoned fetches were last collected.
    collected_us: u64,
}

impl EngineState {
    /// Runs one step. Returns the reads that it has started, and whether the next should follow
    /// soon.
    fn maintain_tiers(&mut self, positions: &mut Positions) -> (Option<Arc<Fetch>>, bool) {
        let now_us = self.boottime_us();
        if now_us >= positions.collected_us + INTERVAL.as_micros() as u64 {
            positions.collected_us = now_us;
            self.collect_abandoned();
        }
        if !may_have_cold_keys(self) {
            return (None, false);
        }
        if self.tiering.options.forced != Forced::No {
            self.cool_some_keys(&mut positions.forced);
            return (None, positions.forced.iter().any(|cursor| *cursor != 0));
        }

        // Releasing the lock cools a slice, so an excess only needs the next step to come soon.
        let target = match (self.thresholds(), self.settings.maxmemory) {
            (Some(thresholds), _) => thresholds.cool,
            (None, 0) => u64::MAX,
            (None, maxmemory) => maxmemory,
        };
        if self.memory() > target {
            slices::extend(self, slices::LENGTH_MAX);
            return (None, true);
        }
        let is_paused = now_us < self.tiering.warming_paused_until_us || pressure::is_low();
        if is_paused || tiers::sizes(&self.ks).cold_keys == 0 {
            return (None, false);
        }

        // A tiered service stops short of the target, or it would cool what it has just read.
        let margin = if self.tiering.options.is_enabled {
            target / SLACK_SHARE
        } else {
            0
        };
        let has_room = self.memory() < target - margin;
        (self.start_warming(&mut positions.cold, has_room), has_room)
    }

    fn start_warming(&mut self, cursor: &mut ColdCursor, has_room: bool) -> Option<Arc<Fetch>> {
        let mut keys = Vec::new();
        let mut bytes = 0;
        let usage = (&self.settings.eviction, self.access_time_ms());
        tiers::find_hot(&self.ks, cursor, usage, has_room, &mut self.rng, |key| {
            bytes += key.bytes();
            keys.push(key);
            keys.len() < WARMED_KEYS_MAX && bytes < WARMED_BYTES_MAX
        });
        if keys.is_empty() {
            return None;
        }

        self.open_fetch(Owner::Background, 0, None);
        self.start_reads(Owner::Background, keys);
        self.tiering.fetches.of(Owner::Background).cloned()
    }

    fn cool_some_keys(&mut self, cursors: &mut Vec<u64>) {
        tiers::refresh(&mut self.ks);
        cursors.resize(self.ks.databases() as usize, 0);

        for (db, cursor) in (0..).zip(cursors) {
            let mut names = Vec::new();
            *cursor = self.ks.scan(db, *cursor, FORCED_KEYS, |key| {
                if !matches!(key, KeyRef::Cold(_)) {
                    names.push(Small::new(key.name()));
                }
            });
            for name in names {
                match tiers::cool(&mut self.ks, db, &name) {
                    Cooling::Done => self.tiering.counters.cooled += 1,
                    Cooling::NotDurable => self.request_flush(),
                    Cooling::Impossible => {}
                }
            }
        }
    }

    /// The store, once it shows the deletions of the previous pass over the dead values.
    fn store_to_sweep(&self) -> Option<Arc<dyn ValueStore>> {
        let store = tiers::store(&self.ks).filter(|_| may_have_cold_keys(self))?;
        let is_current =
            self.tiering.swept.is_empty() && store.durable_index() >= self.tiering.last_sweep;
        is_current.then(|| store.clone())
    }
}

/// Deletes the rows of dead values for as long as the node runs.
pub async fn sweep_dead_rows(engine: &Engine) {
    // A compaction copies the rows that are not swept yet, so an evicting cache must not pause
    // long.
    let mut is_busy = false;
    loop {
        sleep(if is_busy { INTERVAL } else { SWEEP_INTERVAL }).await;
        let (store, era) = {
            let state = lock(engine).await;
            (state.store_to_sweep(), state.era())
        };
        if let Some(store) = store {
            is_busy = sweep_once(engine, &store, era).await;
        }
    }
}

/// Runs one pass, and returns whether it has deleted rows. It ends early if the data is replaced,
/// which changes the era.
async fn sweep_once(engine: &Engine, store: &Arc<dyn ValueStore>, era: u64) -> bool {
    let mut first = 0;
    loop {
        let store = store.clone();
        let step = background::blocking(move || sweep::step(&*store, first)).await;
        // After a failed read, the marks are still there for the next pass.
        let Ok(Ok(Some((deletions, next)))) = step else {
            return first > 0;
        };
        first = next;

        loop {
            {
                let mut state = lock(engine).await;
                if state.era() != era {
                    return false;
                }
                if state.tiering.swept.is_empty() {
                    state.tiering.swept = deletions;
                    break;
                }
            }
            sleep(BUSY_INTERVAL).await;
        }
    }
}
