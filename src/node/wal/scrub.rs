//! Checks the log for corruption while it is in use, by reading every record of every segment as
//! recovery does.
//!
//! Invariant: a write in progress is never mistaken for corruption. The active segment counts as
//! corrupt only if two reads fail at the same offset, with a pause between them that is long enough
//! for a write to finish.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use super::Shared;
use super::error::Error;
use super::record::{self, Found, HEAD};
use super::recover::{Replay, has_head_after};
use super::segment::{self, FIRST_RECORD, Header};
use crate::limits::LOG_READ_LEN;

/// The pause after each segment, which leaves the disk to other work.
const SEGMENT_DELAY: Duration = Duration::from_millis(100);
/// The pause between two reads of the active segment, in which a write in progress completes.
const REREAD_DELAY: Duration = Duration::from_secs(1);

/// See [`super::Log::scrub`].
pub(super) fn scrub(shared: &Shared) -> Result<u64, Error> {
    let segments: Vec<u32> = {
        let inner = shared.inner.lock();
        inner.segments.iter().map(|s| s.header.seq).collect()
    };
    let Some(newest) = segments.last().copied() else {
        return Ok(0);
    };

    let mut bytes = 0;
    for seq in segments {
        let result = if seq == newest {
            verify_active_segment(shared, seq)
        } else {
            verify_segment(&shared.dir, seq, false)
        };
        match result {
            Ok(len) => bytes += len,
            // A purge deleted the segment during the scrub.
            Err(_) if is_purged(shared, seq) => {}
            Err(e) => return Err(e),
        }
        sleep(SEGMENT_DELAY);
    }
    Ok(bytes)
}

fn is_purged(shared: &Shared, seq: u32) -> bool {
    let inner = shared.inner.lock();
    inner.segments.front().is_none_or(|s| s.header.seq > seq)
}

/// Verifies the segment that was active when the scrub started. It may be written concurrently, so
/// corruption is reported only when it is seen twice at one offset.
fn verify_active_segment(shared: &Shared, seq: u32) -> Result<u64, Error> {
    let is_last = || {
        let inner = shared.inner.lock();
        inner.segments.back().is_some_and(|s| s.header.seq == seq)
    };

    let mut failed_offsets = BTreeSet::new();
    loop {
        let is_active = is_last();
        let result = verify_segment(&shared.dir, seq, is_active);
        let offset = match &result {
            Err(Error::Damage { offset, .. }) => *offset,
            _ => return result,
        };
        if !failed_offsets.insert(offset) {
            return result;
        }
        sleep(REREAD_DELAY);
    }
}

/// Verifies a segment and returns its length. The active segment may end with an incomplete batch.
fn verify_segment(dir: &Path, seq: u32, is_active: bool) -> Result<u64, Error> {
    let path = segment::path(dir, seq);
    // Drop the file from the page cache, whose intact copy would hide corruption on the disk.
    if let Ok(file) = File::open(&path) {
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        if let Ok(Some(len)) = intact_len(file, &path, seq) {
            return Ok(len);
        }
    }

    // The streaming check did not pass, so load the whole segment to find out why. This is only a
    // fallback, because a node near its memory limit has little room for a segment.
    let (_, header, data) = segment::load(dir, seq)?;
    let end = Replay::default().replay_segment(&path, &header, &data)?;
    let is_corrupt = if is_active {
        has_head_after(&data, &header, end.pos, |h| h.batch > end.pos)
    } else {
        end.torn || !record::is_zero(&data[end.pos as usize..])
    };
    if is_corrupt {
        let what = "a record is missing or incomplete, and later ones prove that it was synced";
        return Err(Error::damage(&path, end.pos, what));
    }
    Ok(data.len() as u64)
}

/// Checks a segment one record at a time. Returns its length if it holds only valid records
/// followed by zeros, and `None` otherwise.
fn intact_len(file: File, path: &Path, seq: u32) -> io::Result<Option<u64>> {
    let len = file.metadata()?.len();
    let mut reader = BufReader::with_capacity(LOG_READ_LEN as usize, file);
    let mut bytes = vec![0; FIRST_RECORD as usize];
    reader.read_exact(&mut bytes)?;
    let header = match Header::decode(&bytes, path) {
        Ok(header) if header.seq == seq && u64::from(header.len) == len => header,
        _ => return Ok(None),
    };

    let mut end = FIRST_RECORD;
    while record::header_offset(end) + HEAD <= header.len {
        let offset = record::header_offset(end);
        bytes.resize((offset + HEAD - end) as usize, 0);
        reader.read_exact(&mut bytes)?;
        let (padding, head) = bytes.split_at((offset - end) as usize);
        let head = match record::decode_head(head, header.salt, offset) {
            _ if !record::is_zero(padding) => return Ok(None),
            Found::Nothing => break,
            Found::Head(head) if head.len < header.len => head,
            _ => return Ok(None),
        };

        end = offset + record::stored_len(head.len);
        bytes.resize((end - offset - HEAD) as usize, 0);
        reader.read_exact(&mut bytes)?;
        if !record::has_valid_checksum(&head, &bytes) {
            return Ok(None);
        }
    }

    loop {
        let zeros = match reader.fill_buf()? {
            [] => return Ok(Some(len)),
            rest if record::is_zero(rest) => rest.len(),
            _ => return Ok(None),
        };
        reader.consume(zeros);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Entry, Id, Log, Options};

    #[test]
    fn streaming_accepts_an_intact_segment_and_no_changed_byte() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            segment_len: segment::LEN_MIN,
            ballast_len: 0,
            ..Options::default()
        };
        let entries = (0..200).map(|index| Entry {
            id: Id { term: 1, index },
            kind: 1,
            body: vec![7; index as usize].into(),
        });
        let log = Log::open(dir.path(), options).unwrap();
        log.append(entries.collect(), Box::new(drop)).unwrap();
        log.close();

        let path = segment::path(dir.path(), 1);
        let check = || intact_len(File::open(&path).unwrap(), &path, 1).unwrap();
        assert_eq!(check(), Some(segment::LEN_MIN.into()));

        let intact = std::fs::read(&path).unwrap();
        for offset in (0..intact.len()).step_by(511) {
            let mut changed = intact.clone();
            changed[offset] ^= 1;
            std::fs::write(&path, changed).unwrap();
            assert_eq!(check(), None, "byte {offset}");
        }
    }
}
