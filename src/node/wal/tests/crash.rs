//! Runs random sequences of operations with power failures. The log must keep everything that it
//! reported as durable, and contain nothing that was not submitted. Set `PONTOON_SEED` to repeat a
//! run.

use super::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// The expected contents of the log.
#[derive(Clone, Default, PartialEq)]
struct Model {
    entries: Vec<Entry>,
    purged: Option<Id>,
    vote: Option<Bytes>,
}

impl Model {
    fn last(&self) -> Option<Id> {
        self.entries.last().map(|e| e.id).or(self.purged)
    }

    /// A short description for failure messages.
    fn summary(&self) -> String {
        let first = self.entries.first().map(|e| e.id);
        let last = self.last();
        let purged = self.purged;
        let n = self.entries.len();
        format!(
            "{n} entries {first:?} to {last:?}, purged {purged:?}, vote {:?}",
            self.vote
        )
    }

    fn of(log: &Log) -> Model {
        Model {
            entries: all(log),
            purged: log.purged(),
            vote: log.vote(),
        }
    }
}

fn assert_matches_model(log: &Log, expected: &Model, what: &str) {
    let found = Model::of(log);
    assert!(
        found == *expected,
        "{what}: {}; wanted {}",
        found.summary(),
        expected.summary()
    );
}

/// The contents of the disk after a power failure.
struct CrashImage {
    files: HashMap<PathBuf, Vec<u8>>,
    /// The number of steps that had been reported as durable.
    done: usize,
}

/// Simulates a power failure: each sector keeps a random prefix of its unsynced writes.
fn cut_power(files: &HashMap<PathBuf, FileImage>, rng: &mut StdRng) -> HashMap<PathBuf, Vec<u8>> {
    let survival_percent = rng.random_range(0..=100);
    let mut out = HashMap::new();

    // The segment manager concurrently deletes the oldest segments. Visiting the newest first
    // ensures that the copy has no gap.
    let mut newest_first: Vec<_> = files.iter().collect();
    newest_first.sort_by_key(|(path, _)| std::cmp::Reverse(path.as_path()));
    for (path, image) in newest_first {
        // Skip segments that are deleted or are still being created under a temporary name.
        if !path.exists() {
            continue;
        }

        let mut data = image.durable.clone();
        let mut frozen = std::collections::HashSet::new();
        for (offset, bytes) in &image.pending {
            for (i, byte) in bytes.iter().enumerate() {
                let at = *offset as usize + i;
                let sector = at / record::SECTOR as usize;
                if (i == 0 || at.is_multiple_of(record::SECTOR as usize))
                    && !frozen.contains(&sector)
                    && rng.random_range(0..100) >= survival_percent
                {
                    frozen.insert(sector);
                }
                if !frozen.contains(&sector) {
                    apply(&mut data, at as u64, std::slice::from_ref(byte));
                }
            }
        }
        out.insert(path.clone(), data);
    }
    out
}

fn body(rng: &mut StdRng) -> Bytes {
    let len = match rng.random_range(0..10) {
        0 => 0,
        1..=5 => rng.random_range(1..200),
        6..=8 => rng.random_range(200..3000),
        _ => rng.random_range(3000..20_000),
    };
    match rng.random_range(0..4) {
        0 => vec![0; len].into(),
        1 => vec![rng.random(); len].into(),
        _ => (0..len).map(|_| rng.random()).collect::<Vec<u8>>().into(),
    }
}

/// Opens the log, performs random operations and simulates a power failure at a random point.
/// Returns the disk's contents at that point, and the model after each step.
fn run_until_power_failure(
    dir: &Path,
    mut model: Model,
    rng: &mut StdRng,
) -> (CrashImage, Vec<Model>) {
    let disk = Arc::<TestDisk>::default();
    for seq in segments(dir) {
        let path = segment::path(dir, seq);
        let durable = std::fs::read(&path).unwrap();
        disk.files.lock().insert(
            path,
            FileImage {
                durable,
                pending: Vec::new(),
            },
        );
    }

    let log = Log::open(dir, options(&disk)).unwrap();
    assert_matches_model(&log, &model, "wrong contents after reopening");

    let steps = rng.random_range(1..60);
    let reported = Arc::<AtomicU64>::default();
    let cut = Arc::<Mutex<Option<CrashImage>>>::default();
    {
        let reported = reported.clone();
        let cut = cut.clone();
        let at = disk.calls.load(Ordering::SeqCst) + rng.random_range(0..steps * 2);
        let mut rng = StdRng::seed_from_u64(rng.random());
        *disk.before.lock() = Some(Box::new(move |n, files| {
            if n == at {
                // Completion callbacks run under the same lock as this hook, so `reported` cannot
                // change while the crash image is taken.
                let done = reported.load(Ordering::SeqCst) as usize;
                *cut.lock() = Some(CrashImage {
                    files: cut_power(files, &mut rng),
                    done,
                });
            }
        }));
    }

    let mut models = vec![model.clone()];
    let mut last = None;
    for step in 1..=steps {
        let reported = reported.clone();
        let (tx, rx) = done();
        let done: Done = Box::new(move |result| {
            reported.store(step, Ordering::SeqCst);
            tx(result);
        });
        let term = model.last().map_or(1, |l| l.term);
        let next = model.last().map_or(0, |l| l.index + 1);

        match rng.random_range(0..20) {
            0 => {
                let vote = Bytes::from(vec![rng.random(); rng.random_range(1..40)]);
                model.vote = Some(vote.clone());
                log.save_vote(vote, done).unwrap();
                last = Some(rx);
            }
            1 if model.entries.len() > 1 => {
                let keep = rng.random_range(0..model.entries.len());
                log.truncate(model.entries[keep].id.index).unwrap();
                model.entries.truncate(keep);
            }
            2 if model.entries.len() > 1 => {
                let upto = rng.random_range(0..model.entries.len());
                let id = model.entries[upto].id;
                log.purge(id).unwrap();
                model.entries.drain(..=upto);
                model.purged = Some(id);
            }
            3 if rng.random_range(0..5) == 0 => {
                let id = Id {
                    term: term + 1,
                    index: next + 10,
                };
                log.purge(id).unwrap();
                (model.entries, model.purged) = (Vec::new(), Some(id));
            }
            4 => log.save_committed(model.last()).unwrap(),
            _ => {
                let term = term + u64::from(rng.random_range(0..10) == 0);
                let count = rng.random_range(1..6);
                let make = |i| {
                    let id = Id {
                        term,
                        index: next + i,
                    };
                    Entry {
                        id,
                        kind: rng.random(),
                        body: body(rng),
                    }
                };
                let entries: Vec<_> = (0..count).map(make).collect();
                model.entries.extend(entries.iter().cloned());
                if rng.random() {
                    log.append(entries, done).unwrap();
                } else {
                    log.append_quietly(entries, done).unwrap();
                    log.write_queued();
                }
                last = Some(rx);
            }
        }

        models.push(model.clone());
        if rng.random_range(0..4) == 0
            && let Some(rx) = last.take()
        {
            rx.recv().unwrap().unwrap();
        }
    }

    // `Log::vote` returns a vote only once it is on disk.
    flush(&log);
    assert_matches_model(&log, &model, "wrong contents after writing");
    drop(log);
    disk.before.lock().take();

    let last_cut = cut.lock().take().unwrap_or_else(|| {
        // All steps finished before the power failure was due, so everything is on disk.
        let files = disk.files.lock();
        CrashImage {
            files: cut_power(&files, rng),
            done: models.len() - 1,
        }
    });
    (last_cut, models)
}

fn check_history(seed: u64) {
    let mut rng = StdRng::seed_from_u64(seed);
    let root = tempfile::tempdir().unwrap();
    let _unlocked = pontoon_disk_key::unlock_scratch(root.path(), seed % 2 == 1);
    let mut dir = root.path().join("0");
    std::fs::create_dir(&dir).unwrap();
    let mut model = Model::default();

    for n in 1..=6 {
        let (cut, models) = run_until_power_failure(&dir, model, &mut rng);
        dir = root.path().join(n.to_string());
        std::fs::create_dir(&dir).unwrap();
        for (path, data) in &cut.files {
            std::fs::write(dir.join(path.file_name().unwrap()), data).unwrap();
        }

        let log = Log::open(&dir, options(&Arc::default())).unwrap();
        let found = Model::of(&log);
        let possible = &models[cut.done..];

        // Any prefix of an unacknowledged append may have survived.
        let is_partial_append = possible.windows(2).any(|w| {
            let same = |m: &Model| (&m.purged, &m.vote) == (&found.purged, &found.vote);
            same(&w[0])
                && same(&w[1])
                && found.entries.starts_with(&w[0].entries)
                && w[1].entries.starts_with(&found.entries)
        });
        assert!(
            possible.contains(&found) || is_partial_append,
            "seed {seed}, life {n}: found {}; {} steps were reported done, and left {}",
            found.summary(),
            cut.done,
            possible[0].summary(),
        );
        model = found;
    }
}

#[test]
fn power_cuts_lose_nothing_that_was_reported() {
    if let Ok(seed) = std::env::var("PONTOON_SEED") {
        return check_history(seed.parse().expect("PONTOON_SEED is a number"));
    }
    let first_seed: u64 = rand::random();
    for seed in (0..40).map(|i| first_seed.wrapping_add(i)) {
        eprintln!("seed {seed}");
        check_history(seed);
    }
}

#[test]
fn the_harness_finds_replies_before_the_sync() {
    // Run the check on a disk that loses synced data. It must fail for at least one seed.
    let lost = (0..40).any(|seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let (mut cut, models) = run_until_power_failure(dir.path(), Model::default(), &mut rng);

        // Erase the last written sector, although it was reported as synced.
        for data in cut.files.values_mut() {
            if let Some(last) = data.iter().rposition(|b| *b != 0).filter(|l| *l > 4096) {
                data[last - last % 512..].fill(0);
            }
        }

        let after = tempfile::tempdir().unwrap();
        for (path, data) in &cut.files {
            std::fs::write(after.path().join(path.file_name().unwrap()), data).unwrap();
        }
        match Log::open(after.path(), options(&Arc::default())) {
            Ok(log) => !models[cut.done..].contains(&Model::of(&log)),
            Err(_) => true,
        }
    });
    assert!(lost, "no lost write was noticed");
}
