//! A computed change to a document, which no longer borrows the document and so can be written.

use pontoon_module::{Error, Host};
use smallvec::SmallVec;

/// About what one more write costs the log, in bytes.
const WRITE_OVERHEAD: usize = 48;

/// Ranges to overwrite, which do not overlap.
#[derive(Default)]
pub(crate) struct Patch {
    /// The offset and length of each range.
    ranges: SmallVec<(usize, usize), 4>,
    /// The new contents of the ranges, one after another.
    bytes: SmallVec<u8, 64>,
}

impl Patch {
    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    /// About what the patch costs the log beyond the one write that any change needs.
    pub(crate) fn cost(&self) -> usize {
        self.len() + self.ranges.len().saturating_sub(1) * WRITE_OVERHEAD
    }

    pub(crate) fn write(&mut self, offset: usize, bytes: &[u8]) {
        match self.ranges.last_mut() {
            _ if bytes.is_empty() => {}
            Some((start, len)) if *start + *len == offset => *len += bytes.len(),
            _ => self.ranges.push((offset, bytes.len())),
        }
        self.bytes.extend_from_slice_copy(bytes);
    }

    /// Writes the part of `bytes` that differs from what `document` has at `offset`.
    pub(crate) fn overwrite(&mut self, document: &[u8], offset: usize, bytes: &[u8]) {
        self.overwrite_next(document, offset, offset, bytes);
    }

    /// Like [`Patch::overwrite`], but extends the previous range if that is near and ends after
    /// `owned`. No other range may lie between `owned` and `offset`.
    pub(crate) fn overwrite_next(
        &mut self,
        document: &[u8],
        owned: usize,
        offset: usize,
        bytes: &[u8],
    ) {
        let mut pairs = document[offset..][..bytes.len()].iter().zip(bytes);
        let Some(first) = pairs.clone().position(|(old, new)| old != new) else {
            return;
        };
        let last = pairs.rposition(|(old, new)| old != new).unwrap_or(first);
        let start = offset + first;

        if let Some(previous_end) = self.ranges.last().map(|(offset, len)| offset + len)
            && (owned..=offset).contains(&previous_end)
            && start - previous_end <= WRITE_OVERHEAD
        {
            self.write(previous_end, &document[previous_end..start]);
        }
        self.write(start, &bytes[first..=last]);
    }

    pub(crate) fn apply(&self, document: &mut Vec<u8>) {
        for (offset, bytes) in self.writes() {
            let end = offset + bytes.len();
            document.resize(document.len().max(end), 0);
            document[offset..end].copy_from_slice(bytes);
        }
    }

    fn writes(&self) -> impl Iterator<Item = (usize, &[u8])> {
        self.ranges.iter().scan(0, |end, &(offset, len)| {
            *end += len;
            Some((offset, &self.bytes[*end - len..*end]))
        })
    }
}

pub(crate) enum Change {
    /// The command found nothing to change.
    None,
    Patch(Patch),
    Whole(Vec<u8>),
}

impl Change {
    pub(crate) fn len(&self) -> usize {
        match self {
            Change::None => 0,
            Change::Patch(patch) => patch.len(),
            Change::Whole(document) => document.len(),
        }
    }

    /// Writes the change, and announces it as `event`.
    pub(crate) fn commit(
        &self,
        host: &mut dyn Host,
        key: &[u8],
        event: &'static str,
    ) -> Result<(), Error> {
        match self {
            Change::None => return Ok(()),
            Change::Whole(document) => host.set(key, document)?,
            Change::Patch(patch) => {
                for (offset, bytes) in patch.writes() {
                    host.write(key, offset, bytes)?;
                }
            }
        }

        host.notify(event, key);
        Ok(())
    }
}
