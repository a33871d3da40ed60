//! Works out what a blocking command waits for, without running it.
//!
//! Invariant: if a key has a supply for its demand, the command would not block.

use std::ops::Range;

use pontoon_keyspace::ValueRef;
use pontoon_keyspace::types::stream::Id;

use super::{Kind, timeout_seconds};
use crate::command::list::End;
use crate::command::table::{self, Find, Group, Spec};
use crate::command::{Args, CommandError, stream};

/// The supply of a key that has an answer for any number of clients.
pub(super) const UNLIMITED: usize = usize::MAX;

/// How the arguments of a blocking command depend on its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// It pops from the first key that exists.
    Pop,
    /// The same, and the number of keys precedes them.
    CountedPop,
    /// It waits for one key, which its destination follows.
    Move,
    /// It reads all keys, which as many IDs follow.
    Read,
}

/// The arguments of a blocking command.
#[derive(Debug, Clone)]
pub struct Layout {
    pub form: Form,
    /// The positions of the keys that the command waits for.
    pub keys: Range<usize>,
    /// 0 waits indefinitely. `None` stands for a read without BLOCK.
    pub timeout_ms: Option<u64>,
}

impl Layout {
    pub fn of(spec: &Spec, args: Args<'_>) -> Result<Layout, CommandError> {
        if kind_of(spec) == Kind::Stream {
            return stream::read_layout(spec, args);
        }

        let keys = table::keys(spec, args);
        let first = keys.first().ok_or(CommandError::SYNTAX)?.at;
        let (form, count, timeout_at) = match spec.key_specs {
            [only] if matches!(only.find, Find::Counted { .. }) => {
                (Form::CountedPop, keys.len(), 1)
            }
            [_] => (Form::Pop, keys.len(), args.len() - 1),
            _ => (Form::Move, 1, args.len() - 1),
        };
        if let (Form::Move, [_, _, _, from, to, _]) = (form, args) {
            End::parse(from)?;
            End::parse(to)?;
        }

        Ok(Layout {
            form,
            keys: first..first + count,
            timeout_ms: Some(timeout_seconds(args[timeout_at])?),
        })
    }
}

pub(super) fn kind_of(spec: &Spec) -> Kind {
    match spec.group() {
        Group::Stream => Kind::Stream,
        Group::SortedSet => Kind::ZSet,
        _ => Kind::List,
    }
}

/// What a command needs from one key.
#[derive(Clone)]
pub(crate) enum Demand {
    Element,
    EntryAfter(Id),
    /// An entry that the group has not delivered, or that has been idle for `min_idle`.
    Delivery {
        group: Box<[u8]>,
        min_idle: Option<u64>,
    },
}

impl Demand {
    /// Clients compete for a key if they have the same group, or none.
    pub(super) fn group(&self) -> &[u8] {
        match self {
            Demand::Delivery { group, .. } => group,
            Demand::Element | Demand::EntryAfter(_) => &[],
        }
    }

    /// The number of clients that a key with this `value` can answer, if only with an error.
    pub(super) fn supply(&self, value: Option<ValueRef<'_>>, now: u64) -> usize {
        match (self, value) {
            (Demand::Element | Demand::EntryAfter(_), None) => 0,
            (Demand::Element, Some(ValueRef::List(list))) => list.len(),
            (Demand::Element, Some(ValueRef::ZSet(zset))) => zset.len(),
            (Demand::EntryAfter(id), Some(ValueRef::Stream(stream)))
                if stream.top().is_none_or(|top| top <= *id) =>
            {
                0
            }
            // One consumer may take all entries, so the next is called only after it.
            (Demand::Delivery { group, min_idle }, Some(ValueRef::Stream(stream))) => {
                let Some(state) = stream.group(group) else {
                    return UNLIMITED;
                };
                let has_new = stream.top().is_some_and(|top| top > state.last);
                let can_claim = |idle| stream.claimable(group, now, idle).next().is_some();
                usize::from(has_new || min_idle.is_some_and(can_claim))
            }
            _ => UNLIMITED,
        }
    }
}
