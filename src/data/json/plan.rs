//! The list of edits that a command makes to one document.
//!
//! Invariant: every edit refers to the document as it was before the command. A value that a path
//! matches twice is edited once, and edits inside a removed or replaced value have no effect.

use pontoon_module::{Error, ScratchCheck};

use crate::budget::check_growth;
use crate::change::Change;
use crate::edit;
use crate::format::Kind;
use crate::heap::Nulls;
use crate::node::Node;
use crate::path::{Match, Place, Selection};

#[derive(Clone, Copy)]
pub(crate) enum Action<'a> {
    /// Inserts a member, whose name the object must not have, before the place.
    InsertMember(&'a [u8], Node<'a>, Nulls),
    /// Inserts the roots of these documents before the place.
    InsertElements(&'a [Vec<u8>]),
    /// Removes this many entries, at least one.
    Remove(usize),
    Replace(Node<'a>, Nulls),
    SetInt(i64),
    SetFloat(f64),
    SetBool(bool),
    SetEmpty(Kind),
    AppendString(&'a [u8]),
    /// Visits a container that has edits further down.
    Descend,
}

impl Action<'_> {
    pub(crate) fn is_insertion(&self) -> bool {
        matches!(self, Action::InsertMember(..) | Action::InsertElements(_))
    }

    /// Orders the actions at one place. After the insertions, only the first takes effect.
    fn rank(&self) -> u8 {
        match self {
            Action::InsertMember(..) | Action::InsertElements(_) => 0,
            Action::Remove(_) => 1,
            Action::Descend => 3,
            _ => 2,
        }
    }
}

pub(crate) struct Edit<'a> {
    pub(crate) place: Place,
    pub(crate) action: Action<'a>,
}

pub(crate) struct Plan<'a> {
    edits: Vec<Edit<'a>>,
    check: ScratchCheck,
}

impl<'a> Plan<'a> {
    pub(crate) fn new(check: ScratchCheck) -> Plan<'a> {
        Plan {
            edits: Vec::new(),
            check,
        }
    }

    /// Adds an edit of a match or of one of its children. An edit further down also needs
    /// [`Action::Descend`] at each container between it and the match.
    pub(crate) fn add(&mut self, place: Place, action: Action<'a>) -> Result<(), Error> {
        check_growth(&self.edits, self.check)?;
        self.edits.push(Edit { place, action });
        Ok(())
    }

    /// Adds an edit at a position within a matched container.
    pub(crate) fn add_inside(
        &mut self,
        container: Match<'_>,
        index: usize,
        action: Action<'a>,
    ) -> Result<(), Error> {
        self.add(Place::new(container.node, index), action)
    }

    /// Returns the change, and the number of edits that took effect.
    pub(crate) fn finish(mut self, selection: &Selection<'_>) -> Result<(Change, usize), Error> {
        if self.edits.is_empty() {
            return Ok((Change::None, 0));
        }
        for &place in selection.trail() {
            self.add(place, Action::Descend)?;
        }

        // The sort is stable, which keeps new members in order.
        self.edits
            .sort_by_key(|edit| (edit.place, edit.action.rank()));
        self.edits.dedup_by(|later, earlier| {
            later.place == earlier.place
                && (!earlier.action.is_insertion()
                    || matches!(later.action, Action::InsertElements(_)))
        });
        edit::apply(selection.root, &self.edits, self.check)
    }
}
