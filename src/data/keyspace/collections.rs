//! Applies mutations of hashes, sets and sorted sets, each of which changes one element.
//!
//! Each function updates four things together: the element in memory, the sum of the collection's
//! element digests, the element's row in the store, and the undo log.

use pontoon_common::fault_injection;

use super::rows;
use super::undo::Undo;
use super::value::{Coll, Value};
use super::{Effects, Keyspace, digest};
use crate::types::{Hash, Limits};

impl Coll<Hash> {
    /// Sets or deletes a field, and updates the hash's digest sum. Returns the field's old value
    /// and expiry time.
    pub(super) fn set_field(
        &mut self,
        field: &[u8],
        value: Option<&[u8]>,
        limits: &Limits,
    ) -> (Option<Box<[u8]>>, u64) {
        let old_expiry = match self.data.expiring() {
            0 => 0,
            _ => self.data.expiry(field).unwrap_or(0),
        };
        let old = match value {
            Some(value) => self.data.set(field, value, limits),
            None => self.data.remove(field),
        };

        let element = |v: Option<&[u8]>| v.map_or(0, |v| digest::element(&[field, v]));
        self.sum = self
            .sum
            .wrapping_sub(digest::field_expiry(field, old_expiry))
            .wrapping_sub(element(old.as_deref()))
            .wrapping_add(element(value));
        (old, old_expiry)
    }

    /// Sets a field's expiry time, and updates the hash's digest sum. Returns the old time.
    pub(super) fn set_field_expiry(&mut self, field: &[u8], at: u64) -> Option<u64> {
        let old = self.data.set_expiry(field, at)?;
        self.sum = self
            .sum
            .wrapping_sub(digest::field_expiry(field, old))
            .wrapping_add(digest::field_expiry(field, at));
        Some(old)
    }
}

impl Keyspace {
    /// Changes a hash in place, and keeps the index of hashes with expiring fields up to date.
    pub(super) fn change_hash<R>(
        &mut self,
        db: u32,
        key: &[u8],
        edit: impl FnOnce(&mut Coll<Hash>) -> Option<R>,
    ) -> Option<R> {
        let (result, old, at) = self.change(db, key, |entry| {
            let Value::Hash(hash) = &mut entry.value else {
                return None;
            };
            let old = hash.data.earliest();
            Some((edit(hash)?, old, hash.data.earliest()))
        })??;
        self.reindex_hash(db, key, old, at);
        Some(result)
    }

    /// Sets a hash field, or deletes it if `value` is `None`. In both cases the field's expiry time
    /// is cleared.
    pub(super) fn update_hash_field(
        &mut self,
        db: u32,
        key: &[u8],
        field: &[u8],
        value: Option<&[u8]>,
        effects: &mut Effects,
    ) -> Option<()> {
        let limits = self.limits;
        let (old, old_expiry, generation) = self.change_hash(db, key, |hash| {
            let (old, old_expiry) = hash.set_field(field, value, &limits);
            (old.is_some() || value.is_some()).then_some((old, old_expiry, hash.generation))
        })?;

        if old_expiry != 0 {
            rows::put_field_expiry(generation, field, 0, &mut effects.rows);
            // Record this undo step first. Steps run in reverse, and the field must be restored
            // before its expiry time.
            Self::undo_field_expiry(db, key, field, old_expiry, effects);
        }
        match value {
            Some(value) => rows::put_element(generation, field, value, &mut effects.rows),
            None => rows::delete_element(generation, field, &mut effects.rows),
        }

        if effects.log_element(db, key, field, old.as_deref()) {
            return Some(());
        }
        effects.record_element_undo(key, |key| Undo::HashField {
            db,
            key,
            field: field.into(),
            was: old,
        });
        Some(())
    }

    pub(super) fn expire_hash_field(
        &mut self,
        db: u32,
        key: &[u8],
        field: &[u8],
        at: u64,
        effects: &mut Effects,
    ) -> Option<()> {
        let (old, generation) = self.change_hash(db, key, |hash| {
            Some((hash.set_field_expiry(field, at)?, hash.generation))
        })?;
        rows::put_field_expiry(generation, field, at, &mut effects.rows);
        Self::undo_field_expiry(db, key, field, old, effects);
        Some(())
    }

    fn undo_field_expiry(db: u32, key: &[u8], field: &[u8], at: u64, effects: &mut Effects) {
        if fault_injection::is("undo-forgets-field-expiry") {
            return;
        }
        effects.record_element_undo(key, |key| Undo::FieldExpiry {
            db,
            key,
            field: field.into(),
            at,
        });
    }

    pub(super) fn update_set_member(
        &mut self,
        db: u32,
        key: &[u8],
        member: &[u8],
        add: bool,
        effects: &mut Effects,
    ) -> Option<()> {
        let limits = self.limits;
        let generation = self.change(db, key, |entry| {
            let Value::Set(set) = &mut entry.value else {
                return None;
            };

            let element = digest::element(&[member]);
            if add {
                if !set.data.insert(member, &limits) {
                    return None;
                }
                set.sum = set.sum.wrapping_add(element);
            } else {
                if !set.data.remove(member) {
                    return None;
                }
                set.sum = set.sum.wrapping_sub(element);
            }
            Some(set.generation)
        })??;

        if add {
            rows::put_element(generation, member, &[], &mut effects.rows);
        } else {
            rows::delete_element(generation, member, &mut effects.rows);
        }

        if effects.log_element(db, key, member, (!add).then_some(&[])) {
            return Some(());
        }
        effects.record_element_undo(key, |key| Undo::SetMember {
            db,
            key,
            member: member.into(),
            was: !add,
        });
        Some(())
    }

    pub(super) fn update_zset_member(
        &mut self,
        db: u32,
        key: &[u8],
        member: &[u8],
        score: Option<f64>,
        effects: &mut Effects,
    ) -> Option<()> {
        let limits = self.limits;
        let Some((old, generation)) = self.change(db, key, |entry| {
            let Value::ZSet(zset) = &mut entry.value else {
                return None;
            };
            let old = match score {
                Some(score) => match zset.data.insert(member, score, &limits) {
                    // The set keeps its old score if the new one is equal. 0 and -0 are equal but
                    // have different bits, so the digest and the row must not change either.
                    Some(old) if old == score => return Some(None),
                    old => old,
                },
                None => Some(zset.data.remove(member)?),
            };

            let element = |s: Option<f64>| s.map_or(0, |s| digest::zset_element(member, s));
            zset.sum = zset
                .sum
                .wrapping_sub(element(old))
                .wrapping_add(element(score));
            Some(Some((old, zset.generation)))
        })??
        else {
            return Some(());
        };

        match score {
            Some(score) => {
                let score = score.to_bits().to_be_bytes();
                rows::put_element(generation, member, &score, &mut effects.rows);
            }
            None => rows::delete_element(generation, member, &mut effects.rows),
        }

        let score = old.map(f64::to_le_bytes);
        if effects.log_element(db, key, member, score.as_ref().map(|score| &score[..])) {
            return Some(());
        }
        effects.record_element_undo(key, |key| Undo::ZSetMember {
            db,
            key,
            member: member.into(),
            was: old,
        });
        Some(())
    }
}
