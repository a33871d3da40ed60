//! Encodes values in the RDB format of a given Redis or Valkey release (a [`Dialect`]).
//!
//! Invariant: a set, hash or sorted set that OBJECT ENCODING reports as an intset or a listpack is
//! written as the RDB type of that name, unless it has expiring fields or an element that servers
//! pack differently. Pontoon and the target release both decode the output to the same value.

use pontoon_resp::number;

use super::decode::{NODE_PACKED, NODE_PLAIN};
use super::hash::ExpiringForm;
use super::listpack::{Builder, is_portable};
use super::module::{self, Piece};
use super::output::{put_int, put_len, put_string};
use super::{Dialect, ValueRef, kind, legacy, stream};
use crate::types::list::listpack_max;
use crate::types::view::parse_int;
use crate::types::{Hash, Limits, Set, ZSet};

/// Returns the RDB type byte that DUMP writes for this value.
pub(crate) fn kind(value: ValueRef<'_>) -> u8 {
    kind_as(value.dialect(), value)
}

/// Returns the RDB type byte of the encoding that [`body_as`] writes for this value.
pub(crate) fn kind_as(dialect: Dialect, value: ValueRef<'_>) -> u8 {
    match value {
        ValueRef::Str(_) => kind::STRING,
        ValueRef::Module(_) => kind::MODULE,
        ValueRef::List(_) => kind::LIST_QUICKLIST_2,
        ValueRef::Set(set) => match set.encoding() {
            "intset" => kind::SET_INTSET,
            "listpack" if set.iter().all(|member| is_portable(&member)) => kind::SET_LISTPACK,
            _ => kind::SET,
        },
        ValueRef::Hash(hash) if hash.expiring() > 0 => ExpiringForm::new(dialect, 0).kind(),
        ValueRef::Hash(hash)
            if hash.encoding() == "listpack"
                && hash.iter().all(|(f, v)| is_portable(f) && is_portable(v)) =>
        {
            kind::HASH_LISTPACK
        }
        ValueRef::Hash(_) => kind::HASH,
        ValueRef::ZSet(zset)
            if zset.encoding() == "listpack" && zset.iter().all(|(m, _)| is_portable(m)) =>
        {
            kind::ZSET_LISTPACK
        }
        ValueRef::ZSet(_) => kind::ZSET_2,
        ValueRef::Stream(_) => stream::kind_as(dialect),
    }
}

/// Appends the value in the encoding that [`kind_as`] selects, without the type byte. Parts that
/// the dialect cannot represent are omitted.
pub(crate) fn body_as(dialect: Dialect, value: ValueRef<'_>, limits: &Limits, out: &mut Vec<u8>) {
    match value {
        ValueRef::Str(string) if string.encoding() == "int" => {
            put_int(out, string.as_int().unwrap_or_default());
        }
        ValueRef::Str(string) => put_string(out, &string.as_bytes()),
        ValueRef::Module(value) => module::for_each_piece(value, |piece| match piece {
            Piece::Encoded(bytes) => out.extend_from_slice(bytes),
            Piece::String(bytes) => put_string(out, bytes),
        }),
        ValueRef::List(list) => {
            let mut body = Vec::new();
            put_len(out, put_list_nodes(list.iter(), limits, &mut body));
            out.extend_from_slice(&body);
        }
        ValueRef::Set(set) => match kind(value) {
            kind::SET_INTSET => {
                let ints: Vec<i64> = set.iter().filter_map(|m| parse_int(&m)).collect();
                put_string(out, &legacy::put_intset(&ints));
            }
            kind::SET_LISTPACK => {
                let mut pack = Builder::new(dialect);
                set.iter().for_each(|member| pack.push(&member));
                put_string(out, &pack.finish());
            }
            _ => put_set(out, set),
        },
        ValueRef::Hash(hash) if hash.expiring() > 0 => {
            let form = ExpiringForm::new(dialect, hash.earliest().unwrap_or(0));
            form.put_head(out, hash.len() as u64);
            for (field, value, at) in hash.iter_with_expiry() {
                form.put_field(out, field, value, at);
            }
        }
        ValueRef::Hash(hash) if kind(value) == kind::HASH_LISTPACK => {
            let mut pack = Builder::new(dialect);
            for (field, value) in hash.iter() {
                pack.push(field);
                pack.push(value);
            }
            put_string(out, &pack.finish());
        }
        ValueRef::Hash(hash) => put_hash(out, hash),
        ValueRef::ZSet(zset) if kind(value) == kind::ZSET_LISTPACK => {
            let mut pack = Builder::new(dialect);
            for (member, score) in zset.iter() {
                pack.push(member);
                pack.push(number::format_double(score).as_str().as_bytes());
            }
            put_string(out, &pack.finish());
        }
        ValueRef::ZSet(zset) => put_zset(out, zset),
        ValueRef::Stream(data) => stream::encode_as(dialect, data, limits, out),
    }
}

pub(super) fn put_set(out: &mut Vec<u8>, set: &Set) {
    put_len(out, set.len() as u64);
    set.iter().for_each(|member| put_string(out, &member));
}

pub(super) fn put_hash(out: &mut Vec<u8>, hash: &Hash) {
    put_len(out, hash.len() as u64);
    for (field, value) in hash.iter() {
        put_string(out, field);
        put_string(out, value);
    }
}

/// Appends the members in descending order, so that a loader always inserts at the front.
pub(super) fn put_zset(out: &mut Vec<u8>, zset: &ZSet) {
    put_len(out, zset.len() as u64);
    for (member, score) in zset.range_by_rank(zset.len().saturating_sub(1), zset.len(), true) {
        put_string(out, member);
        out.extend_from_slice(&score.to_le_bytes());
    }
}

/// Appends a list's elements as quicklist nodes, and returns the number of nodes. Each node is as
/// full as `list-max-listpack-size` allows. An element above that size gets a node of its own.
fn put_list_nodes<'a>(
    elements: impl Iterator<Item = &'a [u8]>,
    limits: &Limits,
    out: &mut Vec<u8>,
) -> u64 {
    let (bytes_max, count_max) = listpack_max(limits);

    let mut nodes = 0;
    let mut put_node = |form: u64, node: &[u8]| {
        nodes += 1;
        put_len(out, form);
        put_string(out, node);
    };

    let mut pack = Builder::default();
    for element in elements {
        let is_packed = is_portable(element);
        // A listpack entry has at most 10 bytes of overhead.
        let full = pack.size() + element.len() + 10 > bytes_max || pack.count() >= count_max;
        if (full || !is_packed) && pack.count() > 0 {
            put_node(NODE_PACKED, &std::mem::take(&mut pack).finish());
        }

        if is_packed {
            pack.push(element);
        } else {
            put_node(NODE_PLAIN, element);
        }
    }

    if pack.count() > 0 {
        put_node(NODE_PACKED, &pack.finish());
    }
    nodes
}
