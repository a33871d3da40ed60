//! Tests of the store on a nearly full or full disk. The full disk is a real tmpfs that only a
//! child process of the test can see. Mounting it requires root.

use super::*;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc;
use std::time::Instant;

const DISK: &str = "PONTOON_TEST_SMALL_DISK";
/// The exit code of the child's shell if it is not allowed to mount.
const NO_MOUNT: i32 = 77;

fn key(index: u64, n: u64) -> Vec<u8> {
    format!("key:{index:04}:{n}").into_bytes()
}

/// A batch with 1 MiB of incompressible rows.
fn random_rows(index: u64) -> WriteBatch {
    let mut rows = WriteBatch::new();
    for n in 0..64 {
        let value: Vec<u8> = (0..1024).flat_map(|_| rand::random::<[u8; 16]>()).collect();
        rows.put(&key(index, n), &value);
    }
    rows
}

fn write(store: &Store, index: u64, rows: WriteBatch) {
    store.submit(rows, at(index));
    assert_eq!(store.flush_blocking().unwrap(), Some(at(index)));
}

#[test]
fn a_flush_on_a_full_disk_waits_for_space() {
    let disk = tempfile::tempdir().unwrap();
    let child = "mount -t tmpfs -o size=24m tmpfs \"$0\" || exit 77; exec \"$@\"";
    let output = Command::new("unshare")
        .args(["-m", "--propagation", "private", "sh", "-c", child])
        .arg(disk.path())
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "tests::full::child_on_a_small_disk"])
        .args(["--nocapture"])
        .env(DISK, disk.path())
        .output();

    let Ok(output) = output else {
        return eprintln!("SKIPPED: there is no unshare");
    };
    let stderr = String::from_utf8_lossy(&output.stderr);
    if output.status.code() == Some(NO_MOUNT) || stderr.contains("unshare failed") {
        return eprintln!("SKIPPED: only root may mount a disk: {stderr}");
    }

    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{stderr}");
    assert!(stdout.contains("1 passed"), "{stdout}{stderr}");
}

/// Not a test by itself: the process that `a_flush_on_a_full_disk_waits_for_space` starts.
#[test]
fn child_on_a_small_disk() {
    let Some(disk) = std::env::var_os(DISK).map(PathBuf::from) else {
        return;
    };
    let (store, _) = open(&disk.join("store"));
    write(&store, 1, random_rows(1));

    // Fill the disk completely, so that the next flush has to wait for space.
    let filler = disk.join("filler");
    let filled = fs::write(&filler, vec![1; 24 << 20]).unwrap_err();
    assert_eq!(filled.kind(), std::io::ErrorKind::StorageFull);

    let (sender, written) = mpsc::channel();
    std::thread::scope(|scope| {
        store.submit(random_rows(2), at(2));
        scope.spawn(|| sender.send(store.flush_blocking()).is_ok());
        let early = written.recv_timeout(Duration::from_millis(500));
        fs::remove_file(&filler).unwrap();
        assert!(early.is_err(), "{early:?}");
        assert_eq!(written.recv().unwrap().unwrap(), Some(at(2)));
    });
    assert_eq!(rows_of(&store).len(), 128);
}

#[test]
fn compactions_pause_while_they_could_fill_the_disk() {
    let temp = tempfile::tempdir().unwrap();
    let room = Arc::new(AtomicU64::new(1000));
    let mut options = options(temp.path());
    let reported_room = room.clone();
    options.disk_room = Arc::new(move || reported_room.load(Ordering::Relaxed));
    let (store, _) = Store::open(options, Box::new(|error| panic!("{error}"))).unwrap();

    // Writes one more run, always with the same key, and returns the number of uncompacted runs.
    let runs_after = |index| {
        let mut rows = WriteBatch::new();
        rows.put(b"key", &[0; 2000]);
        write(&store, index, rows);
        store.shared.db().unwrap().runs()
    };

    let mut runs = 0;
    for index in 1..=30 {
        runs = runs_after(index);
        assert!(store.lacks_compaction_space());
    }
    assert!(runs > 20, "{runs} runs");

    room.store(u64::MAX, Ordering::Relaxed);
    let started = Instant::now();
    for index in 31.. {
        let now = runs_after(index);
        if now < runs {
            break;
        }
        assert!(started.elapsed() < Duration::from_secs(60), "no compaction");
        runs = now;
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed().as_secs() < 60, "timed out: {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn sst_bytes(dir: &Path) -> u64 {
    let paths = fs::read_dir(dir).unwrap().map(|e| e.unwrap().path());
    let tables = paths.filter(|path| path.extension().is_some_and(|e| e == "sst"));
    tables.flat_map(fs::metadata).map(|file| file.len()).sum()
}

#[test]
fn a_running_compaction_leaves_the_reserve_and_resumes_when_there_is_room() {
    cancel_and_resume(false);
}

#[test]
fn an_outdated_report_of_room_does_not_reopen_the_store() {
    cancel_and_resume(true);
}

fn cancel_and_resume(is_report_outdated: bool) {
    const RESERVED: u64 = 4 << 20;
    let temp = tempfile::tempdir().unwrap();
    let room = Arc::new(AtomicU64::new(u64::MAX));
    let mut options = options(&temp.path().join("store"));
    let reported = room.clone();
    if !is_report_outdated {
        options.disk_room = Arc::new(move || reported.load(Ordering::Relaxed));
    }

    // The disk fills up when the compaction has written some megabytes.
    let checks = AtomicU64::new(0);
    let shrinking = room.clone();
    let free = move || {
        if checks.fetch_add(1, Ordering::Relaxed) == 16 {
            shrinking.store(0, Ordering::Relaxed);
        }
        shrinking.load(Ordering::Relaxed).max(RESERVED)
    };
    let reserve = Reserve {
        free: Arc::new(free),
        automatic: RESERVED,
        requested: RESERVED / 4,
    };
    options.base = Arc::new(RocksWithReserve(reserve));
    let (store, _) = Store::open(options, Box::new(|error| panic!("{error}"))).unwrap();
    let db = || store.shared.db().unwrap();
    let first = Arc::downgrade(&db());

    let count = limits::STORE_RUNS_MAX - 4;
    (1..=count).for_each(|index| write(&store, index, random_rows(index)));
    wait_until("the cancellation", || db().lacked_room());
    wait_until("the cleanup", || {
        sst_bytes(db().dir()) == store.disk_bytes()
    });

    // Everything but compaction still works.
    let mut deletes = WriteBatch::new();
    deletes.delete(&key(1, 0));
    write(&store, count + 1, deletes);
    let checkpoint = temp.path().join("checkpoint");
    store.checkpoint_blocking(&checkpoint).unwrap();
    assert_eq!(Db::verify(&checkpoint).unwrap(), at(count + 1));
    let runs = db().runs();
    assert!(runs > count / 2, "{runs} runs");
    assert!(first.strong_count() > 0, "the store was reopened");

    room.store(u64::MAX, Ordering::Relaxed);
    write(&store, count + 2, WriteBatch::new());
    wait_until("a compaction", || db().runs() < runs);
    assert_eq!(rows_of(&store).len() as u64, count * 64 - 1);
}
