//! Applies the mutations that add, change or remove one element of a hash, a set or a sorted set,
//! or push one onto a list.
//!
//! Consecutive mutations of one kind and one key are a *run*. A run looks up, unpacks and accounts
//! for its key once. Each of its mutations updates the element in memory, the sum of the
//! collection's element digests, the element's row in the store, and the undo log.
//!
//! Invariant: however mutations are divided into runs, they give the same data, digest and rows.

use pontoon_common::fault_injection;

use super::rows;
use super::undo::Undo;
use super::value::{Coll, Entry, Value, ValueRef};
use super::{Effects, Keyspace, digest};
use crate::mutation::Mutation;
use crate::types::{Hash, Limits, List, Set, Small, ZSet};

/// Supplies the mutations of a run after its first. It is called after each mutation has been
/// applied, with the collection as it is then.
pub type Rest<'rest, 'mutation> = &'rest mut dyn FnMut(ValueRef<'_>) -> Option<Mutation<'mutation>>;

impl Mutation<'_> {
    /// Whether this kind of mutation can be part of a run; see [`Keyspace::mutate_run`].
    #[inline]
    pub fn changes_one_element(&self) -> bool {
        use Mutation::*;
        matches!(
            self,
            HashSet { .. }
                | HashDel { .. }
                | SetAdd { .. }
                | SetDel { .. }
                | ZSetAdd { .. }
                | ZSetDel { .. }
                | ListPush { .. }
        )
    }
}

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
        self.remove_term(|_| digest::field_expiry(field, old_expiry));
        self.remove_term(|_| element(old.as_deref()));
        self.add_term(|_| element(value));
        (old, old_expiry)
    }

    /// Sets a field's expiry time, and updates the hash's digest sum. Returns the old time.
    pub(super) fn set_field_expiry(&mut self, field: &[u8], at: u64) -> Option<u64> {
        let old = self.data.set_expiry(field, at)?;
        self.remove_term(|_| digest::field_expiry(field, old));
        self.add_term(|_| digest::field_expiry(field, at));
        Some(old)
    }
}

impl Keyspace {
    /// Applies a run. Creates the collection if the run adds to a key that does not exist, and
    /// deletes it if it becomes empty. Returns `None` if a mutation does not fit the data.
    pub(super) fn apply_run<'m>(
        &mut self,
        first: &Mutation<'m>,
        rest: Rest<'_, 'm>,
        effects: &mut Effects,
    ) -> Option<()> {
        let (db, key) = first.key()?;
        let editor = self.editor(db, key);
        let mut run = |value: &mut Value, effects: &mut Effects| {
            editor.apply(value, first, effects)?;
            while let Some(mutation) = rest(value.view()) {
                debug_assert!(mutation.kind() == first.kind() && mutation.key() == first.key());
                editor.apply(value, &mutation, effects)?;
            }
            Some(value.view().elements())
        };

        if let Some(len) = self.change_value(db, key, |value| run(value, effects)) {
            if len? == 0 {
                self.delete_emptied(db, key, effects);
            }
            return Some(());
        }

        let mut value = empty_collection(first, self.next_gen)?;
        self.new_generation();
        // Undoing the key's creation also undoes its elements.
        let undo = effects.undo.take();
        let len = run(&mut value, effects);
        effects.undo = undo;

        self.create(db, key, value, effects);
        len.map(drop)
    }

    /// Applies one mutation of an element without recording its effects, in order to undo another.
    /// The collection must exist, and stays even if it becomes empty.
    fn revert_with(&mut self, mutation: &Mutation<'_>) -> Option<()> {
        let (db, key) = mutation.key()?;
        let editor = self.editor(db, key);
        self.change_value(db, key, |value| {
            editor.apply(value, mutation, &mut Effects::default())
        })?
    }

    /// Undoes a change of a set's member, which `was` a member before it or not.
    pub(super) fn restore_member(&mut self, db: u32, key: &[u8], member: &[u8], was: bool) {
        self.revert_with(&if was {
            Mutation::SetAdd { db, key, member }
        } else {
            Mutation::SetDel { db, key, member }
        });
    }

    /// Undoes a change of a sorted set's member, whose score `was` the given one.
    pub(super) fn restore_score(&mut self, db: u32, key: &[u8], member: &[u8], was: Option<f64>) {
        self.revert_with(&match was {
            Some(score) => Mutation::ZSetAdd {
                db,
                key,
                score,
                member,
            },
            None => Mutation::ZSetDel { db, key, member },
        });
    }

    /// Inserts a key that is absent, and writes the key's own row.
    pub(super) fn create(&mut self, db: u32, key: &[u8], value: Value, effects: &mut Effects) {
        let entry = Box::new(Entry {
            key: Small::new(key),
            value,
            expire_at: 0,
            access: effects.access,
        });

        rows::put_key(self.row_slot(db), &entry, &mut effects.rows);
        self.put_entry(db, entry);
        Self::retire_entry(db, key, None, effects);
    }

    fn editor<'k>(&self, db: u32, key: &'k [u8]) -> Editor<'k> {
        Editor {
            db,
            key,
            limits: self.limits,
        }
    }

    /// Changes a value in place, and keeps the index of hashes with expiring fields up to date.
    /// Returns `None` if the key does not exist.
    fn change_value<R>(
        &mut self,
        db: u32,
        key: &[u8],
        edit: impl FnOnce(&mut Value) -> R,
    ) -> Option<R> {
        let (result, old, at) = self.change(db, key, |entry| {
            let old = entry.value().earliest_field_expiry();
            let result = edit(&mut entry.value);
            (result, old, entry.value().earliest_field_expiry())
        })?;
        self.reindex_hash(db, key, old, at);
        Some(result)
    }

    /// Like [`Self::change_value`], for a hash.
    pub(super) fn change_hash<R>(
        &mut self,
        db: u32,
        key: &[u8],
        edit: impl FnOnce(&mut Coll<Hash>) -> Option<R>,
    ) -> Option<R> {
        self.change_value(db, key, |value| match value {
            Value::Hash(hash) => edit(hash),
            _ => None,
        })?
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
        undo_field_expiry(db, key, field, old, effects);
        Some(())
    }
}

/// Returns the collection that `mutation` creates, or `None` if it only removes.
fn empty_collection(mutation: &Mutation<'_>, generation: u64) -> Option<Value> {
    Some(match mutation {
        Mutation::HashSet { .. } => Value::Hash(Box::new(Coll::new(generation, Hash::new()))),
        Mutation::SetAdd { .. } => Value::Set(Box::new(Coll::new(generation, Set::new()))),
        Mutation::ZSetAdd { .. } => Value::ZSet(Box::new(Coll::new(generation, ZSet::new()))),
        Mutation::ListPush { .. } => Value::List(Box::new(Coll::new(generation, List::new()))),
        _ => return None,
    })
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

/// Changes the elements of one key.
struct Editor<'k> {
    db: u32,
    key: &'k [u8],
    limits: Limits,
}

impl Editor<'_> {
    /// Returns `None`, with nothing changed, if the mutation does not fit the value.
    fn apply(
        &self,
        collection: &mut Value,
        mutation: &Mutation<'_>,
        effects: &mut Effects,
    ) -> Option<()> {
        use Mutation::*;
        match (collection, *mutation) {
            (Value::Hash(hash), HashSet { field, value, .. }) => {
                self.set_field(hash, field, Some(value), effects)
            }
            (Value::Hash(hash), HashDel { field, .. }) => {
                self.set_field(hash, field, None, effects)
            }
            (Value::Set(set), SetAdd { member, .. }) => self.set_member(set, member, true, effects),
            (Value::Set(set), SetDel { member, .. }) => {
                self.set_member(set, member, false, effects)
            }
            (Value::ZSet(zset), ZSetAdd { member, score, .. }) => {
                self.set_score(zset, member, Some(score), effects)
            }
            (Value::ZSet(zset), ZSetDel { member, .. }) => {
                self.set_score(zset, member, None, effects)
            }
            (Value::List(list), ListPush { front, value, .. }) => {
                self.push(list, front, value, effects);
                Some(())
            }
            _ => None,
        }
    }

    /// Sets a hash field, or deletes it if `value` is `None`. In both cases the field's expiry time
    /// is cleared.
    fn set_field(
        &self,
        hash: &mut Coll<Hash>,
        field: &[u8],
        value: Option<&[u8]>,
        effects: &mut Effects,
    ) -> Option<()> {
        let Editor { db, key, .. } = *self;
        let (old, old_expiry) = hash.set_field(field, value, &self.limits);
        if old.is_none() && value.is_none() {
            return None;
        }

        if old_expiry != 0 {
            rows::put_field_expiry(hash.generation, field, 0, &mut effects.rows);
            // Record this undo step first. Steps run in reverse, and the field must be restored
            // before its expiry time.
            undo_field_expiry(db, key, field, old_expiry, effects);
        }
        rows::set_element(hash.generation, field, value, &mut effects.rows);

        if !effects.log_element(db, key, field, old.as_deref()) {
            effects.record_element_undo(key, |key| Undo::HashField {
                db,
                key,
                field: field.into(),
                was: old,
            });
        }
        Some(())
    }

    fn set_member(
        &self,
        set: &mut Coll<Set>,
        member: &[u8],
        add: bool,
        effects: &mut Effects,
    ) -> Option<()> {
        let Editor { db, key, .. } = *self;
        let has_changed = if add {
            set.data.insert(member, &self.limits)
        } else {
            set.data.remove(member)
        };
        if !has_changed {
            return None;
        }

        if add {
            set.add_term(|_| digest::element(&[member]));
        } else {
            set.remove_term(|_| digest::element(&[member]));
        }
        let row = add.then_some(&[][..]);
        rows::set_element(set.generation, member, row, &mut effects.rows);

        if !effects.log_element(db, key, member, (!add).then_some(&[])) {
            effects.record_element_undo(key, |key| Undo::SetMember {
                db,
                key,
                member: member.into(),
                was: !add,
            });
        }
        Some(())
    }

    fn set_score(
        &self,
        zset: &mut Coll<ZSet>,
        member: &[u8],
        score: Option<f64>,
        effects: &mut Effects,
    ) -> Option<()> {
        let Editor { db, key, .. } = *self;
        let old = match score {
            Some(score) => match zset.data.insert(member, score, &self.limits) {
                // The set keeps its old score if the new one is equal. 0 and -0 are equal but have
                // different bits, so the digest and the row must not change either.
                Some(old) if old == score => return Some(()),
                old => old,
            },
            None => Some(zset.data.remove(member)?),
        };

        let term = |score: Option<f64>| score.map_or(0, |s| digest::zset_element(member, s));
        zset.remove_term(|_| term(old));
        zset.add_term(|_| term(score));
        let row = score.map(f64::to_be_bytes);
        let row = row.as_ref().map(|score| &score[..]);
        rows::set_element(zset.generation, member, row, &mut effects.rows);

        let logged = old.map(f64::to_le_bytes);
        if !effects.log_element(db, key, member, logged.as_ref().map(|score| &score[..])) {
            effects.record_element_undo(key, |key| Undo::ZSetMember {
                db,
                key,
                member: member.into(),
                was: old,
            });
        }
        Some(())
    }

    fn push(&self, list: &mut Coll<List>, front: bool, value: &[u8], effects: &mut Effects) {
        let Editor { db, key, .. } = *self;
        let label = list.push(front, value, &self.limits);
        if list.is_stored() {
            rows::put_labelled(list.generation, label, value, &mut effects.rows);
        }
        effects.record_element_undo(key, |key| Undo::ListPushed { db, key, front });
    }
}
