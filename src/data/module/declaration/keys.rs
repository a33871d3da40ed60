//! Key specifications, with which a declaration says which arguments of a request are keys.

use smallvec::SmallVec;

use crate::Args;

/// One key among a request's arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key {
    /// The argument index, where 0 is the command name.
    pub at: usize,
    /// How the command accesses the key; see [`key`].
    pub flags: u16,
}

/// The keys of a request; most have one.
pub type Keys = SmallVec<Key, 2>;

/// Finds the keys of a request by parsing it. The request has a valid arity, but may be malformed.
pub type FindKeys = fn(Args<'_>, &mut Keys);

/// The bits of `KeySpec::flags`, which describe how a command accesses a key.
pub mod key {
    /// Reads the key's value or state.
    pub const RO: u16 = 1 << 0;
    /// Modifies the existing value.
    pub const RW: u16 = 1 << 1;
    /// Overwrites the value without reading it.
    pub const OW: u16 = 1 << 2;
    /// Removes the key.
    pub const RM: u16 = 1 << 3;
    /// User data in the value is returned, copied or used.
    pub const ACCESS: u16 = 1 << 4;
    /// User data is updated, possibly depending on the old value.
    pub const UPDATE: u16 = 1 << 5;
    /// User data is added, none is changed.
    pub const INSERT: u16 = 1 << 6;
    /// User data is removed.
    pub const DELETE: u16 = 1 << 7;
    /// Not a key, but routed by slot as if it were (a shard channel).
    pub const NOT_KEY: u16 = 1 << 8;
    /// This key specification may not find all of the command's keys.
    pub const INCOMPLETE: u16 = 1 << 9;
    /// The flags depend on the request's other arguments; see `keys`.
    pub const VARIABLE_FLAGS: u16 = 1 << 10;

    const NAMES: [&str; 11] = [
        "RO",
        "RW",
        "OW",
        "RM",
        "access",
        "update",
        "insert",
        "delete",
        "not_key",
        "incomplete",
        "variable_flags",
    ];

    /// The names of the set flags, in Redis's order.
    pub fn names(flags: u16) -> impl Iterator<Item = &'static str> {
        NAMES
            .iter()
            .enumerate()
            .filter(move |(bit, _)| flags & (1 << bit) != 0)
            .map(|(_, name)| *name)
    }
}

/// A key specification: the positions of some of a command's keys, and how it accesses them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpec {
    /// A combination of the [`key`] flags.
    pub flags: u16,
    /// Where in the arguments the search for keys starts.
    pub begin: Begin,
    /// Selects the keys, starting from `begin`.
    pub find: Find,
    /// A note for COMMAND INFO; may be empty.
    pub notes: &'static str,
}

/// Where the search for keys begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begin {
    /// The position can be found only by parsing the command.
    Unknown,
    /// At a fixed argument index.
    Index(i16),
    /// After a keyword, which is searched for from the given index. A negative index counts from
    /// the end and searches backwards.
    Keyword(&'static str, i16),
}

/// Selects which arguments are keys, starting at the position that [`Begin`] gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Find {
    /// The keys can be found only by parsing the command.
    Unknown,
    /// Every `step`-th argument up to `last`, which is relative to the first key or, if negative,
    /// to the end. A `limit` of n restricts the keys to 1/n of the remaining arguments.
    Range { last: i16, step: i16, limit: i16 },
    /// The argument at `count_at` gives the number of keys. Positions are relative to the start of
    /// the search.
    Counted {
        count_at: i16,
        first: i16,
        step: i16,
    },
}

/// The names that are in scope in the `keys` of a declaration.
pub mod notation {
    pub use super::key::*;
    use super::{Begin, Find, KeySpec};

    /// Builds the key spec for one key at argument index `at`.
    pub const fn one(at: i16, flags: u16) -> KeySpec {
        range(at, 0, 1, flags)
    }

    /// Builds the key spec for every `step`-th argument from index `at` to `last`, which is
    /// relative to `at` or, if negative, to the end.
    pub const fn range(at: i16, last: i16, step: i16, flags: u16) -> KeySpec {
        KeySpec {
            flags,
            begin: Begin::Index(at),
            find: Find::Range {
                last,
                step,
                limit: 0,
            },
            notes: "",
        }
    }

    /// Builds the key spec for a `numkeys` argument at index `at`, followed by that many keys.
    pub const fn counted(at: i16, flags: u16) -> KeySpec {
        counted_every(at, 1, flags)
    }

    /// Like `counted`, for keys that are `step` arguments apart.
    pub const fn counted_every(at: i16, step: i16, flags: u16) -> KeySpec {
        KeySpec {
            flags,
            begin: Begin::Index(at),
            find: Find::Counted {
                count_at: 0,
                first: 1,
                step,
            },
            notes: "",
        }
    }

    /// Builds the key spec for keys that follow a keyword. See [`Find::Range`] for `last` and
    /// `limit`.
    pub const fn after(
        word: &'static str,
        from: i16,
        last: i16,
        limit: i16,
        flags: u16,
    ) -> KeySpec {
        KeySpec {
            flags,
            begin: Begin::Keyword(word, from),
            find: Find::Range {
                last,
                step: 1,
                limit,
            },
            notes: "",
        }
    }

    /// Builds the key spec for keys that can be found only by parsing the command.
    pub const fn unknown(flags: u16) -> KeySpec {
        KeySpec {
            flags,
            begin: Begin::Unknown,
            find: Find::Unknown,
            notes: "",
        }
    }

    /// Adds a note for COMMAND INFO to a key spec.
    pub const fn with_notes(spec: KeySpec, notes: &'static str) -> KeySpec {
        KeySpec { notes, ..spec }
    }
}
