//! Counts the old values that an undo log keeps in memory, and frees those that it does not need.
//!
//! A *temporary* is a value that was both created and removed after some savepoint. Rolling back to
//! that savepoint would restore the value only to remove it again. Its image can be dropped,
//! because every step between its creation and its removal does nothing to a missing key.
//! Generations are assigned in order, so a value's generation shows whether it is older than a
//! savepoint.
//!
//! Invariant: `Undos::retained` and `Undos::names` are the sums of [`Undo::retained`] and
//! [`Undo::name_bytes`] over all steps.

use super::{Undo, Undos};
use crate::edits::Edit;
use crate::value::Entry;
use crate::{Effects, Garbage};

/// Returns the bytes of replaced and deleted data that stay allocated until the effects' batch
/// commits. [`Effects::weight`] does not include them.
#[inline]
pub fn retained_bytes(effects: &Effects) -> usize {
    effects.undo.as_ref().map_or(0, Undos::retained_bytes)
}

/// Frees the values that were removed after the undo log had `since` changes, and whose generation
/// is `first_generation` or later.
///
/// The caller must never roll back to a point between the creation and the removal of such a value.
/// `first_generation` is therefore [`crate::Keyspace::next_gen`] as of the latest savepoint in use.
pub fn free_temporaries(undos: &mut Undos, since: usize, first_generation: u64) {
    let is_temporary = |entry: &mut Box<Entry>| entry.value.generation() >= Some(first_generation);

    let mut position = undos.len();
    for step in undos.steps.iter_mut().rev() {
        if position <= since {
            return;
        }
        position -= step.changes();

        let objects = step.objects();
        if let Some(entry) = step.image().and_then(|image| image.take_if(is_temporary)) {
            undos.objects -= objects;
            undos.retained -= entry.bytes() as usize;
        }
    }
}

/// Turns the undo log of a committed batch into garbage, to be freed in the background.
pub fn into_garbage(undos: Option<Undos>) -> Garbage {
    let mut garbage = Garbage::default();
    let objects = undos.as_ref().map_or(0, Undos::objects);
    let bytes = undos.as_ref().map_or(0, Undos::retained_bytes);
    garbage.push_sized(Box::new(undos), objects, bytes);
    garbage
}

impl Undos {
    #[inline]
    fn retained_bytes(&self) -> usize {
        self.retained + self.images.len()
    }
}

impl Undo {
    /// The number of changes that the step undoes; see [`Undos::len`].
    fn changes(&self) -> usize {
        match self {
            Undo::Edit(step) => match step.edit {
                Edit::Elements { count } => count,
                _ => 1,
            },
            _ => 1,
        }
    }

    /// The place of the whole entry that the step restores, if it is a step of that kind.
    fn image(&mut self) -> Option<&mut Option<Box<Entry>>> {
        match self {
            Undo::Entry { entry, .. } => Some(entry),
            Undo::Rename { replaced, .. } => Some(replaced),
            _ => None,
        }
    }

    /// The bytes of a key name that the step has copied, where neither the log entry nor the
    /// store's rows need to repeat that name.
    #[inline]
    pub(super) fn name_bytes(&self) -> usize {
        match self {
            Undo::LongRange { key, .. } => key.heap_bytes(),
            _ => 0,
        }
    }

    /// Estimates the bytes of the old data that the step owns.
    #[inline]
    pub(super) fn retained(&self) -> usize {
        match self {
            Undo::Edit(step) => step.edit.retained(),
            Undo::Flushed { was, .. } => was.bytes(),
            Undo::Entry { entry, .. }
            | Undo::Rename {
                replaced: entry, ..
            } => entry.as_ref().map_or(0, |entry| entry.bytes() as usize),
            Undo::Str { was, .. } => was.heap_bytes(),
            Undo::LongRange { was, .. }
            | Undo::ListSet { was, .. }
            | Undo::ListRemoved { was, .. } => was.len(),
            Undo::HashField { field, was, .. } => {
                field.heap_bytes() + was.as_ref().map_or(0, |was| was.len())
            }
            Undo::SetMember { member, .. }
            | Undo::ZSetMember { member, .. }
            | Undo::FieldExpiry { field: member, .. } => member.heap_bytes(),
            Undo::ListPopped { value, .. } => value.len(),
            Undo::Stream { step, .. } => step.retained(),
            Undo::System { was, .. } => was.as_ref().map_or(0, |was| was.len()),
            Undo::Created { .. }
            | Undo::Record { .. }
            | Undo::StrBytes { .. }
            | Undo::Expire { .. }
            | Undo::SwapDb { .. }
            | Undo::ListPushed { .. }
            | Undo::ListInserted { .. }
            | Undo::ExpiringHashes { .. } => 0,
        }
    }
}
