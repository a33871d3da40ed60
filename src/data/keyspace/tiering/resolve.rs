//! Combines a key's row with its value row or its delta rows, for readers that do not load the data
//! set. They then see every short string in its key's row, as in the simplest layout.
//!
//! Invariant: value rows sort like their keys' rows, so one pass over each suffices.

use std::borrow::Cow;
use std::io;

use crate::deltas::{Overlay, RowCursor};
use crate::rows;

pub struct Resolver<C> {
    deltas: Overlay<C>,
    values: C,
}

impl<C: RowCursor> Resolver<C> {
    /// The cursors must be positioned at the first delta row and the first value row, if there are
    /// any.
    pub fn new(deltas: C, values: C) -> io::Result<Self> {
        Ok(Resolver {
            deltas: Overlay::new(deltas)?,
            values,
        })
    }

    /// Returns the complete value of a row. The caller must pass the rows of all keys, in ascending
    /// order.
    pub fn resolve<'v>(&mut self, row: &[u8], value: &'v [u8]) -> io::Result<Cow<'v, [u8]>> {
        if !rows::has_separate_value(row, value) {
            return self.deltas.resolve(row, value);
        }

        let value_row = self.values.row();
        let joined = value_row.and_then(|value_row| rows::join((row, value), value_row));
        let joined = joined.ok_or_else(mismatch)?;
        self.values.advance()?;
        Ok(joined.into())
    }

    /// Checks that every delta row and every value row belonged to a key.
    pub fn finish(self) -> io::Result<()> {
        match self.values.row() {
            Some(([rows::VALUE, ..], _)) => Err(mismatch()),
            _ => self.deltas.finish(),
        }
    }
}

fn mismatch() -> io::Error {
    let text = "the store has a value that does not match its key";
    io::Error::new(io::ErrorKind::InvalidData, text)
}
