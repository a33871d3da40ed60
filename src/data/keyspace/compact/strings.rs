//! Fast paths that set and delete packed strings without unpacking them. These operations make up
//! most of a cache's writes.
//!
//! Invariant: the fast paths produce the same digest and store rows as the general code in
//! `apply.rs`. A function that returns `None` has changed nothing, and the caller falls back to the
//! general code.

use super::record::Record;
use super::slab::Item;
use crate::keys::KeyRef;
use crate::{Effects, Keyspace, digest, rows};

impl Keyspace {
    pub(crate) fn set_packed_string(
        &mut self,
        db: u32,
        key: &[u8],
        value: &[u8],
        expire_at: u64,
        effects: &mut Effects,
    ) -> Option<()> {
        let slot = self.row_slot(db);
        let table = self.compact.tables_mut().get_mut(db as usize)?;
        let totals = &mut self.dbs[db as usize];
        let mut record = Record::from_string(key, value, expire_at, effects.access)?;
        let (hash, handle) = table.locate(&self.seed, key);

        if let Some(handle) = handle {
            let old = packed_string(table.at(handle))?;
            record.access = old.access;
            totals.digest = totals
                .digest
                .wrapping_sub(digest_of(&old, self.maintains_digest));
            if let Some(undo) = &mut effects.undo {
                undo.push_record(db, &old);
            }

            if old.payload.len() == value.len() && (old.expire_at == 0) == (expire_at == 0) {
                table.overwrite(handle, record);
            } else {
                table.replace(hash, handle, Item::Record(record), &self.seed);
                totals.bytes = table.bytes();
            }
        } else {
            if let Some(undo) = &mut effects.undo {
                undo.push_created(db, key);
            }
            table.insert(hash, Item::Record(record), &self.seed);
            totals.bytes = table.bytes();
        }

        totals.digest = totals
            .digest
            .wrapping_add(digest_of(&record, self.maintains_digest));
        rows::put_string(slot, key, value, expire_at, &mut effects.rows);
        Some(())
    }

    pub(crate) fn delete_packed_string(
        &mut self,
        db: u32,
        key: &[u8],
        effects: &mut Effects,
    ) -> Option<()> {
        let table = self.compact.tables_mut().get_mut(db as usize)?;
        let totals = &mut self.dbs[db as usize];
        let (hash, handle) = table.locate(&self.seed, key);
        let handle = handle?;
        let old = packed_string(table.at(handle))?;

        totals.digest = totals
            .digest
            .wrapping_sub(digest_of(&old, self.maintains_digest));
        if let Some(undo) = &mut effects.undo {
            undo.push_record(db, &old);
        }
        effects.rows.delete(&rows::key_row(totals.slot, key));

        table.remove(hash, handle, &self.seed);
        totals.bytes = table.bytes();
        Some(())
    }
}

fn packed_string(key: KeyRef<'_>) -> Option<Record<'_>> {
    match key {
        KeyRef::Record(record) if record.string().is_some() => Some(record),
        _ => None,
    }
}

/// Like [`digest::term`], for a packed string.
#[inline]
fn digest_of(string: &Record<'_>, is_maintained: bool) -> u128 {
    if !is_maintained {
        return 0;
    }
    digest::string(string.key, string.payload, string.expire_at)
}
