//! The dense encoding: six bits per register, starting at the low bits of the first byte.
//!
//! Invariant: a `registers` slice holds exactly all registers, with no padding after the last one.

/// The largest value of a register.
pub(crate) const VALUE_MAX: u8 = 63;

/// Returns the value of the register at `index`.
pub(super) fn get(registers: &[u8], index: usize) -> u8 {
    let (byte, shift) = locate(index);
    let low = u16::from(registers[byte]);
    let high = u16::from(registers.get(byte + 1).copied().unwrap_or(0));
    ((low | high << 8) >> shift) as u8 & VALUE_MAX
}

/// Sets a register to a value of at most [`VALUE_MAX`].
pub(super) fn set(registers: &mut [u8], index: usize, value: u8) {
    let (byte, shift) = locate(index);
    let mask = u16::from(VALUE_MAX) << shift;
    let bits = u16::from(value & VALUE_MAX) << shift;
    registers[byte] = registers[byte] & !(mask as u8) | bits as u8;
    if mask > 0xff {
        let next = &mut registers[byte + 1];
        *next = *next & !((mask >> 8) as u8) | (bits >> 8) as u8;
    }
}

/// Expands the eight registers in six bytes to one byte each.
#[inline]
pub(super) fn unpack(group: &[u8; 6]) -> [u8; 8] {
    let mut bytes = [0; 8];
    bytes[..6].copy_from_slice(group);

    // Spread the 48 bits in three steps: into two 24-bit groups, then four 12-bit groups, then
    // eight 6-bit registers.
    let word = u64::from_le_bytes(bytes);
    let word = word << 8 & 0x00ff_ffff_0000_0000 | word & 0x00ff_ffff;
    let word = word << 4 & 0x0fff_0000_0fff_0000 | word & 0x0000_0fff_0000_0fff;
    let word = word << 2 & 0x3f00_3f00_3f00_3f00 | word & 0x003f_003f_003f_003f;
    word.to_le_bytes()
}

/// The byte index and bit offset at which a register starts.
fn locate(index: usize) -> (usize, usize) {
    (index * 6 / 8, index * 6 % 8)
}
