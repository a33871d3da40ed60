//! Recovery at startup: reads every segment and decides whether its end is clean, torn or corrupt.
//!
//! Only the last segment with records can end in a torn write, because a segment is synced before
//! the next one is written. Recovery overwrites the torn write with zeros, because detecting the
//! next torn write relies on unwritten space being zeros.

use std::collections::VecDeque;
use std::fs::File;
use std::path::Path;

use bytes::Bytes;

use pontoon_common::delete_scheduler;
use pontoon_disk_key::{DataKey, check_key};

use super::disk::Disk;
use super::error::Error;
use super::index::{LogIndex, Slot};
use super::record::{self, Found, HEAD, Head, Kind, SECTOR};
use super::segment::{self, FIRST_RECORD, Header};
use super::state::State;
use super::writer::PAGE;
use super::{Id, Segment};

/// Why a record with a valid checksum does not fit the records before it.
#[derive(Debug, thiserror::Error)]
enum ReplayError {
    #[error("a segment must have exactly one state record, at its start")]
    MisplacedState,
    #[error("the segment's state record is invalid")]
    InvalidState,
    #[error("the segment starts from {found:?}, but the previous segments end with {expected:?}")]
    StateMismatch {
        found: Box<State>,
        expected: Box<State>,
    },
    #[error("found entry {found} where entry {expected} was expected")]
    UnexpectedEntry { found: u64, expected: u64 },
}

/// The result of recovery.
pub(super) struct Recovered {
    pub index: LogIndex,
    pub state: State,
    /// The segments that hold records, oldest first. The last one is the active segment.
    pub segments: VecDeque<Segment>,
    /// The active segment's file.
    pub file: File,
    /// The offset of the next record in the active segment.
    pub pos: u32,
    /// The bytes from the last page boundary to `pos`.
    pub last_page: Vec<u8>,
    /// A preallocated segment that is still unused.
    pub spare: Option<(File, Header)>,
    /// The number of bytes of a torn write that were erased at the end of the log, or 0.
    pub truncated_bytes: u64,
}

impl Recovered {
    /// An empty log with a newly created first segment.
    pub(crate) fn new(file: File, header: Header) -> Recovered {
        let segments = VecDeque::from([Segment {
            header,
            last_index: None,
        }]);
        let index = LogIndex::default();
        let state = State::default();
        Recovered {
            index,
            state,
            segments,
            file,
            pos: FIRST_RECORD,
            last_page: Vec::new(),
            spare: None,
            truncated_bytes: 0,
        }
    }
}

/// Recovers the log in `dir`. Returns `None` if the directory has no segment.
pub(super) fn recover(
    disk: &dyn Disk,
    dir: &Path,
    key: Option<&DataKey>,
    spare_len: u32,
) -> Result<Option<Recovered>, Error> {
    let seqs = segment::list(dir).map_err(|e| Error::io("read", dir, e))?;
    if seqs.is_empty() {
        return Ok(None);
    }
    for pair in seqs.windows(2) {
        if pair[1] != pair[0] + 1 {
            let what = "the segment is missing, but later segments exist";
            return Err(Error::damage(&segment::path(dir, pair[0] + 1), 0u64, what));
        }
    }

    // Search backwards for the active segment, skipping spare segments, which have no records.
    let mut unused = Vec::new();
    let mut active = None;
    let mut data = Vec::new();
    for seq in seqs.iter().rev() {
        let (file, header) = segment::load_into(dir, *seq, &mut data)?;
        check_key(key, header.key_check).map_err(|e| Error::io("open", dir, e))?;

        // A spare segment has zeros in place of its state record. A segment with a corrupt state
        // record counts as used, so that the replay below reports the corruption.
        let is_used =
            record::decode_head(&data[FIRST_RECORD as usize..], header.salt, FIRST_RECORD)
                != Found::Nothing;
        if is_used || has_head_after(&data, &header, FIRST_RECORD, |_| true) || *seq == seqs[0] {
            active = Some((file, header));
            break;
        }
        unused.push((file, header, written_len(&data[FIRST_RECORD as usize..])));
    }
    let (file, header) = active.expect("the first segment ends the search");

    let mut replay = Replay::default();
    let mut segments = VecDeque::new();
    for seq in seqs[0]..header.seq {
        let (_, header) = segment::load_into(dir, seq, &mut data)?;
        let path = segment::path(dir, seq);
        let end = replay.replay_segment(&path, &header, &data)?;
        if !record::is_zero(&data[end.pos as usize..]) || end.torn {
            let what = "a record is incomplete, and later segments prove that it was synced";
            return Err(Error::damage(&path, end.pos, what));
        }
        segments.push_back(Segment {
            header,
            last_index: replay.last_index,
        });
    }

    if !segments.is_empty() {
        segment::load_into(dir, header.seq, &mut data)?;
    }
    let path = segment::path(dir, header.seq);
    let end = replay.replay_segment(&path, &header, &data)?;
    if !replay.has_state && header.seq != 1 {
        return Err(Error::damage(
            &path,
            FIRST_RECORD,
            "the only segment has lost its initial state record",
        ));
    }
    if has_head_after(&data, &header, end.pos, |h| h.batch > end.pos) {
        let what = "a record is missing or incomplete, and later ones prove that it was synced";
        return Err(Error::damage(&path, end.pos, what));
    }

    let truncated_bytes = zero_range(
        disk,
        &path,
        &file,
        end.pos,
        written_len(&data[end.pos as usize..]),
    )?;
    segments.push_back(Segment {
        header,
        last_index: replay.last_index,
    });
    replay.check_complete(&segment::path(dir, seqs[0]))?;

    // A killed process's last batch may be only in the page cache, so sync it before treating it as
    // durable. Rewrite it first: after a failed sync the kernel marks the pages as clean, and
    // another sync alone would do nothing. All earlier batches are known to be on disk.
    let last_batch = &data[replay.batch as usize..end.pos as usize];
    disk.write_at(&file, &path, last_batch, replay.batch.into())
        .and_then(|()| disk.sync(&file, &path))
        .map_err(|e| Error::io("sync", &path, e))?;

    let spare = keep_spare(disk, dir, unused, spare_len)?;
    let state = State {
        last: replay.index.last(),
        ..replay.index.state.clone()
    };
    let index = replay.index;
    let pos = end.pos;
    Ok(Some(Recovered {
        index,
        state,
        segments,
        file,
        pos,
        last_page: data[(pos - pos % PAGE) as usize..pos as usize].to_vec(),
        spare,
        truncated_bytes,
    }))
}

/// Returns the first unused segment, with any torn write erased, if it has the configured length.
/// Deletes the later unused segments.
fn keep_spare(
    disk: &dyn Disk,
    dir: &Path,
    mut unused: Vec<(File, Header, usize)>,
    len: u32,
) -> Result<Option<(File, Header)>, Error> {
    let keep = unused.pop().filter(|(_, header, _)| header.len == len);
    let first = keep.as_ref().map(|(_, h, _)| h.seq);

    // Delete the highest-numbered segment first, so that a crash leaves no gap in the numbering.
    for seq in segment::list(dir)
        .map_err(|e| Error::io("read", dir, e))?
        .into_iter()
        .rev()
    {
        let is_unused = unused.iter().any(|(_, h, _)| h.seq == seq);
        if is_unused && Some(seq) != first {
            remove(dir, seq)?;
        }
    }

    let Some((file, header, written)) = keep else {
        return Ok(None);
    };
    let path = segment::path(dir, header.seq);
    zero_range(disk, &path, &file, FIRST_RECORD, written)?;
    Ok(Some((file, header)))
}

/// Deletes a segment and syncs the directory.
pub(super) fn remove(dir: &Path, seq: u32) -> Result<(), Error> {
    let path = segment::path(dir, seq);
    match delete_scheduler::remove_file(&path) {
        // An earlier attempt deleted the file, but failed to sync the directory.
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {}
        removed => removed.map_err(|e| Error::io("delete", &path, e))?,
    }
    pontoon_common::fs::sync_dir(dir).map_err(|e| Error::io("sync", dir, e))
}

/// The length of `tail` without the zeros at its end.
fn written_len(tail: &[u8]) -> usize {
    // The tail is usually almost all zeros, so skip whole sectors first.
    let pieces = tail.rchunks(SECTOR as usize);
    let Some((after, piece)) = pieces.enumerate().find(|(_, p)| !record::is_zero(p)) else {
        return 0;
    };
    let zeros_after = piece.iter().rev().take_while(|b| **b == 0).count();
    tail.len() - after * SECTOR as usize - zeros_after
}

/// Overwrites `len` bytes at `pos` with zeros, and returns that length.
fn zero_range(
    disk: &dyn Disk,
    path: &Path,
    file: &File,
    pos: u32,
    len: usize,
) -> Result<u64, Error> {
    if len > 0 {
        disk.write_at(file, path, &vec![0; len], u64::from(pos))
            .and_then(|()| disk.sync(file, path))
            .map_err(|e| Error::io("write", path, e))?;
    }
    Ok(len as u64)
}

/// Whether there is a valid record header at or after offset `from` that satisfies `pred`.
pub(super) fn has_head_after(
    data: &[u8],
    header: &Header,
    from: u32,
    pred: impl Fn(&Head) -> bool,
) -> bool {
    let mut sector = from - from % SECTOR;
    while (sector as usize) < data.len() {
        let part = &data[sector as usize..(sector + SECTOR) as usize];
        if !record::is_zero(part) {
            for at in (sector..=sector + SECTOR - HEAD).step_by(record::ALIGN as usize) {
                if at < from {
                    continue;
                }
                if let Found::Head(h) = record::decode_head(&data[at as usize..], header.salt, at)
                    && pred(&h)
                {
                    return true;
                }
            }
        }
        sector += SECTOR;
    }
    false
}

/// The position in a segment at which its complete records end.
pub(super) struct RecordsEnd {
    pub pos: u32,
    /// Whether an incomplete record starts at `pos`.
    pub torn: bool,
}

/// Rebuilds the log's index and state from its records.
#[derive(Default)]
pub(super) struct Replay {
    index: LogIndex,
    /// The highest index of any entry in the current segment, including truncated entries.
    last_index: Option<u64>,
    /// The first and last index of the entries that were in deleted segments. Unless later purge or
    /// truncate records remove all of these entries, the log is corrupt.
    missing: Option<(u64, u64)>,
    /// The start offset of the batch that holds the last complete record.
    batch: u32,
    has_state: bool,
}

impl Replay {
    /// Replays a segment up to its last complete record.
    pub(crate) fn replay_segment(
        &mut self,
        path: &Path,
        header: &Header,
        data: &[u8],
    ) -> Result<RecordsEnd, Error> {
        self.last_index = None;
        self.batch = FIRST_RECORD;
        let mut pos = FIRST_RECORD;

        loop {
            let at = record::header_offset(pos);
            if !record::is_zero(&data[pos as usize..(at as usize).min(data.len())]) {
                return Err(Error::damage(
                    path,
                    pos,
                    "bytes between records are not zeros",
                ));
            }
            pos = at;
            if pos + HEAD > header.len {
                return Ok(RecordsEnd {
                    pos: pos.min(header.len),
                    torn: false,
                });
            }

            let head = match record::decode_head(&data[pos as usize..], header.salt, pos) {
                Found::Nothing => return Ok(RecordsEnd { pos, torn: false }),
                Found::Damage => {
                    return Err(Error::damage(
                        path,
                        pos,
                        "a record header has a wrong checksum",
                    ));
                }
                Found::Head(head) => head,
            };

            let end = u64::from(pos) + u64::from(HEAD) + u64::from(head.len);
            if end.next_multiple_of(record::ALIGN.into()) > u64::from(header.len) {
                return Err(Error::damage(
                    path,
                    pos,
                    "a record is longer than its segment",
                ));
            }

            let end = pos + record::stored_len(head.len);
            let stored = &data[(pos + HEAD) as usize..end as usize];
            if !record::has_valid_checksum(&head, stored) {
                if record::is_torn(pos, stored) {
                    return Ok(RecordsEnd { pos, torn: true });
                }
                return Err(Error::damage(
                    path,
                    pos,
                    "a complete record has a wrong checksum",
                ));
            }

            let mut body = std::borrow::Cow::Borrowed(stored);
            if head.mask != 0 {
                record::apply_mask(body.to_mut(), head.mask);
            }
            self.apply_record(header.seq, pos, &head, &body[..head.len as usize])
                .map_err(|error| Error::damage(path, pos, error.to_string()))?;
            self.batch = head.batch;
            pos = end;
        }
    }

    fn apply_record(
        &mut self,
        seq: u32,
        pos: u32,
        head: &Head,
        body: &[u8],
    ) -> Result<(), ReplayError> {
        if (head.kind == Kind::State) != (pos == FIRST_RECORD) {
            return Err(ReplayError::MisplacedState);
        }

        let id = Id {
            term: head.term,
            index: head.index,
        };
        match head.kind {
            Kind::State => {
                let state = State::decode(body).ok_or(ReplayError::InvalidState)?;
                self.apply_state(state)?;
            }
            Kind::Entry => self.apply_entry(
                id,
                Slot {
                    segment: seq,
                    offset: pos,
                    len: head.len,
                },
            )?,
            Kind::Vote => self.index.state.vote = Some(Bytes::copy_from_slice(body)),
            Kind::Committed => self.index.state.committed = (head.sub != 0).then_some(id),
            Kind::Truncate => {
                self.index.truncate(id.index);
                self.shrink_missing(|lo, hi| (lo, hi.min(id.index.checked_sub(1)?)).into());
            }
            Kind::Purge => {
                self.index.purge(id);
                self.shrink_missing(|lo, hi| Some((lo.max(id.index + 1), hi)));
            }
        }
        Ok(())
    }

    fn apply_state(&mut self, state: State) -> Result<(), ReplayError> {
        if !self.has_state {
            self.has_state = true;
            let lo = state.purged.map_or(0, |p| p.index + 1);
            self.missing = state
                .last
                .map(|l| (lo, l.index))
                .filter(|(lo, hi)| lo <= hi);
            self.index.state = State {
                last: None,
                ..state
            };
            return Ok(());
        }

        let mut replayed = State {
            last: self.index.last(),
            ..self.index.state.clone()
        };
        if self.missing.is_some() {
            // The last entry may have been in a deleted segment, so its id cannot be checked.
            replayed.last = state.last;
        }

        if replayed == state {
            Ok(())
        } else {
            Err(ReplayError::StateMismatch {
                found: Box::new(state),
                expected: Box::new(replayed),
            })
        }
    }

    fn apply_entry(&mut self, id: Id, slot: Slot) -> Result<(), ReplayError> {
        let next = match (self.index.first(), self.missing) {
            (None, Some((_, hi))) => Some(hi + 1),
            _ => self.index.next(),
        };
        if let Some(expected) = next.filter(|next| *next != id.index) {
            let found = id.index;
            return Err(ReplayError::UnexpectedEntry { found, expected });
        }

        self.index.push_stored(id, slot);
        self.last_index = self.last_index.max(Some(id.index));
        Ok(())
    }

    fn shrink_missing(&mut self, f: impl Fn(u64, u64) -> Option<(u64, u64)>) {
        self.missing = self
            .missing
            .and_then(|(lo, hi)| f(lo, hi))
            .filter(|(lo, hi)| lo <= hi);
    }

    /// Fails if entries that were not purged are missing.
    fn check_complete(&self, first: &Path) -> Result<(), Error> {
        match self.missing {
            None => Ok(()),
            Some((lo, hi)) => {
                let what = format!("entries {lo} to {hi} were in segments that are missing");
                Err(Error::damage(first, FIRST_RECORD, what))
            }
        }
    }
}
