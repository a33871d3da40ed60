//! Decodes values from every RDB encoding, and skips values of types that Pontoon does not support.
//!
//! Invariants: decoding returns either an error or a complete value, whose in-memory encoding
//! follows the given [`Limits`]. A decoded list, set, hash or sorted set is never empty. Members
//! and fields are unique, and no score is NaN.

use std::io::Read;

use super::budget::{self, Growth};
use super::dialect::Family;
use super::input::Input;
use super::payload::Decoded;
use super::{Error, PRODUCER_STATE, Value, hash, kind, legacy, listpack, module, stream};
use crate::types::{Limits, List, Set, Str, View, ZSet};

/// The container types of a quicklist node: a single element, or a listpack.
pub(super) const NODE_PLAIN: u64 = 1;
pub(super) const NODE_PACKED: u64 = 2;

pub(super) const DUPLICATE_ELEMENT: Error = Error::Corrupt("duplicate element");
pub(super) const MISSING_VALUE: Error = Error::Corrupt("field without a value");
const INVALID_SCORE: Error = Error::Corrupt("invalid score");

/// Decodes a value whose type byte, `kind`, has already been read. Redis and Valkey use type 22
/// differently; this function assumes Valkey's meaning, as Pontoon's DUMP does.
pub(crate) fn value<R: Read>(
    input: &mut Input<R>,
    kind: u8,
    limits: &Limits,
) -> Result<Value, Error> {
    let family = match kind {
        kind::VALKEY_HASH_EXPIRING => Family::Valkey,
        _ => Family::Redis,
    };
    Ok(read(input, family, kind, limits)??.value)
}

/// Decodes a value whose type byte, `kind`, has already been read. An inner `Err` means that the
/// value was skipped, and reading can continue with the next one. After an outer `Err`, the input
/// cannot be read further.
pub(super) fn read<R: Read>(
    input: &mut Input<R>,
    family: Family,
    kind: u8,
    limits: &Limits,
) -> Result<Result<Decoded, Error>, Error> {
    if family == Family::Valkey && kind > kind::VALKEY_HASH_EXPIRING {
        return Err(Error::Unknown(kind));
    }

    input.next_value();
    let mut dropped = None;
    let value = match type_name(kind) {
        Some("string") => Value::Str(Str::from_vec(input.element()?)),
        Some("list") => Value::List(read_list(input, kind, limits)?),
        Some("set") => Value::Set(read_set(input, kind, limits)?),
        Some("hash") => Value::Hash(hash::decode(input, family, kind, limits)?),
        Some("zset") => Value::ZSet(read_zset(input, kind, limits)?),
        Some("stream") => {
            let (stream, has_producers) = stream::read(input, kind, limits)?;
            dropped = has_producers.then_some(PRODUCER_STATE);
            Value::Stream(stream)
        }
        _ if kind == kind::MODULE => match module::read(input)? {
            Ok(value) => value,
            Err(skipped) => return Ok(Err(skipped)),
        },
        _ if kind == kind::ARRAY => return Ok(Err(skip_array(input)?)),
        _ => return Err(Error::Unknown(kind)),
    };

    Ok(match input.take_fault() {
        // Lack of memory is a fatal error. The value may be valid, so it must not be skipped.
        Some(fault) if budget::is_refusal(&fault) => return Err(fault),
        Some(fault) => Err(fault),
        None if value.is_empty() => Err(Error::Empty),
        None => Ok(Decoded { value, dropped }),
    })
}

/// Returns the name that the TYPE command reports for an RDB type byte, or `None` for a module's
/// value or a type that Pontoon does not support.
pub(super) fn type_name(kind: u8) -> Option<&'static str> {
    Some(match kind {
        kind::STRING => "string",
        kind::LIST | kind::LIST_ZIPLIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => "list",
        kind::SET | kind::SET_INTSET | kind::SET_LISTPACK => "set",
        kind::HASH
        | kind::HASH_ZIPMAP
        | kind::HASH_ZIPLIST
        | kind::HASH_LISTPACK
        | kind::HASH_EXPIRING_OLD
        | kind::HASH_LISTPACK_EXPIRING_OLD
        | kind::HASH_EXPIRING
        | kind::HASH_LISTPACK_EXPIRING => "hash",
        kind::ZSET | kind::ZSET_2 | kind::ZSET_ZIPLIST | kind::ZSET_LISTPACK => "zset",
        kind::STREAM | kind::STREAM_2 | kind::STREAM_3 | kind::STREAM_4 | kind::STREAM_5 => {
            "stream"
        }
        _ => return None,
    })
}

/// Reads a count and that many items, and passes each to `visit`.
pub(super) fn read_items<R: Read, T>(
    input: &mut Input<R>,
    mut read: impl FnMut(&mut Input<R>) -> Result<T, Error>,
    mut visit: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error> {
    for _ in 0..input.count()? {
        let item = read(input)?;
        input.interpret(|| visit(item));
    }
    Ok(())
}

/// Reads a string that holds a whole encoded collection, such as a listpack, and passes it to
/// `visit`.
pub(super) fn read_blob<R: Read>(
    input: &mut Input<R>,
    visit: impl FnOnce(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let blob = input.element()?;
    input.interpret(|| visit(&blob));
    Ok(())
}

fn for_each_entry<'a>(
    mut entries: impl Iterator<Item = Result<View<'a>, Error>>,
    mut visit: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    entries.try_for_each(|entry| visit(&entry?))
}

/// Calls `visit` with each two consecutive entries.
pub(super) fn for_each_pair<'a>(
    mut entries: impl Iterator<Item = Result<View<'a>, Error>>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    while let Some(first) = entries.next() {
        visit(&first?, &entries.next().ok_or(MISSING_VALUE)??)?;
    }
    Ok(())
}

fn read_list<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<List, Error> {
    let mut list = List::new();
    let mut growth = Growth::default();
    let mut push = |bytes: &[u8]| -> Result<(), Error> {
        growth.add(bytes.len())?;
        list.push_back(bytes, limits);
        Ok(())
    };

    match kind {
        kind::LIST => read_items(input, Input::element, |element| push(&element))?,
        kind::LIST_ZIPLIST => {
            read_blob(input, |blob| for_each_entry(legacy::ziplist(blob)?, push))?
        }
        kind::LIST_QUICKLIST => read_items(input, Input::element, |node| {
            for_each_entry(legacy::ziplist(&node)?, &mut push)
        })?,
        _ => read_items(
            input,
            |input| match input.count()? {
                form @ (NODE_PLAIN | NODE_PACKED) => Ok((form, input.element()?)),
                _ => Err(Error::Corrupt("invalid list node")),
            },
            |(form, node)| match form {
                NODE_PLAIN => push(&node),
                _ => for_each_entry(listpack::entries(&node)?, &mut push),
            },
        )?,
    }
    Ok(list)
}

fn read_set<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<Set, Error> {
    let mut set = Set::new();
    let mut growth = Growth::default();
    let mut add = |bytes: &[u8]| {
        growth.add(bytes.len())?;
        set.insert(bytes, limits)
            .then_some(())
            .ok_or(DUPLICATE_ELEMENT)
    };

    match kind {
        kind::SET => read_items(input, Input::element, |member| add(&member))?,
        kind::SET_INTSET => read_blob(input, |blob| for_each_entry(legacy::intset(blob)?, add))?,
        _ => read_blob(input, |blob| for_each_entry(listpack::entries(blob)?, add))?,
    }
    Ok(set)
}

/// Parses a score that is stored as text.
fn parse_score(text: &[u8]) -> Result<f64, Error> {
    let text = std::str::from_utf8(text).map_err(|_| INVALID_SCORE)?;
    text.parse().map_err(|_| INVALID_SCORE)
}

fn read_zset<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<ZSet, Error> {
    let mut zset = ZSet::new();
    let mut growth = Growth::default();
    let mut add = |member: &[u8], score: f64| {
        if score.is_nan() {
            return Err(INVALID_SCORE);
        }
        growth.add(member.len())?;
        match zset.insert(member, score, limits) {
            None => Ok(()),
            Some(_) => Err(DUPLICATE_ELEMENT),
        }
    };

    match kind {
        kind::ZSET => read_items(
            input,
            |input| Ok((input.element()?, input.double_text()?)),
            |(member, score)| add(&member, score),
        )?,
        kind::ZSET_2 => read_items(
            input,
            |input| Ok((input.element()?, input.double()?)),
            |(member, score)| add(&member, score),
        )?,
        kind::ZSET_ZIPLIST => read_blob(input, |blob| {
            for_each_pair(legacy::ziplist(blob)?, |member, score| {
                add(member, parse_score(score)?)
            })
        })?,
        _ => read_blob(input, |blob| {
            for_each_pair(listpack::entries(blob)?, |member, score| {
                add(member, parse_score(score)?)
            })
        })?,
    }
    Ok(zset)
}

/// Skips an array of Redis 8.8, and returns the error that reports it as unsupported.
fn skip_array<R: Read>(input: &mut Input<R>) -> Result<Error, Error> {
    const INVALID_ARRAY: Error = Error::Corrupt("invalid array");
    let len = input.count()?;

    // A flag indicates whether the position for the next ARINSERT follows.
    match input.count()? {
        0 => {}
        1 => input.skip_counts(1)?,
        _ => return Err(INVALID_ARRAY),
    }

    for _ in 0..len {
        // Skip the element's index, then its value by type: 0 is a string, 1 an integer, 2 a double
        // and 3 a short string.
        input.skip_counts(1)?;
        match input.count()? {
            0 | 3 => input.skip_string()?,
            1 | 2 => drop(input.u64()?),
            _ => return Err(INVALID_ARRAY),
        }
    }
    Ok(Error::Unknown(kind::ARRAY))
}

/// Skips the module metadata of the next key. Returns whether there was any.
pub(super) fn skip_key_metadata<R: Read>(input: &mut Input<R>) -> Result<bool, Error> {
    let classes = input.count()?;
    for _ in 0..classes {
        // Skip the four bytes that hold the name, version and flags of the metadata class.
        input.array::<4>()?;
        module::skip_fields(input)?;
    }
    Ok(classes > 0)
}
