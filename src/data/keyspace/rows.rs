//! Defines how the data set is encoded as rows (key-value pairs) of the store.
//!
//! A database's *slot* is the number that identifies it in the store, so that SWAPDB rewrites no
//! keys. A *generation* is the unique number of a collection or long string, so that RENAME
//! rewrites no elements. The rows are, as row key → value:
//!
//! - `K`, slot, key name → the type, the expiry time, and either the generation or a string of up
//!   to `STR_ROW_MAX` bytes
//! - `E`, generation, element name → the element's value
//! - `S`, database number → the slot of a database that was swapped
//! - `X`, table number, name → an entry of `keyspace::system`
//!
//! A hash field's expiry time is an element row whose generation is [`expiry_generation`].
//! `strings` defines the rows of a long string, and `deltas` the `D` rows that override parts of a
//! key's row.
//!
//! Once a service has been tiered, it writes key rows from which a key can be loaded without its
//! value. Such a row ends with a summary (see `tiering`). Older rows stay as they are. It also
//! writes these rows:
//!
//! - `V`, slot, key name → a string of 256 to `STR_ROW_MAX` bytes, which its key's row then omits
//! - `G`, generation → nothing; the element rows of this generation wait to be deleted
//!
//! The store records the version of these encodings in its format row. That version is not raised
//! when a cluster version adds a kind of row. Instead, a node checks that it supports the cluster
//! version before it loads the rows.

use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use pontoon_common::write_batch::{self, WriteBatch};

use super::tiering::{Summary, ValueKind, has_value_row};
use super::value::{ElementRows, Entry, STR_ROW_MAX, ValueRef};
use super::{KeyRef, digest, lists, streams};
use crate::mutation::codec::{get_u64, put_u64};
use crate::types::list::Label;

pub const KEY: u8 = b'K';
pub const ELEMENT: u8 = b'E';
pub const SLOT: u8 = b'S';
pub const SYSTEM: u8 = b'X';
pub const VALUE: u8 = b'V';
pub(crate) const DEAD: u8 = b'G';

/// A database's number in the store (`Db::slot`), and the layout in which its rows are written.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Slot {
    pub number: u32,
    pub is_tiered: bool,
}

impl Slot {
    /// The slot of a service that has never been tiered.
    pub(crate) fn plain(number: u32) -> Slot {
        Slot {
            number,
            is_tiered: false,
        }
    }
}

/// Returns the part of a row's key that is shared by all rows which are read together: those of one
/// value's elements. Any other row is read by itself.
pub fn lookup_prefix(row: &[u8]) -> &[u8] {
    match row {
        [ELEMENT, ..] => &row[..row.len().min(9)],
        _ => row,
    }
}

/// Minimum number of adjacent rows that are deleted as a range. Fewer are deleted one by one,
/// because every reader of the store holds all range deletions in memory.
pub(crate) const RANGE_DELETE_MIN: usize = 32;

/// Returns the store's row key for a Redis key. `slot` is the number of its database in the store
/// (`Db::slot`).
pub(crate) fn key_row(slot: u32, key: &[u8]) -> Box<[u8]> {
    let mut row = Vec::with_capacity(5 + key.len());
    row.push(KEY);
    row.extend_from_slice(&slot.to_be_bytes());
    row.extend_from_slice(key);
    row.into()
}

/// The row key of a short string that the tiered layout stores apart from its key's row.
pub(crate) fn value_row(slot: u32, key: &[u8]) -> Box<[u8]> {
    let mut row = key_row(slot, key);
    row[0] = VALUE;
    row
}

/// The row key that marks a generation as dead.
pub(crate) fn dead_row(generation: u64) -> [u8; 9] {
    let mut row = [DEAD; 9];
    row[1..].copy_from_slice(&generation.to_be_bytes());
    row
}

/// The row key of a system table entry.
pub fn system_row(table: u8, name: &[u8]) -> Box<[u8]> {
    let mut row = Vec::with_capacity(2 + name.len());
    row.extend_from_slice(&[SYSTEM, table]);
    row.extend_from_slice(name);
    row.into()
}

/// The row key of an element.
pub fn element_row(generation: u64, element: &[u8]) -> Box<[u8]> {
    let mut row = Vec::with_capacity(9 + element.len());
    row.push(ELEMENT);
    row.extend_from_slice(&generation.to_be_bytes());
    row.extend_from_slice(element);
    row.into()
}

/// The bit that is set in a hash's generation number to form the row keys of its fields' expiry
/// times. The generation counter never reaches it.
pub(super) const EXPIRY_BIT: u64 = 1 << 63;

/// Returns the generation (the row key prefix) for the expiry times of a hash's fields. The times
/// need a separate prefix, because under the hash's own prefix their row keys could collide with
/// those of fields.
pub fn expiry_generation(generation: u64) -> u64 {
    generation | EXPIRY_BIT
}

/// Sets the row of a hash field's expiry time, or deletes it for a time of 0.
pub(crate) fn put_field_expiry(generation: u64, field: &[u8], at: u64, rows: &mut WriteBatch) {
    let generation = expiry_generation(generation);
    match at {
        0 => rows.delete(&element_row(generation, field)),
        _ => put_element(generation, field, &at.to_be_bytes(), rows),
    }
}

/// Decodes a hash field's expiry time from its row's value. Returns `None` if it is malformed.
pub(crate) fn read_field_expiry(value: &[u8]) -> Option<u64> {
    value.try_into().ok().map(u64::from_be_bytes)
}

/// Deletes the field expiry rows of all hashes whose generation is below `end`.
pub(super) fn delete_field_expiries(end: u64, rows: &mut WriteBatch) {
    let [from, to] = [0, end].map(|generation| element_row(expiry_generation(generation), &[]));
    rows.delete_range(&from, &to);
}

/// Decodes a list element's position from its row name. The sign bit is stored flipped, so that
/// rows sort by position.
fn list_position(element: [u8; 8]) -> i64 {
    (u64::from_be_bytes(element) ^ (1 << 63)) as i64
}

/// Returns the row key of a list element. The label's fractional part (its low 64 bits) is omitted
/// if it is 0.
fn labelled_row(generation: u64, label: Label) -> SmallVec<u8, 32> {
    let mut row = [ELEMENT; 32];
    row[1..9].copy_from_slice(&generation.to_be_bytes());
    row[9..25].copy_from_slice(&(label ^ Label::MIN).to_be_bytes());
    SmallVec::inline_with_length(row, if label as u64 == 0 { 17 } else { 25 })
}

/// Decodes a list element's label from its row name. Returns `None` if the name is malformed.
pub(crate) fn read_label(name: &[u8]) -> Option<Label> {
    match name.try_into() {
        Ok(position) => Some(Label::from(list_position(position)) << 64),
        Err(_) => Some(Label::from_be_bytes(name.try_into().ok()?) ^ Label::MIN),
    }
}

pub(crate) fn put_labelled(generation: u64, label: Label, value: &[u8], rows: &mut WriteBatch) {
    rows.put(&labelled_row(generation, label), value);
}

pub(crate) fn delete_labelled(generation: u64, label: Label, rows: &mut WriteBatch) {
    rows.delete(&labelled_row(generation, label));
}

pub(crate) fn delete_labels(generation: u64, labels: Range<Label>, rows: &mut WriteBatch) {
    let from = labelled_row(generation, labels.start);
    rows.delete_range(&from, &labelled_row(generation, labels.end));
}

/// Deletes all element rows of the values with these generations, with one range deletion each.
pub(crate) fn delete_generations(
    generations: impl IntoIterator<Item = u64>,
    rows: &mut WriteBatch,
) {
    for generation in generations {
        rows.delete_range(
            &element_row(generation, &[]),
            &element_row(generation + 1, &[]),
        );
    }
}

/// Deletes the element rows of all values whose generation is below `end`.
pub(crate) fn delete_generations_before(end: u64, rows: &mut WriteBatch) {
    rows.delete_range(&element_row(0, &[]), &element_row(end, &[]));
}

/// Deletes all key rows of the database with this slot, but not their element rows.
pub(crate) fn delete_slot(slot: u32, rows: &mut WriteBatch) {
    rows.delete_range(&key_row(slot, &[]), &key_row(slot + 1, &[]));
}

pub(crate) fn delete_value_rows(slot: u32, rows: &mut WriteBatch) {
    rows.delete_range(&value_row(slot, &[]), &value_row(slot + 1, &[]));
}

/// Records the slot under which a database's rows are stored.
pub(crate) fn put_slot(db: u32, slot: u32, rows: &mut WriteBatch) {
    rows.put_with(&[&[SLOT], &db.to_be_bytes()], |value| {
        value.extend_from_slice(&slot.to_be_bytes());
    });
}

pub(crate) const TYPE_STR: u8 = 0;
const TYPE_LONG: u8 = 1;
pub(crate) const TYPE_LIST: u8 = 2;
pub(crate) const TYPE_SET: u8 = 3;
pub(crate) const TYPE_HASH: u8 = 4;
pub(crate) const TYPE_ZSET: u8 = 5;
const TYPE_STREAM: u8 = 6;
/// A module's value, in the rows of a short or a long string. These exist from cluster version 3.
pub(crate) const TYPE_MODULE: u8 = 7;
const TYPE_LONG_MODULE: u8 = 8;
/// A short string or module's value whose bytes are in a value row. This exists from cluster
/// version
/// 4. The digest uses the type in the summary.
const TYPE_SEPARATE: u8 = 9;

/// Returns the first byte of a key's row, which also identifies the type in the digest. These
/// numbers are stored, and never reused.
#[inline]
pub(crate) fn type_number(entry: &Entry) -> u8 {
    let is_short = entry.value.element_rows().is_none();
    match entry.value() {
        ValueRef::Str(_) if is_short => TYPE_STR,
        ValueRef::Str(_) => TYPE_LONG,
        ValueRef::Module(_) if is_short => TYPE_MODULE,
        ValueRef::Module(_) => TYPE_LONG_MODULE,
        ValueRef::List(_) => TYPE_LIST,
        ValueRef::Set(_) => TYPE_SET,
        ValueRef::Hash(_) => TYPE_HASH,
        ValueRef::ZSet(_) => TYPE_ZSET,
        ValueRef::Stream(_) => TYPE_STREAM,
    }
}

/// The type of a value, as decoded from its key's row. A short byte string carries its bytes. The
/// other types carry the generation that prefixes their element rows.
#[derive(Debug, PartialEq, Eq)]
pub enum Kind<'a> {
    Str(&'a [u8]),
    Long { generation: u64, len: u64 },
    Module(&'a [u8]),
    LongModule { generation: u64, len: u64 },
    List(u64),
    Set(u64),
    Hash(u64),
    ZSet(u64),
    Stream(u64),
}

/// Writes the row of a key, and its value row if it has one.
pub(crate) fn put_key(slot: Slot, entry: &Entry, rows: &mut WriteBatch) {
    if slot.is_tiered
        && let Some(bytes) = entry.value().byte_string()
        && has_value_row(&entry.key, bytes.len())
    {
        let summary = Summary::of(KeyRef::Entry(entry));
        let key = (slot.number, &entry.key[..]);
        return put_separate(key, &bytes, entry.expire_at, &summary, rows);
    }
    put_key_with(slot.number, entry, None, rows);
}

/// Writes the row of a key that has no value row. Only a value with element rows can have a
/// summary.
pub(crate) fn put_key_with(
    slot: u32,
    entry: &Entry,
    summary: Option<&Summary>,
    rows: &mut WriteBatch,
) {
    rows.put_with(&[&[KEY], &slot.to_be_bytes(), &entry.key], |row| {
        row.push(type_number(entry));
        put_u64(row, entry.expire_at);

        let bytes = entry.value().byte_string();
        let Some(elements) = entry.value.element_rows() else {
            return row.extend_from_slice(bytes.as_deref().unwrap_or_default());
        };
        put_u64(row, elements.generation);
        if let Some(bytes) = bytes {
            put_u64(row, bytes.len() as u64);
        }
        if let Some(summary) = summary {
            summary.write(row);
        }
    });
}

/// Writes the same rows as [`put_key`] for a short string, without needing an [`Entry`].
#[inline]
pub(crate) fn put_string(
    slot: Slot,
    key: &[u8],
    string: &[u8],
    expire_at: u64,
    rows: &mut WriteBatch,
) {
    if slot.is_tiered && has_value_row(key, string.len()) {
        let summary = Summary::of_string(key, string, expire_at);
        return put_separate((slot.number, key), string, expire_at, &summary, rows);
    }

    rows.put_with(&[&[KEY], &slot.number.to_be_bytes(), key], |value| {
        value.push(TYPE_STR);
        put_u64(value, expire_at);
        value.extend_from_slice(string);
    });
}

fn put_separate(
    (slot, key): (u32, &[u8]),
    bytes: &[u8],
    expire_at: u64,
    summary: &Summary,
    rows: &mut WriteBatch,
) {
    let slot = slot.to_be_bytes();
    rows.put_with(&[&[KEY], &slot, key], |row| {
        row.push(TYPE_SEPARATE);
        put_u64(row, expire_at);
        summary.write(row);
    });
    rows.put_with(&[&[VALUE], &slot, key], |row| row.extend_from_slice(bytes));
}

/// Whether a row is that of a key which also has a value row.
pub(crate) fn has_separate_value(row: &[u8], value: &[u8]) -> bool {
    matches!((row, value), ([KEY, ..], [TYPE_SEPARATE, ..]))
}

/// Combines a key's row and its value row into the value that the key's row would have by itself.
/// Returns `None` if the two do not belong together.
pub(crate) fn join(key_row: (&[u8], &[u8]), value_row: (&[u8], &[u8])) -> Option<Vec<u8>> {
    let (expire_at, summary) = read_summary(key_row.1)?;
    let slot_and_name = value_row.0.strip_prefix(&[VALUE])?;
    let name = slot_and_name.get(4..)?;
    let bytes = value_row.1;
    let type_number = match summary.kind {
        ValueKind::Module(_) => TYPE_MODULE,
        _ => TYPE_STR,
    };
    if *slot_and_name != key_row.0[1..]
        || summary.byte_len() != Some(bytes.len())
        || summary.digest != digest::byte_string(name, type_number, bytes, expire_at)
    {
        return None;
    }

    let mut joined = Vec::with_capacity(11 + bytes.len());
    joined.push(type_number);
    put_u64(&mut joined, expire_at);
    joined.extend_from_slice(bytes);
    Some(joined)
}

/// Sets the row of an element.
pub(crate) fn put_element(generation: u64, element: &[u8], value: &[u8], rows: &mut WriteBatch) {
    let generation = generation.to_be_bytes();
    rows.put_with(&[&[ELEMENT], &generation, element], |buf| {
        buf.extend_from_slice(value);
    });
}

/// Sets the row of an element, or deletes it if there is no `value`.
#[inline]
pub(crate) fn set_element(
    generation: u64,
    element: &[u8],
    value: Option<&[u8]>,
    rows: &mut WriteBatch,
) {
    match value {
        _ if write_batch::is_discarding(rows) => {}
        Some(value) => put_element(generation, element, value, rows),
        None => delete_element(generation, element, rows),
    }
}

pub(crate) fn delete_element(generation: u64, element: &[u8], rows: &mut WriteBatch) {
    let mut row = SmallVec::<u8, 128>::from([ELEMENT]);
    row.extend_from_slice_copy(&generation.to_be_bytes());
    row.extend_from_slice_copy(element);
    rows.delete(&row);
}

/// Decodes the value of a key's row into the expiry time and kind. Returns `None` if it is
/// malformed, or has not been combined with its value row.
pub fn read_key(value: &[u8]) -> Option<(u64, Kind<'_>)> {
    split_key(value).map(|(expire_at, kind, _)| (expire_at, kind))
}

/// Returns the expiry time and the summary in the value of a key's row, if it has a summary.
#[inline]
pub(crate) fn read_summary(value: &[u8]) -> Option<(u64, Summary)> {
    let (expire_at, summary) = match value.strip_prefix(&[TYPE_SEPARATE]) {
        Some(mut rest) => (get_u64(&mut rest).ok()?, rest),
        None => split_key(value).map(|(expire_at, _, rest)| (expire_at, rest))?,
    };
    Some((expire_at, Summary::read(summary)?.0))
}

/// Like [`read_key`], but also returns the bytes that follow the kind.
#[inline]
fn split_key(mut value: &[u8]) -> Option<(u64, Kind<'_>, &[u8])> {
    let (&kind, tail) = value.split_first()?;
    value = tail;
    let expire_at = get_u64(&mut value).ok()?;
    match kind {
        TYPE_STR => return Some((expire_at, Kind::Str(value), &[])),
        TYPE_MODULE => return Some((expire_at, Kind::Module(value), &[])),
        _ => {}
    }

    let generation = get_u64(&mut value).ok()?;
    let kind = match kind {
        TYPE_LONG => Kind::Long {
            generation,
            len: get_u64(&mut value).ok()?,
        },
        TYPE_LONG_MODULE => Kind::LongModule {
            generation,
            len: get_u64(&mut value).ok()?,
        },
        TYPE_LIST => Kind::List(generation),
        TYPE_SET => Kind::Set(generation),
        TYPE_HASH => Kind::Hash(generation),
        TYPE_ZSET => Kind::ZSet(generation),
        TYPE_STREAM => Kind::Stream(generation),
        _ => return None,
    };
    Some((expire_at, kind, value))
}

/// Writes the rows of a long string's chunks that overlap the byte range `from..to`. Each chunk's
/// trailing zeros are omitted, because one SETBIT at a high offset creates hundreds of MiB of them.
/// The string's full length is stored in the key's row.
pub(crate) fn put_chunks(
    generation: u64,
    bytes: &[u8],
    from: usize,
    to: usize,
    rows: &mut WriteBatch,
) {
    for i in from / STR_ROW_MAX..to.min(bytes.len()).div_ceil(STR_ROW_MAX) {
        let chunk = &bytes[i * STR_ROW_MAX..bytes.len().min((i + 1) * STR_ROW_MAX)];
        let chunk = &chunk[..trimmed_len(chunk)];
        put_element(generation, &(i as u32).to_be_bytes(), chunk, rows);
    }
}

/// Like [`put_chunks`] for a whole string, but shares its bytes instead of copying them.
fn share_chunks(generation: u64, bytes: &Arc<Vec<u8>>, rows: &mut WriteBatch) {
    for (i, chunk) in bytes.chunks(STR_ROW_MAX).enumerate() {
        let mut key = [ELEMENT; 13];
        key[1..9].copy_from_slice(&generation.to_be_bytes());
        key[9..].copy_from_slice(&(i as u32).to_be_bytes());
        let from = i * STR_ROW_MAX;
        rows.put_shared(&key, bytes, from..from + trimmed_len(chunk), chunk.len());
    }
}

/// The length of a chunk without its trailing zeros.
pub(crate) fn trimmed_len(mut chunk: &[u8]) -> usize {
    while let Some(rest) = chunk.strip_suffix(&[0; 64]) {
        chunk = rest;
    }
    chunk.iter().rposition(|&b| b != 0).map_or(0, |at| at + 1)
}

/// Writes the rows of a key and of all its elements.
pub(crate) fn put_all(slot: Slot, entry: &Entry, rows: &mut WriteBatch) {
    put_key(slot, entry, rows);
    let Some(ElementRows { generation, .. }) = entry.value.element_rows() else {
        return;
    };

    match entry.value() {
        ValueRef::Str(string) => {
            if string.is_digested_by_piece() {
                put_element(generation, &[], &[], rows);
            }
            match string.shared() {
                Some(bytes) => share_chunks(generation, bytes, rows),
                None => put_chunks(generation, &string.as_bytes(), 0, string.len(), rows),
            }
        }
        _ if write_batch::is_discarding(rows) => {}
        ValueRef::Module(module) => {
            let bytes = module.as_bytes();
            put_element(generation, &[], &[], rows);
            put_chunks(generation, bytes, 0, bytes.len(), rows);
        }
        ValueRef::List(list) => lists::put_range(generation, list, 0..list.len(), rows),
        ValueRef::Set(set) => {
            for member in set.iter() {
                put_element(generation, &member, &[], rows);
            }
        }
        ValueRef::Hash(hash) => {
            for (field, value, at) in hash.iter_with_expiry() {
                put_element(generation, field, value, rows);
                if at != 0 {
                    put_field_expiry(generation, field, at, rows);
                }
            }
        }
        ValueRef::ZSet(zset) => {
            for (member, score) in zset.iter() {
                let score = score.to_bits().to_be_bytes();
                put_element(generation, member, &score, rows);
            }
        }
        ValueRef::Stream(stream) => streams::put_all(generation, stream, rows),
    }
}
