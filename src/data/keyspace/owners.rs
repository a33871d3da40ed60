//! Sorts the keys that have element rows by their generation, the number that prefixes those rows.
//!
//! Element rows are ordered by generation, and key rows by name. If the keys are visited in
//! generation order, their elements can be read in one sequential pass. In name order, each key
//! would need a seek in every sorted run of RocksDB.
//!
//! Invariant: memory usage stays within a few times `Owners::limit`, however many keys there are.
//! Keys that do not fit are written to one temporary file as sorted runs, which are merged as they
//! are read.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::io::{self, BufRead};
use std::ops::Range;

use pontoon_common::background;

use crate::rows::Kind;

/// The estimated memory overhead of a buffered key, in bytes, in addition to its row key and value.
const OWNER_COST: usize = 96;
/// Minimum and maximum size of the read buffer for each sorted run on disk, in bytes.
const READ_LEN_MIN: usize = 512;
const READ_LEN_MAX: usize = 64 * 1024;

/// Returns the generation (the ID that prefixes a value's element rows), or `None` for a short
/// string, which has no element rows.
pub fn generation_of(kind: &Kind<'_>) -> Option<u64> {
    match *kind {
        Kind::Str(_) | Kind::Module(_) => None,
        Kind::Long { generation, .. }
        | Kind::LongModule { generation, .. }
        | Kind::List(generation)
        | Kind::Set(generation)
        | Kind::Hash(generation)
        | Kind::ZSet(generation)
        | Kind::Stream(generation) => Some(generation),
    }
}

/// A temporary file for the sorted runs. It starts empty.
pub trait Spill {
    fn append(&mut self, run: &[u8]) -> io::Result<()>;

    /// Reads one run, with a buffer of about `buffer_len` bytes.
    fn read(&self, range: Range<u64>, buffer_len: usize) -> Box<dyn BufRead + '_>;
}

/// The store's row for the key of a collection or long string, whose elements are in separate rows.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Owner {
    pub generation: u64,
    pub row_key: Vec<u8>,
    pub row_value: Vec<u8>,
}

impl Owner {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.generation.to_le_bytes());
        for part in [&self.row_key, &self.row_value] {
            out.extend_from_slice(&(part.len() as u64).to_le_bytes());
            out.extend_from_slice(part);
        }
    }

    fn read(run: &mut dyn BufRead) -> io::Result<Option<Owner>> {
        fn read_u64(run: &mut dyn BufRead) -> io::Result<u64> {
            let mut bytes = [0; 8];
            run.read_exact(&mut bytes)?;
            Ok(u64::from_le_bytes(bytes))
        }

        fn read_bytes(run: &mut dyn BufRead) -> io::Result<Vec<u8>> {
            let mut bytes = vec![0; read_u64(run)? as usize];
            run.read_exact(&mut bytes)?;
            Ok(bytes)
        }

        if run.fill_buf()?.is_empty() {
            return Ok(None);
        }
        Ok(Some(Owner {
            generation: read_u64(run)?,
            row_key: read_bytes(run)?,
            row_value: read_bytes(run)?,
        }))
    }
}

/// An external merge sort of key rows by generation.
pub struct Owners<S> {
    /// Maximum bytes of keys that are sorted in memory before they are written to `file` as a run.
    limit: usize,
    newest: BTreeMap<u64, Owner>,
    newest_bytes: usize,
    /// The runs on disk.
    file: S,
    runs: Vec<Range<u64>>,
    /// The final sorted run, which is not written to disk.
    last_run: Vec<u8>,
}

impl<S: Spill> Owners<S> {
    pub fn new(limit: usize, file: S) -> Owners<S> {
        Owners {
            limit,
            newest: BTreeMap::new(),
            newest_bytes: 0,
            file,
            runs: Vec::new(),
            last_run: Vec::new(),
        }
    }

    pub fn push(&mut self, owner: Owner) -> io::Result<()> {
        self.newest_bytes += OWNER_COST + owner.row_key.len() + owner.row_value.len();
        self.newest.insert(owner.generation, owner);
        if self.newest_bytes < self.limit {
            return Ok(());
        }

        let run = self.take_run();
        self.file.append(&run)?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + run.len() as u64);
        Ok(())
    }

    /// Turns the remaining keys into the final run. Call it after the last [`Owners::push`] and
    /// before [`Owners::each`].
    pub fn finish(&mut self) {
        self.last_run = self.take_run();
    }

    fn take_run(&mut self) -> Vec<u8> {
        let mut run = Vec::new();
        for owner in std::mem::take(&mut self.newest).into_values() {
            background::step();
            owner.write(&mut run);
        }
        self.newest_bytes = 0;
        run
    }

    /// Calls `visit` for each key, in the order of the generations.
    pub fn each(&self, mut visit: impl FnMut(&Owner) -> io::Result<()>) -> io::Result<()> {
        let mut runs: Vec<Box<dyn BufRead + '_>> = vec![Box::new(&self.last_run[..])];
        let len = (self.limit / self.runs.len().max(1)).clamp(READ_LEN_MIN, READ_LEN_MAX);
        runs.extend(self.runs.iter().map(|run| self.file.read(run.clone(), len)));

        let mut heads = BinaryHeap::new();
        for (number, run) in runs.iter_mut().enumerate() {
            heads.extend(Owner::read(run)?.map(|owner| Reverse((owner, number))));
        }
        while let Some(Reverse((owner, number))) = heads.pop() {
            visit(&owner)?;
            heads.extend(Owner::read(&mut runs[number])?.map(|owner| Reverse((owner, number))));
        }
        Ok(())
    }
}
