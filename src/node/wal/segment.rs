//! A segment file: its name, its header and its creation.
//!
//! A segment gets its final name only when it is complete: its header and length are on disk, and
//! the rest reads as zeros. A segment is never recycled.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use pontoon_common::fs::sync_dir;
use pontoon_disk_key::DataKey;

use super::disk::Disk;
use super::error::Error;

/// The offset of the first record. The segment header has a page of its own.
pub(crate) const FIRST_RECORD: u32 = 4096;
/// The smallest segment size that may be configured, in bytes.
pub(crate) const LEN_MIN: u32 = 64 * 1024;
/// The largest segment size, in bytes. Sums of 32-bit offsets and lengths must not overflow.
pub(crate) const LEN_MAX: u32 = 1 << 30;

const MAGIC: &[u8; 8] = b"PONTLOG\n";
/// The version of the format of an unencrypted segment.
const VERSION: u32 = 1;
/// The version of a segment whose entries are encrypted, which older releases must refuse.
const ENCRYPTED_VERSION: u32 = 2;
const ZEROS: &[u8] = &[0; 256 * 1024];
/// The number of bytes of zeros written to a new segment between two syncs. Small steps keep
/// preallocation from delaying the log writer's syncs for long.
pub(super) const SYNC_STEP: u32 = 1024 * 1024;

/// A segment header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// The segment's sequence number. Segments are numbered consecutively from 1.
    pub seq: u32,
    /// The length with which the file was created, in bytes.
    pub len: u32,
    /// A random number that is included in the checksum of each record header.
    pub salt: u64,
    /// The check value of the data key, if the entries are encrypted.
    pub key_check: Option<u64>,
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let mut page = vec![0; FIRST_RECORD as usize];
        page[..8].copy_from_slice(MAGIC);
        let version = self.key_check.map_or(VERSION, |_| ENCRYPTED_VERSION);
        page[8..12].copy_from_slice(&version.to_le_bytes());
        page[16..20].copy_from_slice(&self.seq.to_le_bytes());
        page[20..24].copy_from_slice(&self.len.to_le_bytes());
        page[24..32].copy_from_slice(&self.salt.to_le_bytes());
        page[32..40].copy_from_slice(&self.key_check.unwrap_or(0).to_le_bytes());
        let crc = crc32fast::hash(&page);
        page[12..16].copy_from_slice(&crc.to_le_bytes());
        page
    }

    pub(crate) fn decode(page: &[u8], path: &Path) -> Result<Header, Error> {
        let damage = |offset, what: &str| Err(Error::damage(path, offset, what));
        if page.len() < FIRST_RECORD as usize {
            return damage(page.len() as u64, "the file ends within its header");
        }
        let u32_at = |at: usize| u32::from_le_bytes(page[at..at + 4].try_into().expect("4 bytes"));
        if &page[..8] != MAGIC {
            return damage(0u64, "the file does not start with a log segment header");
        }

        let mut zeroed = page[..FIRST_RECORD as usize].to_vec();
        zeroed[12..16].fill(0);
        let checksum_matches = u32_at(12) == crc32fast::hash(&zeroed);
        // With a wrong checksum, an unknown version is more likely corruption than a newer format.
        if ![VERSION, ENCRYPTED_VERSION].contains(&u32_at(8)) && checksum_matches {
            return Err(Error::Version {
                file: path.into(),
                found: u32_at(8),
                known: VERSION,
            });
        }
        if !checksum_matches {
            return damage(0u64, "the header's checksum is wrong");
        }

        let u64_at = |at: usize| u64::from_le_bytes(page[at..at + 8].try_into().expect("8 bytes"));
        Ok(Header {
            seq: u32_at(16),
            len: u32_at(20),
            salt: u64_at(24),
            key_check: (u32_at(8) == ENCRYPTED_VERSION).then(|| u64_at(32)),
        })
    }
}

/// The path of segment `seq` in `dir`.
pub(super) fn path(dir: &Path, seq: u32) -> PathBuf {
    dir.join(format!("{seq:010}.log"))
}

/// The numbers of the segments in `dir`, ascending. Deletes any segment whose creation was
/// interrupted.
pub(super) fn list(dir: &Path) -> io::Result<Vec<u32>> {
    let mut seqs = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        if name.ends_with(".log.new") {
            fs::remove_file(entry.path())?;
        } else if let Some(seq) = name.strip_suffix(".log").and_then(|n| n.parse().ok()) {
            seqs.push(seq);
        }
    }
    seqs.sort_unstable();
    Ok(seqs)
}

/// Creates and syncs segment `seq`. Without `writes_zeros`, its space is only allocated, if the
/// file system can do that. Calls `pause` after each [`SYNC_STEP`] of zeros, which returns whether
/// clients are waiting for the segment.
pub(super) fn create(
    disk: &dyn Disk,
    dir: &Path,
    key: Option<&DataKey>,
    seq: u32,
    len: u32,
    writes_zeros: bool,
    pause: impl FnMut() -> bool,
) -> io::Result<(File, Header)> {
    let header = Header {
        seq,
        len,
        salt: rand::random(),
        key_check: key.map(DataKey::check_value),
    };
    let path = path(dir, seq);
    let temp_path = path.with_extension("log.new");

    let filled = fill(disk, &temp_path, header, writes_zeros, pause);
    let file = match filled {
        Ok(file) => file,
        Err(e) => {
            // Free the space of the partial file, and report the original error.
            let _ = fs::remove_file(&temp_path);
            return Err(e);
        }
    };

    fs::rename(&temp_path, &path)?;
    sync_dir(dir)?;
    Ok((file, header))
}

fn fill(
    disk: &dyn Disk,
    path: &Path,
    header: Header,
    writes_zeros: bool,
    mut pause: impl FnMut() -> bool,
) -> io::Result<File> {
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(path)?;
    let len = u64::from(header.len);
    disk.allocate(&file, path, len)?;
    let is_allocated = file.metadata()?.len() == len;

    disk.write_at(&file, path, &header.encode(), 0)?;
    let mut at = u64::from(FIRST_RECORD);
    let mut synced = at;
    while at < len && (writes_zeros || !is_allocated) {
        let n = (len - at).min(ZEROS.len() as u64);
        disk.write_at(&file, path, &ZEROS[..n as usize], at)?;
        at += n;
        if at - synced >= u64::from(SYNC_STEP) {
            disk.sync(&file, path)?;
            synced = at;
            // Allocated space also reads as zeros, and slower syncs are better than a long stall.
            if pause() && is_allocated {
                break;
            }
        }
    }

    disk.sync(&file, path)?;
    Ok(file)
}

/// Reads a whole segment, and checks its header and length.
pub(super) fn load(dir: &Path, seq: u32) -> Result<(File, Header, Vec<u8>), Error> {
    let mut data = Vec::new();
    let (file, header) = load_into(dir, seq, &mut data)?;
    Ok((file, header, data))
}

/// Like [`load`], but reuses the buffer `data`, because the page faults of a new buffer take longer
/// than the read itself.
pub(super) fn load_into(dir: &Path, seq: u32, data: &mut Vec<u8>) -> Result<(File, Header), Error> {
    let path = path(dir, seq);
    let io = |e| Error::io("read", &path, e);
    let mut file = OpenOptions::new()
        .read(true)
        .write(true)
        .open(&path)
        .map_err(io)?;
    data.clear();
    data.reserve_exact(file.metadata().map_err(io)?.len() as usize);
    file.read_to_end(data).map_err(io)?;

    let header = Header::decode(data, &path)?;
    if header.seq != seq {
        let what = format!("the header belongs to segment {}", header.seq);
        return Err(Error::damage(&path, 16u64, what));
    }
    if data.len() != header.len as usize {
        let what = format!(
            "the file has {} bytes but was created with {}",
            data.len(),
            header.len
        );
        return Err(Error::damage(&path, data.len() as u64, what));
    }
    Ok((file, header))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_segment_loads_and_any_flipped_header_bit_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let (_, header) = create(
            &super::super::disk::Os,
            dir.path(),
            None,
            3,
            LEN_MIN,
            true,
            || false,
        )
        .unwrap();
        let (_, loaded, data) = load(dir.path(), 3).unwrap();
        assert_eq!(loaded, header);
        assert!(super::super::record::is_zero(
            &data[FIRST_RECORD as usize..]
        ));
        assert_eq!(list(dir.path()).unwrap(), [3]);

        for bit in (0..64 * 8).chain([FIRST_RECORD as usize * 8 - 1]) {
            let mut page = data.clone();
            page[bit / 8] ^= 1 << (bit % 8);
            assert!(Header::decode(&page, Path::new("f")).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn an_unknown_version_is_reported() {
        let mut page = Header {
            seq: 1,
            len: LEN_MIN,
            salt: 0,
            key_check: None,
        }
        .encode();
        page[8] = 9;
        page[12..16].fill(0);
        let crc = crc32fast::hash(&page);
        page[12..16].copy_from_slice(&crc.to_le_bytes());

        let e = Header::decode(&page, Path::new("f")).unwrap_err();
        assert!(
            matches!(
                e,
                Error::Version {
                    found: 9,
                    known: 1,
                    ..
                }
            ),
            "{e}"
        );
    }

    #[test]
    fn a_segment_that_clients_wait_for_is_complete_after_one_step() {
        let dir = tempfile::tempdir().unwrap();
        let mut steps = 0;
        let is_awaited = || {
            steps += 1;
            true
        };
        create(
            &super::super::disk::Os,
            dir.path(),
            None,
            3,
            4 * SYNC_STEP,
            true,
            is_awaited,
        )
        .unwrap();

        let (_, _, data) = load(dir.path(), 3).unwrap();
        assert!(super::super::record::is_zero(
            &data[FIRST_RECORD as usize..]
        ));
        assert_eq!(steps, 1);
    }

    #[test]
    fn a_partly_created_segment_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("0000000002.log.new"), b"x").unwrap();
        assert!(list(dir.path()).unwrap().is_empty());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
