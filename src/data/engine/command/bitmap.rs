//! The bitmap commands, which treat a string as bits. Bit 0 is the most significant bit of the
//! first byte.
//!
//! Invariant: setting a bit or field logs only the bytes that contain it, not the whole bitmap.

mod bit;
mod combine;
mod count;
mod field;

use super::table::Command;

pub(crate) const COMMANDS: &[Command] = &[
    count::BITCOUNT,
    field::BITFIELD,
    field::BITFIELD_RO,
    combine::BITOP,
    count::BITPOS,
    bit::GETBIT,
    bit::SETBIT,
];
