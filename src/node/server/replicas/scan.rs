//! Reads the rows of a checkpoint in order, for a full sync or a move of slots.

use std::collections::BTreeMap;
use std::io;

use pontoon_keyspace::deltas::{self, DELTA};
use pontoon_keyspace::rows;
use pontoon_keyspace::tiering::Resolver;

use super::source::{Checkpoint, Cursor};

/// Maximum number of rows that a cursor skips one by one before it seeks instead. A seek costs a
/// read in every sorted run of the store.
const STEPS_BEFORE_SEEK: usize = 16;

/// Calls `visit` for each key's row, combined with its value row or its partial updates (deltas).
/// `visit` receives the row's key without the prefix [`rows::KEY`], and its value.
pub(crate) fn each_key(
    checkpoint: &dyn Checkpoint,
    mut visit: impl FnMut(&[u8], &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let rows_of = |kind: u8| Scan::of(checkpoint, &[kind]).map(|scan| scan.cursor);
    let mut resolver = Resolver::new(rows_of(DELTA)?, rows_of(rows::VALUE)?)?;
    let mut keys = rows_of(rows::KEY)?;
    while let Some((row @ [rows::KEY, name @ ..], value)) = keys.row() {
        visit(name, &resolver.resolve(row, value)?)?;
        keys.advance()?;
    }
    resolver.finish()
}

/// Maps a storage slot, the prefix of a key's row, to the number of its database. Only the slots
/// that SWAPDB has moved have an entry.
pub(crate) struct Databases(BTreeMap<u32, u32>);

impl Databases {
    pub(crate) fn read(checkpoint: &dyn Checkpoint) -> io::Result<Databases> {
        let mut databases = BTreeMap::new();
        let mut slots = Scan::of(checkpoint, &[rows::SLOT])?;
        while let Some((db, slot)) = slots.row() {
            let number = |bytes| fixed(bytes).map(u32::from_be_bytes);
            databases.insert(number(slot)?, number(db)?);
            slots.advance()?;
        }
        Ok(Databases(databases))
    }

    /// Splits a name that starts with a storage slot into its database and the rest.
    pub(crate) fn split<'a>(&self, name: &'a [u8]) -> io::Result<(u32, &'a [u8])> {
        let (slot, rest) = name.split_first_chunk().ok_or_else(corrupt)?;
        let slot = u32::from_be_bytes(*slot);
        Ok((self.0.get(&slot).copied().unwrap_or(slot), rest))
    }
}

impl deltas::RowCursor for Box<dyn Cursor + '_> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        Cursor::row(&**self)
    }

    fn advance(&mut self) -> io::Result<()> {
        Cursor::advance(&mut **self)
    }
}

pub(crate) fn corrupt() -> io::Error {
    let text = "the store has a malformed row; replace the node or restore a backup";
    io::Error::new(io::ErrorKind::InvalidData, text)
}

pub(crate) fn fixed<const N: usize>(bytes: &[u8]) -> io::Result<[u8; N]> {
    bytes.try_into().map_err(|_| corrupt())
}

/// A cursor that only moves forward, and sees the rows of one prefix at a time.
pub(crate) struct Scan<'a> {
    cursor: Box<dyn Cursor + 'a>,
    /// The key prefix of the rows being scanned. It is empty until the first call of `enter`.
    prefix: Vec<u8>,
}

impl<'a> Scan<'a> {
    pub(crate) fn new(checkpoint: &'a dyn Checkpoint) -> Scan<'a> {
        Scan {
            cursor: checkpoint.cursor(),
            prefix: Vec::new(),
        }
    }

    pub(crate) fn of(checkpoint: &'a dyn Checkpoint, prefix: &[u8]) -> io::Result<Scan<'a>> {
        let mut scan = Scan::new(checkpoint);
        scan.enter(prefix.to_vec())?;
        Ok(scan)
    }

    pub(crate) fn enter_elements(&mut self, generation: u64) -> io::Result<()> {
        self.enter(rows::element_row(generation, &[]).into())
    }

    fn enter(&mut self, prefix: Vec<u8>) -> io::Result<()> {
        if std::mem::replace(&mut self.prefix, prefix).is_empty() {
            return self.cursor.seek(&self.prefix);
        }
        self.skip_to(&[])
    }

    /// Advances to the first row whose key is at least the prefix followed by `name`.
    pub(crate) fn skip_to(&mut self, name: &[u8]) -> io::Result<()> {
        for _ in 0..STEPS_BEFORE_SEEK {
            let is_below = |key: &[u8]| match key.strip_prefix(&self.prefix[..]) {
                Some(rest) => rest < name,
                None => key < &self.prefix[..],
            };
            if !self.cursor.row().is_some_and(|(key, _)| is_below(key)) {
                return Ok(());
            }
            self.cursor.advance()?;
        }
        self.cursor.seek(&[&self.prefix[..], name].concat())
    }

    /// Returns the current row's key without the prefix, and its value. Returns `None` once the
    /// cursor has passed the last row with the prefix.
    pub(crate) fn row(&self) -> Option<(&[u8], &[u8])> {
        let (key, value) = self.cursor.row()?;
        Some((key.strip_prefix(&self.prefix[..])?, value))
    }

    pub(crate) fn advance(&mut self) -> io::Result<()> {
        self.cursor.advance()
    }
}
