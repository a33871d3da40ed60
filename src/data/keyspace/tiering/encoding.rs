//! Remembers how a value was represented in memory, so that it comes back unchanged: with the same
//! OBJECT ENCODING, and a small hash or set with its elements in the same order.
//!
//! The rows do not hold this, so it follows the summary in a cold record, and a restart loses it as
//! it does for any value. It consists of a [`Form`] and, unless the elements are in the order of
//! their rows, each element's rank in that order. An ordinary string has none.

use crate::KeyRef;
use crate::compact::record::Kind;
use crate::types::{Limits, packed};
use crate::value::{STR_ROW_MAX, ValueRef};

/// The order of more elements than this is not kept, because it must fit in a record. Only raised
/// listpack limits allow so many.
const ORDERED_LEN_MAX: usize = 2048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// Whatever the current limits produce.
    Default,
    /// A listpack.
    Packed,
    IntSet,
    /// A packed hash that is reported as a hash table.
    Oversized,
    /// A hash table, a skip list, a quicklist, or a string that was changed in place.
    Large,
}

const FORMS: [Form; 5] = [
    Form::Default,
    Form::Packed,
    Form::IntSet,
    Form::Oversized,
    Form::Large,
];

impl Form {
    fn of(value: ValueRef<'_>) -> Form {
        match (value, value.encoding()) {
            (ValueRef::Str(string), _) if string.is_edited() => Form::Large,
            (ValueRef::Str(_) | ValueRef::Module(_), _) => Form::Default,
            (_, "listpack") => Form::Packed,
            (_, "intset") => Form::IntSet,
            (ValueRef::Hash(hash), _) if hash.is_packed() => Form::Oversized,
            _ => Form::Large,
        }
    }

    /// Returns limits under which an empty hash, set or sorted set takes this form as it is filled.
    pub(super) fn limits(self, current: &Limits) -> Limits {
        let (entries, len, integers) = match self {
            Form::Default => return *current,
            Form::Packed => (usize::MAX, usize::MAX, 0),
            Form::IntSet => (usize::MAX, usize::MAX, usize::MAX),
            Form::Oversized => (usize::MAX, 0, 0),
            Form::Large => (0, usize::MAX, 0),
        };
        Limits {
            hash_max_listpack_entries: entries,
            hash_max_listpack_value: len,
            set_max_intset_entries: integers,
            set_max_listpack_entries: entries,
            set_max_listpack_value: len,
            zset_max_listpack_entries: entries,
            zset_max_listpack_value: len,
            ..*current
        }
    }
}

/// Appends the encoding of a key's value.
pub(super) fn write(key: KeyRef<'_>, out: &mut Vec<u8>) {
    let is_plain = matches!(key, KeyRef::Record(record) if record.kind == Kind::String);
    if is_plain || key.byte_len() > Some(STR_ROW_MAX) {
        return;
    }

    key.with_entry(|entry| {
        let form = Form::of(entry.value());
        if form != Form::Default {
            out.push(form as u8);
        }
        match entry.value() {
            ValueRef::Hash(hash) if form != Form::Large => {
                write_order(&Vec::from_iter(hash.iter().map(|(field, _)| field)), out);
            }
            ValueRef::Set(set) if form == Form::Packed => {
                let members: Vec<_> = set.iter().collect();
                write_order(&Vec::from_iter(members.iter().map(|m| &m[..])), out);
            }
            _ => {}
        }
    });
}

fn write_order(names: &[&[u8]], out: &mut Vec<u8>) {
    if names.is_sorted() || names.len() > ORDERED_LEN_MAX {
        return;
    }

    let mut sorted = names.to_vec();
    sorted.sort_unstable();
    for name in names {
        packed::put_len(out, sorted.partition_point(|other| other < name) as u64);
    }
}

/// Decodes what [`write`] appended. The ranks are empty if the elements are in the rows' order.
pub(super) fn read(bytes: &[u8]) -> (Form, Vec<usize>) {
    let form = bytes.first().map_or(Form::Default, |n| FORMS[*n as usize]);

    let mut ranks = Vec::new();
    let mut at = 1;
    while at < bytes.len() {
        let (rank, next) = packed::get_len(bytes, at);
        ranks.push(rank as usize);
        at = next;
    }
    (form, ranks)
}
