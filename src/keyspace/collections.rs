//! Applying mutations of hashes, sets and sorted sets: one element each.
//!
//! Each step changes the element, the collection's sum, its row and the undo together.

use pontoon_common::fault_injection;

use super::rows;
use super::undo::Undo;
use super::value::{Coll, Value};
use super::{Effects, Keyspace, digest};
use crate::types::{Hash, Limits};

impl Coll<Hash> {
    /// Sets or deletes a field and updates the sum. Returns its old value and expiry time.
    pub(super) fn set_field(
        &mut self,
        field: &[u8],
        value: Option<&[u8]>,
        limits: &Limits,
    ) -> (Option<Box<[u8]>>, u64) {
        let expired_at = match self.data.expiring() {
            0 => 0,
            _ => self.data.expiry(field).unwrap_or(0),
        };
        let was = match value {
            Some(value) => self.data.set(field, value, limits),
            None => self.data.remove(field),
        };
        let element = |v: Option<&[u8]>| v.map_or(0, |v| digest::element(&[field, v]));
        self.sum = self
            .sum
            .wrapping_sub(digest::field_expiry(field, expired_at))
            .wrapping_sub(element(was.as_deref()))
            .wrapping_add(element(value));
        (was, expired_at)
    }

    /// Sets a field's expiry time and updates the sum. Returns the old time.
    pub(super) fn set_field_expiry(&mut self, field: &[u8], at: u64) -> Option<u64> {
        let was = self.data.set_expiry(field, at)?;
        self.sum = self
            .sum
            .wrapping_sub(digest::field_expiry(field, was))
            .wrapping_add(digest::field_expiry(field, at));
        Some(was)
    }
}

impl Keyspace {
    /// Changes a hash in place, and keeps the index of hashes with expiring fields up to date.
    pub(super) fn change_hash<R>(
        &mut self,
        db: u32,
        key: &[u8],
        f: impl FnOnce(&mut Coll<Hash>) -> Option<R>,
    ) -> Option<R> {
        let (result, was, at) = self.change(db, key, |entry| {
            let Value::Hash(c) = &mut entry.value else {
                return None;
            };
            let was = c.data.earliest();
            Some((f(c)?, was, c.data.earliest()))
        })??;
        self.relist_hash(db, key, was, at);
        Some(result)
    }

    /// Sets a field, or deletes it for `None`. Either way the field loses its expiry time.
    pub(super) fn hash_change(
        &mut self,
        db: u32,
        key: &[u8],
        field: &[u8],
        value: Option<&[u8]>,
        fx: &mut Effects,
    ) -> Option<()> {
        let limits = self.limits;
        let (was, expired_at, generation) = self.change_hash(db, key, |c| {
            let (was, expired_at) = c.set_field(field, value, &limits);
            (was.is_some() || value.is_some()).then_some((was, expired_at, c.generation))
        })?;
        if expired_at != 0 {
            rows::put_field_expiry(generation, field, 0, &mut fx.rows);
            // Recorded first, so that it is undone after the field is back.
            Self::undo_field_expiry(db, key, field, expired_at, fx);
        }
        match value {
            Some(value) => rows::put_element(generation, field, value, &mut fx.rows),
            None => rows::delete_element(generation, field, &mut fx.rows),
        }

        if fx.log_element(db, key, field, was.as_deref()) {
            return Some(());
        }
        fx.undo_element_by(key, |key| Undo::HashField {
            db,
            key,
            field: field.into(),
            was,
        });
        Some(())
    }

    pub(super) fn hash_expire(
        &mut self,
        db: u32,
        key: &[u8],
        field: &[u8],
        at: u64,
        fx: &mut Effects,
    ) -> Option<()> {
        let (was, generation) = self.change_hash(db, key, |c| {
            Some((c.set_field_expiry(field, at)?, c.generation))
        })?;
        rows::put_field_expiry(generation, field, at, &mut fx.rows);
        Self::undo_field_expiry(db, key, field, was, fx);
        Some(())
    }

    fn undo_field_expiry(db: u32, key: &[u8], field: &[u8], at: u64, fx: &mut Effects) {
        if fault_injection::is("undo-forgets-field-expiry") {
            return;
        }
        fx.undo_element_by(key, |key| Undo::FieldExpiry {
            db,
            key,
            field: field.into(),
            at,
        });
    }

    pub(super) fn set_change(
        &mut self,
        db: u32,
        key: &[u8],
        member: &[u8],
        add: bool,
        fx: &mut Effects,
    ) -> Option<()> {
        let limits = self.limits;
        let generation = self.change(db, key, |entry| {
            let Value::Set(c) = &mut entry.value else {
                return None;
            };
            let element = digest::element(&[member]);
            if add {
                if !c.data.insert(member, &limits) {
                    return None;
                }
                c.sum = c.sum.wrapping_add(element);
            } else {
                if !c.data.remove(member) {
                    return None;
                }
                c.sum = c.sum.wrapping_sub(element);
            }
            Some(c.generation)
        })??;
        if add {
            rows::put_element(generation, member, &[], &mut fx.rows);
        } else {
            rows::delete_element(generation, member, &mut fx.rows);
        }

        if fx.log_element(db, key, member, (!add).then_some(&[])) {
            return Some(());
        }
        fx.undo_element_by(key, |key| Undo::SetMember {
            db,
            key,
            member: member.into(),
            was: !add,
        });
        Some(())
    }

    pub(super) fn zset_change(
        &mut self,
        db: u32,
        key: &[u8],
        member: &[u8],
        score: Option<f64>,
        fx: &mut Effects,
    ) -> Option<()> {
        let limits = self.limits;
        let Some((was, generation)) = self.change(db, key, |entry| {
            let Value::ZSet(c) = &mut entry.value else {
                return None;
            };
            let was = match score {
                Some(score) => match c.data.insert(member, score, &limits) {
                    // An equal score is kept as it is (0 and -0 are equal), so nothing may be noted for it.
                    Some(was) if was == score => return Some(None),
                    was => was,
                },
                None => Some(c.data.remove(member)?),
            };
            let element = |s: Option<f64>| s.map_or(0, |s| digest::zset_element(member, s));
            c.sum = c
                .sum
                .wrapping_sub(element(was))
                .wrapping_add(element(score));
            Some(Some((was, c.generation)))
        })??
        else {
            return Some(());
        };
        match score {
            Some(score) => {
                let score = score.to_bits().to_be_bytes();
                rows::put_element(generation, member, &score, &mut fx.rows);
            }
            None => rows::delete_element(generation, member, &mut fx.rows),
        }

        let score = was.map(f64::to_le_bytes);
        if fx.log_element(db, key, member, score.as_ref().map(|score| &score[..])) {
            return Some(());
        }
        fx.undo_element_by(key, |key| Undo::ZSetMember {
            db,
            key,
            member: member.into(),
            was,
        });
        Some(())
    }
}
