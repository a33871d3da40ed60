//! Applies and undoes writes to a range of a string, and defines a long string's rows.
//!
//! A long string is stored in *chunks* of 16 KiB. A small write stores only the 128-byte *pieces*
//! that it changes. The string's rows are, in key order and as row name → value:
//!
//! - an empty name → nothing; this marker means that the digest hashes each piece separately,
//!   instead of each chunk
//! - a chunk's number → its 16 KiB
//! - a chunk's number, a piece's number → 128 bytes that override those of the chunk
//!
//! A row omits its trailing zeros, and bytes that no row covers are zeros.
//!
//! Invariants: marker rows and piece rows are written only from cluster version 3. A string gets
//! the marker only if it is set to, or grows to, more than 16 KiB under version 3 or later. The
//! digests of older strings therefore do not change with an upgrade.

use std::ops::Range;

use pontoon_common::write_batch::WriteBatch;

use super::undo::Undo;
use super::value::{Coll, STR_ROW_MAX, Value};
use super::{Effects, Keyspace, deltas, digest, rows};
use crate::types::{Small, Str, View};

/// The length in bytes of a *piece*, the unit in which a partial write to a string is stored and
/// hashed for the digest.
pub(crate) const PIECE_LEN: usize = 128;
const CHUNK_PIECES: usize = STR_ROW_MAX / PIECE_LEN;
/// A string of up to this many bytes is replaced as a whole when a part of it changes.
const REPLACED_LEN_MAX: usize = 2 * PIECE_LEN;

/// Returns the indexes of the 128-byte pieces that overlap a byte range.
pub(crate) fn pieces_of(range: Range<usize>) -> Range<usize> {
    if range.is_empty() {
        return 0..0;
    }
    range.start / PIECE_LEN..range.end.div_ceil(PIECE_LEN)
}

/// Returns the 128-byte piece of a string at index `number`. The last piece can be shorter.
pub(crate) fn piece(bytes: &[u8], number: usize) -> &[u8] {
    let rest = &bytes[number * PIECE_LEN..];
    &rest[..rest.len().min(PIECE_LEN)]
}

/// A value that is stored, hashed and patched as a string: a string itself, or a module's value.
pub(crate) trait ByteString: Sized {
    /// Creates a value without spare capacity.
    fn from_bytes(bytes: &[u8]) -> Self;

    fn into_short(self) -> Value;

    fn into_long(long: Box<Coll<Self>>) -> Value;

    fn bytes(&self) -> View<'_>;

    /// Writes `bytes` at `offset`, after padding a shorter value with zeros.
    fn set_range(&mut self, offset: usize, bytes: &[u8]);

    fn truncate(&mut self, len: usize);

    /// Whether the digest of a long value hashes each piece separately, instead of each chunk.
    fn is_digested_by_piece(&self) -> bool;

    fn set_digested_by_piece(&mut self);
}

impl ByteString for Str {
    fn from_bytes(bytes: &[u8]) -> Self {
        Str::plain(bytes)
    }

    fn into_short(self) -> Value {
        Value::Str(self)
    }

    fn into_long(long: Box<Coll<Self>>) -> Value {
        Value::Long(long)
    }

    fn bytes(&self) -> View<'_> {
        self.as_bytes()
    }

    fn set_range(&mut self, offset: usize, bytes: &[u8]) {
        Str::set_range(self, offset, bytes);
    }

    fn truncate(&mut self, len: usize) {
        Str::truncate(self, len);
    }

    fn is_digested_by_piece(&self) -> bool {
        Str::is_digested_by_piece(self)
    }

    fn set_digested_by_piece(&mut self) {
        Str::set_digested_by_piece(self);
    }
}

impl Keyspace {
    /// Turns `string` into a value. A long one gets a new generation and its digest sum. The first
    /// `zeros` bytes must be zero, so that hashing can skip them.
    pub(super) fn new_byte_string<T: ByteString>(&mut self, mut string: T, zeros: usize) -> Value {
        let len = string.bytes().len();
        if len <= STR_ROW_MAX {
            return string.into_short();
        }

        let mut from = 0;
        if self.has_partial_writes() {
            string.set_digested_by_piece();
            from = zeros;
        }

        let mut long = Coll::new(self.new_generation(), string);
        long.add_term(|data| digest::string_range(data, from..len));
        T::into_long(Box::new(long))
    }

    /// Writes `bytes` into a string at `offset`, in place. Returns `None`, with nothing changed, if
    /// the key is absent or not a string, if the string has at most `REPLACED_LEN_MAX` bytes, or if
    /// this write would first take it above `STR_ROW_MAX` bytes.
    pub(super) fn write_in_place(
        &mut self,
        db: u32,
        key: &[u8],
        offset: usize,
        bytes: &[u8],
        effects: &mut Effects,
    ) -> Option<()> {
        let end = offset.checked_add(bytes.len())?;
        let partial_writes = self.has_partial_writes();
        let slot = self.row_slot(db);
        let has_rows = self.maintains_digest;

        let old_len = self.key(db, key)?.byte_len()?;
        if old_len <= REPLACED_LEN_MAX || (old_len <= STR_ROW_MAX && end > STR_ROW_MAX) {
            return None;
        }

        let (old, delta_pieces) = self.change(db, key, |entry| {
            let string = entry.value.view().byte_string()?;
            let overwritten = offset.min(old_len)..end.min(old_len);
            let old = effects.undo.as_ref().map(|_| string[overwritten].into());

            if !has_rows {
                write(&mut entry.value, offset, bytes);
                return Some((old, None));
            }

            let is_short = old_len <= STR_ROW_MAX;
            let pieces = (is_short && partial_writes && !slot.is_tiered)
                .then(|| deltas::changed_pieces(&string, offset, bytes));

            write(&mut entry.value, offset, bytes);
            let string = entry.value.view().byte_string()?;
            let rows = &mut effects.rows;
            if let Some(generation) = entry.value.generation() {
                put_range(
                    generation,
                    &string,
                    offset..end,
                    old_len,
                    partial_writes,
                    rows,
                );
                if end <= old_len {
                    return Some((old, None));
                }
            } else if let Some(pieces) = pieces
                && deltas::put_pieces(slot.number, key, &string, pieces, rows)
            {
                return Some((old, Some(pieces)));
            }

            rows::put_key(slot, entry, &mut effects.rows);
            Some((old, None))
        })??;

        match delta_pieces {
            Some(pieces) => self.index_deltas(db, key, pieces, effects),
            None => self.delete_deltas(db, key, effects),
        }
        effects.record_undo(|| Undo::LongRange {
            db,
            key: Small::new(key),
            offset: offset.min(old_len),
            was: old.unwrap_or_default(),
            old_len,
        });
        Some(())
    }
}

/// Writes `bytes` into a byte string at `offset`. Does nothing to a value of another type.
fn write(value: &mut Value, offset: usize, bytes: &[u8]) {
    match value {
        Value::Str(string) => string.set_range(offset, bytes),
        Value::Module(module) => module.set_range(offset, bytes),
        Value::Long(long) => write_long(long, offset, bytes),
        Value::LongModule(long) => write_long(long, offset, bytes),
        _ => {}
    }
}

/// Undoes an in-place write: writes the bytes `old` back at `offset`, and truncates the string to
/// `old_len` bytes.
pub(super) fn restore(value: &mut Value, offset: usize, old: &[u8], old_len: usize) {
    write(value, offset, old);
    match value {
        // Convert back to a fixed-size allocation. Undoing an earlier step may call
        // `Str::overwrite`, which does not work on a growable buffer.
        Value::Str(string) => *string = Str::plain(&string.as_bytes()[..old_len]),
        Value::Module(module) => module.truncate(old_len),
        Value::Long(long) => truncate_long(long, old_len),
        Value::LongModule(long) => truncate_long(long, old_len),
        _ => {}
    }
}

/// Writes `bytes` at `offset`, and updates the string's digest sum.
fn write_long(long: &mut Coll<impl ByteString>, offset: usize, bytes: &[u8]) {
    // A write past the end pads the string with zeros. A digest over 16 KiB chunks must include
    // that padding, whereas a digest over 128-byte pieces ignores pieces of zeros.
    let from = if long.data.is_digested_by_piece() {
        offset
    } else {
        offset.min(long.data.bytes().len())
    };
    let changed = from..offset + bytes.len();

    long.remove_term(|data| digest::string_range(data, changed.clone()));
    long.data.set_range(offset, bytes);
    long.add_term(|data| digest::string_range(data, changed));
}

fn truncate_long(long: &mut Coll<impl ByteString>, len: usize) {
    let removed = len..long.data.bytes().len();
    long.remove_term(|data| digest::string_range(data, removed.clone()));
    long.data.truncate(len);
    long.add_term(|data| digest::string_range(data, removed));
}

/// Writes the store's rows for a modified byte range. If `by_piece` is set, a partly modified
/// chunk gets rows only for its modified 128-byte pieces.
fn put_range(
    generation: u64,
    bytes: &[u8],
    range: Range<usize>,
    old_len: usize,
    by_piece: bool,
    rows: &mut WriteBatch,
) {
    if !by_piece {
        let from = range.start.min(old_len);
        return rows::put_chunks(generation, bytes, from, range.end, rows);
    }

    let chunks = range.start.div_ceil(STR_ROW_MAX)..range.end / STR_ROW_MAX;
    let mut covered = range.end..range.end;
    if !chunks.is_empty() {
        covered = chunks.start * STR_ROW_MAX..chunks.end * STR_ROW_MAX;
        if covered.start < old_len {
            // Delete these chunks' old piece rows, which would override the new chunk rows on
            // load.
            let row = |n: usize| rows::element_row(generation, &(n as u32).to_be_bytes());
            rows.delete_range(&row(chunks.start), &row(chunks.end));
        }
        rows::put_chunks(generation, bytes, covered.start, covered.end, rows);
    }

    let head = pieces_of(range.start..covered.start);
    for number in head.chain(pieces_of(covered.end..range.end)) {
        let mut name = [(number % CHUNK_PIECES) as u8; 5];
        name[..4].copy_from_slice(&((number / CHUNK_PIECES) as u32).to_be_bytes());

        let piece = piece(bytes, number);
        rows::put_element(generation, &name, &piece[..rows::trimmed_len(piece)], rows);
    }
}

/// Returns the byte range of a long string that a chunk's or a piece's row covers, or `None` if the
/// row is malformed.
fn extent(name: &[u8], value: &[u8]) -> Option<Range<usize>> {
    let (chunk, piece) = name.split_first_chunk()?;
    let start = u32::from_be_bytes(*chunk) as usize * STR_ROW_MAX;

    let extent = match *piece {
        [] => start..start + STR_ROW_MAX,
        [piece] if usize::from(piece) < CHUNK_PIECES => {
            let start = start + usize::from(piece) * PIECE_LEN;
            start..start + PIECE_LEN
        }
        _ => return None,
    };
    (value.len() <= extent.len()).then_some(extent)
}

/// Copies a row into a long string that is being loaded. The string must have been created as zeros
/// of its full length, and rows must arrive in key order. Returns `None` if the row is malformed.
pub(super) fn load_row(string: &mut impl ByteString, name: &[u8], value: &[u8]) -> Option<()> {
    if name.is_empty() {
        string.set_digested_by_piece();
        return Some(());
    }

    let extent = extent(name, value)?;
    let end = extent.start + value.len();
    let zeros = extent.end.min(string.bytes().len()).checked_sub(end)?;

    string.set_range(extent.start, value);
    if extent.len() == PIECE_LEN {
        string.set_range(end, &[0; PIECE_LEN][..zeros]);
    }
    Some(())
}

/// Assembles a long string's chunks from its rows, for readers that do not load the whole string.
#[derive(Debug)]
pub struct ChunkReader {
    string_len: usize,
    digested_by_piece: bool,
    current: Option<Chunk>,
}

/// A chunk of a long string, without its trailing zeros.
#[derive(Debug)]
pub struct Chunk {
    /// The offset of its first byte in the string.
    pub start: usize,
    pub bytes: Vec<u8>,
}

/// The error for a long string's row that has an invalid name, or whose data does not fit at its
/// position.
#[derive(Debug, thiserror::Error)]
#[error("a row of a long string is malformed")]
pub struct MalformedRow;

impl ChunkReader {
    pub fn new(string_len: usize) -> ChunkReader {
        ChunkReader {
            string_len,
            digested_by_piece: false,
            current: None,
        }
    }

    /// Adds the next row. If the row belongs to a new chunk, returns the completed previous chunk.
    pub fn row(&mut self, name: &[u8], value: &[u8]) -> Result<Option<Chunk>, MalformedRow> {
        if name.is_empty() {
            self.digested_by_piece = true;
            return Ok(None);
        }

        let extent = extent(name, value).ok_or(MalformedRow)?;
        if extent.start + value.len() > self.string_len {
            return Err(MalformedRow);
        }

        let at = extent.start % STR_ROW_MAX;
        let start = extent.start - at;
        let complete = self.current.take_if(|chunk| chunk.start != start);

        let bytes = Vec::new();
        let bytes = &mut self.current.get_or_insert(Chunk { start, bytes }).bytes;
        bytes.resize(bytes.len().max(at + value.len()), 0);
        let end = bytes.len().min(at + extent.len());
        bytes[at..end].fill(0);
        bytes[at..at + value.len()].copy_from_slice(value);
        Ok(complete)
    }

    /// Returns the final chunk. Call it after passing all rows to [`ChunkReader::row`].
    pub fn finish(&mut self) -> Option<Chunk> {
        self.current.take()
    }

    /// Whether the string's digest is computed with [`digest::pieces`] rather than
    /// [`digest::chunks`].
    pub(crate) fn is_digested_by_piece(&self) -> bool {
        self.digested_by_piece
    }
}
