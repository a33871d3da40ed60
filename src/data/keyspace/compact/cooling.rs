//! Chooses the values that a tiered service drops from memory, and finds those to bring back.
//!
//! Values that can be cooled and cold keys have slabs of their own, so both are found without
//! looking at other keys. They are ranked like candidates for eviction.
//!
//! Invariant: a remembered candidate is used only if the access word in its slot is unchanged, and
//! the caller accepts the key that is there now.

use rand::RngExt;

use super::Compact;
use super::eviction::sample_slots;
use super::slab::Slab;
use super::table::Handle;
use crate::KeyRef;
use crate::evict::Ranking;
use crate::tiering::Tier;

/// The number of values in one sample, and the number of candidates that are taken from it.
const SAMPLE_LEN: usize = 128;
const CANDIDATES_MAX: usize = 16;
/// The maximum number of cold keys that one call of [`ColdCursor::advance`] looks at.
const VISITS_MAX: usize = 16_384;

#[derive(Clone, Copy)]
pub(crate) struct Candidate {
    db: u32,
    handle: Handle,
    access: u32,
}

impl Candidate {
    /// The key in the candidate's slot, unless its access word has changed.
    fn key(self, compact: &Compact) -> Option<KeyRef<'_>> {
        let slab = compact.table(self.db)?.slabs.get(self.handle.slab())?;
        let index = self.handle.index();
        (index < slab.len() && slab.access(index) == self.access).then(|| slab.at(index))
    }
}

/// Returns a sample of the values that can be cooled, the idlest first.
fn sample(compact: &Compact, ranking: &Ranking<'_>, rng: &mut impl RngExt) -> Vec<Candidate> {
    let tables = compact.tables();
    let is_coolable = |slab: &Slab| slab.class.tier == Tier::Coolable;
    let slabs = tables.iter().flat_map(|table| &table.slabs);
    let keys = slabs.filter(|slab| is_coolable(slab)).map(Slab::len).sum();
    let slab_of = |db: u32, handle: Handle| &tables[db as usize].slabs[handle.slab()];

    let mut sample = Vec::with_capacity(SAMPLE_LEN);
    sample_slots(
        tables,
        (keys, is_coolable),
        SAMPLE_LEN,
        rng,
        |db, handle| {
            slab_of(db, handle).prefetch_access(handle.index());
            sample.push(Candidate {
                db,
                handle,
                access: 0,
            });
        },
    );
    for candidate in &mut sample {
        candidate.access = slab_of(candidate.db, candidate.handle).access(candidate.handle.index());
    }

    // Break ties randomly, or the first slab would lose all its equally idle values.
    let salt = rng.random::<u32>() | 1;
    sample.sort_by_cached_key(|candidate| {
        let tiebreaker = (candidate.handle.index() as u32).wrapping_mul(salt);
        std::cmp::Reverse((ranking.idleness(candidate.access), tiebreaker))
    });
    sample
}

/// Returns the next value to cool. `candidates` carries the rest of a sample to the next call.
pub(crate) fn next(
    compact: &Compact,
    candidates: &mut Vec<Candidate>,
    ranking: &Ranking<'_>,
    rng: &mut impl RngExt,
    may_cool: impl Fn(KeyRef<'_>) -> bool,
) -> Option<(u32, Handle)> {
    let is_valid = |candidate: &Candidate| candidate.key(compact).is_some_and(&may_cool);
    let remembered = std::iter::from_fn(|| candidates.pop()).find(is_valid);

    let chosen = remembered.or_else(|| {
        // Waiting for the store is better than cooling a value from the busier half.
        let sample = sample(compact, ranking, rng);
        let idler_half = sample[..sample.len().div_ceil(2)].iter().copied();
        candidates.extend(idler_half.filter(is_valid).take(CANDIDATES_MAX));
        candidates.reverse();
        candidates.pop()
    })?;
    Some((chosen.db, chosen.handle))
}

/// Estimates the idleness that a quarter of the values in memory exceed.
pub(crate) fn idle_quartile(
    compact: &Compact,
    ranking: &Ranking<'_>,
    rng: &mut impl RngExt,
) -> Option<u32> {
    let sample = sample(compact, ranking, rng);
    Some(ranking.idleness(sample.get(sample.len() / 4)?.access))
}

/// A position in an endless series of passes over the cold keys. A pass may skip a key that moves
/// to another slot meanwhile.
#[derive(Debug, Default)]
pub struct ColdCursor {
    db: usize,
    slab: usize,
    index: usize,
}

impl ColdCursor {
    /// Visits the next cold keys whose access word `is_hot`, until `visit` returns false, the pass
    /// ends or a limit is reached.
    pub(crate) fn advance(
        &mut self,
        compact: &Compact,
        is_hot: impl Fn(u32) -> bool,
        mut visit: impl FnMut(u32, Handle) -> bool,
    ) {
        for _ in 0..VISITS_MAX {
            let Some(table) = compact.tables().get(self.db) else {
                *self = ColdCursor::default();
                return;
            };

            match table.slabs.get(self.slab) {
                Some(slab) if slab.class.tier == Tier::Cold && self.index < slab.len() => {
                    let handle = Handle::new(self.slab, self.index);
                    self.index += 1;
                    if is_hot(slab.access(handle.index())) && !visit(self.db as u32, handle) {
                        return;
                    }
                }
                Some(_) => (self.slab, self.index) = (self.slab + 1, 0),
                None => (self.db, self.slab) = (self.db + 1, 0),
            }
        }
    }
}
