//! Reads one SST file in RocksDB's block-based table format sequentially: its entries and its range
//! tombstones.
//!
//! RocksDB defines the format in `table/format.cc` and `table/block_based/block_builder.cc`.

use std::io::{self, Read};
use std::ops::Range;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use pontoon_common::background;

use super::Files;
use super::encoding::{DELETE, InternalKey, PUT, array, bytes, corrupt, fixed32, slice, varint};
use super::manifest::TableFile;

const FOOTER_LEN: usize = 53;
/// The first bytes of a table's footer: the checksum type (XXH3), then the magic number that format
/// versions 6 and later put there.
const FOOTER_START: [u8; 5] = [4, 0x3e, 0, 0x7a, 0];
/// The last bytes of a table's footer: format version 7, then the magic number of block-based
/// tables.
const FOOTER_END: &[u8] = b"\x07\0\0\0\xf7\xcf\xf4\x85\xb7\x41\xe2\x88";
/// The size in bytes of a block's trailer, which holds its compression type and checksum.
const TRAILER_LEN: u64 = 5;
const UNCOMPRESSED: u8 = 0;
const LZ4: u8 = 4;
/// An upper bound on LZ4's decompression ratio.
const LZ4_RATIO_MAX: u64 = 255;
/// The table property that holds the type of the index, and its supported values.
const INDEX_TYPE: &[u8] = b"rocksdb.block.based.table.index.type";
const PLAIN_INDEX: u32 = 0;
const PARTITIONED_INDEX: u32 = 2;

/// The location of a block, without its trailer.
#[derive(Clone, Copy, Default)]
struct Handle {
    offset: u64,
    len: u64,
}

impl Handle {
    fn parse(input: &mut &[u8]) -> io::Result<Handle> {
        Ok(Handle {
            offset: varint(input)?,
            len: varint(input)?,
        })
    }

    /// Parses the location of the next block, which is stored as the change in length.
    fn parse_next(self, input: &mut &[u8]) -> io::Result<Handle> {
        let zigzag = varint(input)?;
        let change = (zigzag >> 1) as i64 ^ -((zigzag & 1) as i64);
        Ok(Handle {
            offset: self.end(),
            len: self.len.wrapping_add_signed(change),
        })
    }

    /// The offset of the next block.
    fn end(self) -> u64 {
        let end = self.offset.saturating_add(self.len);
        end.saturating_add(TRAILER_LEN)
    }
}

/// A block in memory, and a position among its entries.
#[derive(Default)]
struct Block {
    /// The entries, without the restart offsets that follow them.
    bytes: Vec<u8>,
    key: Vec<u8>,
    value: Range<usize>,
    /// In an index, the block to which the current entry points.
    target: Handle,
}

impl Block {
    fn new(mut bytes: Vec<u8>) -> io::Result<Block> {
        let restarts = fixed32(&mut &bytes[bytes.len().saturating_sub(4)..])?;
        bytes.truncate(entries_len(bytes.len() as u64, restarts)? as usize);
        Ok(Block {
            bytes,
            ..Block::default()
        })
    }

    /// Moves to the next entry, and returns whether there is one. In an index block (`is_index`),
    /// the values are block handles and are stored without a length.
    fn advance(&mut self, is_index: bool) -> io::Result<bool> {
        let rest = &mut &self.bytes[self.value.end..];
        if rest.is_empty() {
            return Ok(false);
        }

        let shared = varint(rest)?;
        let unshared = varint(rest)?;
        let value_len = (!is_index).then(|| varint(rest)).transpose()?;
        self.key.truncate(shared as usize);
        self.key.extend_from_slice(slice(rest, unshared)?);

        let start = self.bytes.len() - rest.len();
        match value_len {
            Some(len) => _ = slice(rest, len)?,
            None if shared == 0 => self.target = Handle::parse(rest)?,
            None => self.target = self.target.parse_next(rest)?,
        }
        self.value = start..self.bytes.len() - rest.len();
        Ok(true)
    }

    fn value(&self) -> &[u8] {
        &self.bytes[self.value.clone()]
    }
}

/// Returns the length in bytes of a block's entries, excluding the restart offsets and their count
/// at the end of the block.
fn entries_len(block_len: u64, restarts: u32) -> io::Result<u64> {
    let len = block_len.checked_sub(4 * (u64::from(restarts) + 1));
    len.ok_or_else(|| corrupt("unsupported block layout"))
}

/// An open table file.
pub(super) struct Table<'a> {
    files: &'a dyn Files,
    file: &'a TableFile,
    /// A per-file number that is mixed into each block's checksum, together with the block's
    /// offset.
    salt: u32,
    index: Handle,
    index_type: u32,
    deleted_ranges: Option<Handle>,
    /// A reader positioned at `offset` in the file. It is reused for consecutive blocks.
    reader: Box<dyn Read + 'a>,
    offset: u64,
}

impl<'a> Table<'a> {
    pub(super) fn open(files: &'a dyn Files, file: &'a TableFile) -> io::Result<Table<'a>> {
        let footer_at = file.size.saturating_sub(FOOTER_LEN as u64);
        let mut reader = files.read(&file.name, footer_at..file.size);
        let mut footer: [u8; FOOTER_LEN] = array(&mut reader)?;
        if !footer.starts_with(&FOOTER_START) || !footer.ends_with(FOOTER_END) {
            return Err(corrupt(format!("{}: unsupported format", file.name)));
        }

        let fields = &mut &footer[FOOTER_START.len()..];
        let checksum = fixed32(fields)?;
        let salt = fixed32(fields)?;
        let directory_len = u64::from(fixed32(fields)?);
        let mut table = Table {
            files,
            file,
            salt,
            index: Handle::default(),
            index_type: PLAIN_INDEX,
            deleted_ranges: None,
            reader,
            offset: file.size,
        };

        footer[FOOTER_START.len()..][..4].fill(0);
        let [summed @ .., last] = footer;
        table.verify_checksum(footer_at, xxh3_64(&summed), last, checksum)?;

        let mut directory = table.read_block(Handle {
            offset: footer_at.saturating_sub(directory_len + TRAILER_LEN),
            len: directory_len,
        })?;
        while directory.advance(false)? {
            let handle = Handle::parse(&mut directory.value())?;
            match &directory.key[..] {
                b"rocksdb.index" => table.index = handle,
                b"rocksdb.range_del" => table.deleted_ranges = Some(handle),
                b"rocksdb.properties" => table.read_properties(handle)?,
                // Read the other blocks only to verify their checksums, because RocksDB uses them.
                _ => _ = table.read_stored(handle)?,
            }
        }
        Ok(table)
    }

    fn read_properties(&mut self, handle: Handle) -> io::Result<()> {
        let mut properties = self.read_block(handle)?;
        while properties.advance(false)? {
            if properties.key == INDEX_TYPE {
                self.index_type = fixed32(&mut properties.value())?;
            }
        }
        Ok(())
    }

    fn corrupt(&self, what: &str) -> io::Error {
        corrupt(format!("{}: {what}", self.file.name))
    }

    /// Verifies the `stored` checksum of a block. `hash` covers all bytes except the final one,
    /// `last`.
    fn verify_checksum(&self, offset: u64, hash: u64, last: u8, stored: u32) -> io::Result<()> {
        let sum = hash as u32 ^ u32::from(last).wrapping_mul(0x6b90_83d9);
        let offset_salt = self.salt ^ (offset as u32).wrapping_add((offset >> 32) as u32);
        if sum.wrapping_add(offset_salt) != stored {
            return Err(self.corrupt(&format!("checksum mismatch at offset {offset}")));
        }
        Ok(())
    }

    /// Moves the reader to a block, which the caller then reads with its trailer.
    fn seek(&mut self, handle: Handle) -> io::Result<()> {
        let TableFile { name, size, .. } = self.file;
        if handle.end() > *size {
            return Err(self.corrupt("a block lies beyond the end"));
        }

        if self.offset != handle.offset {
            self.reader = self.files.read(name, handle.offset..*size);
        }
        self.offset = handle.end();
        Ok(())
    }

    /// Reads and checks a block's trailer, and returns the compression type.
    fn read_trailer(&mut self, handle: Handle, hash: u64) -> io::Result<u8> {
        let [compression] = array(&mut self.reader)?;
        let stored = fixed32(&mut self.reader)?;
        self.verify_checksum(handle.offset, hash, compression, stored)?;
        Ok(compression)
    }

    /// Reads and verifies a block of any kind. Returns its bytes and its compression type.
    fn read_stored(&mut self, handle: Handle) -> io::Result<(Vec<u8>, u8)> {
        self.seek(handle)?;
        let mut stored = vec![0; handle.len as usize];
        self.reader.read_exact(&mut stored)?;
        let compression = self.read_trailer(handle, xxh3_64(&stored))?;
        Ok((stored, compression))
    }

    fn read_block(&mut self, handle: Handle) -> io::Result<Block> {
        let (stored, compression) = self.read_stored(handle)?;
        match compression {
            UNCOMPRESSED => Block::new(stored),
            LZ4 => {
                let mut packed = &stored[..];
                let len = varint(&mut packed)?.min(handle.len * LZ4_RATIO_MAX);
                let mut plain = vec![0; len as usize];
                match lz4_flex::block::decompress_into(packed, &mut plain) {
                    Ok(len) if len == plain.len() => Block::new(plain),
                    _ => Err(self.corrupt("a block cannot be decompressed")),
                }
            }
            other => Err(self.corrupt(&format!("unsupported compression type {other}"))),
        }
    }

    /// Reads the blocks of the index that point to data blocks, in key order.
    fn read_index(&mut self) -> io::Result<Vec<Block>> {
        let mut top = self.read_block(self.index)?;
        match self.index_type {
            PLAIN_INDEX => Ok(vec![top]),
            PARTITIONED_INDEX => {
                let mut partitions = Vec::new();
                while top.advance(true)? {
                    partitions.push(self.read_block(top.target)?);
                }
                Ok(partitions)
            }
            other => Err(self.corrupt(&format!("unsupported index type {other}"))),
        }
    }

    /// Verifies the checksums of all blocks that [`Table::open`] has not read. No row is decoded.
    pub(super) fn verify(mut self) -> io::Result<()> {
        for mut index in self.read_index()? {
            while index.advance(true)? {
                background::maybe_yield();
                self.read_stored(index.target)?;
            }
        }
        self.into_deleted_ranges().map(drop)
    }

    pub(super) fn into_entries(mut self) -> io::Result<Entries<'a>> {
        Ok(Entries {
            index: Block::default(),
            partitions: self.read_index()?.into_iter(),
            data: Block::default(),
            table: self,
            sequence: 0,
            is_put: false,
        })
    }

    /// Returns a cursor over the file's deleted ranges. They are all in one block and may number
    /// millions, so the block is streamed instead of loaded: once to verify its checksum, and again
    /// to read the ranges.
    pub(super) fn into_deleted_ranges(mut self) -> io::Result<DeletedRanges<'a>> {
        let mut len = 0;
        if let Some(handle) = self.deleted_ranges {
            self.seek(handle)?;
            let mut hash = Xxh3Default::new();
            let mut body = (&mut self.reader).take(handle.len.saturating_sub(4));
            let mut buffer = [0; 4096];
            while let count @ 1.. = body.read(&mut buffer)? {
                hash.update(&buffer[..count]);
            }
            let restarts = fixed32(&mut self.reader)?;
            hash.update(&restarts.to_le_bytes());
            if self.read_trailer(handle, hash.digest())? != UNCOMPRESSED {
                return Err(self.corrupt("the deleted ranges are compressed"));
            }

            len = entries_len(handle.len, restarts)?;
            self.seek(handle)?;
        }

        Ok(DeletedRanges {
            file: self.file,
            input: self.reader.take(len),
        })
    }
}

/// A cursor over the puts and deletes in an SST file. It starts before the first entry.
pub(super) struct Entries<'a> {
    table: Table<'a>,
    /// The current block of the index, and those after it.
    index: Block,
    partitions: std::vec::IntoIter<Block>,
    data: Block,
    pub sequence: u64,
    pub is_put: bool,
}

impl Entries<'_> {
    /// Moves to the next entry whose key is not below `from`. Returns whether there is one.
    pub(super) fn advance(&mut self, from: &[u8]) -> io::Result<bool> {
        loop {
            while self.data.advance(false)? {
                let entry = InternalKey::parse(&self.data.key)?;
                if !matches!(entry.kind, PUT | DELETE) {
                    return Err(self.table.corrupt("unsupported type of entry"));
                }
                if entry.key >= from {
                    self.sequence = entry.sequence.max(self.table.file.first_sequence);
                    self.is_put = entry.kind == PUT;
                    return Ok(true);
                }
            }

            // Free the current block before reading the next, because one large row makes a block
            // large.
            self.data = Block::default();
            while !self.index.advance(true)? {
                let Some(next) = self.partitions.next() else {
                    return Ok(false);
                };
                self.index = next;
            }
            // A block's key in the index is an upper bound on its keys, so skip the blocks whose
            // index key is below `from`.
            if &self.index.key[..] >= from {
                self.data = self.table.read_block(self.index.target)?;
            }
        }
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.data.key[..self.data.key.len() - InternalKey::SUFFIX_LEN]
    }

    pub(super) fn value(&self) -> &[u8] {
        self.data.value()
    }
}

/// A range tombstone. It hides the entries from `from` up to but excluding `to` that have a lower
/// sequence number.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DeletedRange {
    pub from: Vec<u8>,
    pub to: Vec<u8>,
    pub sequence: u64,
}

/// A cursor over the range tombstones in an SST file.
pub(super) struct DeletedRanges<'a> {
    file: &'a TableFile,
    input: io::Take<Box<dyn Read + 'a>>,
}

impl DeletedRanges<'_> {
    pub(super) fn read(&mut self) -> io::Result<Option<DeletedRange>> {
        let input = &mut self.input;
        if input.limit() == 0 {
            return Ok(None);
        }

        // Every entry of this block is a restart point, and shares no prefix.
        let _shared = varint(input)?;
        let key_len = varint(input)?;
        let value_len = varint(input)?;
        let start = bytes(input, key_len)?;
        let start = InternalKey::parse(&start)?;
        let end = bytes(input, value_len)?;

        // Clamp the range to this file's bounds, because a compaction may have split it among
        // several files.
        Ok(Some(DeletedRange {
            from: start.key.max(&self.file.from).to_vec(),
            to: end.as_slice().min(&self.file.to).to_vec(),
            sequence: start.sequence.max(self.file.first_sequence),
        }))
    }
}
