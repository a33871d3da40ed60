//! Reads the rows of a checkpoint without RocksDB, from files that need not be in a file system.
//!
//! Backup verification keeps a backup's files encrypted, and RocksDB's C API cannot read such
//! files. This reader supports only the SST features that the options in `rocks::options` enable,
//! and returns an error for any other.
//!
//! Invariants: this reader returns the same rows as RocksDB does for the same files. Every block's
//! checksum is verified before the block is used. A cursor keeps one index and one data block
//! in memory for each sorted run.

mod encoding;
mod manifest;
mod merge;
mod table;

use std::io::{self, Read};
use std::ops::Range;

use self::encoding::corrupt;
use self::manifest::TableFile;
pub use self::merge::Rows;
use crate::Position;
use crate::rocks::{FIRST_ROW, FORMAT, FORMAT_ROW, POSITION_ROW};

/// The files of a checkpoint.
pub trait Files {
    /// The length of a file, if it exists.
    fn size(&self, name: &str) -> Option<u64>;

    /// Returns a reader for a byte range of the file `name`. The file must exist and contain the
    /// whole range.
    fn read(&self, name: &str, range: Range<u64>) -> Box<dyn Read + '_>;
}

/// An open checkpoint.
pub struct Checkpoint<'a> {
    files: &'a dyn Files,
    /// The table files of each sorted run. Within a run they are in key order and do not overlap.
    runs: Vec<Vec<TableFile>>,
}

impl<'a> Checkpoint<'a> {
    /// Reads the manifest, and checks that all of its files are present.
    pub fn open(files: &'a dyn Files) -> io::Result<Checkpoint<'a>> {
        let runs = manifest::sorted_runs(files)?;
        for file in runs.iter().flatten() {
            if files.size(&file.name) != Some(file.size) {
                return Err(corrupt(format!("{} is missing or truncated", file.name)));
            }
        }
        Ok(Checkpoint { files, runs })
    }

    /// Checks the checkpoint's format version, and returns the log position of its data.
    pub fn position(&self) -> io::Result<Position> {
        if self.get(&FORMAT_ROW)?.as_deref() != Some(&[FORMAT]) {
            return Err(corrupt(format!("the store does not have format {FORMAT}")));
        }

        let position = self.get(&POSITION_ROW)?;
        let position = position.ok_or_else(|| corrupt("the position record is missing"))?;
        Position::try_from(&position[..]).map_err(|error| corrupt(error.to_string()))
    }

    /// Returns the value of the row `key`, or `None` if there is no such row.
    pub fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let next = [key, &[0]].concat();
        let rows = Rows::open(self.files, &self.runs, key, Some(&next))?;
        Ok(rows.row().map(|(_, value)| value.to_vec()))
    }

    /// A cursor over the rows from `from` up to but excluding `to`. It omits the format and
    /// position rows.
    pub fn rows(&self, from: &[u8], to: Option<&[u8]>) -> io::Result<Rows<'_>> {
        Rows::open(self.files, &self.runs, from.max(&FIRST_ROW), to)
    }
}

/// Whether every block of every table file has the right checksum. `false` proves no corruption,
/// because this reader does not support all that RocksDB does.
pub(crate) fn is_intact(files: &dyn Files) -> bool {
    let Ok(checkpoint) = Checkpoint::open(files) else {
        return false;
    };
    let mut tables = checkpoint.runs.iter().flatten();
    tables.all(|file| {
        table::Table::open(files, file)
            .and_then(table::Table::verify)
            .is_ok()
    })
}

/// Describes the first block that holds no rows, such as a filter, and has a wrong checksum. Other
/// errors prove no corruption, because this reader does not support all that RocksDB does.
pub(crate) fn corrupt_metadata(files: &dyn Files) -> Option<String> {
    let runs = manifest::sorted_runs(files).ok()?;
    runs.iter().flatten().find_map(|file| {
        let what = table::Table::open(files, file).err()?.to_string();
        what.contains("checksum mismatch").then_some(what)
    })
}

#[cfg(test)]
mod tests;
