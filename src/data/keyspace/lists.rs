//! Applies and undoes mutations of lists.
//!
//! Each element has a *label*, its sort key in the list, which is part of its row key and its
//! digest. From cluster version 3, a removal in the middle leaves a gap in the labels, and an
//! insertion gets a label between those of its neighbours (`spacing`). In earlier versions, and in
//! a short list, the elements on the shorter side move by one position and their rows are
//! rewritten.
//!
//! Invariant: labels depend only on the replicated mutations, never on a node's settings or memory
//! layout, so all nodes assign the same labels.

mod spacing;

use std::ops::Range;

use pontoon_common::write_batch::WriteBatch;

use super::edits::{Edit, list_place};
use super::rows;
use super::undo::Undo;
use super::value::{Coll, Value};
use super::{Effects, Keyspace, digest};
use crate::types::list::Label;
use crate::types::{Limits, List};

/// In a list of at most this many elements and bytes, a change in the middle renumbers elements
/// instead of leaving gaps in their positions. The compact layout can pack only lists without gaps.
/// Changing either limit needs a new cluster version.
const SHORT_LEN_MAX: usize = 16;
const SHORT_BYTES_MAX: usize = 512;
/// A popped element of up to this many bytes is copied into the undo log. For a longer element, the
/// undo log takes over the allocation instead.
const COPIED_LEN_MAX: usize = 8192;

impl Keyspace {
    /// Returns the number of elements that remain.
    pub(super) fn list_pop(
        &mut self,
        db: u32,
        key: &[u8],
        front: bool,
        count: usize,
        effects: &mut Effects,
    ) -> Option<usize> {
        self.change_list(db, key, |list, limits| {
            let left = list.data.len().checked_sub(count)?;
            let start = if front { 0 } else { left };
            list.delete_rows(start..start + count, &mut effects.rows);

            if count == 1
                && !list.data.stores_labels()
                && list.data.get(start)?.len() <= COPIED_LEN_MAX
            {
                let value = list.pop(front, limits)?;
                effects.record_element_undo(key, |key| Undo::ListPopped {
                    db,
                    key,
                    front,
                    value,
                });
                return Some(left);
            }

            let sum = list.sum;
            let taken = Box::new(list.data.take_end(front, count, limits));
            if count <= left {
                list.remove_term(|_| range_sum(&taken, 0..count));
            } else {
                list.sum = 0;
                list.add_term(|data| range_sum(data, 0..left));
            }
            effects.record(db, key, Edit::ListTrimmed { front, taken, sum });
            Some(left)
        })
    }

    pub(super) fn list_set(
        &mut self,
        db: u32,
        key: &[u8],
        index: usize,
        value: &[u8],
        effects: &mut Effects,
    ) -> Option<()> {
        let old = self.change_list(db, key, |list, limits| {
            let (label, old) = list.set(index, value, limits)?;
            rows::put_labelled(list.generation, label, value, &mut effects.rows);
            Some(old)
        })?;

        effects.record_element_undo(key, |key| Undo::ListSet {
            db,
            key,
            index,
            was: old,
        });
        Some(())
    }

    pub(super) fn list_insert(
        &mut self,
        db: u32,
        key: &[u8],
        index: usize,
        value: &[u8],
        effects: &mut Effects,
    ) -> Option<()> {
        let partial_writes = self.has_partial_writes();
        self.change_list(db, key, |list, limits| {
            let len = list.data.len();
            if index > len {
                return None;
            }

            if shifts(&list.data, partial_writes) {
                let first_pos = list.data.first_pos();
                let new_first = first_pos - i64::from(index < len / 2);
                let moved = list.insert_shifting(index, value, new_first, limits);
                list.put_rows(moved, &mut effects.rows);
                effects.record_element_undo(key, |key| Undo::ListInserted {
                    db,
                    key,
                    index,
                    first_pos,
                });
                return Some(());
            }

            let label = spacing::label_for(&list.data, index).or_else(|| {
                let edit = list.make_room(index, &mut effects.rows);
                effects.record(db, key, edit);
                spacing::label_for(&list.data, index)
            })?;
            list.insert(index, label, value, limits);
            rows::put_labelled(list.generation, label, value, &mut effects.rows);
            effects.record(db, key, Edit::ListInserted { index });
            Some(())
        })
    }

    /// Returns the number of elements that remain.
    pub(super) fn list_remove(
        &mut self,
        db: u32,
        key: &[u8],
        index: usize,
        effects: &mut Effects,
    ) -> Option<usize> {
        let partial_writes = self.has_partial_writes();
        self.change_list(db, key, |list, limits| {
            let len = list.data.len();
            if index >= len {
                return None;
            }

            if !shifts(&list.data, partial_writes) {
                let (label, value) = list.remove(index, limits)?;
                rows::delete_labelled(list.generation, label, &mut effects.rows);

                let place = list_place(index, label);
                if !effects.log_element(db, key, &place, Some(&value)) {
                    effects.record(db, key, Edit::ListRemoved { place, value });
                }
                return Some(len - 1);
            }

            let first_pos = list.data.first_pos();
            let front = index < len / 2;
            list.delete_rows(if front { 0..1 } else { len - 1..len }, &mut effects.rows);
            let (old, moved) = list.remove_shifting(index, first_pos + i64::from(front), limits)?;
            list.put_rows(moved, &mut effects.rows);
            effects.record_element_undo(key, |key| Undo::ListRemoved {
                db,
                key,
                index,
                was: old,
                first_pos,
            });
            Some(len - 1)
        })
    }

    pub(super) fn change_list<R>(
        &mut self,
        db: u32,
        key: &[u8],
        edit: impl FnOnce(&mut Coll<List>, &Limits) -> Option<R>,
    ) -> Option<R> {
        let limits = self.limits;
        self.change(db, key, |entry| match &mut entry.value {
            Value::List(list) => edit(list, &limits),
            _ => None,
        })?
    }
}

/// Whether an insertion or removal in the middle of this list shifts the positions of the elements
/// on one side, instead of leaving all other labels unchanged.
fn shifts(list: &List, partial_writes: bool) -> bool {
    let bytes = || list.iter().map(<[u8]>::len).sum::<usize>();
    let is_short = list.len() <= SHORT_LEN_MAX && bytes() <= SHORT_BYTES_MAX;
    (is_short || !partial_writes) && list.is_contiguous()
}

/// Operations that update a list and the sum of its elements' digests together. They are used both
/// to apply and to undo mutations.
impl Coll<List> {
    pub(super) fn push(&mut self, front: bool, value: &[u8], limits: &Limits) -> Label {
        let label = self.data.next_label(front);
        if front {
            self.data.push_front(value, limits);
        } else {
            self.data.push_back(value, limits);
        }

        self.add_term(|_| digest::labelled(label, value));
        label
    }

    pub(super) fn pop(&mut self, front: bool, limits: &Limits) -> Option<Box<[u8]>> {
        let last = self.data.len().checked_sub(1)?;
        let label = self.data.label(if front { 0 } else { last });
        let value = if front {
            self.data.pop_front(limits)?
        } else {
            self.data.pop_back(limits)?
        };

        self.remove_term(|_| digest::labelled(label, &value));
        Some(value)
    }

    /// Replaces the element at `index`. Returns its label and its old value.
    pub(super) fn set(
        &mut self,
        index: usize,
        value: &[u8],
        limits: &Limits,
    ) -> Option<(Label, Box<[u8]>)> {
        let old = self.data.set(index, value, limits)?;
        let label = self.data.label(index);
        self.remove_term(|_| digest::labelled(label, &old));
        self.add_term(|_| digest::labelled(label, value));
        Some((label, old))
    }

    pub(super) fn insert(&mut self, index: usize, label: Label, value: &[u8], limits: &Limits) {
        self.data.insert_labelled(index, label, value, limits);
        self.add_term(|_| digest::labelled(label, value));
    }

    pub(super) fn remove(&mut self, index: usize, limits: &Limits) -> Option<(Label, Box<[u8]>)> {
        let (label, value) = self.data.remove_labelled(index, limits)?;
        self.remove_term(|_| digest::labelled(label, &value));
        Some((label, value))
    }

    /// Inserts an element into a list with contiguous positions, shifting one side so that the list
    /// starts at position `first_pos`. Returns the indexes of the new and the shifted elements.
    pub(super) fn insert_shifting(
        &mut self,
        index: usize,
        value: &[u8],
        first_pos: i64,
        limits: &Limits,
    ) -> Range<usize> {
        let front = first_pos != self.data.first_pos();
        let side = if front {
            0..index
        } else {
            index..self.data.len()
        };
        let moved = side.start..side.end + 1;

        self.remove_term(|data| range_sum(data, side));
        self.data.insert(index, value, limits);
        self.data.set_first_pos(first_pos);
        self.add_term(|data| range_sum(data, moved.clone()));
        moved
    }

    /// The inverse of [`Self::insert_shifting`]. It also returns the removed element.
    pub(super) fn remove_shifting(
        &mut self,
        index: usize,
        first_pos: i64,
        limits: &Limits,
    ) -> Option<(Box<[u8]>, Range<usize>)> {
        let front = first_pos != self.data.first_pos();
        let side = if front {
            0..index + 1
        } else {
            index..self.data.len()
        };
        let moved = side.start..side.end - 1;

        self.data.get(index)?;
        self.remove_term(|data| range_sum(data, side));
        let (value, _) = self.data.remove(index, limits)?;
        self.data.set_first_pos(first_pos);
        self.add_term(|data| range_sum(data, moved.clone()));
        Some((value, moved))
    }

    pub(super) fn relabel(&mut self, range: Range<usize>, labels: impl Iterator<Item = Label>) {
        self.remove_term(|data| range_sum(data, range.clone()));
        self.data.relabel(range.start, labels);
        self.add_term(|data| range_sum(data, range));
    }

    /// Relabels the elements around `index` to make room for a new label, and rewrites their rows.
    /// Returns the undo step.
    fn make_room(&mut self, index: usize, rows: &mut WriteBatch) -> Edit {
        let (range, labels) = spacing::spread(&self.data, index);
        let from = range.start;
        let old = self.data.labels_from(from).take(range.len()).collect();

        self.delete_rows(range.clone(), rows);
        self.relabel(range.clone(), labels);
        self.put_rows(range, rows);
        Edit::ListRelabelled { from, old }
    }

    fn put_rows(&self, range: Range<usize>, rows: &mut WriteBatch) {
        if self.is_stored() {
            put_range(self.generation, &self.data, range, rows);
        }
    }

    fn delete_rows(&self, range: Range<usize>, rows: &mut WriteBatch) {
        if !self.is_stored() {
            return;
        }
        if range.len() >= rows::RANGE_DELETE_MIN {
            let labels = self.data.label(range.start)..self.data.label(range.end - 1) + 1;
            return rows::delete_labels(self.generation, labels, rows);
        }

        for label in self.data.labels_from(range.start).take(range.len()) {
            rows::delete_labelled(self.generation, label, rows);
        }
    }
}

/// Writes the rows of a range of elements.
pub(super) fn put_range(generation: u64, list: &List, range: Range<usize>, rows: &mut WriteBatch) {
    for (label, value) in list.labelled_from(range.start).take(range.len()) {
        rows::put_labelled(generation, label, value, rows);
    }
}

/// The sum of the digests of a range of elements.
pub(super) fn range_sum(list: &List, range: Range<usize>) -> u64 {
    let elements = list.labelled_from(range.start).take(range.len());
    let terms = elements.map(|(label, value)| digest::labelled(label, value));
    terms.fold(0, u64::wrapping_add)
}

/// Appends the element stored in a row to the list. Rows must arrive in key order. Returns `None`
/// if the row is malformed.
pub(super) fn load_row(list: &mut List, name: &[u8], value: &[u8], limits: &Limits) -> Option<()> {
    list.insert_labelled(list.len(), rows::read_label(name)?, value, limits);
    Some(())
}
