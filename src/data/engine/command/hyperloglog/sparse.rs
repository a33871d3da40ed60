//! The sparse encoding, which stores each run of equal registers as a one- or two-byte opcode.
//!
//! - `00nnnnnn` and `01nnnnnn nnnnnnnn`: n+1 zeros.
//! - `1vvvvvnn`: n+1 registers of value v+1.
//!
//! Invariant: opcodes are updated exactly as in Redis, so the same elements give the same bytes.

use std::ops::Range;

use super::sketch::{Corrupt, HEADER_LEN};

/// The largest value that an opcode can encode.
pub(crate) const VALUE_MAX: u8 = 32;
const VALUE_RUN_MAX: usize = 4;
const ZERO_RUN_MAX: usize = 64;
/// The number of opcodes that are checked for merging after a change.
const MERGE_OPS: usize = 5;

/// A decoded opcode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Op {
    /// The opcode's byte offset.
    pub at: usize,
    /// The opcode's length in bytes.
    pub width: usize,
    /// The value of each register in the run.
    pub value: u8,
    /// The number of registers in the run.
    pub len: usize,
}

/// Decodes the opcodes in order, omitting a truncated last one.
pub(super) fn ops(opcodes: &[u8]) -> impl Iterator<Item = Op> + '_ {
    let mut at = 0;
    std::iter::from_fn(move || {
        let op = decode(opcodes, at)?;
        at += op.width;
        Some(op)
    })
}

fn decode(opcodes: &[u8], at: usize) -> Option<Op> {
    let byte = *opcodes.get(at)?;
    let low = usize::from(byte & 0x3f);
    let (width, value, len) = match byte >> 6 {
        0 => (1, 0, low + 1),
        1 => (2, 0, (low << 8 | usize::from(*opcodes.get(at + 1)?)) + 1),
        _ => (1, (byte >> 2 & 0x1f) + 1, usize::from(byte & 3) + 1),
    };
    Some(Op {
        at,
        width,
        value,
        len,
    })
}

/// Appends an opcode for `len` zeros, unless `len` is 0.
fn push_zeros(opcodes: &mut Vec<u8>, len: usize) {
    let Some(rest) = len.checked_sub(1) else {
        return;
    };
    if len > ZERO_RUN_MAX {
        opcodes.push(0x40 | (rest >> 8) as u8);
    }
    opcodes.push(rest as u8);
}

/// Appends an opcode for `len` registers of `value`, unless `len` is 0.
fn push_value(opcodes: &mut Vec<u8>, value: u8, len: usize) {
    if len > 0 {
        opcodes.push(value_op(value, len));
    }
}

fn value_op(value: u8, len: usize) -> u8 {
    0x80 | (value - 1) << 2 | (len - 1) as u8
}

/// Encodes `len` zero registers, at most 16,384.
pub(super) fn zeros(len: usize) -> Vec<u8> {
    let mut opcodes = Vec::new();
    push_zeros(&mut opcodes, len);
    opcodes
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RaiseOutcome {
    /// The register already had at least that value.
    Unchanged,
    Updated,
    /// Nothing was changed, because the value or the result is too large for the sparse encoding.
    NeedsDense,
}

/// The offset of an opcode in a HyperLogLog, and the first register that it covers.
#[derive(Clone, Copy)]
pub(super) struct Place {
    at: usize,
    register: usize,
}

impl Default for Place {
    fn default() -> Self {
        Place {
            at: HEADER_LEN,
            register: 0,
        }
    }
}

/// Raises a register of a HyperLogLog to `value` if it is lower. The HyperLogLog may grow to
/// `len_max` bytes. `from` must be the default, or what a call for a lower register has left in it.
pub(super) fn raise(
    opcodes: &mut Vec<u8>,
    from: &mut Place,
    register: usize,
    value: u8,
    len_max: usize,
) -> Result<RaiseOutcome, Corrupt> {
    if value > VALUE_MAX {
        return Ok(RaiseOutcome::NeedsDense);
    }
    let (op, first) = find(opcodes, from, register).ok_or(Corrupt)?;
    if op.value >= value {
        return Ok(RaiseOutcome::Unchanged);
    }

    let mut replacement = Vec::with_capacity(5);
    let left = register - first;
    let right = first + op.len - 1 - register;
    if op.value == 0 {
        push_zeros(&mut replacement, left);
        push_value(&mut replacement, value, 1);
        push_zeros(&mut replacement, right);
    } else {
        push_value(&mut replacement, op.value, left);
        push_value(&mut replacement, value, 1);
        push_value(&mut replacement, op.value, right);
    }

    let grows = replacement.len() > op.width;
    if grows && opcodes.len() + replacement.len() - op.width > len_max {
        return Ok(RaiseOutcome::NeedsDense);
    }

    opcodes.splice(bytes_of(op), replacement);
    merge(opcodes, from.at);
    Ok(RaiseOutcome::Updated)
}

fn bytes_of(op: Op) -> Range<usize> {
    op.at..op.at + op.width
}

/// Finds the opcode that covers a register, and returns it with its first register. Moves `from` to
/// the opcode before it, if there is one.
///
/// A merge can extend the opcode at `from` over the next register to find. The search then lacks
/// the opcode before it, so it starts again at the beginning.
fn find(opcodes: &[u8], from: &mut Place, register: usize) -> Option<(Op, usize)> {
    if register < from.register + decode(opcodes, from.at)?.len {
        *from = Place::default();
    }

    let mut place = *from;
    loop {
        let op = decode(opcodes, place.at)?;
        if register < place.register + op.len {
            return Some((op, place.register));
        }
        *from = place;
        place.at += op.width;
        place.register += op.len;
    }
}

/// Merges adjacent runs of the same value, starting at offset `at`.
fn merge(opcodes: &mut Vec<u8>, mut at: usize) {
    for _ in 0..MERGE_OPS {
        let Some(op) = decode(opcodes, at) else {
            return;
        };
        let next = decode(opcodes, at + op.width);
        match next {
            Some(next)
                if op.value > 0 && next.value == op.value && op.len + next.len <= VALUE_RUN_MAX =>
            {
                opcodes[at] = value_op(op.value, op.len + next.len);
                opcodes.remove(next.at);
            }
            _ => at += op.width,
        }
    }
}
