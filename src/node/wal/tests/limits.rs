//! Tests of the log at its limits: a failing disk, a full disk, the cache and the queue.

use rand::prelude::*;

use super::*;

#[test]
fn a_failed_sync_stops_the_log_permanently() {
    let (dir, disk) = setup();
    let (tx, fatal) = mpsc::channel();
    let on_fatal: Fatal = Box::new(move |e| drop(tx.send(e.to_string())));
    let log = Log::open(
        dir.path(),
        Options {
            on_fatal: Some(on_fatal),
            ..options(&disk)
        },
    )
    .unwrap();
    append(&log, vec![entry(1, 0, 10)]);

    disk.sync_fails.store(true, Ordering::SeqCst);
    let (first, first_result) = done();
    log.append(vec![entry(1, 1, 10)], first).unwrap();
    assert!(first_result.recv().unwrap().is_err());
    assert_eq!(fatal.recv().unwrap(), "the disk is broken");

    // The log stays stopped even if the disk recovers.
    disk.sync_fails.store(false, Ordering::SeqCst);
    let calls = disk.calls.load(Ordering::SeqCst);
    let e = log.append(vec![entry(1, 2, 10)], done().0).unwrap_err();
    assert!(
        matches!(&e, Error::Stopped(why) if why.contains("the disk is broken")),
        "{e}"
    );
    assert!(matches!(
        log.save_vote(Bytes::new(), done().0),
        Err(Error::Stopped(_))
    ));
    log.close();
    assert_eq!(
        disk.calls.load(Ordering::SeqCst),
        calls,
        "a failed sync must not be tried again"
    );
    assert!(fatal.try_recv().is_err(), "the fatal hook ran twice");

    // After a failed sync the kernel marks the pages as clean, so recovery must write them again.
    drop(log);
    for image in disk.files.lock().values_mut() {
        image.pending.clear();
    }
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log).len(), 2);
    log.close();
    let path = segment::path(dir.path(), 1);
    let files = disk.files.lock();
    assert!(files[&path].durable == std::fs::read(&path).unwrap());
}

#[test]
fn appends_queued_behind_a_failed_sync_fail() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let (resume, gate) = mpsc::channel::<()>();
    *disk.before.lock() = Some(Box::new(move |_, _| _ = gate.recv()));
    disk.sync_fails.store(true, Ordering::SeqCst);

    let results: Vec<_> = (0..20)
        .map(|i| {
            let (tx, rx) = done();
            log.append(vec![entry(1, i, 10)], tx).unwrap();
            rx
        })
        .collect();

    drop(resume);
    for result in results {
        assert!(result.recv().unwrap().is_err());
    }
}

#[test]
fn memory_is_bounded_and_the_rest_is_read_from_disk() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let entries: Vec<_> = (0..200).map(|i| entry(1, i, 700)).collect();
    for chunk in entries.chunks(10) {
        append(&log, chunk.to_vec());
    }

    assert!(log.stats().memory <= 8 * 1024, "{}", log.stats().memory);
    assert!(log.read_memory(0..10, usize::MAX).is_none());
    assert_eq!(
        log.read_memory(195..300, usize::MAX).unwrap(),
        entries[195..]
    );
    assert_eq!(all(&log), entries);
    assert_eq!(log.read(50..60, 1500).unwrap(), entries[50..52]);
    assert_eq!(log.read(50..60, 0).unwrap(), entries[50..51]);
    assert_eq!(log.read(300..400, 10).unwrap(), []);
}

#[test]
fn bodies_of_zeros_round_trip() {
    let (dir, disk) = setup();
    let log = Log::open(
        dir.path(),
        Options {
            cache_len: 0,
            ..options(&disk)
        },
    )
    .unwrap();

    let zeros = Entry {
        id: Id { term: 1, index: 0 },
        kind: 1,
        body: vec![0; 5000].into(),
    };
    append(&log, vec![zeros.clone()]);
    assert_eq!(all(&log), [zeros]);
}

#[test]
fn low_space_is_reported_with_hysteresis() {
    let (dir, disk) = setup();
    disk.free.store((1 << 20) - 1, Ordering::SeqCst);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(log.space(), Space::Low);

    disk.free.store((1 << 20) + 1, Ordering::SeqCst);
    space::check(&log.shared);
    assert_eq!(
        log.space(),
        Space::Low,
        "just above the mark is not room enough"
    );

    disk.free.store(2 << 20, Ordering::SeqCst);
    wait_until("room", || log.space() == Space::Ok);
    disk.free.store((1 << 17) - 1, Ordering::SeqCst);
    wait_until("a full disk", || log.space() == Space::Full);
    disk.free.store(1 << 19, Ordering::SeqCst);
    wait_until("some room", || log.space() == Space::Low);
}

#[test]
fn the_writer_checks_free_space_after_writing() {
    let (dir, disk) = setup();
    let mut large = options(&disk);
    large.segment_len = 4 << 20;
    let estimated = disk.clone();
    let estimate: FreeEstimate = Arc::new(move |dir| estimated.free_estimate(dir));
    let log = Log::open_with_estimate(dir.path().into(), large, estimate).unwrap();

    // Let the spare segment be created first. After that the segment manager only polls, which is
    // too slow to explain the immediate change of state below.
    append(&log, (0..9).map(|i| entry(1, i, 100_000)).collect());
    wait_until("the next segment", || segments(dir.path()) == [1, 2]);
    append(&log, (9..18).map(|i| entry(1, i, 100_000)).collect());
    wait_until("room", || log.space() == Space::Ok);

    disk.free.store(1 << 19, Ordering::SeqCst);
    append(&log, (18..30).map(|i| entry(1, i, 100_000)).collect());
    assert_eq!(log.space(), Space::Low, "once the write has returned");
    assert_eq!(disk.writer_measurements.load(Ordering::SeqCst), 0);
}

#[test]
fn a_full_disk_releases_the_ballast_and_the_log_continues() {
    let (dir, disk) = setup();
    let ballast = dir.path().join("ballast");
    let mut with_ballast = options(&disk);
    with_ballast.ballast_len = 128 * 1024;
    // A ballast file that a power failure left empty must be recreated.
    std::fs::write(&ballast, b"").unwrap();
    let log = Log::open(dir.path(), with_ballast).unwrap();
    wait_until("the ballast", || {
        ballast.metadata().is_ok_and(|b| b.len() == 128 * 1024)
    });
    wait_until("the first spare", || segments(dir.path()) == [1, 2]);

    disk.full.store(true, Ordering::SeqCst);
    // The second segment exists, but the third cannot be created.
    append(&log, (0..60).map(|i| entry(1, i, 1000)).collect());
    append(&log, (60..70).map(|i| entry(1, i, 1000)).collect());
    wait_until("the alarm", || !ballast.exists());
    assert_ne!(log.space(), Space::Ok);
    save_vote(&log, b"still works");

    // The writer waits for the third segment, and continues once there is space for it.
    let (tx, rx) = done();
    log.append((70..130).map(|i| entry(1, i, 1000)).collect(), tx)
        .unwrap();
    wait_until("the stall", || log.stats().stalls > 0);
    disk.full.store(false, Ordering::SeqCst);
    rx.recv().unwrap().unwrap();

    drop(log);
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    assert_eq!(all(&log).len(), 130);
    assert_eq!(log.vote().as_deref(), Some(&b"still works"[..]));
}

#[test]
fn deletes_may_use_the_space_of_the_ballast() {
    let (dir, disk) = setup();
    disk.free.store((1 << 17) - 1, Ordering::SeqCst);
    let mut with_ballast = options(&disk);
    with_ballast.ballast_len = 128 * 1024;
    let log = Log::open(dir.path(), with_ballast).unwrap();
    assert_eq!(log.space(), Space::Low);
    disk.free.store((1 << 15) - 1, Ordering::SeqCst);
    wait_until("a full disk", || log.space() == Space::Full);
}

#[test]
fn a_deleted_ballast_is_not_recreated_from_an_outdated_measurement() {
    let (dir, disk) = setup();
    let ballast = dir.path().join("ballast");
    let mut with_ballast = options(&disk);
    with_ballast.ballast_len = 128 * 1024;
    let log = Log::open(dir.path(), with_ballast).unwrap();
    wait_until("the ballast", || {
        ballast.metadata().is_ok_and(|b| b.len() == 128 * 1024)
    });
    disk.free.store(128 * 1024, Ordering::SeqCst);
    wait_until("the alarm", || log.space() == Space::Low);
    assert!(!ballast.exists());

    // This is what another thread sees until the one that deleted the file has measured again.
    log.shared.options.space.set(Space::Ok);
    log.shared.options.space.set_room(1 << 40);
    space::create_ballast(&log.shared);
    assert!(!ballast.exists());
}

#[test]
fn purged_segments_are_deleted_on_a_full_disk() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    wait_until("the first spare", || segments(dir.path()) == [1, 2]);
    disk.full.store(true, Ordering::SeqCst);
    append(&log, (0..70).map(|i| entry(1, i, 1000)).collect());
    wait_until("the alarm", || log.space() != Space::Ok);
    log.purge(Id { term: 1, index: 65 }).unwrap();
    flush(&log);
    wait_until("the deletion", || segments(dir.path()) == [2]);
}

#[test]
fn a_full_queue_applies_backpressure() {
    let (dir, disk) = setup();
    let segment_len = 16 << 20;
    let log = Log::open(
        dir.path(),
        Options {
            segment_len,
            ..options(&disk)
        },
    )
    .unwrap();
    let (resume, gate) = mpsc::channel::<()>();
    *disk.before.lock() = Some(Box::new(move |_, _| _ = gate.recv()));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();

    let body = Bytes::from(vec![1; 50_000]);
    let mut last = None;
    runtime.block_on(async {
        for index in 0.. {
            let mut room = std::pin::pin!(log.wait_for_room());
            if futures_util::poll!(&mut room).is_pending() {
                assert!(log.stats().queued >= crate::limits::LOG_QUEUE_LEN);
                drop(resume);
                return room.await;
            }
            assert!(log.stats().queued < crate::limits::LOG_QUEUE_LEN);
            let (tx, rx) = done();
            let body = body.clone();
            log.append(
                vec![Entry {
                    id: Id { term: 1, index },
                    kind: 0,
                    body,
                }],
                tx,
            )
            .unwrap();
            last = Some(rx);
        }
    });

    last.unwrap().recv().unwrap().unwrap();
    assert_eq!(log.stats().queued, 0);
}

#[test]
fn the_next_segment_takes_the_room_for_deletes_only_when_they_need_it() {
    let (dir, disk) = setup();
    let mut options = options(&disk);
    options.ballast_len = 128 * 1024;
    disk.free.store(options.ballast_len, Ordering::SeqCst);
    let log = Log::open(dir.path(), options).unwrap();
    wait_until("the refusal", || {
        log.shared.segment_manager.is_out_of_space()
    });
    assert_eq!(segments(dir.path()), [1]);

    append(&log, (0..20).map(|i| entry(1, i, 1000)).collect());
    wait_until("the next segment", || segments(dir.path()) == [1, 2]);
    assert_eq!(log.space(), Space::Low);
}

#[test]
fn reads_match_a_model_across_truncations_purges_and_restarts() {
    let (dir, disk) = setup();
    let open = || {
        let mut options = options(&disk);
        options.segment_len = 2 << 20;
        Log::open(dir.path(), options).unwrap()
    };
    let mut rng = StdRng::seed_from_u64(1);
    let mut log = open();
    let mut model: Vec<Entry> = Vec::new();
    let mut first = 0;

    for term in 1..400 {
        let old_len = model.len();
        for _ in 0..rng.random_range(1..30) {
            let len_max = if rng.random_ratio(1, 100) {
                400_000
            } else {
                3000
            };
            model.push(entry(
                term,
                model.len() as u64,
                rng.random_range(0..len_max),
            ));
        }
        append(&log, model[old_len..].to_vec());

        match rng.random_range(0..20) {
            0..6 => {
                model.truncate(
                    model
                        .len()
                        .saturating_sub(rng.random_range(0..40))
                        .max(first),
                );
                log.truncate(model.len() as u64).unwrap();
            }
            6 => {
                first = rng.random_range(first..model.len()) + 1;
                log.purge(model[first - 1].id).unwrap();
            }
            7 => {
                drop(log);
                log = open();
            }
            _ => save_vote(&log, b"vote"),
        }
        assert!(all(&log) == model[first..], "term {term}");

        let start = rng.random_range(first..=model.len());
        let end = rng.random_range(start..=model.len());
        let max = rng.random_range(0..500_000);
        let read = log.read(start as u64..end as u64, max).unwrap();
        assert!(model[start..end].starts_with(&read), "term {term}");
        assert_eq!(read.is_empty(), start == end);
        assert!(read.len() == 1 || read.iter().map(|e| e.body.len()).sum::<usize>() <= max);
    }
}
