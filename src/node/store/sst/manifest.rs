//! Replays RocksDB's MANIFEST to find the live table files.
//!
//! RocksDB defines the format in `db/log_format.h` and `db/version_edit.cc`.

use std::collections::BTreeMap;
use std::io;

use crc_fast::CrcAlgorithm;

use super::Files;
use super::encoding::{
    DELETE_RANGE, InternalKey, array, bytes, corrupt, fixed32, slice, string, varint,
};

/// Records are split into fragments that do not cross blocks of this size.
const BLOCK_LEN: usize = 32 * 1024;
const FRAGMENT_HEADER_LEN: usize = 7;
const WHOLE_RECORD: u8 = 1;
const LAST_FRAGMENT: u8 = 4;
const CRC_MASK: u32 = 0xa282_ead8;

const TAG_COMPARATOR: u64 = 1;
const TAG_DELETED_FILE: u64 = 6;
const TAG_NEW_FILE: u64 = 103;
/// The tags of manifest counters, such as the next file number, which this reader skips.
const COUNTER_TAGS: [u64; 7] = [2, 3, 4, 9, 10, 203, 300];
/// A tag with this bit is followed by a string that readers may ignore.
const OPTIONAL_TAG: u64 = 1 << 13;
/// The tag that ends the attribute list of a new-file record.
const ATTRIBUTES_END: u64 = 1;

/// A live table file.
pub(super) struct TableFile {
    pub name: String,
    pub size: u64,
    /// The file covers the keys from `from` up to but excluding `to`.
    pub from: Vec<u8>,
    pub to: Vec<u8>,
    /// The smallest sequence number in the file. An ingested file stores 0 in every entry, and this
    /// number applies to all of its entries instead.
    pub first_sequence: u64,
}

/// The live SST files, keyed by LSM level and file number.
type LiveFiles = BTreeMap<(u64, u64), TableFile>;

/// Groups the live files into sorted runs: one for each file of level 0, and one for each other
/// level.
pub(super) fn sorted_runs(files: &dyn Files) -> io::Result<Vec<Vec<TableFile>>> {
    let current = read(files, "CURRENT")?;
    let name = String::from_utf8_lossy(current.trim_ascii_end());
    let live = replay(&read(files, &name)?).map_err(|e| corrupt(format!("{name}: {e}")))?;

    let mut runs: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ((level, number), file) in live {
        let run = (level, (level == 0).then_some(number));
        runs.entry(run).or_default().push(file);
    }
    for run in runs.values_mut() {
        run.sort_by(|a, b| a.from.cmp(&b.from));
    }
    Ok(runs.into_values().collect())
}

fn read(files: &dyn Files, name: &str) -> io::Result<Vec<u8>> {
    let size = files.size(name);
    let size = size.ok_or_else(|| corrupt(format!("{name} is missing")))?;
    bytes(&mut files.read(name, 0..size), size)
}

fn replay(manifest: &[u8]) -> io::Result<LiveFiles> {
    let mut live = LiveFiles::new();
    let mut record = Vec::new();

    for mut block in manifest.chunks(BLOCK_LEN) {
        while block.len() >= FRAGMENT_HEADER_LEN {
            let stored = fixed32(&mut block)?;
            let len = u16::from_le_bytes(array(&mut block)?);
            // The fragment's first byte is its type.
            let fragment = slice(&mut block, 1 + u64::from(len))?;
            let crc = crc_fast::checksum(CrcAlgorithm::Crc32Iscsi, fragment) as u32;
            if crc.rotate_right(15).wrapping_add(CRC_MASK) != stored {
                return Err(corrupt("checksum mismatch"));
            }

            record.extend_from_slice(&fragment[1..]);
            if matches!(fragment[0], WHOLE_RECORD | LAST_FRAGMENT) {
                apply(&mut &record[..], &mut live)?;
                record.clear();
            }
        }
    }
    Ok(live)
}

fn apply(edit: &mut &[u8], live: &mut LiveFiles) -> io::Result<()> {
    while !edit.is_empty() {
        match varint(edit)? {
            tag @ (TAG_NEW_FILE | TAG_DELETED_FILE) => {
                let level = varint(edit)?;
                let number = varint(edit)?;
                match tag {
                    TAG_NEW_FILE => live.insert((level, number), new_file(number, edit)?),
                    _ => live.remove(&(level, number)),
                };
            }
            tag if COUNTER_TAGS.contains(&tag) => _ = varint(edit)?,
            tag if tag == TAG_COMPARATOR || tag & OPTIONAL_TAG != 0 => _ = string(edit)?,
            tag => return Err(corrupt(format!("unsupported tag {tag}"))),
        }
    }
    Ok(())
}

fn new_file(number: u64, edit: &mut &[u8]) -> io::Result<TableFile> {
    let size = varint(edit)?;
    let smallest = InternalKey::parse(string(edit)?)?;
    let largest = InternalKey::parse(string(edit)?)?;
    let first_sequence = varint(edit)?;
    let _last_sequence = varint(edit)?;
    while varint(edit)? != ATTRIBUTES_END {
        string(edit)?;
    }

    // Append a zero byte to turn the largest key into an exclusive bound. The end of a deleted
    // range is already exclusive.
    let mut to = largest.key.to_vec();
    if largest.kind != DELETE_RANGE {
        to.push(0);
    }

    Ok(TableFile {
        name: format!("{number:06}.sst"),
        size,
        from: smallest.key.to_vec(),
        to,
        first_sequence,
    })
}
