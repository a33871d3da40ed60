//! BITFIELD and BITFIELD_RO: integers of any width at any bit offset.
//!
//! Invariant: all operations are parsed before the first one runs, and none can fail after that.
//! The changes are written at the end, with one mutation for each group of nearby bytes.

use std::collections::BTreeMap;

use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::super::args::int;
use super::super::settings::notify;
use super::super::string::bytes_of;
use super::super::{Args, CommandError, Ctx, Cursor};
use super::bit::field_offset;
use crate::command::table::{Command, Key, Keys, command, key};

/// Changed bytes that are at most this many bytes apart are written by a single mutation. Merging
/// them pays off because each mutation rewrites a much larger RocksDB row, and one BITFIELD can
/// have very many operations.
const GAP_MAX: usize = 1024;

/// The handling of a value that does not fit in its field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Overflow {
    /// The bits that do not fit are lost.
    Wrap,
    /// The nearest value that fits is taken.
    Saturate,
    /// Nothing is written; the reply is null.
    Fail,
}

#[derive(Debug, Clone, Copy)]
enum Action {
    Get,
    Set(i64),
    Add(i64),
}

#[derive(Debug, Clone, Copy)]
struct Op {
    action: Action,
    field: Field,
    overflow: Overflow,
}

/// The position and type of an integer within a string.
#[derive(Debug, Clone, Copy)]
struct Field {
    signed: bool,
    /// The width in bits: 1 to 64 if signed, 1 to 63 if unsigned.
    bits: u32,
    /// The bit offset from the start of the string.
    offset: u64,
}

pub(super) const BITFIELD: Command = command! {
    name: "bitfield",
    summary: "Reads and changes integers of any width inside a string.",
    arguments: "key [GET (encoding offset) | [OVERFLOW (WRAP | SAT \
        | FAIL)] (SET (encoding offset value:integer) | INCRBY (encoding offset increment))]...",
    arity: -2,
    group: Bitmap,
    since: "3.2.0",
    flags: WRITE | DENYOOM,
    categories: BITMAP,
    keys: [
        with_notes(
            one(1, RW | ACCESS | UPDATE | VARIABLE_FLAGS),
            "Depending on its operations it reads or writes the key",
        ),
    ],
    find_keys: bitfield_keys,
    run: bitfield,
};

pub(crate) fn bitfield(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let ops = parse(ctx, args)?;
    let writes = ops.iter().filter(|op| op.writes());
    match writes.map(|op| op.field.end()).max() {
        None => read(ctx, args[1], &ops, out),
        Some(end) => write(ctx, args[1], &ops, end, out),
    }
}

fn bitfield_keys(args: Args<'_>, keys: &mut Keys) {
    let flags = if bitfield_writes(args) {
        key::RW | key::ACCESS | key::UPDATE
    } else {
        key::RO | key::ACCESS
    };
    keys.push(Key { at: 1, flags });
}

/// Whether a BITFIELD request may write. Anything other than GET and OVERFLOW counts as a write,
/// including a syntax error.
fn bitfield_writes(args: Args<'_>) -> bool {
    let mut at = 2;
    while at < args.len() {
        let left = args.len() - at - 1;
        if args[at].eq_ignore_ascii_case(b"get") && left >= 2 {
            at += 3;
        } else if args[at].eq_ignore_ascii_case(b"overflow") && left >= 1 {
            at += 2;
        } else {
            return true;
        }
    }
    false
}

pub(super) const BITFIELD_RO: Command = command! {
    name: "bitfield_ro",
    summary: "Reads integers of any width inside a string.",
    arguments: "key [GET (encoding offset)]...",
    arity: -2,
    group: Bitmap,
    since: "6.0.0",
    flags: READONLY | FAST,
    categories: BITMAP,
    keys: [one(1, RO | ACCESS)],
    run: bitfield_ro,
};

pub(crate) fn bitfield_ro(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let ops = parse(ctx, args)?;
    if ops.iter().any(Op::writes) {
        return Err(CommandError::BITFIELD_READ_ONLY);
    }
    read(ctx, args[1], &ops, out)
}

fn parse(ctx: &Ctx<'_>, args: Args<'_>) -> Result<Vec<Op>, CommandError> {
    let mut ops = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut cursor = Cursor::from(args, 2);
    while !cursor.is_empty() {
        // A subcommand with too few arguments is a syntax error, even if they are invalid as well.
        let left = cursor.left() - 1;
        let action = if left >= 2 && cursor.keyword("GET") {
            Action::Get
        } else if left >= 3 && cursor.keyword("SET") {
            Action::Set(0)
        } else if left >= 3 && cursor.keyword("INCRBY") {
            Action::Add(0)
        } else if left >= 1 && cursor.keyword("OVERFLOW") {
            overflow = parse_overflow(&mut cursor)?;
            continue;
        } else {
            return Err(CommandError::SYNTAX);
        };

        let (signed, bits) = parse_field_type(cursor.next()?)?;
        let field = Field {
            signed,
            bits,
            offset: field_offset(ctx, cursor.next()?, bits)?,
        };
        let action = match action {
            Action::Get => Action::Get,
            Action::Set(_) => Action::Set(int(cursor.next()?)?),
            Action::Add(_) => Action::Add(int(cursor.next()?)?),
        };

        ops.push(Op {
            action,
            field,
            overflow,
        });
    }
    Ok(ops)
}

fn parse_overflow(cursor: &mut Cursor<'_>) -> Result<Overflow, CommandError> {
    let types = [
        ("WRAP", Overflow::Wrap),
        ("SAT", Overflow::Saturate),
        ("FAIL", Overflow::Fail),
    ];
    types
        .into_iter()
        .find_map(|(word, overflow)| cursor.keyword(word).then_some(overflow))
        .ok_or(CommandError::BITFIELD_OVERFLOW_TYPE)
}

/// Parses a type such as `i16` or `u8` into its signedness and width.
fn parse_field_type(arg: &[u8]) -> Result<(bool, u32), CommandError> {
    let (signed, bits) = match arg {
        [b'i', bits @ ..] => (true, bits),
        [b'u', bits @ ..] => (false, bits),
        _ => return Err(CommandError::BITFIELD_TYPE),
    };
    number::parse_i64(bits)
        .filter(|bits| (1..=if signed { 64 } else { 63 }).contains(bits))
        .map(|bits| (signed, bits as u32))
        .ok_or(CommandError::BITFIELD_TYPE)
}

fn read(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    ops: &[Op],
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let string = bytes_of(ctx.find(key))?;
    let bytes = string.as_deref().unwrap_or(b"");
    out.array(ops.len());
    for op in ops {
        let word = op.field.load(|at| bytes.get(at).copied());
        out.int(op.field.value(word) as i64);
    }
    Ok(())
}

/// Runs a BITFIELD that includes a SET or INCRBY. `end` is the string length in bytes that those
/// writes require.
fn write(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    ops: &[Op],
    end: usize,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let string = bytes_of(ctx.find_write(key))?;
    let old = string.as_deref().unwrap_or(b"");
    let grows = old.len() < end;

    let mut changed = false;
    // The changed bytes by offset, so that each operation sees the earlier writes.
    let mut written = BTreeMap::<usize, u8>::new();
    out.array(ops.len());
    for op in ops {
        let byte = |at: usize| written.get(&at).or_else(|| old.get(at)).copied();
        let word = op.field.load(byte);
        let old_value = op.field.value(word);
        let Some((reply, new_value)) = op.evaluate(old_value) else {
            out.null();
            continue;
        };

        out.int(reply as i64);
        if new_value != old_value {
            let (first, bytes, len) = op.field.store(word, new_value);
            written.extend((first..).zip(bytes).take(len));
        }
        changed |= op.writes() && (grows || new_value != old_value);
    }

    let mut ranges: Vec<(usize, Vec<u8>)> = Vec::new();
    for (at, byte) in written {
        match ranges.last_mut() {
            Some((first, bytes)) if at - (*first + bytes.len()) <= GAP_MAX => {
                let gap = *first + bytes.len()..at;
                bytes.extend(gap.map(|at| old.get(at).copied().unwrap_or(0)));
                bytes.push(byte);
            }
            _ => ranges.push((at, vec![byte])),
        }
    }
    for (first, bytes) in &ranges {
        ctx.set_range(key, *first, bytes)?;
    }

    // Extend the string to cover every written field, even if its value did not change.
    let string = bytes_of(ctx.peek_key(ctx.db, key))?;
    if string.map_or(0, |string| string.len()) < end {
        ctx.set_range(key, end - 1, &[0])?;
    }

    if changed {
        ctx.notify(notify::STRING, "setbit", key);
    }
    Ok(())
}

impl Op {
    fn writes(&self) -> bool {
        !matches!(self.action, Action::Get)
    }

    /// Returns the reply and the field's new value, or `None` on an overflow under OVERFLOW FAIL.
    fn evaluate(&self, old_value: i128) -> Option<(i128, i128)> {
        let wanted = match self.action {
            Action::Get => return Some((old_value, old_value)),
            // As in Redis, a negative value for an unsigned field is reinterpreted as a large
            // `u64`.
            Action::Set(value) if !self.field.signed => i128::from(value as u64),
            Action::Set(value) => i128::from(value),
            Action::Add(by) => old_value + i128::from(by),
        };

        let (min, max) = self.field.bounds();
        let new_value = match self.overflow {
            _ if (min..=max).contains(&wanted) => wanted,
            Overflow::Wrap => self.field.value_of_bits(wanted as u128),
            Overflow::Saturate => wanted.clamp(min, max),
            Overflow::Fail => return None,
        };

        Some(match self.action {
            Action::Set(_) => (old_value, new_value),
            _ => (new_value, new_value),
        })
    }
}

impl Field {
    /// Returns the index of the first byte that holds a part of the field.
    fn first(&self) -> usize {
        (self.offset >> 3) as usize
    }

    /// The index after the field's last byte.
    fn end(&self) -> usize {
        ((self.offset + u64::from(self.bits)).div_ceil(8)) as usize
    }

    /// The number of bits that follow the field in its last byte.
    fn shift(&self) -> u32 {
        (self.end() as u64 * 8 - self.offset) as u32 - self.bits
    }

    fn mask(&self) -> u128 {
        (1 << self.bits) - 1
    }

    fn bounds(&self) -> (i128, i128) {
        if self.signed {
            (-(1 << (self.bits - 1)), (1 << (self.bits - 1)) - 1)
        } else {
            (0, (1 << self.bits) - 1)
        }
    }

    /// Loads the bytes that contain the field as a big-endian word. Missing bytes are zero.
    fn load(&self, byte: impl Fn(usize) -> Option<u8>) -> u128 {
        (self.first()..self.end()).fold(0, |word, at| word << 8 | u128::from(byte(at).unwrap_or(0)))
    }

    /// Extracts the field's value from a word returned by `load`.
    fn value(&self, word: u128) -> i128 {
        self.value_of_bits(word >> self.shift())
    }

    /// Truncates `bits` to the field's width, and sign-extends it if the field is signed.
    fn value_of_bits(&self, bits: u128) -> i128 {
        let value = (bits & self.mask()) as i128;
        let negative = self.signed && value >> (self.bits - 1) != 0;
        if negative {
            value - (1 << self.bits)
        } else {
            value
        }
    }

    /// Replaces the field in `word`. Returns the byte offset, the new bytes and their count.
    fn store(&self, word: u128, value: i128) -> (usize, [u8; 9], usize) {
        let bits = (value as u128 & self.mask()) << self.shift();
        let word = word & !(self.mask() << self.shift()) | bits;
        let len = self.end() - self.first();
        let mut bytes = [0; 9];
        bytes[..len].copy_from_slice(&word.to_be_bytes()[16 - len..]);
        (self.first(), bytes, len)
    }
}
