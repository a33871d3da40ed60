//! Reads log entries from memory, or from the segment files with checksum verification.
//!
//! Invariant: all entries of one read are selected in a single critical section, so a read never
//! returns a mix of entries from before and after a concurrent truncation.

use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::{Buf, BytesMut};

use pontoon_disk_key::record::Opener;

use super::error::Error;
use super::extents::Extent;
use super::record::{self, Found, HEAD, Head, Kind};
use super::{Entry, Id, Shared, segment};

/// Collects the entries of a read, up to a limit on the total size of their bodies. The first entry
/// is accepted whatever its size.
pub(super) struct Collector {
    pub entries: Vec<Entry>,
    bytes_left: usize,
}

impl Collector {
    pub(crate) fn new(max: usize) -> Collector {
        Collector {
            entries: Vec::new(),
            bytes_left: max,
        }
    }

    /// Adds `entries` until the size limit is reached. Returns whether all of them fit.
    pub(crate) fn extend(&mut self, entries: impl IntoIterator<Item = Entry>) -> bool {
        for entry in entries {
            if !self.entries.is_empty() && entry.body.len() > self.bytes_left {
                return false;
            }
            self.bytes_left = self.bytes_left.saturating_sub(entry.body.len());
            self.entries.push(entry);
        }
        true
    }
}

/// The entries to read from one extent (a byte range of a segment file).
struct DiskRead {
    extent: Extent,
    indexes: Range<u64>,
    salt: u64,
    /// The id of the last entry of each term within `indexes`.
    terms: Vec<Id>,
}

/// See [`super::Log::read_memory`].
pub(super) fn read_memory(shared: &Shared, range: Range<u64>, max: usize) -> Option<Vec<Entry>> {
    let selection = shared.inner.lock().index.select(range, max);
    selection.on_disk.is_empty().then_some(selection.in_memory)
}

/// See [`super::Log::read`].
pub(super) fn read(shared: &Shared, range: Range<u64>, max: usize) -> Result<Vec<Entry>, Error> {
    let mut opener = shared.key.as_ref().map(Opener::new);
    'select: loop {
        let (on_disk, in_memory) = select(shared, range.clone(), max);
        let mut collector = Collector::new(max);

        for read in on_disk {
            if !collector.entries.is_empty() && read.extent.is_entry_above(collector.bytes_left) {
                return Ok(collector.entries);
            }

            let path = segment::path(&shared.dir, read.extent.segment);
            let Some(bytes) = read.load(&path)? else {
                let first = shared.inner.lock().index.first();
                if first.is_some_and(|first| first <= read.indexes.start) {
                    let what = "the segment was deleted or truncated";
                    return Err(Error::damage(&path, 0u64, what));
                }
                // A purge deleted the segment after the entries were selected, so select again.
                continue 'select;
            };
            if !collector.extend(read.decode(&path, bytes, opener.as_mut())?) {
                return Ok(collector.entries);
            }
        }

        collector.extend(in_memory);
        return Ok(collector.entries);
    }
}

fn select(shared: &Shared, range: Range<u64>, max: usize) -> (Vec<DiskRead>, Vec<Entry>) {
    let inner = shared.inner.lock();
    let selection = inner.index.select(range, max);
    let first_segment = inner.segments[0].header.seq;

    let on_disk = selection.on_disk.into_iter().map(|(extent, indexes)| {
        let segment = inner.segments[(extent.segment - first_segment) as usize];
        DiskRead {
            extent,
            salt: segment.header.salt,
            terms: inner.index.last_of_terms(indexes.clone()),
            indexes,
        }
    });
    (on_disk.collect(), selection.in_memory)
}

impl DiskRead {
    /// The bytes of the extent, or `None` if the file is missing or too short.
    fn load(&self, path: &Path) -> Result<Option<BytesMut>, Error> {
        let Extent { start, end, .. } = self.extent;
        let mut bytes = BytesMut::zeroed((end - start) as usize);

        match File::open(path).and_then(|file| file.read_exact_at(&mut bytes, start.into())) {
            Ok(()) => Ok(Some(bytes)),
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                Ok(None)
            }
            Err(e) => Err(Error::io("read", path, e)),
        }
    }

    /// Returns the offset and record header of each entry in `self.indexes`.
    fn locate(&self, path: &Path, bytes: &[u8]) -> Result<Vec<(u32, Head)>, Error> {
        let mut found = Vec::new();
        let mut offset = self.extent.start;

        while offset + HEAD <= self.extent.end {
            let rest = &bytes[(offset - self.extent.start) as usize..];
            let head = match record::decode_head(rest, self.salt, offset) {
                Found::Head(head) if head.len as usize <= rest.len() - HEAD as usize => head,
                _ => {
                    let what = "a record header is missing or invalid";
                    return Err(Error::damage(path, offset, what));
                }
            };

            if head.kind == Kind::Entry && self.indexes.contains(&head.index) {
                // If an index appears a second time, the log was truncated there. Discard the
                // earlier entry with that index and all entries after it.
                found.truncate((head.index - self.indexes.start) as usize);
                found.push((offset, head));
            }
            offset = record::header_offset(offset + record::stored_len(head.len));
        }
        Ok(found)
    }

    fn decode(
        &self,
        path: &Path,
        mut bytes: BytesMut,
        mut opener: Option<&mut Opener<'_>>,
    ) -> Result<Vec<Entry>, Error> {
        let mut records = self.locate(path, &bytes)?.into_iter();
        let mut entries = Vec::with_capacity(records.len());

        for index in self.indexes.clone() {
            let term = self.terms[self.terms.partition_point(|last| last.index < index)].term;
            let is_expected = |(_, head): &(u32, Head)| head.term == term && head.index == index;
            let Some((offset, head)) = records.next().filter(is_expected) else {
                let what = format!("entry {index} of term {term} is missing");
                return Err(Error::damage(path, self.extent.start, what));
            };

            // `bytes` is the rest of the extent, and the records are in ascending order.
            let rest_start = self.extent.end as usize - bytes.len();
            bytes.advance((offset + HEAD) as usize - rest_start);
            let mut body = bytes.split_to((record::stored_len(head.len) - HEAD) as usize);
            if !record::has_valid_checksum(&head, &body) {
                let what = format!("entry {index} has a wrong checksum");
                return Err(Error::damage(path, offset, what));
            }

            record::apply_mask(&mut body, head.mask);
            body.truncate(head.len as usize);
            if let Some(opener) = &mut opener {
                // The key was checked when the log was opened, so the record has been altered.
                let Some(len) = opener.open(&record::sealing_context(&head), &mut body) else {
                    let what = format!("entry {index} cannot be decrypted");
                    return Err(Error::damage(path, offset, what));
                };
                body.truncate(len);
            }

            entries.push(Entry {
                id: Id { term, index },
                kind: head.sub,
                body: body.freeze(),
            });
        }
        Ok(entries)
    }
}
