//! Log retention: tracks the archived position that the archiver reports, and decides how far a
//! node may purge its log.
//!
//! Invariant: entries that are not archived yet are kept until the log reaches its cap. At the cap,
//! they are released first; entries that a lagging voter needs are released only if that is not
//! enough. A node that has not heard from an archiver, or not recently, keeps nothing for one,
//! except the entries after a full backup that was just taken from it.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use openraft::rt::WatchReceiver as _;
use parking_lot::Mutex;

use pontoon_common::clock::Clock;
use pontoon_common::{background, secret};
use pontoon_proto::ArchivedTo;

use super::group::Group;
use super::peers::Lane;
use super::witness::EXTENT_TIME;
use crate::limits::ARCHIVE_SILENCE_MAX;

/// What is known of the archive. With several, the last that told counts.
pub struct Archive {
    /// It outlives the process: a node that was begun anew would purge before it is told again.
    file: PathBuf,
    clock: Clock,
    told: Mutex<(ArchivedTo, u64)>,
    /// The end of a base that was taken from this node and is on its way into an archive, and when that was.
    base: Mutex<Option<(u64, u64)>>,
    due: AtomicBool,
}

/// What decides how far a log may be purged: log indexes, and its length in bytes.
#[derive(Debug, Clone, Copy)]
pub struct RetentionBounds {
    /// What the store here has on disk.
    pub durable: u64,
    /// What every live member has.
    pub matched: u64,
    /// What the archive has; `u64::MAX` where there is none.
    pub archived: u64,
    /// What was purged before.
    pub purged: u64,
    pub bytes: u64,
    /// The length from which it is purged at all.
    pub keep: u64,
    pub cap: u64,
    /// The disk is short of room.
    pub is_disk_low: bool,
}

/// Who no longer holds back a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReleasedHold {
    Archive,
    Voter,
}

impl RetentionBounds {
    /// Up to where the log may be purged, and who loses something by it.
    pub fn purge_upto(&self) -> (u64, Option<ReleasedHold>) {
        let voters = self.durable.min(self.matched);
        let at_cap = self.bytes > self.cap;
        // Writes are refused where the disk is low: a moment in the past is worth less. A short log would not help the disk.
        let yields = at_cap || self.is_disk_low && self.bytes >= self.keep;
        if yields && self.archived < voters {
            return (voters, Some(ReleasedHold::Archive));
        }
        if at_cap && self.matched < self.durable {
            return (self.durable.min(self.archived), Some(ReleasedHold::Voter));
        }
        (voters.min(self.archived), None)
    }

    /// Whether the log would be shorter for a snapshot later than `snapshot`. Each is synced, and all that is for nothing where
    /// others hold the log anyway.
    pub fn wants_snapshot(&self, snapshot: u64) -> bool {
        self.durable > snapshot && (self.purge_upto().0 > snapshot || self.is_disk_low)
    }

    /// The log grows for the archive alone, and has half of what it may.
    fn waits_for_archive(&self) -> bool {
        let voters = self.durable.min(self.matched);
        self.archived < voters && self.archived <= self.purged && self.bytes > self.cap / 2
    }
}

impl Archive {
    /// What `file` says of it, if it is there.
    pub fn open(file: PathBuf, clock: Clock) -> Archive {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let numbers: Vec<u64> = text
            .split_whitespace()
            .filter_map(|n| n.parse().ok())
            .collect();
        let told = match numbers[..] {
            [log, newest, at_ms] => (ArchivedTo { log, newest }, at_ms),
            _ => Default::default(),
        };
        Archive {
            file,
            clock,
            told: Mutex::new(told),
            base: Mutex::new(None),
            due: AtomicBool::new(false),
        }
    }

    /// Keeps the log behind the end of a base until its archive is heard of: else what is written while a large one is on its way may
    /// be gone by then, and nothing continues it.
    pub fn keep_behind(&self, end: u64) {
        *self.base.lock() = Some((end, self.clock.wall_ms()));
    }

    /// Notes up to where the log is archived now.
    pub async fn note(&self, to: ArchivedTo) {
        let at_ms = self.clock.wall_ms();
        *self.told.lock() = (to, at_ms);
        *self.base.lock() = None;
        self.due.store(false, Ordering::Relaxed);
        let file = self.file.clone();
        let text = format!("{} {} {at_ms}", to.log, to.newest);
        let written = background::blocking(move || secret::write(&file, &text)).await;
        if let Ok(Err(error)) = written {
            let path = self.file.display();
            tracing::warn!(%error, %path, "cannot save the archived position");
        }
    }

    /// What of the log the archive has, where the log was purged up to `purged`; `u64::MAX` where nothing is kept for one.
    pub fn upto(&self, purged: u64) -> u64 {
        let (to, at_ms) = *self.told.lock();
        let now_ms = self.clock.wall_ms();
        let silent = |at_ms| u128::from(now_ms.saturating_sub(at_ms));
        let counts = |at_ms| silent(at_ms) < ARCHIVE_SILENCE_MAX.as_millis();
        let ends = [to.log, to.newest];
        // Where neither is there any more, this node has nothing that would go on from one.
        let end = ends.into_iter().find(|end| *end >= purged);
        let end = end.filter(|_| counts(at_ms));
        let base = self.base.lock().filter(|(_, at_ms)| counts(*at_ms));
        let base = base.map(|(end, _)| end).filter(|end| *end >= purged);
        end.into_iter().chain(base).min().unwrap_or(u64::MAX)
    }

    /// Whether there is an archive that lacks something of the segments that are complete, up to `complete`.
    pub fn lacks(&self, complete: Option<u64>, purged: u64) -> bool {
        complete.is_some_and(|end| end > self.upto(purged))
    }

    /// How far the log may be purged. Says who loses something by it.
    pub fn purge_upto(&self, holds: &RetentionBounds) -> u64 {
        let (upto, loser) = holds.purge_upto();
        match loser {
            Some(ReleasedHold::Archive) => tracing::error!(
                archived = holds.archived,
                upto,
                "ALARM: purging unarchived entries because the log reached its cap or the disk is \
                 low; point-in-time restore has a gap until the next full backup"
            ),
            Some(ReleasedHold::Voter) => tracing::error!(
                matched = holds.matched,
                "log reached its cap; purging entries that a lagging member still needs"
            ),
            None => {}
        }
        if loser == Some(ReleasedHold::Archive) || holds.waits_for_archive() {
            self.due.store(true, Ordering::Relaxed);
        }
        upto
    }

    /// Whether the log is to be archived now, and not when it is time to.
    pub fn is_due(&self) -> bool {
        self.due.load(Ordering::Relaxed)
    }
}

impl Group {
    /// Notes up to where the log is archived, here and at the other data nodes: the next who archives may ask any of them.
    pub(super) async fn archived(&self, to: ArchivedTo) {
        self.archive.note(to).await;
        let others: Vec<_> = {
            let metrics = self.raft.metrics();
            let m = metrics.borrow_watched();
            let nodes = m.membership_config.membership().nodes();
            let data = nodes.filter(|(id, node)| **id != self.id && node.data);
            data.map(|(id, node)| (*id, node.peer_addr.clone()))
                .collect()
        };
        for (id, addr) in others {
            let mut client = self.peers.client(id, &addr, Lane::Heartbeat);
            // One that does not hear of it keeps more than it needs to, until the next time.
            let _ = tokio::time::timeout(EXTENT_TIME, client.archived(to)).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use pontoon_common::clock::Manual;

    use super::*;

    /// A log of 100 bytes that may have 1,000, of which entries up to 900 are nobody's any more.
    const HOLDS: RetentionBounds = RetentionBounds {
        durable: 900,
        matched: 950,
        archived: u64::MAX,
        purged: 10,
        bytes: 100,
        keep: 50,
        cap: 1000,
        is_disk_low: false,
    };

    #[test]
    fn what_the_archive_lacks_is_kept_up_to_the_cap() {
        assert_eq!(HOLDS.purge_upto(), (900, None), "there is no archive");
        let archived = RetentionBounds {
            archived: 300,
            ..HOLDS
        };
        assert_eq!(archived.purge_upto(), (300, None));
        let full = RetentionBounds {
            bytes: 1001,
            ..archived
        };
        assert_eq!(full.purge_upto(), (900, Some(ReleasedHold::Archive)));
        let lags = RetentionBounds {
            matched: 200,
            ..full
        };
        assert_eq!(
            lags.purge_upto(),
            (300, Some(ReleasedHold::Voter)),
            "the archive is not what is in the way"
        );
        let lags_more = RetentionBounds {
            matched: 400,
            ..full
        };
        assert_eq!(
            lags_more.purge_upto(),
            (400, Some(ReleasedHold::Archive)),
            "the archive goes first"
        );
    }

    #[test]
    fn a_snapshot_is_made_where_the_log_gets_shorter_for_it() {
        assert!(HOLDS.wants_snapshot(899) && !HOLDS.wants_snapshot(900));
        let lags = RetentionBounds {
            matched: 200,
            ..HOLDS
        };
        assert!(lags.wants_snapshot(199) && !lags.wants_snapshot(200));
        let full = RetentionBounds {
            bytes: 1001,
            ..lags
        };
        assert!(full.wants_snapshot(200));
        let low = RetentionBounds {
            is_disk_low: true,
            ..lags
        };
        assert!(low.wants_snapshot(200), "the one before holds removed rows");
    }

    #[test]
    fn a_disk_that_is_low_takes_a_long_log_from_the_archive_and_nothing_from_voters() {
        let low = RetentionBounds {
            archived: 300,
            is_disk_low: true,
            ..HOLDS
        };
        assert_eq!(low.purge_upto(), (900, Some(ReleasedHold::Archive)));
        let short = RetentionBounds { bytes: 49, ..low };
        assert_eq!(short.purge_upto(), (300, None));
        let lags = RetentionBounds {
            matched: 200,
            ..low
        };
        assert_eq!(lags.purge_upto(), (200, None));
    }

    #[test]
    fn who_archives_is_called_before_the_cap_is_reached() {
        let half = RetentionBounds {
            archived: 300,
            purged: 300,
            bytes: 501,
            ..HOLDS
        };
        assert!(half.waits_for_archive());
        assert!(!RetentionBounds { bytes: 500, ..half }.waits_for_archive());
        assert!(
            !RetentionBounds {
                purged: 299,
                ..half
            }
            .waits_for_archive(),
            "what it has goes first"
        );
        assert!(
            !RetentionBounds {
                matched: 300,
                ..half
            }
            .waits_for_archive(),
            "a voter lags as far"
        );
        assert!(
            !RetentionBounds {
                archived: u64::MAX,
                ..half
            }
            .waits_for_archive()
        );
    }

    #[tokio::test]
    async fn a_claim_outlives_the_process_and_ends_when_nobody_renews_it() {
        let dir = tempfile::tempdir().unwrap();
        let time = Manual::new(1_000, 1_700_000_000_000);
        let open = || Archive::open(dir.path().join("archived"), Clock::new(time.clone()));
        let archive = open();
        assert_eq!(archive.upto(0), u64::MAX, "it never heard of one");
        assert!(!archive.lacks(Some(301), 0), "and none lacks anything");
        let log = 300;
        let newest = 500;
        archive.note(ArchivedTo { log, newest }).await;
        for archive in [archive, open()] {
            assert_eq!(archive.upto(300), 300);
            assert!(archive.lacks(Some(301), 300) && !archive.lacks(Some(300), 300));
            assert!(!archive.lacks(None, 300), "no segment is complete");
            assert_eq!(archive.upto(301), 500, "it goes on behind the base");
            assert_eq!(archive.upto(501), u64::MAX, "nothing here continues it");
        }
        let archive = open();
        let full = RetentionBounds {
            archived: 300,
            bytes: 1001,
            ..HOLDS
        };
        assert_eq!(archive.purge_upto(&full), 900);
        assert!(archive.is_due(), "a new base is wanted");
        archive.note(ArchivedTo { log, newest: 901 }).await;
        assert!(!archive.is_due());
        time.advance(u64::try_from(ARCHIVE_SILENCE_MAX.as_millis()).unwrap());
        assert_eq!(archive.upto(300), u64::MAX);
    }

    #[tokio::test]
    async fn what_is_behind_a_base_stays_until_that_is_archived() {
        let dir = tempfile::tempdir().unwrap();
        let time = Manual::new(1_000, 1_700_000_000_000);
        let archive = Archive::open(dir.path().join("archived"), Clock::new(time.clone()));
        archive.keep_behind(400);
        assert_eq!(archive.upto(10), 400, "it is the first");
        let log = 300;
        let newest = 300;
        archive.note(ArchivedTo { log, newest }).await;
        archive.keep_behind(400);
        assert_eq!(archive.upto(300), 300, "the log goes on from before it");
        assert_eq!(archive.upto(301), 400, "the archive fell behind");
        archive.note(ArchivedTo { log, newest: 400 }).await;
        assert_eq!(archive.upto(401), u64::MAX);
        archive.keep_behind(500);
        time.advance(u64::try_from(ARCHIVE_SILENCE_MAX.as_millis()).unwrap());
        assert_eq!(archive.upto(401), u64::MAX, "it came to nothing");
    }
}
