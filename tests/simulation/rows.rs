//! A deterministic replacement for RocksDB. Each store directory has one file with all key-value
//! pairs (rows), which is rewritten on every flush.
//!
//! It keeps the guarantees that the store relies on. A flush stores the buffered changes and the
//! log position that they reach atomically, and is durable when `write` returns. Corruption is
//! detected by a checksum. Some reads of cold values fail or return a wrong byte.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::{Mutex, RecursiveRwLock};
use xxhash_rust::xxh3::xxh3_64;

use pontoon_common::write_batch::RowOp;
use pontoon_keyspace::deltas::DELTA;
use pontoon_store::backend::{Backend, Directory, OnRow};
use pontoon_store::{Error, Position, WriteBuffer};

/// The name of the file that holds all key-value pairs of a store directory.
pub(crate) const FILE: &str = "rows";

/// One in this many reads of cold values is faulty. Each value needs fewer, so that a repeated read
/// succeeds. A string can have many more delta rows, so only the first of them counts.
const FAULT_INTERVAL: u64 = 13;

/// The number of reads of cold values on all nodes, and of the faulty ones among them.
pub(crate) static COLD_READS: AtomicU64 = AtomicU64::new(0);
pub(crate) static FAULTY_READS: AtomicU64 = AtomicU64::new(0);

/// The store backend of simulated nodes.
pub(crate) struct FileBackend;

pub(crate) type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

struct RowsDirectory {
    dir: PathBuf,
    /// Reads are recursive, because loading can read a cold value in the middle of a scan.
    rows: RecursiveRwLock<Rows>,
    /// The number of reads since the first flush. Reads before that load the node, and never fail.
    reads: Mutex<Option<u64>>,
    /// Whether the last row that was read by its key is a delta row.
    was_delta: AtomicBool,
}

impl RowsDirectory {
    /// Starts a read of a cold value. Returns whether it must return a wrong byte.
    fn inject_fault(&self) -> Result<bool, Error> {
        let mut reads = self.reads.lock();
        let Some(reads) = reads.as_mut() else {
            return Ok(false);
        };
        *reads += 1;
        COLD_READS.fetch_add(1, Ordering::Relaxed);
        if !reads.is_multiple_of(FAULT_INTERVAL) {
            return Ok(false);
        }

        FAULTY_READS.fetch_add(1, Ordering::Relaxed);
        if reads.is_multiple_of(2) {
            return Err(io(&self.dir, "read", &std::io::ErrorKind::TimedOut.into()));
        }
        Ok(true)
    }
}

/// Returns a copy of a row's value, in which the last bit is flipped if `is_wrong`.
fn copy(value: &[u8], is_wrong: bool) -> Vec<u8> {
    let mut value = value.to_vec();
    if let Some(last) = value.last_mut() {
        *last ^= u8::from(is_wrong);
    }
    value
}

fn io(dir: &Path, what: &str, e: &std::io::Error) -> Error {
    Error::Io {
        dir: dir.into(),
        what: format!("{what}: {e}"),
    }
}

fn corruption(dir: &Path, what: &str) -> Error {
    Error::Damage {
        dir: dir.into(),
        what: what.into(),
    }
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

fn store(dir: &Path, rows: &Rows, position: Option<&Position>) -> Result<(), Error> {
    let mut out = Vec::new();
    put(
        &mut out,
        &position.map(Position::encode).unwrap_or_default(),
    );
    for (key, value) in rows {
        put(&mut out, key);
        put(&mut out, value);
    }
    let sum = xxh3_64(&out);
    out.extend_from_slice(&sum.to_le_bytes());

    let new = dir.join("rows.new");
    std::fs::write(&new, out)
        .and_then(|()| std::fs::rename(&new, dir.join(FILE)))
        .map_err(|e| io(dir, "write", &e))
}

pub(crate) fn load(dir: &Path) -> Result<(Rows, Option<Position>), Error> {
    let bytes = std::fs::read(dir.join(FILE)).map_err(|e| corruption(dir, &e.to_string()))?;
    let (bytes, _) = bytes
        .split_last_chunk::<8>()
        .filter(|(bytes, sum)| xxh3_64(bytes) == u64::from_le_bytes(**sum))
        .ok_or_else(|| corruption(dir, "its checksum is wrong"))?;

    let mut rest = bytes;
    let mut take = || {
        let (len, after) = rest.split_first_chunk::<4>()?;
        let (part, after) = after.split_at_checked(u32::from_le_bytes(*len) as usize)?;
        rest = after;
        Some(part.to_vec())
    };

    let position = take().filter(|p| !p.is_empty());
    let position = position
        .map(|p| Position::try_from(&p[..]))
        .transpose()
        .map_err(|error| corruption(dir, &error.to_string()))?;

    let mut rows = Rows::new();
    while let (Some(key), Some(value)) = (take(), take()) {
        rows.insert(key, value);
    }
    Ok((rows, position))
}

impl Backend for FileBackend {
    fn create(&self, dir: &Path) -> Result<(), Error> {
        store(dir, &Rows::new(), None)
    }

    fn open(&self, dir: &Path) -> Result<(Arc<dyn Directory>, Option<Position>), Error> {
        let (rows, position) = load(dir)?;
        let open = RowsDirectory {
            dir: dir.into(),
            rows: RecursiveRwLock::new(rows),
            reads: Mutex::default(),
            was_delta: AtomicBool::default(),
        };
        Ok((Arc::new(open), position))
    }

    fn position(&self, dir: &Path) -> Result<Position, Error> {
        self.verify(dir)
    }

    fn verify(&self, dir: &Path) -> Result<Position, Error> {
        load(dir)?
            .1
            .ok_or_else(|| corruption(dir, "it holds no position"))
    }
}

impl Directory for RowsDirectory {
    fn dir(&self) -> &Path {
        &self.dir
    }

    fn write(&self, buffer: &WriteBuffer, position: &Position, _: &dyn Fn()) -> Result<(), Error> {
        self.reads.lock().get_or_insert(0);
        let mut rows = self.rows.write();
        buffer.drain(|op| {
            match op {
                RowOp::Put { key, value } => drop(rows.insert(key.to_vec(), value.to_vec())),
                RowOp::Delete { key } => drop(rows.remove(key)),
                RowOp::DeleteRange { from, to } => {
                    rows.retain(|key, _| !(from <= key.as_slice() && key.as_slice() < to));
                }
            }
            Ok::<(), Error>(())
        })?;
        store(&self.dir, &rows, Some(position))
    }

    fn checkpoint(&self, to: &Path) -> Result<(), Error> {
        std::fs::create_dir(to)
            .and_then(|()| std::fs::copy(self.dir.join(FILE), to.join(FILE)))
            .map(drop)
            .map_err(|e| io(to, "copy", &e))
    }

    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> Result<(), Error> {
        for (key, value) in self.rows.read().range(from.to_vec()..) {
            if to.is_some_and(|to| key.as_slice() >= to) || !on_row(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        let is_delta = key.starts_with(&[DELTA]);
        let follows_delta = self.was_delta.swap(is_delta, Ordering::Relaxed);
        let is_wrong = !(is_delta && follows_delta) && self.inject_fault()?;
        Ok(self.rows.read().get(key).map(|value| copy(value, is_wrong)))
    }

    fn scan_prefixes(
        &self,
        first: &[u8],
        last: &[u8],
        on_row: &mut OnRow<'_>,
    ) -> Result<(), Error> {
        let is_wrong = self.inject_fault()?;
        self.scan(first, None, &mut |key, value| {
            let is_inside = key <= last || key.starts_with(last);
            is_inside && on_row(key, &copy(value, is_wrong))
        })
    }

    fn cuts(&self) -> Result<Vec<Vec<u8>>, Error> {
        Ok(Vec::new())
    }

    fn runs(&self) -> u64 {
        0
    }

    fn disk_bytes(&self) -> u64 {
        0
    }

    fn worth_merging(&self, _data: u64) -> bool {
        false
    }

    fn merge_all(&self) {}

    fn health(&self) -> Result<(), Error> {
        Ok(())
    }

    fn cancel(&self) {}
}
