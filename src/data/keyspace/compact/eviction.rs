//! Chooses keys to evict in the compact layout.
//!
//! Keys are stored in arrays without gaps (slabs), so sampling a key only takes a random array
//! index. Keys with a TTL have separate slabs, so the `volatile-*` policies cost no more than the
//! others. The samples for several evictions are drawn together, so that their CPU cache misses
//! overlap.
//!
//! Invariant: a candidate is evicted only if the access word (the recency or frequency of use) in
//! its slot is unchanged since it was sampled. Another key may have moved into the slot, but with
//! an equal access word that key is just as idle.

use std::ops::ControlFlow;

use rand::RngExt;
use smallvec::SmallVec;

use super::Compact;
use super::slab::Slab;
use super::table::{CompactTable, Handle};
use crate::evict::{Policy, Ranking};
use crate::limits::{EVICT_REMEMBERED_MAX, EVICT_SAMPLES_MAX};
use crate::types::Seed;
use crate::types::hash_table::below;

/// Maximum number of evictions whose candidates are sampled together, in one *round*.
const ROUND_EVICTIONS_MAX: usize = 16;
/// Number of adjacent keys that are read at each random position when sampling for
/// `ROUND_EVICTIONS_MAX` evictions. Adjacent keys mostly share a page of memory, so they are
/// cheaper to read.
const RUN_LEN: usize = 4;
/// The number of evictable keys is divided by this value to get the number of evictions that share
/// one round of sampling. A small data set is therefore sampled again for each eviction.
const KEYS_PER_ROUND_EVICTION: usize = 1024;

#[derive(Default)]
pub(super) struct Pool {
    /// Sorted by rank, with the idlest candidate last.
    candidates: Vec<Candidate>,
    evictions_left: usize,
    policy: Policy,
}

#[derive(Clone, Copy)]
struct Candidate {
    db: u32,
    handle: Handle,
    access: u32,
    /// The sort key: the key's idleness in the upper 32 bits, and a random tiebreaker in the lower.
    rank: u64,
}

impl Candidate {
    /// The slab of the candidate's slot, if the slot is in use and the policy may evict from it.
    fn slab<'a>(&self, tables: &'a [CompactTable], policy: Policy) -> Option<&'a Slab> {
        let slab = tables[self.db as usize].slabs.get(self.handle.slab())?;
        (self.handle.index() < slab.len() && is_eligible(slab, policy)).then_some(slab)
    }
}

impl Compact {
    /// The database and name of the next key to evict; `None` if the policy allows none.
    pub(crate) fn victim(
        &mut self,
        ranking: &Ranking<'_>,
        seed: &Seed,
        rng: &mut impl RngExt,
    ) -> Option<(u32, Vec<u8>)> {
        let settings = ranking.settings;
        let (db, handle) = match settings.policy {
            Policy::NoEviction => None,
            Policy::VolatileTtl => self.soonest_to_expire(),
            Policy::AllKeysRandom | Policy::VolatileRandom => {
                let mut chosen = None;
                sample(&self.tables, settings.policy, 1, rng, |db, handle| {
                    chosen = Some((db, handle));
                });
                chosen
            }
            _ => self.idlest(ranking, seed, rng),
        }?;
        Some((db, self.tables[db as usize].at(handle).name().to_vec()))
    }

    fn soonest_to_expire(&self) -> Option<(u32, Handle)> {
        let tables = self.tables.iter().enumerate();
        let times = tables.filter_map(|(db, table)| Some((table.earliest_expiry()?, db)));
        let (time, db) = times.min()?;

        let first = self.tables[db].visit_due(time, ControlFlow::Break);
        Some((db as u32, first.break_value()?))
    }

    fn idlest(
        &mut self,
        ranking: &Ranking<'_>,
        seed: &Seed,
        rng: &mut impl RngExt,
    ) -> Option<(u32, Handle)> {
        let settings = ranking.settings;
        let pool = &mut self.pool;
        loop {
            if pool.evictions_left == 0 || pool.policy != settings.policy {
                pool.refill(&self.tables, ranking, rng);
                pool.prefetch_victims(&self.tables, seed);
            }
            let candidate = pool.candidates.pop()?;
            pool.evictions_left -= 1;

            let slab = candidate.slab(&self.tables, settings.policy);
            if slab.is_some_and(|slab| slab.access(candidate.handle.index()) == candidate.access) {
                return Some((candidate.db, candidate.handle));
            }
        }
    }
}

impl Pool {
    /// Samples new candidates for the next few evictions, ranks them together with the remaining
    /// candidates, and keeps the idlest.
    fn refill(&mut self, tables: &[CompactTable], ranking: &Ranking<'_>, rng: &mut impl RngExt) {
        let settings = ranking.settings;
        let policy = settings.policy;
        let candidates = &mut self.candidates;
        let keys = eligible_keys(tables, policy);
        let evictions = (keys / KEYS_PER_ROUND_EVICTION).clamp(1, ROUND_EVICTIONS_MAX);
        let run_len = match evictions {
            ROUND_EVICTIONS_MAX => RUN_LEN,
            _ => 1,
        };

        let runs = evictions * settings.samples.clamp(1, EVICT_SAMPLES_MAX) / run_len;
        sample(tables, policy, runs, rng, |db, handle| {
            let slab = &tables[db as usize].slabs[handle.slab()];
            // Round down to a multiple of `run_len`, so that the first slots of a slab are as
            // likely to be sampled as the others.
            let start = handle.index() / run_len * run_len;
            for index in start..slab.len().min(start + run_len) {
                slab.prefetch_access(index);
                candidates.push(Candidate {
                    db,
                    handle: Handle::new(handle.slab(), index),
                    access: 0,
                    rank: 0,
                });
            }
        });

        // Break ties randomly. Samples arrive in slab order, so among equally idle keys those of
        // the same slab would otherwise always be evicted.
        let salt = rng.random::<u32>() | 1;
        candidates.retain_mut(|candidate| {
            let Some(slab) = candidate.slab(tables, policy) else {
                return false;
            };
            let index = candidate.handle.index();
            candidate.access = slab.access(index);

            let idleness = ranking.idleness(candidate.access);
            let tiebreaker = (index as u32 ^ candidate.db).wrapping_mul(salt);
            candidate.rank = u64::from(idleness) << 32 | u64::from(tiebreaker);
            true
        });

        if let Some(excess) = candidates
            .len()
            .checked_sub(evictions + EVICT_REMEMBERED_MAX)
        {
            candidates.select_nth_unstable_by_key(excess, |candidate| candidate.rank);
            candidates.drain(..excess);
        }
        candidates.sort_unstable_by_key(|candidate| candidate.rank);

        self.evictions_left = evictions.min(candidates.len());
        self.policy = policy;
    }

    /// Prefetches the keys that will be evicted next, and their hash index buckets. Call it right
    /// after a refill, while the candidates' handles are still valid.
    fn prefetch_victims(&self, tables: &[CompactTable], seed: &Seed) {
        let victims = &self.candidates[self.candidates.len() - self.evictions_left..];
        for victims in victims.chunk_by(|a, b| a.db == b.db) {
            let table = &tables[victims[0].db as usize];
            let name = |c: &Candidate| table.slabs[c.handle.slab()].name(c.handle.index());
            let hashes: SmallVec<u64, ROUND_EVICTIONS_MAX> =
                victims.iter().map(|c| seed.hash(name(c))).collect();
            table.prefetch(&hashes, |_| {});
        }
    }
}

fn is_eligible(slab: &Slab, policy: Policy) -> bool {
    slab.class.expires || !policy.volatile()
}

fn eligible_keys(tables: &[CompactTable], policy: Policy) -> usize {
    if policy.volatile() {
        tables.iter().map(|table| table.usage().expiring).sum()
    } else {
        tables.iter().map(CompactTable::len).sum()
    }
}

/// Calls [`sample_slots`] for the slots that `policy` may evict from.
fn sample(
    tables: &[CompactTable],
    policy: Policy,
    count: usize,
    rng: &mut impl RngExt,
    visit: impl FnMut(u32, Handle),
) {
    let keys = eligible_keys(tables, policy);
    let is_included = |slab: &Slab| is_eligible(slab, policy);
    sample_slots(tables, (keys, is_included), count, rng, visit);
}

/// Divides the `keys` slots of the included slabs into `count` equal ranges, and visits a random
/// slot of each. If there are at most `count` such slots, it visits them all.
pub(super) fn sample_slots(
    tables: &[CompactTable],
    (keys, is_included): (usize, impl Fn(&Slab) -> bool),
    count: usize,
    rng: &mut impl RngExt,
    mut visit: impl FnMut(u32, Handle),
) {
    let count = count.min(keys);
    let positions = (0..count).map(|range| (range * keys + below(rng, keys)) / count);
    let mut positions = positions.peekable();

    let mut passed = 0;
    for (db, table) in tables.iter().enumerate() {
        let slabs = table.slabs.iter().enumerate();
        for (number, slab) in slabs.filter(|(_, slab)| is_included(slab)) {
            while let Some(position) = positions.next_if(|at| *at < passed + slab.len()) {
                visit(db as u32, Handle::new(number, position - passed));
            }
            passed += slab.len();
        }
    }
}
