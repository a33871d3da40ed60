//! The bitmap commands, which treat a string as bits. Bit 0 is the most significant bit of the
//! first byte.
//!
//! Invariant: setting a bit or field logs only the bytes that contain it, not the whole bitmap.

mod bit;
mod combine;
mod count;
mod field;

use super::Handler;

/// The name and handler of each command in this family.
pub const COMMANDS: &[(&str, Handler)] = &[
    ("bitcount", count::bitcount),
    ("bitfield", field::bitfield),
    ("bitfield_ro", field::bitfield_ro),
    ("bitop", combine::bitop),
    ("bitpos", count::bitpos),
    ("getbit", bit::getbit),
    ("setbit", bit::setbit),
];
