//! The on-disk format of a record, and how a torn write is distinguished from corruption.
//!
//! A disk writes a sector of [`SECTOR`] bytes atomically, and a new segment contains only zeros.
//! After a power failure, each sector of the last write is therefore either complete or still
//! zeros. A write repeats the earlier records of its first page unchanged, so they survive either
//! way. The following rules let recovery tell whether the end of the log is torn or corrupt:
//!
//! - A record header never crosses a sector boundary, so it is either complete or zeros. Anything
//!   else is corruption.
//! - A stored record has a nonzero byte in every sector that it touches. If necessary, its body is
//!   XORed with a mask to ensure this. A sector in which a record is all zeros was therefore never
//!   written.
//! - A header records the offset at which its batch started. Batches are synced one at a time, so
//!   everything before that offset was once on disk, and a hole there is corruption rather than a
//!   torn write.
//! - Header checksums are salted with the segment's random number and the header's offset, so
//!   client data, even a copy of a log, is never mistaken for a header.

use pontoon_disk_key::record::Sealer;

use crate::limits;

/// The number of bytes that a disk is assumed to write atomically. The assumption also holds for
/// disks with 4 KiB sectors.
pub(crate) const SECTOR: u32 = 512;
/// The size of a record header, in bytes.
pub const HEAD: u32 = 40;
/// The alignment of records, in bytes. Bodies are padded to it with zeros.
pub const ALIGN: u32 = 8;

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A log entry. The header holds the entry's term and index, and `Head::sub` holds its kind.
    Entry = 1,
    /// Saves the Raft vote, which is the record's body.
    Vote = 2,
    /// Saves the committed log id, which is in the header. `Head::sub` is 0 if there is none.
    Committed = 3,
    /// Removes the entries from `index` on.
    Truncate = 4,
    /// Removes the entries up to and including the id in the header.
    Purge = 5,
    /// The first record of each segment. It holds the vote and the committed, purged and last log
    /// ids as of the start of the segment.
    State = 6,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Kind> {
        Some(match byte {
            1 => Kind::Entry,
            2 => Kind::Vote,
            3 => Kind::Committed,
            4 => Kind::Truncate,
            5 => Kind::Purge,
            6 => Kind::State,
            _ => return None,
        })
    }
}

/// A record header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The type of the record.
    pub kind: Kind,
    /// A subtype, whose meaning depends on `kind`.
    pub sub: u8,
    /// The length of the body without padding, in bytes.
    pub len: u32,
    /// CRC-32 of the padded body as stored.
    pub crc: u32,
    /// The term of the record's log id, or 0 if it has none.
    pub term: u64,
    /// The index of the record's log id, or 0 if it has none.
    pub index: u64,
    /// The offset in the segment at which this record's batch starts.
    pub batch: u32,
    /// The seed of the XOR mask that keeps the stored body from having an all-zero sector. 0 means
    /// that the body is not masked.
    pub mask: u32,
}

/// The result of decoding a record header.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// All zeros: no header was written, or it did not reach the disk.
    Nothing,
    /// A valid header.
    Head(Head),
    /// A corrupt header.
    Damage,
}

/// The first offset from `pos` on at which a header does not cross a sector boundary.
pub fn header_offset(pos: u32) -> u32 {
    let left = SECTOR - pos % SECTOR;
    if left < HEAD { pos + left } else { pos }
}

/// The size on disk of a record whose body has `len` bytes.
pub(crate) fn stored_len(len: u32) -> u32 {
    HEAD + len.next_multiple_of(ALIGN)
}

fn head_crc(salt: u64, at: u32, bytes: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&salt.to_le_bytes());
    crc.update(&at.to_le_bytes());
    crc.update(&bytes[4..HEAD as usize]);
    crc.finalize()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Decodes the header at the start of `bytes`, which were read from offset `at` of a segment.
pub fn decode_head(bytes: &[u8], salt: u64, at: u32) -> Found {
    let bytes = &bytes[..HEAD as usize];
    if is_zero(bytes) {
        return Found::Nothing;
    }
    let Some(kind) = Kind::from_byte(bytes[12]) else {
        return Found::Damage;
    };
    if u32_at(bytes, 0) != head_crc(salt, at, bytes) {
        return Found::Damage;
    }

    Found::Head(Head {
        kind,
        sub: bytes[13],
        len: u32_at(bytes, 4),
        crc: u32_at(bytes, 8),
        term: u64_at(bytes, 16),
        index: u64_at(bytes, 24),
        batch: u32_at(bytes, 32),
        mask: u32_at(bytes, 36),
    })
}

/// Appends a record to `buf`, whose next byte goes to offset `at` of the segment. `head.len`,
/// `crc` and `mask` are set here. A `sealer` first encrypts and lengthens the body.
pub(crate) fn encode_with(
    buf: &mut Vec<u8>,
    salt: u64,
    at: u32,
    mut head: Head,
    body: &[u8],
    sealer: Option<&mut Sealer>,
) {
    debug_assert_eq!(header_offset(at), at);
    let start = buf.len();
    let body_start = start + HEAD as usize;
    buf.resize(body_start, 0);
    buf.extend_from_slice(body);
    if let Some(sealer) = sealer {
        sealer.seal(&sealing_context(&head), buf, body_start);
    }
    head.len = (buf.len() - body_start) as u32;
    buf.resize(start + stored_len(head.len) as usize, 0);

    let stored = &mut buf[body_start..];
    head.mask = pick_mask(at, stored);
    apply_mask(stored, head.mask);
    head.crc = crc32fast::hash(stored);

    let bytes = &mut buf[start..body_start];
    bytes[4..8].copy_from_slice(&head.len.to_le_bytes());
    bytes[8..12].copy_from_slice(&head.crc.to_le_bytes());
    bytes[12] = head.kind as u8;
    bytes[13] = head.sub;
    bytes[16..24].copy_from_slice(&head.term.to_le_bytes());
    bytes[24..32].copy_from_slice(&head.index.to_le_bytes());
    bytes[32..36].copy_from_slice(&head.batch.to_le_bytes());
    bytes[36..40].copy_from_slice(&head.mask.to_le_bytes());
    let crc = head_crc(salt, at, bytes);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
}

/// The fields of a header that are authenticated with an encrypted body.
pub(crate) fn sealing_context(head: &Head) -> [u8; 17] {
    let mut context = [head.sub; 17];
    context[..8].copy_from_slice(&head.term.to_le_bytes());
    context[8..16].copy_from_slice(&head.index.to_le_bytes());
    context
}

/// Splits the body of the record at offset `at` by sector, omitting the part in the header's
/// sector.
fn sectors(at: u32, stored: &[u8]) -> impl Iterator<Item = &[u8]> {
    let in_header_sector = (SECTOR - (at + HEAD) % SECTOR) % SECTOR;
    // If the header ends at a sector boundary, no part of the body is omitted.
    let rest = stored.get(in_header_sector as usize..).unwrap_or_default();
    rest.chunks(SECTOR as usize)
}

/// Whether the record at offset `at` was only partly written: its body is all zeros in some sector.
pub fn is_torn(at: u32, stored: &[u8]) -> bool {
    sectors(at, stored).any(is_zero)
}

/// Whether all bytes are zero.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    // Check the first byte on its own, because it is nonzero in most buffers. The full scan
    // compiles to SIMD instructions.
    bytes.first().is_none_or(|b| *b == 0)
        && bytes
            .chunks(64)
            .all(|c| c.iter().fold(0, |or, b| or | b) == 0)
}

/// Expands a mask number to eight bytes with SplitMix64. Different numbers give different words.
fn mask_word(mask: u32) -> [u8; 8] {
    let mut z = u64::from(mask).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    (z ^ (z >> 31)).to_le_bytes()
}

/// Returns the first XOR mask with which no sector of the stored body is all zeros. Such a mask
/// always exists, because each sector rules out at most one and there are more masks than sectors.
fn pick_mask(at: u32, body: &[u8]) -> u32 {
    let fits = |mask: u32| {
        let word = mask_word(mask);
        sectors(at, body).all(|part| part.as_chunks().0.iter().any(|w| *w != word))
    };
    (0..=u32::MAX)
        .find(|m| fits(*m))
        .expect("more masks than sectors")
}

/// XORs a padded record body in place with the mask numbered `mask`. Applying the same mask again
/// restores the body.
pub fn apply_mask(stored: &mut [u8], mask: u32) {
    if mask == 0 {
        return;
    }
    let word = u64::from_le_bytes(mask_word(mask));
    for chunk in stored.as_chunks_mut().0 {
        *chunk = (u64::from_le_bytes(*chunk) ^ word).to_le_bytes();
    }
}

/// Whether the padded body matches the checksum in its header.
pub fn has_valid_checksum(head: &Head, stored: &[u8]) -> bool {
    crc32fast::hash(stored) == head.crc
}

/// Returns the maximum length of a record body in a segment of `segment_len` bytes, leaving room
/// for the segment header, the initial state record and the overhead of encryption.
pub(crate) fn body_max(segment_len: u32) -> u32 {
    let state = stored_len(super::state::State::LEN_MAX as u32);
    let rest = segment_len.saturating_sub(super::segment::FIRST_RECORD + state + 2 * SECTOR);
    rest.saturating_sub(HEAD).min(limits::BATCH_LEN_MAX as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_HEADER: Head = Head {
        kind: Kind::Entry,
        sub: 1,
        len: 0,
        crc: 0,
        term: 7,
        index: 9,
        batch: 4096,
        mask: 0,
    };

    fn encode_record(at: u32, body: &[u8]) -> (Head, Vec<u8>) {
        let mut buf = Vec::new();
        encode_with(&mut buf, 42, at, SAMPLE_HEADER, body, None);
        assert_eq!(buf.len() as u32, stored_len(body.len() as u32));
        let Found::Head(header) = decode_head(&buf, 42, at) else {
            panic!("no head")
        };
        (header, buf)
    }

    #[test]
    fn masked_and_unmasked_records_round_trip() {
        for (len, fill) in [(0, 0), (1, 0), (511, 1), (2000, 0), (2000, 5), (100_000, 0)] {
            for at in [4096, 4096 + 472, 4096 + 8] {
                let body = vec![fill; len];
                let (header, mut buf) = encode_record(at, &body);
                let stored = &mut buf[HEAD as usize..];
                assert!(has_valid_checksum(&header, stored));
                assert!(!is_torn(at, stored), "len {len} fill {fill} at {at}");
                apply_mask(stored, header.mask);
                assert_eq!(&stored[..len], &body[..]);
                assert_eq!(
                    (header.term, header.index, header.len as usize),
                    (7, 9, len)
                );
            }
        }
    }

    #[test]
    fn a_mask_is_found_for_a_body_made_of_masks() {
        let body: Vec<u8> = (0..64u32).flat_map(|m| mask_word(m).repeat(64)).collect();
        let (header, buf) = encode_record(4096 + 472, &body);
        assert!(
            header.mask >= 64,
            "mask {} leaves a sector of zeros",
            header.mask
        );
        assert!(!is_torn(4096 + 472, &buf[HEAD as usize..]));
    }

    #[test]
    fn a_missing_sector_is_torn_and_a_wrong_byte_is_not() {
        let at = 4096 + 200;
        let (header, buf) = encode_record(at, &[9; 1500]);
        let stored = &buf[HEAD as usize..];

        for lost in 0..3 {
            let mut torn = stored.to_vec();
            let from = (512 - 240) + lost * 512;
            let to = (from + 512).min(torn.len());
            torn[from..to].fill(0);
            assert!(is_torn(at, &torn) && !has_valid_checksum(&header, &torn));
        }

        let mut wrong = stored.to_vec();
        wrong[700] ^= 1;
        assert!(!is_torn(at, &wrong) && !has_valid_checksum(&header, &wrong));
    }

    #[test]
    fn a_header_is_valid_only_at_its_offset_and_salt() {
        let (_, buf) = encode_record(4096, b"body");
        assert_eq!(decode_head(&buf, 42, 4104), Found::Damage);
        assert_eq!(decode_head(&buf, 43, 4096), Found::Damage);
        assert_eq!(decode_head(&[0; 40], 42, 4096), Found::Nothing);
        for bit in 0..HEAD as usize * 8 {
            let mut flipped = buf.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_head(&flipped, 42, 4096), Found::Damage, "bit {bit}");
        }
    }

    #[test]
    fn headers_do_not_cross_sectors() {
        assert_eq!(header_offset(4096 + 472), 4096 + 472);
        assert_eq!(header_offset(4096 + 480), 4096 + 512);
        assert_eq!(header_offset(4096), 4096);
    }
}
