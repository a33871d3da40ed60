//! One field of a large hash, with its value and expiry time, in a single allocation.
//!
//! The allocation holds the field's length in LEB128, the field, the expiry time in LEB128 if there
//! is one, and the value. If there is an expiry time, the length is encoded with a redundant
//! trailing zero byte to signal that. A field without an expiry time therefore needs no space for a
//! flag.

use crate::types::hash_table::Keyed;
use crate::types::packed;
use crate::types::size::{alloc_size, relocate_bytes};

#[derive(Clone, Debug)]
pub(super) struct Pair(Box<[u8]>);

impl Pair {
    pub(super) fn new(field: &[u8], value: &[u8], at: u64) -> Self {
        let prefix = packed::len_size(field.len() as u64);
        let time = if at == 0 { 0 } else { 1 + packed::len_size(at) };
        let mut block = Vec::with_capacity(prefix + field.len() + time + value.len());
        packed::put_len(&mut block, field.len() as u64);
        if at != 0 {
            block[prefix - 1] |= 0x80;
            block.push(0);
        }
        block.extend_from_slice(field);
        if at != 0 {
            packed::put_len(&mut block, at);
        }
        block.extend_from_slice(value);
        Self(block.into_boxed_slice())
    }

    /// The field, the value and the expiry time.
    #[inline]
    pub(super) fn parts(&self) -> (&[u8], &[u8], u64) {
        let (len, start) = packed::get_len(&self.0, 0);
        let end = start + len as usize;
        let (at, value) = if start > 1 && self.0[start - 1] == 0 {
            packed::get_len(&self.0, end)
        } else {
            (0, end)
        };
        (&self.0[start..end], &self.0[value..], at)
    }

    #[inline]
    pub(super) fn expiry(&self) -> u64 {
        self.parts().2
    }

    /// Replaces the value with one of the same length.
    pub(super) fn overwrite(&mut self, value: &[u8]) {
        let start = self.0.len() - value.len();
        self.0[start..].copy_from_slice(value);
    }

    pub(super) fn relocate(&mut self) {
        relocate_bytes(&mut self.0);
    }

    pub(super) fn heap_bytes(&self) -> usize {
        alloc_size(self.0.len())
    }
}

impl Keyed for Pair {
    fn key(&self) -> &[u8] {
        packed::get(&self.0, 0).0
    }
}
