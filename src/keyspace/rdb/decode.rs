//! Decodes values in every encoding, and steps over those that Pontoon cannot hold.
//!
//! Invariants: decoding returns an error or a complete value, in the encoding that the current
//! limits call for. No collection is empty, no set, hash or sorted set has duplicates, and no score
//! is NaN.

use std::io::Read;

use super::budget::{self, Growth};
use super::dialect::Family;
use super::input::Input;
use super::payload::Decoded;
use super::{Error, PRODUCER_STATE, Value, hash, kind, legacy, listpack, stream};
use crate::types::{Limits, List, Set, Str, View, ZSet};

/// How a list's node lies in a quicklist.
pub(super) const NODE_PLAIN: u64 = 1;
pub(super) const NODE_PACKED: u64 = 2;

pub(super) const TWICE: Error = Error::Corrupt("duplicate element");
pub(super) const ODD: Error = Error::Corrupt("field without a value");
const SCORE: Error = Error::Corrupt("invalid score");

/// Reads the value whose type byte was read. Type 22 is taken to be Valkey's, which DUMP writes.
pub fn value<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<Value, Error> {
    let family = match kind {
        kind::VALKEY_HASH_EXPIRING => Family::Valkey,
        _ => Family::Redis,
    };
    Ok(read(input, family, kind, limits)??.value)
}

/// Reads the value whose type byte was read. After the inner error the input is at the value's
/// end, and reading can continue. After the outer error it cannot.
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
        Some("string") => Value::Str(Str::new(&input.element()?)),
        Some("list") => Value::List(list(input, kind, limits)?),
        Some("set") => Value::Set(set(input, kind, limits)?),
        Some("hash") => Value::Hash(hash::decode(input, family, kind, limits)?),
        Some("zset") => Value::ZSet(zset(input, kind, limits)?),
        Some("stream") => {
            let (stream, has_producers) = stream::read(input, kind, limits)?;
            dropped = has_producers.then_some(PRODUCER_STATE);
            Value::Stream(stream)
        }
        _ if kind == kind::MODULE => return Ok(Err(Error::Module(module(input)?))),
        _ if kind == kind::ARRAY => return Ok(Err(skip_array(input)?)),
        _ => return Err(Error::Unknown(kind)),
    };
    Ok(match input.take_fault() {
        // The value must not be skipped as if it were invalid.
        Some(fault) if budget::is_refusal(&fault) => return Err(fault),
        Some(fault) => Err(fault),
        None if value.is_empty() => Err(Error::Empty),
        None => Ok(Decoded { value, dropped }),
    })
}

/// The type of values with this type byte, as TYPE names it, if Pontoon has that type.
pub(super) fn type_name(kind: u8) -> Option<&'static str> {
    Some(match kind {
        kind::STRING => "string",
        kind::LIST | kind::LIST_ZIPLIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => "list",
        kind::SET | kind::SET_INTSET | kind::SET_LISTPACK => "set",
        kind::HASH
        | kind::HASH_ZIPMAP
        | kind::HASH_ZIPLIST
        | kind::HASH_LISTPACK
        | kind::HASH_EXPIRING_OLD..=kind::HASH_LISTPACK_EXPIRING => "hash",
        kind::ZSET | kind::ZSET_2 | kind::ZSET_ZIPLIST | kind::ZSET_LISTPACK => "zset",
        kind::STREAM | kind::STREAM_2 | kind::STREAM_3 | kind::STREAM_4 | kind::STREAM_5 => {
            "stream"
        }
        _ => return None,
    })
}

/// Reads a count and that many items, and passes each to `take`.
pub(super) fn each<R: Read, T>(
    input: &mut Input<R>,
    mut read: impl FnMut(&mut Input<R>) -> Result<T, Error>,
    mut take: impl FnMut(T) -> Result<(), Error>,
) -> Result<(), Error> {
    for _ in 0..input.count()? {
        let item = read(input)?;
        input.interpret(|| take(item));
    }
    Ok(())
}

/// Reads the one string that holds a compact value, and passes it to `take`.
pub(super) fn compact<R: Read>(
    input: &mut Input<R>,
    take: impl FnOnce(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let blob = input.element()?;
    input.interpret(|| take(&blob));
    Ok(())
}

fn singles<'a>(
    mut entries: impl Iterator<Item = Result<View<'a>, Error>>,
    mut take: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    entries.try_for_each(|entry| take(&entry?))
}

/// Calls `take` with each two consecutive entries.
pub(super) fn pairs<'a>(
    mut entries: impl Iterator<Item = Result<View<'a>, Error>>,
    mut take: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    while let Some(first) = entries.next() {
        take(&first?, &entries.next().ok_or(ODD)??)?;
    }
    Ok(())
}

fn list<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<List, Error> {
    let mut list = List::new();
    let mut growth = Growth::default();
    let mut push = |bytes: &[u8]| -> Result<(), Error> {
        growth.add(bytes.len())?;
        list.push_back(bytes, limits);
        Ok(())
    };
    match kind {
        kind::LIST => each(input, Input::element, |element| push(&element))?,
        kind::LIST_ZIPLIST => compact(input, |blob| singles(legacy::ziplist(blob)?, push))?,
        kind::LIST_QUICKLIST => each(input, Input::element, |node| {
            singles(legacy::ziplist(&node)?, &mut push)
        })?,
        _ => each(
            input,
            |input| match input.count()? {
                form @ (NODE_PLAIN | NODE_PACKED) => Ok((form, input.element()?)),
                _ => Err(Error::Corrupt("invalid list node")),
            },
            |(form, node)| match form {
                NODE_PLAIN => push(&node),
                _ => singles(listpack::entries(&node)?, &mut push),
            },
        )?,
    }
    Ok(list)
}

fn set<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<Set, Error> {
    let mut set = Set::new();
    let mut growth = Growth::default();
    let mut add = |bytes: &[u8]| {
        growth.add(bytes.len())?;
        set.insert(bytes, limits).then_some(()).ok_or(TWICE)
    };
    match kind {
        kind::SET => each(input, Input::element, |member| add(&member))?,
        kind::SET_INTSET => compact(input, |blob| singles(legacy::intset(blob)?, add))?,
        _ => compact(input, |blob| singles(listpack::entries(blob)?, add))?,
    }
    Ok(set)
}

/// A score that is an entry's text.
fn score(text: &[u8]) -> Result<f64, Error> {
    let text = std::str::from_utf8(text).map_err(|_| SCORE)?;
    text.parse().map_err(|_| SCORE)
}

fn zset<R: Read>(input: &mut Input<R>, kind: u8, limits: &Limits) -> Result<ZSet, Error> {
    let mut zset = ZSet::new();
    let mut growth = Growth::default();
    let mut add = |member: &[u8], score: f64| {
        if score.is_nan() {
            return Err(SCORE);
        }
        growth.add(member.len())?;
        match zset.insert(member, score, limits) {
            None => Ok(()),
            Some(_) => Err(TWICE),
        }
    };
    match kind {
        kind::ZSET => each(
            input,
            |input| Ok((input.element()?, input.double_text()?)),
            |(member, score)| add(&member, score),
        )?,
        kind::ZSET_2 => each(
            input,
            |input| Ok((input.element()?, input.double()?)),
            |(member, score)| add(&member, score),
        )?,
        kind::ZSET_ZIPLIST => compact(input, |blob| {
            pairs(legacy::ziplist(blob)?, |m, s| add(m, score(s)?))
        })?,
        _ => compact(input, |blob| {
            pairs(listpack::entries(blob)?, |m, s| add(m, score(s)?))
        })?,
    }
    Ok(zset)
}

/// Steps over an array of Redis 8.8, and returns why it is not kept.
fn skip_array<R: Read>(input: &mut Input<R>) -> Result<Error, Error> {
    const WRONG: Error = Error::Corrupt("invalid array");
    let len = input.count()?;
    // Whether the position of the next ARINSERT follows.
    match input.count()? {
        0 => {}
        1 => input.skip_counts(1)?,
        _ => return Err(WRONG),
    }
    for _ in 0..len {
        // The element's index, then its form: a string, an integer, a double, a short string.
        input.skip_counts(1)?;
        match input.count()? {
            0 | 3 => input.skip_string()?,
            1 | 2 => drop(input.u64()?),
            _ => return Err(WRONG),
        }
    }
    Ok(Error::Unknown(kind::ARRAY))
}

/// Steps over what modules attached to the next key. Returns whether there was anything.
pub(super) fn skip_key_metadata<R: Read>(input: &mut Input<R>) -> Result<bool, Error> {
    let classes = input.count()?;
    for _ in 0..classes {
        // The name, version and flags of the class.
        input.array::<4>()?;
        module_parts(input)?;
    }
    Ok(classes > 0)
}

/// Skips what a module wrote; the module's name.
pub fn module<R: Read>(input: &mut Input<R>) -> Result<String, Error> {
    let name = module_name(input.count()?);
    module_parts(input)?;
    Ok(name)
}

/// Skips what a module wrote beside the keys; the module's name.
pub fn module_aux<R: Read>(input: &mut Input<R>) -> Result<String, Error> {
    let name = module_name(input.count()?);
    // When it is to be read: an opcode and a number.
    input.skip_counts(2)?;
    module_parts(input)?;
    Ok(name)
}

fn module_parts<R: Read>(input: &mut Input<R>) -> Result<(), Error> {
    loop {
        match input.count()? {
            0 => return Ok(()),
            1 | 2 => drop(input.count()?),
            3 => drop(input.array::<4>()?),
            4 => drop(input.array::<8>()?),
            5 => input.skip_string()?,
            _ => return Err(Error::Corrupt("invalid module value")),
        }
    }
}

/// The nine characters of a module type's name, in its number's upper bits by six each.
fn module_name(id: u64) -> String {
    const CHARACTERS: &[u8; 64] =
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let character = |i: u32| CHARACTERS[(id >> (58 - 6 * i) & 63) as usize] as char;
    (0..9).map(character).collect()
}
