//! Tests of how batches reach the disk.

use std::time::Duration;

use super::*;

/// Opens a log whose writer task never runs, so that only callers write.
fn open_without_writer(dir: &Path, disk: &Arc<TestDisk>, latency: Duration) -> Log {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    let _context = runtime.enter();
    let mut options = options(disk);
    options.pace = Some(Arc::new(move || latency));
    Log::open(dir, options).unwrap()
}

/// Appends an entry, and returns the result if this thread wrote it.
fn write_here(log: &Log, entry: Entry) -> Option<io::Result<()>> {
    let (tx, rx) = done();
    log.append_quietly(vec![entry], tx).unwrap();
    log.write_queued();
    rx.try_recv().ok()
}

#[test]
fn a_caller_writes_only_what_is_quick() {
    let written_count = |latency, len| {
        let (dir, disk) = setup();
        let log = open_without_writer(dir.path(), &disk, latency);
        let results = (0..5).filter_map(|index| write_here(&log, entry(1, index, len)));
        let count = results.filter(Result::is_ok).count();
        assert_eq!(log.stats().syncs, count as u64);
        count
    };

    assert_eq!(written_count(Duration::ZERO, 100), 5);
    assert_eq!(written_count(Duration::ZERO, 25_000), 2, "a full segment");
    assert_eq!(written_count(Duration::ZERO, 40_000), 0, "a large batch");
    assert_eq!(written_count(Duration::from_secs(1), 100), 0, "a slow disk");
}

#[test]
fn a_failed_sync_on_a_callers_thread_stops_the_log() {
    let (dir, disk) = setup();
    let log = open_without_writer(dir.path(), &disk, Duration::ZERO);
    disk.sync_fails.store(true, Ordering::SeqCst);
    assert!(write_here(&log, entry(1, 0, 10)).unwrap().is_err());

    let calls = disk.calls.load(Ordering::SeqCst);
    let refused = log.append_quietly(vec![entry(1, 1, 10)], done().0);
    assert!(matches!(refused, Err(Error::Stopped(_))));
    log.write_queued();
    assert_eq!(disk.calls.load(Ordering::SeqCst), calls);
}

#[test]
fn a_reader_sees_each_entry_between_direct_and_cached_writes() {
    for refuses_direct in [false, true] {
        let (dir, disk) = setup();
        disk.refuses_direct.store(refuses_direct, Ordering::SeqCst);
        let mut options = options(&disk);
        options.cache_len = 0;
        let log = Log::open(dir.path(), options).unwrap();

        let mut entries = Vec::new();
        for (index, len) in (0..).zip([10, 300, 40_000, 10, 5000].repeat(3)) {
            entries.push(entry(1, index, len));
            append(&log, vec![entry(1, index, len)]);
            assert!(all(&log) == entries, "entry {index}");
        }
    }
}

#[test]
fn a_segment_without_written_zeros_survives_a_power_cut() {
    let (dir, disk) = setup();
    segment::create(&*disk, dir.path(), None, 1, segment::LEN_MIN, false, || {
        false
    })
    .unwrap();
    let written = disk.bytes_written.load(Ordering::SeqCst);
    assert_eq!(written, u64::from(segment::FIRST_RECORD));

    let path = segment::path(dir.path(), 1);
    std::fs::write(&path, &disk.files.lock()[&path].durable).unwrap();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(log.last(), None);
}
