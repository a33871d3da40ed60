//! What a tiered service does around each mutation, and at the end of each batch.
//!
//! A mutation never meets a cold key. Before it runs, a key that it replaces or deletes is removed
//! without a read, and any other key that it names is warmed.
//!
//! Invariants, after [`seal`]: a key has a value row exactly if its key row says so, and a summary
//! in a key row describes the current value.

use pontoon_common::fault_injection;
use pontoon_common::write_batch::WriteBatch;

use super::summary::NAME_LEN_MAX;
use super::{Summary, Tick, Tier, cold_record, has_value_row, sweep};
use crate::apply::Apply;
use crate::compact::record::Record;
use crate::compact::slab::Item;
use crate::mutation::Mutation;
use crate::types::Small;
use crate::{Diverged, Effects, KeyRef, Keyspace, indexing, rows};

/// Completes the rows of the current batch, and returns its tick. Call it once for each batch.
#[inline]
pub fn seal(keyspace: &mut Keyspace, rows: &mut WriteBatch) -> Tick {
    if !keyspace.tiering.unsealed.is_empty() {
        keyspace.write_summaries(rows);
    }
    keyspace.tiering.dirty.seal()
}

/// Returns the key whose value must be in memory for a mutation.
#[inline]
pub fn needed_key<'a>(mutation: &Mutation<'a>) -> Option<(u32, &'a [u8])> {
    match mutation {
        Mutation::StrSet { .. } | Mutation::Del { .. } => None,
        _ => mutation.key(),
    }
}

/// Whether a key's value is cold or could be.
pub fn is_movable(key: KeyRef<'_>) -> bool {
    Tier::of(key) != Tier::Resident
}

/// Whether a mutation keeps a value from leaving memory from now on, without adding to it.
#[inline]
pub fn makes_resident(keyspace: &Keyspace, mutation: &Mutation<'_>) -> bool {
    let (db, key) = match *mutation {
        Mutation::HashExpire { db, key, .. } => (db, key),
        Mutation::Rename { db, key, to, .. } if to.len() > NAME_LEN_MAX => (db, key),
        _ => return false,
    };
    keyspace.system.has_tiered_rows && keyspace.key(db, key).is_some_and(is_movable)
}

impl Keyspace {
    pub(crate) fn apply_tiered(
        &mut self,
        mutation: &Mutation<'_>,
        effects: &mut Effects,
        apply: impl Apply,
    ) -> Result<(), Diverged> {
        let changed = match *mutation {
            Mutation::Rename { db, key, to_db, to } => [Some((db, key)), Some((to_db, to))],
            Mutation::Copy { to_db, to, .. } => [Some((to_db, to)), None],
            _ => [mutation.key(), None],
        };
        let had_value_row = changed.map(|key| key.is_some_and(|key| self.uses_value_row(key)));

        // SET passes the access word of the key that it replaces on to the new one.
        let access = effects.access;
        let discarded = self.prepare_cold_keys(mutation, effects);
        if let (Some(inherited), Mutation::StrSet { .. }) = (discarded, mutation) {
            effects.access = inherited;
        }
        let result = match (discarded, mutation) {
            (Some(_), Mutation::Del { .. }) => Ok(()),
            _ => apply(self, effects),
        };
        effects.access = access;
        result?;

        self.delete_stale_deltas(mutation, effects);
        for (key, had_value_row) in changed.into_iter().zip(had_value_row) {
            if let Some(key) = key {
                self.record_change(key, had_value_row, &mut effects.rows);
            }
        }
        if let Mutation::Copy { db, key, .. } = *mutation {
            // A standby reads all sources of a batch together, so its primary must hold them too.
            self.tiering.dirty.insert(self.hash_of(db, key));
        }
        Ok(())
    }

    /// Warms or removes the cold keys that a mutation names. Returns the access word of a removed
    /// key. A key is removed only if the mutation will succeed.
    fn prepare_cold_keys(&mut self, mutation: &Mutation<'_>, effects: &mut Effects) -> Option<u32> {
        match *mutation {
            Mutation::StrSet { db, key, .. } | Mutation::Del { db, key } => {
                self.discard_cold(db, key, effects)
            }
            Mutation::Rename { db, key, to_db, to } | Mutation::Copy { db, key, to_db, to } => {
                self.warm(db, key);
                self.locate(db, key)?;
                self.discard_cold(to_db, to, effects)
            }
            _ => {
                let (db, key) = mutation.key()?;
                self.warm(db, key);
                None
            }
        }
    }

    /// Removes a key if it is cold, and returns its access word.
    fn discard_cold(&mut self, db: u32, name: &[u8], effects: &mut Effects) -> Option<u32> {
        let KeyRef::Cold(cold) = self.key(db, name)? else {
            return None;
        };
        let summary = cold.summary();
        let slot = self.dbs[db as usize].slot;
        let is_queried = summary.is_document() && self.change_log.needs_old_value(slot, name);
        let old = is_queried.then(|| cold.read());

        let handle = cold.handle;
        let access = cold.record().access;
        if let Some(undo) = &mut effects.undo
            && !fault_injection::is("undo-loses-cold-key")
        {
            undo.push_record(db, &cold.record());
        }
        effects.rows.delete(&rows::key_row(slot, name));
        sweep::mark_dead(summary.generation, &mut effects.rows);

        let table = self.compact.table_mut(db);
        table.remove(self.seed.hash(name), handle, &self.seed);
        let totals = &mut self.dbs[db as usize];
        totals.bytes = table.bytes();
        totals.digest = totals.digest.wrapping_sub(summary.digest);
        totals.generations -= usize::from(summary.generation.is_some());
        if let Some(old) = &old {
            self.change_log.record_old(slot, old);
        } else if summary.is_document() {
            self.change_log.record_name(slot, name);
        }
        Some(access)
    }

    /// Undoes [`Self::discard_cold`]. The key must be absent.
    pub(crate) fn restore_cold(&mut self, db: u32, old: &Record<'_>) {
        let summary = Summary::of_record(old);
        let record = cold_record(old.key, old.payload, old.expire_at, old.access);
        let table = self.compact.table_mut(db);
        table.insert(self.seed.hash(old.key), Item::Record(record), &self.seed);

        let totals = &mut self.dbs[db as usize];
        totals.bytes = table.bytes();
        totals.digest = totals.digest.wrapping_add(summary.digest);
        totals.generations += usize::from(summary.generation.is_some());
        if summary.is_document() {
            self.change_log.record_name(totals.slot, old.key);
        }
    }

    /// Whether the tiered layout stores a key's current value in a value row.
    fn uses_value_row(&self, (db, name): (u32, &[u8])) -> bool {
        let len = self.key(db, name).and_then(|key| key.byte_len());
        len.is_some_and(|len| has_value_row(name, len))
    }

    fn record_change(&mut self, key: (u32, &[u8]), had_value_row: bool, rows: &mut WriteBatch) {
        let (db, name) = key;
        let slot = self.dbs[db as usize].slot;
        self.tiering.dirty.insert(self.hash_of(db, name));
        if had_value_row && !self.uses_value_row(key) {
            rows.delete(&rows::value_row(slot, name));
        }

        let is_listed = |(last_slot, last): &(u32, Small)| *last_slot == slot && **last == *name;
        if !self.tiering.unsealed.last().is_some_and(is_listed)
            && self.key(db, name).is_some_and(may_have_summary)
        {
            self.tiering.unsealed.push((slot, Small::new(name)));
        }
    }

    /// Rewrites the key rows of the values whose element rows have changed: with a summary if the
    /// value can be cooled, and otherwise without one.
    fn write_summaries(&mut self, rows: &mut WriteBatch) {
        for (slot, name) in std::mem::take(&mut self.tiering.unsealed) {
            let key = self.key(indexing::database_in(self, slot), &name);
            // The change may have been undone or overwritten since it was listed.
            let Some(key) = key.filter(|key| may_have_summary(*key)) else {
                continue;
            };
            if fault_injection::is("outdated-summary")
                && key.with_entry(|e| e.value().elements()) > 1
            {
                continue;
            }

            let summary = (Tier::of(key) == Tier::Coolable).then(|| Summary::of(key));
            key.with_entry(|entry| rows::put_key_with(slot, entry, summary.as_ref(), rows));
        }
    }
}

/// Whether a key in memory has element rows, and is of a type whose key row can hold a summary.
fn may_have_summary(key: KeyRef<'_>) -> bool {
    match key {
        KeyRef::Cold(_) => false,
        KeyRef::Record(record) => record.string().is_none(),
        KeyRef::Entry(entry) => {
            entry.value.element_rows().is_some() && entry.value().as_stream().is_none()
        }
    }
}
