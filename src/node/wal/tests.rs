//! Tests of the whole log, on a disk that can fail, fill up or lose power on demand.

mod crash;
mod damage;
mod encryption;
mod limits;
mod writes;

use super::disk::{Disk, Os};
use super::*;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

/// Wraps the real disk, tracks which writes have been synced, and injects faults.
#[derive(Default)]
struct TestDisk {
    files: Mutex<HashMap<PathBuf, FileImage>>,
    /// Called before each write and sync of a segment, with the number of such calls so far.
    before: Mutex<Option<IoHook>>,
    calls: AtomicU64,
    bytes_written: AtomicU64,
    /// Makes direct writes fail, as on a disk with larger blocks.
    refuses_direct: AtomicBool,
    /// Makes syncs fail, except those that create a segment.
    sync_fails: AtomicBool,
    /// Makes file allocation fail for lack of space.
    full: AtomicBool,
    /// The free bytes to report; 0 = 1 TiB.
    free: AtomicU64,
    /// The number of times that the writer thread has measured the free space exactly.
    writer_measurements: AtomicU64,
}

type IoHook = Box<dyn FnMut(u64, &HashMap<PathBuf, FileImage>) + Send>;

#[derive(Default, Clone)]
struct FileImage {
    durable: Vec<u8>,
    /// The offset and bytes of each write since the last sync.
    pending: Vec<(u64, Vec<u8>)>,
}

fn apply(data: &mut Vec<u8>, offset: u64, bytes: &[u8]) {
    let from = offset as usize;
    let to = offset as usize + bytes.len();
    data.resize(data.len().max(to), 0);
    data[from..to].copy_from_slice(bytes);
}

/// The path that a segment has once its creation is complete.
fn final_path(path: &Path) -> PathBuf {
    if path.extension().is_some_and(|e| e == "new") {
        path.with_extension("")
    } else {
        path.into()
    }
}

impl TestDisk {
    fn run_hook(&self, path: &Path) {
        if path.extension().is_some_and(|e| e == "log") {
            let n = self.calls.fetch_add(1, Ordering::SeqCst);
            if let Some(before) = &mut *self.before.lock() {
                before(n, &self.files.lock());
            }
        }
    }

    fn free_estimate(&self, _: &Path) -> io::Result<u64> {
        match self.free.load(Ordering::SeqCst) {
            0 => Ok(1 << 40),
            free => Ok(free),
        }
    }
}

impl Disk for TestDisk {
    fn write_at(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.run_hook(path);
        let is_direct = rustix::fs::fcntl_getfl(file)?.contains(rustix::fs::OFlags::DIRECT);
        if is_direct && self.refuses_direct.load(Ordering::SeqCst) {
            return Err(rustix::io::Errno::INVAL.into());
        }

        Os.write_at(file, path, bytes, offset)?;
        self.bytes_written
            .fetch_add(bytes.len() as u64, Ordering::SeqCst);
        self.files
            .lock()
            .entry(final_path(path))
            .or_default()
            .pending
            .push((offset, bytes.to_vec()));
        Ok(())
    }

    fn sync(&self, _: &File, path: &Path) -> io::Result<()> {
        self.run_hook(path);
        if self.sync_fails.load(Ordering::SeqCst) && path.extension().is_some_and(|e| e == "log") {
            return Err(io::Error::other("the disk is broken"));
        }
        let mut files = self.files.lock();
        let image = files.entry(final_path(path)).or_default();
        for (offset, bytes) in std::mem::take(&mut image.pending) {
            apply(&mut image.durable, offset, &bytes);
        }
        Ok(())
    }

    fn allocate(&self, file: &File, path: &Path, len: u64) -> io::Result<()> {
        if self.full.load(Ordering::SeqCst) {
            return Err(io::ErrorKind::StorageFull.into());
        }

        // The length becomes durable with the next sync, like an empty write at the end.
        let mut files = self.files.lock();
        let image = files.entry(final_path(path)).or_default();
        image.pending.push((len, Vec::new()));
        Os.allocate(file, path, len)
    }

    fn free(&self, dir: &Path) -> io::Result<u64> {
        if std::thread::current().name() == Some("log-writer") {
            self.writer_measurements.fetch_add(1, Ordering::SeqCst);
        }
        self.free_estimate(dir)
    }
}

fn options(disk: &Arc<TestDisk>) -> Options {
    Options {
        segment_len: segment::LEN_MIN,
        cache_len: 8 * 1024,
        space_low: 1 << 20,
        ballast_len: 0,
        disk: disk.clone(),
        space: Arc::default(),
        on_fatal: None,
        pace: None,
    }
}

fn entry(term: u64, index: u64, len: usize) -> Entry {
    let body: Vec<u8> = (0..len)
        .map(|i| (i as u64 * 31 + index * 7 + term) as u8)
        .collect();
    Entry {
        id: Id { term, index },
        kind: (index % 3) as u8,
        body: body.into(),
    }
}

/// A completion callback, and the channel that receives its result.
fn done() -> (Done, mpsc::Receiver<io::Result<()>>) {
    let (tx, rx) = mpsc::channel();
    (Box::new(move |result| drop(tx.send(result))), rx)
}

/// Appends `entries` and waits until they are on disk.
fn append(log: &Log, entries: Vec<Entry>) {
    let (tx, rx) = done();
    log.append(entries, tx).unwrap();
    rx.recv().unwrap().unwrap();
}

fn save_vote(log: &Log, vote: &'static [u8]) {
    let (tx, rx) = done();
    log.save_vote(Bytes::from_static(vote), tx).unwrap();
    rx.recv().unwrap().unwrap();
}

fn flush(log: &Log) {
    let (tx, rx) = done();
    log.flush(tx).unwrap();
    rx.recv().unwrap().unwrap();
}

fn all(log: &Log) -> Vec<Entry> {
    log.read(0..u64::MAX, usize::MAX).unwrap()
}

/// The numbers of the segments in `dir`. Unlike `segment::list`, this does not delete a segment
/// that is being created.
fn segments(dir: &Path) -> Vec<u32> {
    let names = std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
    let logs = names.filter(|p| p.extension().is_some_and(|e| e == "log"));
    let mut seqs: Vec<u32> = logs
        .filter_map(|p| p.file_stem()?.to_str()?.parse().ok())
        .collect();
    seqs.sort_unstable();
    seqs
}

/// Polls until `f` returns true. The segment manager works in the background and has no callbacks.
fn wait_until(what: &str, f: impl Fn() -> bool) {
    let start = std::time::Instant::now();
    while !f() {
        assert!(
            start.elapsed().as_secs() < 20,
            "timed out waiting for {what}"
        );
        std::thread::sleep(std::time::Duration::from_millis(1));
    }
}

fn setup() -> (tempfile::TempDir, Arc<TestDisk>) {
    (tempfile::tempdir().unwrap(), Arc::default())
}

#[test]
fn entries_and_state_survive_reopening() {
    let (dir, disk) = setup();
    let id = |term, index| Some(Id { term, index });
    let entries: Vec<_> = (5..300)
        .map(|i| entry(1 + i / 100, i, (i * 13 % 900) as usize))
        .collect();

    {
        let log = Log::open(dir.path(), options(&disk)).unwrap();
        assert_eq!(
            (log.last(), log.first_index(), log.vote()),
            (None, None, None)
        );
        save_vote(&log, b"first");
        for chunk in entries.chunks(7) {
            append(&log, chunk.to_vec());
        }
        save_vote(&log, b"second");
        log.save_committed(id(1, 77)).unwrap();
        assert_eq!(all(&log), entries);
        assert!(log.stats().segments > 2, "{:?}", log.stats());
    }

    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log), entries);
    assert_eq!(log.vote().as_deref(), Some(&b"second"[..]));
    assert_eq!(
        (log.committed(), log.last(), log.purged()),
        (id(1, 77), id(3, 299), None)
    );
    assert_eq!(log.last_of_terms(0..1000).len(), 3);
}

#[test]
fn entries_are_read_before_they_are_synced() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let (resume, gate) = mpsc::channel::<()>();
    *disk.before.lock() = Some(Box::new(move |_, _| _ = gate.recv()));

    let (tx, rx) = done();
    log.append(vec![entry(1, 0, 10)], tx).unwrap();
    assert_eq!(all(&log), [entry(1, 0, 10)]);
    assert!(rx.try_recv().is_err(), "nothing is on disk yet");
    drop(resume);
    rx.recv().unwrap().unwrap();
}

#[test]
fn queued_appends_share_one_sync() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    append(&log, vec![entry(1, 0, 10)]);
    let (resume, gate) = mpsc::channel::<()>();
    *disk.before.lock() = Some(Box::new(move |_, _| _ = gate.recv()));
    let before = log.stats().syncs;

    let waits: Vec<_> = (1..=100)
        .map(|i| {
            let (tx, rx) = done();
            log.append(vec![entry(1, i, 10)], tx).unwrap();
            rx
        })
        .collect();
    drop(resume);
    for rx in waits {
        rx.recv().unwrap().unwrap();
    }

    // The first append may get a sync of its own. The others queue behind it and share one.
    assert!(
        log.stats().syncs - before <= 2,
        "{} syncs",
        log.stats().syncs - before
    );
}

#[test]
fn saving_the_committed_id_causes_no_sync() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    append(&log, vec![entry(1, 0, 10)]);
    let before = disk.calls.load(Ordering::SeqCst);

    let hint = Some(Id { term: 1, index: 0 });
    log.save_committed(hint).unwrap();
    log.truncate(9).unwrap();
    assert_eq!(log.committed(), hint);
    append(&log, vec![]);
    // The append caused one write and one sync, which carry the committed id and the truncation.
    assert_eq!(disk.calls.load(Ordering::SeqCst) - before, 2);

    log.close();
    drop(log);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(log.committed(), hint);
}

#[test]
fn truncated_entries_are_replaced() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    append(&log, (0..10).map(|i| entry(1, i, 50)).collect());

    log.truncate(6).unwrap();
    assert_eq!(log.last(), Some(Id { term: 1, index: 5 }));
    append(&log, vec![entry(2, 6, 20), entry(2, 7, 20)]);
    let expected = (0..6)
        .map(|i| entry(1, i, 50))
        .chain([entry(2, 6, 20), entry(2, 7, 20)]);
    let expected: Vec<_> = expected.collect();
    assert_eq!(all(&log), expected);

    drop(log);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log), expected);

    log.truncate(0).unwrap();
    assert_eq!((log.last(), all(&log).len()), (None, 0));
    append(&log, vec![entry(3, 0, 1)]);
    drop(log);
    assert_eq!(
        all(&Log::open(dir.path(), options(&disk)).unwrap()),
        [entry(3, 0, 1)]
    );
}

#[test]
fn purging_deletes_whole_segments_and_loses_no_state() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    save_vote(&log, b"kept");
    append(&log, (0..400).map(|i| entry(1, i, 1000)).collect());

    let segment_of = |i: u64| {
        let inner = log.shared.inner.lock();
        let holds = |s: &&Segment| s.last_index.is_none_or(|l| l >= i);
        inner.segments.iter().find(holds).unwrap().header.seq
    };
    let keep = segment_of(200);
    assert!(keep > 2, "200 entries of 1000 bytes take several segments");
    let complete = log.stats().complete.unwrap();
    assert_eq!(segment_of(complete) + 1, segment_of(complete + 1));
    assert_eq!(segment_of(complete + 1), segment_of(399), "the newest");

    log.purge(Id {
        term: 1,
        index: 199,
    })
    .unwrap();
    flush(&log);
    assert_eq!(log.stats().segments as u32, segment_of(399) - keep + 1);
    wait_until("the deletion", || segments(dir.path())[0] == keep);
    let expected: Vec<_> = (200..400).map(|i| entry(1, i, 1000)).collect();
    assert_eq!(all(&log), expected);

    drop(log);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log), expected);
    assert_eq!(log.vote().as_deref(), Some(&b"kept"[..]));
    assert_eq!(
        log.purged(),
        Some(Id {
            term: 1,
            index: 199
        })
    );

    // Purge beyond the last entry, as after installing a snapshot.
    log.purge(Id {
        term: 9,
        index: 5000,
    })
    .unwrap();
    assert_eq!(
        (all(&log).len(), log.last()),
        (
            0,
            Some(Id {
                term: 9,
                index: 5000
            })
        )
    );

    append(&log, vec![entry(9, 5001, 10)]);
    drop(log);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log), [entry(9, 5001, 10)]);
    assert_eq!(
        log.last(),
        Some(Id {
            term: 9,
            index: 5001
        })
    );
}

#[test]
fn noncontiguous_and_oversized_writes_are_refused() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    append(&log, vec![entry(1, 7, 1)]);

    for (index, entries) in [(9, vec![entry(1, 9, 1)]), (7, vec![entry(1, 7, 1)])] {
        let e = log.append(entries, done().0).unwrap_err();
        assert!(
            matches!(e, Error::NotNext { index: i, want: 8 } if i == index),
            "{e}"
        );
    }
    let e = log
        .append(vec![entry(1, 8, 1), entry(1, 10, 1)], done().0)
        .unwrap_err();
    assert!(matches!(e, Error::NotNext { index: 10, want: 9 }), "{e}");

    let e = log.append(vec![entry(1, 8, 70_000)], done().0).unwrap_err();
    assert!(matches!(e, Error::TooLarge { len: 70_000, .. }), "{e}");
    let e = log.save_vote(vec![1; 300].into(), done().0).unwrap_err();
    assert!(matches!(e, Error::TooLarge { len: 300, .. }), "{e}");
    assert_eq!(all(&log), [entry(1, 7, 1)]);
}

#[test]
fn the_largest_entry_fits() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let max = record::body_max(segment::LEN_MIN) as usize;
    save_vote(&log, &[3; crate::limits::LOG_VOTE_LEN]);
    for i in 0..3 {
        append(&log, vec![entry(1, i, max)]);
    }

    drop(log);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(
        all(&log),
        [entry(1, 0, max), entry(1, 1, max), entry(1, 2, max)]
    );
}

#[test]
fn a_first_entry_that_would_fill_the_short_first_segment_is_kept() {
    let (dir, disk) = setup();
    let first_len = crate::limits::LOG_FIRST_SEGMENT_LEN;
    let options = || Options {
        segment_len: 2 * first_len,
        ..options(&disk)
    };
    // This leaves no room for the state record.
    let len = (first_len - segment::FIRST_RECORD - record::HEAD) as usize;

    let log = Log::open(dir.path(), options()).unwrap();
    append(&log, vec![entry(1, 0, len)]);
    drop(log);

    let log = Log::open(dir.path(), options()).unwrap();
    assert!(all(&log) == [entry(1, 0, len)]);
}

#[test]
fn a_locked_closed_or_misconfigured_log_returns_errors() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let Err(e) = Log::open(dir.path(), options(&disk)) else {
        panic!("opened twice")
    };
    assert!(matches!(e, Error::Locked(_)), "{e}");

    log.close();
    let e = log.append(vec![entry(1, 0, 1)], done().0).unwrap_err();
    assert!(matches!(e, Error::Stopped(_)), "{e}");
    drop(log);
    Log::open(dir.path(), options(&disk)).unwrap();

    let unaligned = Options {
        segment_len: 100_000,
        ..options(&disk)
    };
    assert!(matches!(
        Log::open(dir.path(), unaligned),
        Err(Error::Options(_))
    ));
}

#[test]
fn writes_end_at_a_page_boundary_and_entries_survive_the_padding() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Arc::<TestDisk>::default();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let (end_sender, ends) = mpsc::channel();
    *disk.before.lock() = Some(Box::new(move |_, files| {
        for (offset, bytes) in files.values().flat_map(|image| &image.pending) {
            let _ = end_sender.send(offset + bytes.len() as u64);
        }
    }));

    let entries: Vec<_> = (1..40).map(|i| entry(1, i, i as usize * 211)).collect();
    for entry in &entries {
        append(&log, vec![entry.clone()]);
    }
    drop(log);

    let ends: Vec<u64> = ends.try_iter().collect();
    assert!(ends.len() >= entries.len());
    let is_aligned = |end: &u64| end.is_multiple_of(writer::PAGE.into());
    assert!(ends.iter().all(is_aligned), "{ends:?}");

    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log), entries);
}
