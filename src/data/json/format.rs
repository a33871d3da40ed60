//! The stored format of a document. It is on disk and in backups, so version 1 never changes.
//!
//! Numbers are little-endian, and offsets count from the start of the document. The header is the
//! value type (u8), the version (u8), the number of garbage bytes (u32) and the offset of the
//! root's cell (u32). The rest is a heap of pages, long strings, that cell and garbage.
//!
//! A **cell** holds one value, and starts with a tag:
//!
//! | Tag      | Value                 | Followed by                                    |
//! | -------- | --------------------- | ---------------------------------------------- |
//! | 00 to 7f | string of that length | UTF-8 without escapes                          |
//! | 80 to bf | integer from 0 to 63  |                                                |
//! | c0 to c7 | integer               | 1 to 8 bytes in two's complement               |
//! | c8       | integer above `i64`   | u64                                            |
//! | c9, ca   | float                 | f32, f64                                       |
//! | cb to cd | float                 | i32, to be divided by 1e2, 1e6 or 1e9          |
//! | d0 to d2 | null, false, true     |                                                |
//! | d3       | long string           | offset, length and capacity (u32 each)         |
//! | d4, d5   | inline array, object  | length of the entries in bytes (u8), entries   |
//! | d6, d7   | paged array, object   | offset of the top page (u32)                   |
//!
//! An array's **entry** is a cell. An object's entry is a string cell with the name, then a cell.
//!
//! A **page** is its height (u8), capacity (u16) and used length (u16), then `capacity` bytes. The
//! pages of a container form a B-tree in order of position. A page of height 0 holds entries. A
//! higher page holds **branches**: the offset of a page (u32), the number of entries under it (u32)
//! and, in an object, the union of the [`name_bits`] of those entries (u128). That Bloom filter
//! lets a lookup skip most pages, although members stay in the order of their insertion.
//!
//! Invariants: no page is empty, a page or long string has one owner, names are unique within an
//! object, and floats are finite. Only this crate writes documents, so readers trust them.

use std::ops::Range;

pub(crate) const VERSION: u8 = 1;
pub(crate) const GARBAGE_OFFSET: usize = 2;
pub(crate) const ROOT_OFFSET: usize = 6;
pub(crate) const HEADER_LEN: usize = 10;
pub(crate) const PAGE_HEADER_LEN: usize = 5;
pub(crate) const DECIMAL_SCALES: [f64; 3] = [1e2, 1e6, 1e9];

pub(crate) mod tag {
    pub(crate) const SHORT_STRING_LAST: u8 = 0x7f;
    pub(crate) const SMALL_INT: u8 = 0x80;
    pub(crate) const SMALL_INT_LAST: u8 = 0xbf;
    pub(crate) const INT: u8 = 0xc0;
    pub(crate) const INT_LAST: u8 = 0xc7;
    pub(crate) const UNSIGNED: u8 = 0xc8;
    pub(crate) const F32: u8 = 0xc9;
    pub(crate) const F64: u8 = 0xca;
    pub(crate) const DECIMAL: u8 = 0xcb;
    pub(crate) const DECIMAL_LAST: u8 = 0xcd;
    pub(crate) const NULL: u8 = 0xd0;
    pub(crate) const FALSE: u8 = 0xd1;
    pub(crate) const TRUE: u8 = 0xd2;
    pub(crate) const LONG_STRING: u8 = 0xd3;
    pub(crate) const INLINE_ARRAY: u8 = 0xd4;
    pub(crate) const INLINE_OBJECT: u8 = 0xd5;
    pub(crate) const PAGED_ARRAY: u8 = 0xd6;
    pub(crate) const PAGED_OBJECT: u8 = 0xd7;
}

/// The kind of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Array,
    Object,
}

impl Kind {
    pub(crate) fn branch_len(self) -> usize {
        match self {
            Kind::Array => 8,
            Kind::Object => 24,
        }
    }

    /// Returns the offset of the value in the entry that starts at `entry`.
    #[inline]
    pub(crate) fn value_offset(self, bytes: &[u8], entry: usize) -> usize {
        match self {
            Kind::Array => entry,
            Kind::Object => cell_end(bytes, entry),
        }
    }

    #[inline]
    pub(crate) fn entry_end(self, bytes: &[u8], entry: usize) -> usize {
        cell_end(bytes, self.value_offset(bytes, entry))
    }
}

#[inline]
pub(crate) fn read_bytes<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..]
        .first_chunk()
        .expect("the field is within the document")
}

#[inline]
pub(crate) fn read_u32(bytes: &[u8], offset: usize) -> usize {
    u32::from_le_bytes(read_bytes(bytes, offset)) as usize
}

/// Encodes an offset, a length or a count, all of which the size limits keep within 32 bits.
pub(crate) fn u32_bytes(value: usize) -> [u8; 4] {
    (value as u32).to_le_bytes()
}

/// Returns the offset after the cell that starts at `offset`.
#[inline]
pub(crate) fn cell_end(bytes: &[u8], offset: usize) -> usize {
    let payload_len = match bytes[offset] {
        len @ 0..=tag::SHORT_STRING_LAST => len as usize,
        first @ tag::INT..=tag::INT_LAST => (first - tag::INT) as usize + 1,
        tag::UNSIGNED | tag::F64 => 8,
        tag::F32 | tag::DECIMAL..=tag::DECIMAL_LAST | tag::PAGED_ARRAY | tag::PAGED_OBJECT => 4,
        tag::LONG_STRING => 12,
        tag::INLINE_ARRAY | tag::INLINE_OBJECT => 1 + bytes[offset + 1] as usize,
        _ => 0,
    };
    offset + 1 + payload_len
}

pub(crate) fn put_int(out: &mut Vec<u8>, value: i64) {
    if (0..=i64::from(tag::SMALL_INT_LAST - tag::SMALL_INT)).contains(&value) {
        out.push(tag::SMALL_INT + value as u8);
        return;
    }

    let bits_with_sign = 65 - value.leading_zeros().max(value.leading_ones());
    let len = bits_with_sign.div_ceil(8) as usize;
    put_cell(out, tag::INT + len as u8 - 1, &value.to_le_bytes()[..len]);
}

/// Writes a float in the shortest form that reads back with the same bits.
pub(crate) fn put_float(out: &mut Vec<u8>, value: f64) {
    debug_assert!(value.is_finite());
    if f64::from(value as f32) == value {
        return put_cell(out, tag::F32, &(value as f32).to_le_bytes());
    }

    for (tag, scale) in (tag::DECIMAL..).zip(DECIMAL_SCALES) {
        let scaled = (value * scale + 0.5f64.copysign(value)) as i32;
        if f64::from(scaled) / scale == value {
            return put_cell(out, tag, &scaled.to_le_bytes());
        }
    }
    put_cell(out, tag::F64, &value.to_le_bytes());
}

#[inline]
pub(crate) fn put_cell(out: &mut Vec<u8>, tag: u8, payload: &[u8]) {
    out.push(tag);
    out.extend_from_slice(payload);
}

/// Hashes a name with FNV-1a, then mixes the result so that similar names differ in every bit.
pub(crate) fn name_hash(name: &[u8]) -> u32 {
    let hash = name.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    ((hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32
}

/// The bits that a name sets in a branch's filter: one for each byte of its hash.
pub(crate) fn name_bits(name: &[u8]) -> u128 {
    let bytes = name_hash(name).to_le_bytes();
    bytes.iter().fold(0, |bits, byte| bits | 1 << (byte % 128))
}

/// The place of a string that is too long for its cell.
#[derive(Clone, Copy)]
pub(crate) struct LongString {
    pub(crate) offset: usize,
    pub(crate) len: usize,
    pub(crate) capacity: usize,
}

impl LongString {
    #[inline]
    pub(crate) fn read(bytes: &[u8], cell: usize) -> Option<LongString> {
        (bytes[cell] == tag::LONG_STRING).then(|| LongString {
            offset: read_u32(bytes, cell + 1),
            len: read_u32(bytes, cell + 5),
            capacity: read_u32(bytes, cell + 9),
        })
    }

    pub(crate) fn put(self, out: &mut Vec<u8>) {
        let fields = [self.offset, self.len, self.capacity].map(u32_bytes);
        put_cell(out, tag::LONG_STRING, fields.as_flattened());
    }
}

/// The header of a page. The entries of an inline container read as a page without capacity.
#[derive(Clone, Copy, Default)]
pub(crate) struct Page {
    pub(crate) height: u8,
    pub(crate) capacity: usize,
    /// The offset of the contents, which follow the header.
    pub(crate) start: usize,
    pub(crate) len: usize,
}

impl Page {
    #[inline]
    pub(crate) fn read(document: &[u8], offset: usize) -> Page {
        Page {
            height: document[offset],
            capacity: u16::from_le_bytes(read_bytes(document, offset + 1)).into(),
            start: offset + PAGE_HEADER_LEN,
            len: u16::from_le_bytes(read_bytes(document, offset + 3)).into(),
        }
    }

    pub(crate) fn header(height: u8, capacity: usize, len: usize) -> [u8; PAGE_HEADER_LEN] {
        let capacity = (capacity as u16).to_le_bytes();
        let len = (len as u16).to_le_bytes();
        [height, capacity[0], capacity[1], len[0], len[1]]
    }

    pub(crate) fn is_inline(self) -> bool {
        self.capacity == 0
    }

    /// The number of bytes that the page takes in the heap.
    pub(crate) fn footprint(self) -> usize {
        if self.is_inline() {
            0
        } else {
            PAGE_HEADER_LEN + self.capacity
        }
    }

    #[inline]
    pub(crate) fn range(self) -> Range<usize> {
        self.start..self.start + self.len
    }

    #[inline]
    pub(crate) fn branches(self, document: &[u8], kind: Kind) -> impl Iterator<Item = Branch<'_>> {
        document[self.range()]
            .chunks_exact(kind.branch_len())
            .map(Branch)
    }
}

/// Returns the offsets of the entries in a range of `bytes`.
#[inline]
pub(crate) fn entry_offsets(
    bytes: &[u8],
    kind: Kind,
    mut range: Range<usize>,
) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let entry = range.next()?;
        range.start = kind.entry_end(bytes, entry);
        Some(entry)
    })
}

/// The bytes of a branch.
#[derive(Clone, Copy)]
pub(crate) struct Branch<'a>(pub(crate) &'a [u8]);

impl Branch<'_> {
    #[inline]
    pub(crate) fn page(self, document: &[u8]) -> Page {
        Page::read(document, read_u32(self.0, 0))
    }

    #[inline]
    pub(crate) fn count(self) -> usize {
        read_u32(self.0, 4)
    }

    /// The filter, which only an object's branch has.
    #[inline]
    pub(crate) fn filter(self) -> u128 {
        u128::from_le_bytes(read_bytes(self.0, 8))
    }
}
