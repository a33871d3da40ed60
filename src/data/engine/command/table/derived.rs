//! The metadata that follows from a declaration, by Redis's rules: the implied ACL categories, the
//! legacy key range and the `movablekeys` flag.

use pontoon_module::declaration::Declaration;

use super::{Begin, Categories, Find, Flags, KeySpec, key};

/// The positions of a command's keys, in the form that predates key specs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyRange {
    /// The argument index of the first key, or 0 if there is none.
    pub first: i16,
    /// The argument index of the last key. A negative index counts from the end.
    pub last: i16,
    /// The number of arguments from one key to the next.
    pub step: i16,
    /// Whether the range has all of the command's keys.
    is_complete: bool,
}

impl KeyRange {
    pub(crate) const fn of(specs: &[KeySpec]) -> KeyRange {
        if let [spec] = specs
            && let Begin::Index(first) = spec.begin
            && let Find::Range { last, step, .. } = spec.find
        {
            return KeyRange {
                first,
                last: if last >= 0 { first + last } else { last },
                step,
                is_complete: spec.flags & key::INCOMPLETE == 0,
            };
        }

        // Of several key specs, the range covers only those that are contiguous and have step 1.
        let mut range = KeyRange {
            first: 0,
            last: 0,
            step: 0,
            is_complete: true,
        };
        let mut i = 0;
        while i < specs.len() {
            if let Begin::Index(first) = specs[i].begin
                && let Find::Range { last, step: 1, .. } = specs[i].find
                && (range.last == 0 || range.last == first - 1)
            {
                range.extend(first, if last >= 0 { first + last } else { last });
                range.is_complete &= specs[i].flags & key::INCOMPLETE == 0;
            } else {
                range.is_complete = false;
            }
            i += 1;
        }
        range
    }

    const fn extend(&mut self, first: i16, last: i16) {
        if self.first == 0 || first < self.first {
            self.first = first;
        }
        // Compare as unsigned, because a negative index counts from the end and so is the greater.
        if (last as u16) > (self.last as u16) {
            self.last = last;
        }
        self.step = 1;
    }
}

/// Returns the declared flags, with `MOVABLEKEYS` if it applies.
pub(crate) const fn flags(declaration: &Declaration) -> Flags {
    if KeyRange::of(declaration.keys).is_complete {
        declaration.flags
    } else {
        declaration.flags.union(Flags::MOVABLEKEYS)
    }
}

/// Returns the declared ACL categories, with those that the flags imply.
pub(crate) const fn categories(declaration: &Declaration) -> Categories {
    let flags = declaration.flags;
    let mut all = declaration.categories;
    if flags.contains(Flags::WRITE) {
        all = all.union(Categories::WRITE);
    }
    if flags.contains(Flags::READONLY) && !all.contains(Categories::SCRIPTING) {
        all = all.union(Categories::READ);
    }
    if flags.contains(Flags::ADMIN) {
        all = all.union(Categories::ADMIN).union(Categories::DANGEROUS);
    }
    if flags.contains(Flags::PUBSUB) {
        all = all.union(Categories::PUBSUB);
    }
    if flags.contains(Flags::BLOCKING) {
        all = all.union(Categories::BLOCKING);
    }

    all.union(if flags.contains(Flags::FAST) {
        Categories::FAST
    } else {
        Categories::SLOW
    })
}
