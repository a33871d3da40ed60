//! Undo steps for partial changes to a value: the contents of [`Undo::Edit`].
//!
//! One command can change millions of elements. Consecutive changes to one key's short elements
//! therefore share one undo step, and their old values are concatenated in an [`ElementLog`].
//!
//! Invariant: undoing a step exactly restores the data, the digest and the labels (sort keys) of
//! list elements.

use super::deltas::{Index, RowSet};
use super::lazyfree::LAZYFREE_THRESHOLD_BYTES;
use super::undo::{Key, Undo};
use super::value::{Value, ValueRef};
use super::{Effects, Keyspace, streams};
use crate::types::List;
use crate::types::list::Label;
use crate::types::stream::Trimmed;

/// Maximum bytes of an element's name or value that is copied into the [`ElementLog`]. A longer
/// element gets a separate undo step.
const LOGGED_LEN_MAX: usize = 128;

/// The information needed to undo a change to one key.
pub(crate) enum Edit {
    /// Elements were changed. Their old values are the last `count` records of the [`ElementLog`].
    Elements {
        count: usize,
    },
    ListInserted {
        index: usize,
    },
    ListRemoved {
        place: ListPlace,
        value: Box<[u8]>,
    },
    ListRelabelled {
        from: usize,
        old: Vec<Label>,
    },
    /// The elements in `taken` were removed from one end of a list. `sum` is the list's previous
    /// digest sum.
    ListTrimmed {
        front: bool,
        taken: Box<List>,
        sum: u64,
    },
    StreamTrimmed(Trimmed),
    /// The set of delta rows that the key had before the change.
    Deltas(RowSet),
    /// The index of delta rows that the database had before it was flushed.
    DeltaIndex(Box<Index>),
}

impl Edit {
    /// Estimates the bytes of the old data that the edit owns.
    pub(crate) fn retained(&self) -> usize {
        match self {
            Edit::ListRemoved { value, .. } => value.len(),
            Edit::ListRelabelled { old, .. } => size_of_val(&old[..]),
            Edit::ListTrimmed { taken, .. } => taken.heap_bytes(),
            Edit::StreamTrimmed(trimmed) => trimmed.bytes(),
            Edit::DeltaIndex(index) => index.heap_bytes(),
            Edit::Elements { .. } | Edit::ListInserted { .. } | Edit::Deltas(_) => 0,
        }
    }
}

pub(crate) struct KeyEdit {
    pub db: u32,
    pub key: Key,
    pub edit: Edit,
}

/// A list element's index (8 bytes) followed by its label (16 bytes), both little-endian.
pub(crate) type ListPlace = [u8; 24];

pub(crate) fn list_place(index: usize, label: Label) -> ListPlace {
    let mut place = [0; 24];
    place[..8].copy_from_slice(&(index as u64).to_le_bytes());
    place[8..].copy_from_slice(&label.to_le_bytes());
    place
}

/// The old values of changed elements, kept for undo. Each record is an element's name, its old
/// value, and one length byte for each of the two.
///
/// A name is a field, a member or a [`ListPlace`]. The value of a sorted set's member is its score.
#[derive(Default)]
pub(crate) struct ElementLog {
    bytes: Vec<u8>,
    /// Number of records that share an undo step with the preceding record.
    pub shared: usize,
}

/// A special value length in the [`ElementLog`], which means that the element did not exist before
/// the change.
const ABSENT: u8 = u8::MAX;

impl ElementLog {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }
}

impl Effects {
    /// Appends an edit to the undo log. Without an undo log the edit is dropped, in the background
    /// if it owns much memory.
    pub(super) fn record(&mut self, db: u32, key: &[u8], edit: Edit) {
        if let Some(undo) = &mut self.undo {
            let key = undo.key(key);
            return undo.push(Undo::Edit(KeyEdit { db, key, edit }));
        }

        let bytes = edit.retained();
        if bytes > LAZYFREE_THRESHOLD_BYTES {
            self.garbage.push_sized(Box::new(edit), 0, bytes);
        }
    }

    /// Saves an element's old value in the [`ElementLog`]. Returns false if the name or the value
    /// is too long, in which case the caller must record a separate undo step.
    pub(super) fn log_element(
        &mut self,
        db: u32,
        key: &[u8],
        name: &[u8],
        old: Option<&[u8]>,
    ) -> bool {
        let Some(undo) = &mut self.undo else {
            return true;
        };
        let value = old.unwrap_or_default();
        if name.len().max(value.len()) > LOGGED_LEN_MAX {
            return false;
        }

        let log = &mut undo.elements.bytes;
        log.extend_from_slice(name);
        log.extend_from_slice(value);
        log.extend_from_slice(&[name.len() as u8, old.map_or(ABSENT, |old| old.len() as u8)]);

        if let Some(last) = undo.last_edit()
            && let Edit::Elements { count } = &mut last.edit
            && last.db == db
            && last.key.as_bytes() == key
        {
            *count += 1;
            undo.elements.shared += 1;
        } else {
            self.record(db, key, Edit::Elements { count: 1 });
        }
        true
    }
}

impl Keyspace {
    /// Undoes the latest change in `step`. If the step covers several changes, returns a step for
    /// the remaining ones.
    pub(super) fn undo_edit(&mut self, step: KeyEdit, log: &mut ElementLog) -> Option<KeyEdit> {
        let db = step.db;
        let key = step.key.as_bytes();

        match step.edit {
            Edit::Elements { count } => {
                self.undo_logged(db, key, log);
                if count > 1 {
                    log.shared -= 1;
                    let edit = Edit::Elements { count: count - 1 };
                    return Some(KeyEdit { edit, ..step });
                }
            }
            Edit::ListInserted { index } => {
                self.change_list(db, key, |list, limits| list.remove(index, limits));
            }
            Edit::ListRemoved { place, value } => {
                self.restore_element(db, key, &place, Some(&value));
            }
            Edit::ListRelabelled { from, old } => {
                self.change_list(db, key, |list, _| {
                    list.relabel(from..from + old.len(), old.into_iter());
                    Some(())
                });
            }
            Edit::ListTrimmed { front, taken, sum } => {
                self.change_list(db, key, |list, _| {
                    list.data.put_back(front, *taken);
                    list.sum = sum;
                    Some(())
                });
            }
            Edit::StreamTrimmed(trimmed) => {
                let limits = self.limits;
                self.change(db, key, |entry| {
                    if let Value::Stream(stream) = &mut entry.value {
                        streams::untrim(stream, trimmed, &limits);
                    }
                });
            }
            Edit::Deltas(old) => self.set_deltas(db, key, old),
            Edit::DeltaIndex(old) => *self.delta_index_mut(db) = *old,
        }
        None
    }

    /// Restores an element from the last record of the [`ElementLog`], and removes that record.
    fn undo_logged(&mut self, db: u32, key: &[u8], log: &mut ElementLog) {
        let (rest, &[name_len, value_len]) =
            log.bytes.split_last_chunk().expect("a record is left");
        let value_len = (value_len != ABSENT).then_some(usize::from(value_len));
        let (rest, value) = rest.split_at(rest.len() - value_len.unwrap_or(0));
        let (rest, name) = rest.split_at(rest.len() - usize::from(name_len));

        self.restore_element(db, key, name, value_len.map(|_| value));
        log.bytes.truncate(rest.len());
    }

    /// Restores the element `name` to the value `old`, or removes it if `old` is `None`. The name
    /// and the value are encoded as in the [`ElementLog`].
    pub(super) fn restore_element(
        &mut self,
        db: u32,
        key: &[u8],
        name: &[u8],
        old: Option<&[u8]>,
    ) -> Option<()> {
        let limits = self.limits;
        match self.entry_ref(db, key)?.value() {
            ValueRef::Hash(_) => {
                self.change_hash(db, key, |hash| Some(hash.set_field(name, old, &limits)))?;
                Some(())
            }
            ValueRef::Set(_) => {
                self.restore_member(db, key, name, old.is_some());
                Some(())
            }
            ValueRef::ZSet(_) => {
                let score = old.and_then(|score| score.try_into().ok());
                self.restore_score(db, key, name, score.map(f64::from_le_bytes));
                Some(())
            }
            ValueRef::List(_) => self.change_list(db, key, |list, limits| {
                let (index, label) = name.split_first_chunk()?;
                let label = Label::from_le_bytes(label.try_into().ok()?);
                list.insert(u64::from_le_bytes(*index) as usize, label, old?, limits);
                Some(())
            }),
            // These types have undo steps of their own.
            ValueRef::Str(_) | ValueRef::Module(_) | ValueRef::Stream(_) => None,
        }
    }
}

#[cfg(test)]
mod tests;
