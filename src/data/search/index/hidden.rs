//! Finds the documents whose slots belong to another shard, while slots move.
//!
//! An index contains those documents too, so that it is complete at the moment when their slots
//! arrive. Queries leave them out.
//!
//! Invariant: the work of a query that runs out of time is kept, so a later one finishes it.

use parking_lot::Mutex;
use pontoon_module::Error;
use pontoon_resp::slot;
use roaring::RoaringBitmap;

use super::documents::Documents;
use crate::budget::Budget;

/// The number of keys that are examined between two updates of the cache.
const BATCH_LEN: usize = 512;

/// A set of hash slots.
#[derive(Clone, Default, PartialEq)]
pub struct Slots(RoaringBitmap);

impl FromIterator<u16> for Slots {
    fn from_iter<I: IntoIterator<Item = u16>>(slots: I) -> Slots {
        Slots(slots.into_iter().map(u32::from).collect())
    }
}

/// What queries have found out so far. It takes about two bits for each document.
#[derive(Default)]
pub(super) struct HiddenCache(Mutex<Findings>);

#[derive(Default)]
struct Findings {
    slots: Slots,
    examined: RoaringBitmap,
    hidden: RoaringBitmap,
}

impl HiddenCache {
    /// Forgets a document, because another key may get its id.
    pub(super) fn remove(&mut self, id: u32) {
        let findings = self.0.get_mut();
        if findings.examined.remove(id) {
            findings.hidden.remove(id);
        }
    }
}

impl Documents {
    /// The documents whose keys are in `slots`.
    pub(crate) fn in_slots(&self, slots: &Slots, budget: &Budget) -> Result<RoaringBitmap, Error> {
        let mut findings = self.hidden.0.lock();
        if findings.slots != *slots {
            *findings = Findings {
                slots: slots.clone(),
                ..Findings::default()
            };
        }
        let mut hidden = findings.hidden.clone();
        let mut pending = (&self.all - &findings.examined).into_iter();
        drop(findings);

        // A query under the engine's lock must not wait for one on another thread.
        let is_hidden = |id: &u32| slots.0.contains(slot::of(self.key(*id)).into());
        loop {
            let batch: RoaringBitmap = pending.by_ref().take(BATCH_LEN).collect();
            if batch.is_empty() {
                return Ok(hidden);
            }
            let found: RoaringBitmap = batch.iter().filter(is_hidden).collect();
            hidden |= &found;

            let mut findings = self.hidden.0.lock();
            if findings.slots == *slots {
                findings.examined |= batch;
                findings.hidden |= found;
            }
            drop(findings);
            budget.spend(BATCH_LEN)?;
        }
    }
}
