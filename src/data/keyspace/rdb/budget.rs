//! Checks the node's memory budget while a value is being decoded.
//!
//! The size of the input does not predict the decoded size: strings are compressed, and a compact
//! encoding may become a hash table. Outside a node there is no budget, and nothing is refused.

use std::io;

use pontoon_common::memory;

use super::Error;

/// An upper bound on the memory overhead of one element, in bytes.
const ELEMENT_COST: usize = 96;

/// Fails with `OutOfMemory` unless the memory budget allows allocating `len` more bytes.
pub(super) fn require(len: usize) -> io::Result<()> {
    if memory::fits_scratch(len) {
        return Ok(());
    }
    let text = "not enough free memory for a value this large; use a larger plan";
    Err(io::Error::new(io::ErrorKind::OutOfMemory, text))
}

/// Whether decoding failed for lack of memory, although the input may be valid.
pub fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Io(error) if error.kind() == io::ErrorKind::OutOfMemory)
}

/// The estimated size of a collection that is being built.
#[derive(Default)]
pub struct Growth(usize);

impl Growth {
    /// Counts an element of `len` bytes that is about to be added. Fails if the memory budget does
    /// not allow the collection to grow.
    pub fn add(&mut self, len: usize) -> io::Result<()> {
        let before = self.0;
        self.0 += len + ELEMENT_COST;
        if memory::crosses_step(before, self.0) {
            require(len + memory::STEP)?;
        }
        Ok(())
    }
}
