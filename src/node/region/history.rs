//! Decides at a source whether a standby's data belongs to the history in its log.
//!
//! A term and an index do not identify a history. A source that is started from an old copy of its
//! directory uses the same terms, indexes and batch numbers again, for other writes. The 128-bit
//! digest of the data does identify it, and every batch in the log carries one.
//!
//! Invariant: a position counts as verified only if the source had the standby's digest there, and
//! expected the same batch next. If the log cannot show that, the standby must pass the check in
//! `verification`.

use std::ops::RangeInclusive;

use pontoon_common::fault_injection;
use pontoon_engine::region::mirror::{Assembler, SKIPPED_BATCHES_MAX};
use pontoon_keyspace::Sequence;
use pontoon_keyspace::mutation::entry::{self, Entry, Header};
use pontoon_keyspace::region::Position;
use pontoon_proto::{LogEntry, RegionPosition};
use pontoon_raft::region_source;
use pontoon_wal::{KIND_NORMAL, Log};

use crate::decision;
use crate::primary::Primary;
use crate::wire::Error;

/// The most entries, and the most bytes of them, that one check reads.
const TRAIL_ENTRIES_MAX: u64 = 1024;
const TRAIL_BYTES_MAX: usize = 64 << 20;

/// What the log shows about a standby's position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Verified,
    /// The entries that would decide it are purged, or the standby has sent no digest.
    Undecided,
}

/// Compares `position` with the log, which is applied up to `applied` and has all later entries.
///
/// # Errors
/// Fails with [`Error::Diverged`] if the log does not continue the standby's data.
pub(crate) async fn check(
    primary: Primary<'_>,
    position: &RegionPosition,
    applied: u64,
) -> Result<Verdict, Error> {
    let log = &primary.group.log;
    if position.index > applied || term_at(log, position.index) != Some(position.term) {
        return Err(decision::outdated_source());
    }
    if fault_injection::is("history-by-position") {
        return Ok(Verdict::Verified);
    }

    let mut trail = Trail::before(position);
    for index in readable_range(log, position.index).rev() {
        let read = region_source::read_entries(primary.group, (index, index), 0).await;
        let entries = read.map_err(Error::interrupted)?;
        if !entries.first().is_some_and(|entry| trail.extend(entry)) {
            break;
        }
    }
    trail.verdict()
}

fn term_at(log: &Log, index: u64) -> Option<u64> {
    let found = match log.purged() {
        Some(purged) if purged.index == index => Some(purged),
        _ => log.last_of_terms(index..index.saturating_add(1)).pop(),
    };
    found.map(|id| id.term)
}

/// The indexes up to `last` that a check may read.
fn readable_range(log: &Log, last: u64) -> RangeInclusive<u64> {
    let first_kept = log.purged().map_or(0, |id| id.index) + 1;
    first_kept.max(last.saturating_sub(TRAIL_ENTRIES_MAX))..=last
}

/// The entries that lead to a position. The newest batch among them may be one that every node has
/// skipped, so they are read backwards up to a point whose state is certain, and then replayed.
struct Trail<'a> {
    position: &'a RegionPosition,
    /// The entries without their mutations, starting with the newest.
    entries: Vec<Vec<u8>>,
    bytes_read: usize,
    /// The last parts of the batches that were read since the last entry that opens an epoch.
    batches: Vec<Header>,
    /// A batch that has taken effect, and precedes all `entries`.
    start: Option<Header>,
}

impl Trail<'_> {
    fn before(position: &RegionPosition) -> Trail<'_> {
        Trail {
            position,
            entries: Vec::new(),
            bytes_read: 0,
            batches: Vec::new(),
            start: None,
        }
    }

    /// Adds the entry before those that it has. Returns whether it needs a further one.
    fn extend(&mut self, entry: &LogEntry) -> bool {
        if entry.kind != u32::from(KIND_NORMAL) {
            return true;
        }
        self.bytes_read += entry.body.len();

        let is_complete = match entry::decode(&entry.body) {
            Ok(Entry::Batch(header, _)) => self.add_batch(header),
            Ok(Entry::Open { epoch, .. }) => {
                self.entries.push(entry.body.to_vec());
                let mut batches = self.batches.drain(..);
                batches.any(|header| header.epoch == epoch && header.sequence == 1)
            }
            // A restore has changed the data outside any batch.
            Ok(Entry::Shift { .. }) | Err(_) => true,
        };
        !is_complete && self.bytes_read < TRAIL_BYTES_MAX
    }

    /// Returns whether this batch has certainly taken effect.
    fn add_batch(&mut self, header: Header) -> bool {
        if !header.more {
            let is_standbys_last =
                header.epoch == self.position.epoch && header.sequence == self.position.batch;
            let later = self.batches.iter().filter(|b| b.epoch == header.epoch);
            if is_standbys_last || later.count() > SKIPPED_BATCHES_MAX {
                self.start = Some(header);
                return true;
            }
            self.batches.push(header);
        }

        self.entries.push(entry::encode_batch(&header, &[]));
        false
    }

    fn verdict(self) -> Result<Verdict, Error> {
        let mut digest = self.start.map(|header| header.digest);
        let sequence = self.start.map(|header| Sequence {
            epoch: header.epoch,
            number: header.sequence,
            time_ms: 0,
        });
        let mut assembler = Assembler::after(Position {
            sequence: sequence.unwrap_or_default(),
            ..Position::default()
        });

        for payload in self.entries.into_iter().rev() {
            let batch = assembler.push((0, 0), Some(&payload.into()));
            if let Some(batch) = batch.map_err(Error::interrupted)? {
                digest = Some(batch.content.digest);
            }
        }

        let theirs = self.position;
        let own = assembler.position().sequence;
        let expects_other_batch = own.epoch != theirs.epoch || own.number != theirs.batch;
        if own.epoch != 0 && expects_other_batch {
            return Err(decision::outdated_source());
        }

        match digest.filter(|_| !theirs.digest.is_empty()) {
            Some(digest) if theirs.digest[..] == digest.to_be_bytes() => Ok(Verdict::Verified),
            Some(_) => Err(decision::outdated_source()),
            None => Ok(Verdict::Undecided),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(epoch: u64) -> Vec<u8> {
        entry::encode_open(epoch, 0, [0, 0])
    }

    fn part(epoch: u64, sequence: u64, part: u64, digest: Option<u128>) -> Vec<u8> {
        let header = Header {
            epoch,
            sequence,
            time_ms: 0,
            part,
            more: digest.is_none(),
            cut: false,
            digest: digest.unwrap_or(0),
        };
        entry::encode_batch(&header, b"mutations")
    }

    fn batch(epoch: u64, sequence: u64, digest: u128) -> Vec<u8> {
        part(epoch, sequence, 0, Some(digest))
    }

    /// Judges a standby at the end of `log`. `None` means that it has diverged.
    fn judge(log: &[Vec<u8>], epoch: u64, batch: u64, digest: Option<u128>) -> Option<Verdict> {
        let digest = digest.map_or(Vec::new(), |digest| digest.to_be_bytes().into());
        let position = RegionPosition {
            epoch,
            batch,
            digest: bytes::Bytes::from(digest),
            ..RegionPosition::default()
        };

        let mut trail = Trail::before(&position);
        for payload in log.iter().rev() {
            let entry = LogEntry {
                kind: KIND_NORMAL.into(),
                body: payload.clone().into(),
                ..LogEntry::default()
            };
            if !trail.extend(&entry) {
                break;
            }
        }
        trail.verdict().ok()
    }

    #[test]
    fn the_same_batch_number_with_other_data_has_diverged() {
        let log = [open(1), batch(1, 1, 10), batch(1, 2, 20)];
        assert_eq!(judge(&log, 1, 2, Some(20)), Some(Verdict::Verified));
        assert_eq!(judge(&log, 1, 2, Some(21)), None);
        assert_eq!(judge(&log, 1, 2, None), Some(Verdict::Undecided));
    }

    #[test]
    fn the_same_index_with_another_batch_number_has_diverged() {
        let small = [open(1), batch(1, 1, 10), batch(1, 2, 20)];
        assert_eq!(judge(&small, 1, 1, Some(20)), None);
        assert_eq!(judge(&small, 1, 1, None), None);

        let large = [open(1), part(1, 1, 0, None), part(1, 1, 1, Some(10))];
        assert_eq!(judge(&large, 1, 1, Some(10)), Some(Verdict::Verified));
        assert_eq!(judge(&large, 1, 2, Some(10)), None);
    }

    #[test]
    fn a_position_at_the_start_of_an_epoch_has_the_digest_of_the_last_batch() {
        let log = [open(1), batch(1, 1, 10), open(2), open(3)];
        assert_eq!(judge(&log, 3, 0, Some(10)), Some(Verdict::Verified));
        assert_eq!(judge(&log, 3, 0, Some(11)), None);

        let mut long: Vec<_> = (500..700).map(|n| batch(1, n, n.into())).collect();
        long.push(open(2));
        assert_eq!(judge(&long, 2, 0, Some(699)), Some(Verdict::Verified));
        assert_eq!(judge(&long, 2, 0, Some(698)), None);
    }

    #[test]
    fn batches_that_every_node_skips_are_no_divergence() {
        let gap = [open(1), batch(1, 1, 10), batch(1, 3, 30)];
        assert_eq!(judge(&gap, 1, 1, Some(10)), Some(Verdict::Verified));

        let late = [open(1), batch(1, 1, 10), open(2), batch(1, 2, 20)];
        assert_eq!(judge(&late, 2, 0, Some(10)), Some(Verdict::Verified));

        let torn = [open(1), batch(1, 1, 10), part(1, 2, 1, Some(20)), open(2)];
        assert_eq!(judge(&torn, 2, 0, Some(10)), Some(Verdict::Verified));
    }

    #[test]
    fn a_purged_log_decides_nothing() {
        assert_eq!(judge(&[], 1, 5, Some(10)), Some(Verdict::Undecided));

        let log = [batch(1, 5, 10), open(2)];
        assert_eq!(judge(&log, 2, 0, Some(10)), Some(Verdict::Undecided));
    }
}
