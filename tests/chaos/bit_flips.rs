//! Flips a bit in the files of a suspended node.
//!
//! In the log, bits are flipped only in data that recovery must verify, including the last record,
//! so the node must always detect them. A flipped bit in a RocksDB SST file may never be read. If
//! the node does not detect such a bit, the test flips it back.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// The byte offset of the first record in a log segment. That record holds the node's Raft vote.
const FIRST_RECORD_OFFSET: usize = 4096;
const VOTE_LEN: usize = 64;
/// Number of bytes just before a segment's trailing zeros that are certain to belong to its last
/// record.
const LAST_RECORD_TAIL: usize = 24;

/// A flipped bit: its location, and the byte before and after.
pub(crate) struct BitFlip {
    pub location: &'static str,
    pub path: PathBuf,
    offset: u64,
    original: u8,
    flipped: u8,
}

impl BitFlip {
    /// The names of the locations in which a bit can be flipped. "A table" is an SST file.
    pub(crate) const KINDS: [&str; 5] = [
        "a closed segment",
        "a vote",
        "a table",
        "the last segment",
        "the last record",
    ];

    /// Flips a bit in a node's data directory. `wanted` is one of [`BitFlip::KINDS`]; if there is
    /// no such file, the last log segment is used. Returns `None` if the log is empty.
    pub(crate) fn flip(
        data: &Path,
        wanted: &str,
        rng: &mut StdRng,
    ) -> anyhow::Result<Option<BitFlip>> {
        let mut segments = files(&data.join("log"), "log")?;
        segments.sort();

        // Skip preallocated segments that have no entries yet.
        let mut used = Vec::new();
        for path in segments {
            let bytes = std::fs::read(&path)?;
            let end = bytes.iter().rposition(|b| *b != 0).map_or(0, |i| i + 1);
            if end > FIRST_RECORD_OFFSET + VOTE_LEN {
                used.push((path, bytes, end));
            }
        }
        let Some((last, closed)) = used.split_last() else {
            return Ok(None);
        };

        let table = files(&data.join("store"), "sst").unwrap_or_default();
        let (path, bytes, end) = last;
        let (location, path, bytes, from, to) = match (wanted, closed.choose(rng)) {
            ("a closed segment", Some((path, bytes, end))) => {
                (BitFlip::KINDS[0], path, bytes, 0, *end)
            }
            ("a vote", _) => (
                BitFlip::KINDS[1],
                path,
                bytes,
                FIRST_RECORD_OFFSET,
                FIRST_RECORD_OFFSET + VOTE_LEN,
            ),
            ("a table", _) if !table.is_empty() => {
                let path = table.choose(rng).context("a table")?;
                let bytes = &std::fs::read(path)?;
                return flip_in_range(BitFlip::KINDS[2], path, bytes, 0, bytes.len(), rng)
                    .map(Some);
            }
            ("the last record", _) => {
                (BitFlip::KINDS[4], path, bytes, end - LAST_RECORD_TAIL, *end)
            }
            _ => (BitFlip::KINDS[3], path, bytes, 0, *end),
        };
        flip_in_range(location, path, bytes, from, to, rng).map(Some)
    }

    /// Returns whether the flipped bit is still in the log, where recovery should have detected it.
    /// A bit in an SST file may never be read, so this flips it back and returns false.
    pub(crate) fn missed(&self) -> anyhow::Result<bool> {
        let Ok(file) = OpenOptions::new().read(true).write(true).open(&self.path) else {
            return Ok(false);
        };

        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset)?;
        if byte != [self.flipped] {
            return Ok(false);
        }

        if self.location == "a table" {
            file.write_all_at(&[self.original], self.offset)?;
            return Ok(false);
        }
        Ok(true)
    }
}

fn flip_in_range(
    location: &'static str,
    path: &Path,
    bytes: &[u8],
    from: usize,
    to: usize,
    rng: &mut StdRng,
) -> anyhow::Result<BitFlip> {
    // In the log, choose a byte that is nonzero before and after the flip. A zero may be padding,
    // which is not verified, and a new zero in the last record would look like a torn write.
    let (offset, flipped) = loop {
        let offset = rng.random_range(from..to);
        let flipped = bytes[offset] ^ (1 << rng.random_range(0..8));
        if bytes[offset] != 0 && flipped != 0 || location == "a table" {
            break (offset, flipped);
        }
    };

    let file = File::options().write(true).open(path)?;
    file.write_all_at(&[flipped], offset as u64)?;
    Ok(BitFlip {
        location,
        path: path.to_path_buf(),
        offset: offset as u64,
        original: bytes[offset],
        flipped,
    })
}

/// All files under `dir` with this extension, recursively.
fn files(dir: &Path, extension: &str) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path, extension)?);
        } else if path.extension().is_some_and(|e| e == extension) {
            found.push(path);
        }
    }
    Ok(found)
}
