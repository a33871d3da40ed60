//! Hash slots of keys, as cluster clients compute them (Redis cluster specification, "Key
//! distribution model").

use std::ops::RangeInclusive;
use std::sync::OnceLock;

/// The number of slots.
pub const COUNT: u16 = 16384;
/// The maximum number of shards among which the slots are divided.
pub const SHARDS_MAX: u16 = 16;

/// Returns a key's hash slot: the CRC16 (XMODEM) of its hash tag, or of the whole key if it has no
/// tag, modulo the number of slots.
pub fn of(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) % COUNT
}

/// The bytes between the first `{` and the next `}`, or the whole key if there are none.
pub fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|&b| b == b'{') else {
        return key;
    };
    match key[open + 1..].iter().position(|&b| b == b'}') {
        Some(len) if len > 0 => &key[open + 1..open + 1 + len],
        _ => key,
    }
}

/// The shard of each slot in a service with `count` shards, from 1 to [`SHARDS_MAX`].
///
/// Each further shard takes the highest slots of all earlier ones. A change of the count therefore
/// moves slots only to the added shards, or only from the removed ones.
pub fn layout(count: u16) -> &'static [u8] {
    static LAYOUTS: [OnceLock<Vec<u8>>; SHARDS_MAX as usize] =
        [const { OnceLock::new() }; SHARDS_MAX as usize];

    LAYOUTS[usize::from(count - 1)].get_or_init(|| {
        if count == 1 {
            return vec![0; COUNT.into()];
        }

        let share = |number: u16| COUNT / count + u16::from(number < COUNT % count);
        let mut room: Vec<u16> = (0..count).map(share).collect();
        let mut keep_or_give = |owner: &u8| match &mut room[usize::from(*owner)] {
            0 => count as u8 - 1,
            left => {
                *left -= 1;
                *owner
            }
        };
        layout(count - 1).iter().map(&mut keep_or_give).collect()
    })
}

/// The shard that has `slot` in the [`layout`] for `count` shards.
pub fn shard_of(slot: u16, count: u16) -> u16 {
    layout(count)[usize::from(slot)].into()
}

/// The number of slots whose `owners` differ from the [`layout`] for `count` shards.
pub fn misplaced(owners: &[u8], count: u16) -> u16 {
    let pairs = owners.iter().zip(layout(count));
    pairs.filter(|(owner, wanted)| owner != wanted).count() as u16
}

/// Splits the `owners` of all slots into ranges with one owner each.
pub fn runs(owners: &[u8]) -> impl Iterator<Item = (RangeInclusive<u16>, u16)> {
    let mut next = 0;
    owners.chunk_by(u8::eq).map(move |run| {
        let first = next;
        next += run.len() as u16;
        (first..=next - 1, run[0].into())
    })
}

/// The ranges of slots that `owners` gives to shard `number`.
pub fn ranges_of(owners: &[u8], number: u16) -> Vec<RangeInclusive<u16>> {
    let own = runs(owners).filter(|(_, owner)| *owner == number);
    own.map(|(range, _)| range).collect()
}

/// The number of bytes that one step of the checksum takes. Their lookups do not depend on each
/// other, so the CPU overlaps them.
const CRC_STEP: usize = 4;

/// Table `n` has the checksum of each byte followed by `n` zero bytes.
static CRC_TABLES: [[u16; 256]; CRC_STEP] = {
    let mut tables = [[0; 256]; CRC_STEP];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 * CRC_STEP {
            crc = (crc << 1) ^ if crc & 0x8000 != 0 { 0x1021 } else { 0 };
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
};

fn crc16(mut bytes: &[u8]) -> u16 {
    let of = |byte: u8, zeros: usize| CRC_TABLES[zeros][usize::from(byte)];

    let mut crc = 0_u16;
    while let Some((&[a, b, c, d], rest)) = bytes.split_first_chunk::<CRC_STEP>() {
        let [high, low] = crc.to_be_bytes();
        crc = of(a ^ high, 3) ^ of(b ^ low, 2) ^ of(c, 1) ^ of(d, 0);
        bytes = rest;
    }
    for byte in bytes {
        crc = (crc << 8) ^ of((crc >> 8) as u8 ^ byte, 0);
    }
    crc
}

#[cfg(test)]
mod tests {
    use super::{COUNT, SHARDS_MAX, layout, ranges_of};

    #[test]
    fn a_further_shard_takes_an_even_share_and_nothing_else_moves() {
        for count in 2..=SHARDS_MAX {
            for number in 0..count {
                let slots = ranges_of(layout(count), number)
                    .into_iter()
                    .flatten()
                    .count();
                assert!(
                    slots.abs_diff((COUNT / count).into()) <= 1,
                    "{number} of {count}"
                );
            }

            let mut changes = layout(count - 1).iter().zip(layout(count));
            assert!(changes.all(|(old, new)| old == new || u16::from(*new) == count - 1));
        }
        // Stored data depends on this division.
        assert_eq!(ranges_of(layout(3), 2), [5462..=8191, 13653..=16383]);
    }

    #[test]
    fn known_slots() {
        assert_eq!(super::crc16(b"123456789"), 0x31c3);
        assert_eq!(super::of(b"foo"), 12182);
        assert_eq!(
            super::of(b"{user1000}.following"),
            super::of(b"{user1000}.followers")
        );
        assert_eq!(
            super::of(b"foo{}{bar}"),
            super::crc16(b"foo{}{bar}") % 16384
        );
    }
}
