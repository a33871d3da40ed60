//! The bytes of a HyperLogLog: a 16-byte header, then the dense or sparse registers.
//!
//! The header is "HYLL", the encoding (0 dense, 1 sparse), three unused bytes, and the cached count
//! as 8 little-endian bytes. The count's highest bit marks it as stale.

use super::super::CommandError;
use super::estimate::Histogram;
use super::sparse::RaiseOutcome;
use super::union::Union;
use super::{dense, sparse};

/// The number of registers in a HyperLogLog.
pub(crate) const REGISTERS: usize = 1 << 14;
/// The offset of the cached count.
pub(crate) const COUNT_OFFSET: usize = 8;
pub(super) const HEADER_LEN: usize = 16;
const ENCODING_OFFSET: usize = 4;
/// The byte whose highest bit marks the cached count as stale.
const STALE_OFFSET: usize = 15;
const STALE: u8 = 0x80;
const MAGIC: &[u8] = b"HYLL";
const DENSE: u8 = 0;
const SPARSE: u8 = 1;
const DENSE_LEN: usize = HEADER_LEN + REGISTERS * 6 / 8;

/// The sparse registers are malformed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Corrupt;

impl From<Corrupt> for CommandError {
    fn from(_: Corrupt) -> CommandError {
        CommandError::HLL_CORRUPT
    }
}

/// How registers are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Encoding {
    Dense,
    Sparse,
}

/// Validates a string's header and length, but not its sparse opcodes. The other functions in this
/// module require a string that has passed this check.
pub(super) fn check(bytes: &[u8]) -> Result<Encoding, CommandError> {
    if bytes.len() < HEADER_LEN || !bytes.starts_with(MAGIC) {
        return Err(CommandError::HLL_WRONG_TYPE);
    }
    match bytes[ENCODING_OFFSET] {
        DENSE if bytes.len() == DENSE_LEN => Ok(Encoding::Dense),
        SPARSE => Ok(Encoding::Sparse),
        _ => Err(CommandError::HLL_WRONG_TYPE),
    }
}

/// Returns the cardinality cached in the header, or `None` if it is stale.
pub(crate) fn cached_count(bytes: &[u8]) -> Option<u64> {
    let count = bytes[COUNT_OFFSET..HEADER_LEN].try_into().ok()?;
    (bytes[STALE_OFFSET] & STALE == 0).then_some(u64::from_le_bytes(count))
}

/// Returns the encoded registers, which follow the header.
pub(super) fn registers(bytes: &[u8]) -> &[u8] {
    &bytes[HEADER_LEN..]
}

/// Estimates the count from the registers.
pub(super) fn count(bytes: &[u8]) -> Result<u64, CommandError> {
    if bytes[ENCODING_OFFSET] == DENSE {
        let mut union = Union::new();
        union.add(bytes)?;
        return Ok(union.estimate());
    }

    let mut histogram = Histogram::new();
    for_each_run(bytes, |value, len| histogram.add(value, len))?;
    Ok(histogram.estimate())
}

/// Calls `visit` with the value and length of each run of equal registers, for at most
/// [`REGISTERS`] registers in total. Fails if sparse opcodes are truncated or do not cover exactly
/// that many.
pub(crate) fn for_each_run(bytes: &[u8], mut visit: impl FnMut(u8, usize)) -> Result<(), Corrupt> {
    let registers = &bytes[HEADER_LEN..];
    if bytes[ENCODING_OFFSET] == DENSE {
        for group in registers.as_chunks().0 {
            for value in dense::unpack(group) {
                visit(value, 1);
            }
        }
        return Ok(());
    }

    let mut count = 0;
    let mut end = 0;
    for op in sparse::ops(registers) {
        count += op.len;
        end = op.at + op.width;
        if count > REGISTERS {
            return Err(Corrupt);
        }
        visit(op.value, op.len);
    }

    if count == REGISTERS && end == registers.len() {
        Ok(())
    } else {
        Err(Corrupt)
    }
}

/// The opcodes of a sparse HyperLogLog, up to the first truncated one.
pub(super) fn ops(bytes: &[u8]) -> impl Iterator<Item = sparse::Op> + '_ {
    sparse::ops(&bytes[HEADER_LEN..])
}

/// An owned, mutable copy of a HyperLogLog.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sketch(Vec<u8>);

impl Sketch {
    /// An empty HyperLogLog with a valid cached count of 0.
    pub(super) fn empty() -> Self {
        let mut bytes = vec![0; HEADER_LEN];
        bytes[..MAGIC.len()].copy_from_slice(MAGIC);
        bytes[ENCODING_OFFSET] = SPARSE;
        bytes.extend(sparse::zeros(REGISTERS));
        Sketch(bytes)
    }

    /// Validates a string and copies it.
    pub(super) fn load(bytes: &[u8]) -> Result<Self, CommandError> {
        check(bytes)?;
        Ok(Sketch(bytes.to_vec()))
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.0
    }

    pub(crate) fn is_dense(&self) -> bool {
        self.0[ENCODING_OFFSET] == DENSE
    }

    /// Raises a register to `value`, and returns whether it changed. Converts to the dense encoding
    /// if the sparse one would exceed `sparse_bytes_max`.
    pub(super) fn raise(
        &mut self,
        register: usize,
        value: u8,
        sparse_bytes_max: usize,
    ) -> Result<bool, Corrupt> {
        self.raise_from(
            &mut sparse::Place::default(),
            register,
            value,
            sparse_bytes_max,
        )
    }

    /// Like [`Self::raise`]. The search of sparse opcodes starts at `place`, and advances it.
    fn raise_from(
        &mut self,
        place: &mut sparse::Place,
        register: usize,
        value: u8,
        sparse_bytes_max: usize,
    ) -> Result<bool, Corrupt> {
        if !self.is_dense() {
            let raised = sparse::raise(&mut self.0, place, register, value, sparse_bytes_max);
            match raised? {
                RaiseOutcome::Unchanged => return Ok(false),
                RaiseOutcome::Updated => return Ok(true),
                RaiseOutcome::NeedsDense => self.make_dense()?,
            }
        }

        let registers = &mut self.0[HEADER_LEN..];
        let higher = value > dense::get(registers, register);
        if higher {
            dense::set(registers, register, value);
        }
        Ok(higher)
    }

    /// Sets every register to that of `union`, which must include this HyperLogLog.
    pub(super) fn raise_to(
        &mut self,
        union: &Union,
        sparse_bytes_max: usize,
    ) -> Result<(), Corrupt> {
        let mut raised = union.raised();
        let mut place = sparse::Place::default();
        while !self.is_dense() {
            let Some((register, value)) = raised.next() else {
                return Ok(());
            };
            self.raise_from(&mut place, register, value, sparse_bytes_max)?;
        }

        union.write_dense(&mut self.0[HEADER_LEN..]);
        Ok(())
    }

    /// Converts to the dense encoding and keeps the cached count. A corrupt sketch is left
    /// unchanged.
    pub(crate) fn make_dense(&mut self) -> Result<(), Corrupt> {
        if self.is_dense() {
            return Ok(());
        }

        let mut bytes = vec![0; DENSE_LEN];
        bytes[..HEADER_LEN].copy_from_slice(&self.0[..HEADER_LEN]);
        bytes[ENCODING_OFFSET] = DENSE;

        let mut at = 0;
        for_each_run(&self.0, |value, len| {
            if value > 0 {
                (at..at + len).for_each(|i| dense::set(&mut bytes[HEADER_LEN..], i, value));
            }
            at += len;
        })?;
        self.0 = bytes;
        Ok(())
    }

    /// Marks the cached count as stale.
    pub(crate) fn invalidate_count(&mut self) {
        self.0[STALE_OFFSET] |= STALE;
    }
}
