//! Runs the fuzz targets on their corpus, and then on random mutations of it for a limited time.
//!
//! No input may cause a panic, or cause a large allocation merely by declaring a large length.
//! `tests/fuzz/README.md` describes longer fuzzing runs.

#[path = "fuzz/targets.rs"]
mod targets;

use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Returns the total number of bytes that a fuzz target may allocate for an input of this length,
/// including memory that it frees again. The limit allows several copies of the input at LZF's
/// maximum decompression ratio, 88 to 1.
fn allocation_limit(len: usize) -> u64 {
    (4 << 20) + 2048 * len as u64
}

/// Decodes the escapes in a seed file, and skips its comment lines.
fn unescape(text: &str) -> Vec<u8> {
    let mut out = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let mut bytes = line.bytes();
        while let Some(byte) = bytes.next() {
            let escaped = match byte {
                b'\\' => bytes.next().expect("something behind a backslash"),
                plain => {
                    out.push(plain);
                    continue;
                }
            };
            out.push(match escaped {
                b'n' => b'\n',
                b'r' => b'\r',
                b'x' => {
                    let digits = [bytes.next(), bytes.next()].map(|d| d.expect("two digits"));
                    let digits = std::str::from_utf8(&digits).expect("digits");
                    u8::from_str_radix(digits, 16).expect("hexadecimal digits")
                }
                other => other,
            });
        }
    }
    out
}

fn seeds(target: &str) -> Vec<(String, Vec<u8>)> {
    let dir = format!("{}/tests/fuzz/corpus/{target}", env!("CARGO_MANIFEST_DIR"));
    let mut seeds: Vec<_> = std::fs::read_dir(&dir)
        .unwrap_or_else(|e| panic!("{dir}: {e}"))
        .map(|file| {
            let path = file.expect("a file").path();
            let text = std::fs::read_to_string(&path).expect("a seed is text");
            (path.display().to_string(), unescape(&text))
        })
        .collect();
    seeds.sort();
    assert!(!seeds.is_empty(), "{dir} has seeds");
    seeds
}

/// Runs a target and checks how much it allocated. A failure prints the input.
fn run(target: targets::Target, name: &str, input: &[u8]) {
    let allocated = || {
        pontoon_common::memory::thread_totals()
            .expect("jemalloc counts")
            .0
    };
    let before = allocated();
    if let Err(panic) = std::panic::catch_unwind(|| target(input)) {
        eprintln!("the input, {name}: {}", input.escape_ascii());
        std::panic::resume_unwind(panic);
    }

    let used = allocated() - before;
    assert!(
        used <= allocation_limit(input.len()),
        "{name} took {used} bytes: {}",
        input.escape_ascii()
    );
}

#[test]
fn corpus_is_replayed() {
    for (target, function) in targets::ALL {
        for (name, input) in seeds(target) {
            run(*function, &name, &input);
            for end in 0..input.len() {
                run(*function, &name, &input[..end]);
            }
        }
    }
}

/// Makes one to four random edits to `input`. New bytes are often ones that have a special meaning
/// in the parsed formats, such as RESP and RDB.
fn mutate(rng: &mut StdRng, input: &mut Vec<u8>, other: &[u8]) {
    const EDGES: &[u8] = &[
        0, 1, 0x7f, 0x80, 0x81, 0xc0, 0xc3, 0xe0, 0xf0, 0xfe, 0xff, b'*', b'$', b'\\', b'[',
    ];

    for _ in 0..rng.random_range(1..=4) {
        let at = rng.random_range(0..=input.len());
        match rng.random_range(0..5) {
            0 if at < input.len() => input[at] = EDGES[rng.random_range(0..EDGES.len())],
            1 if at < input.len() => input[at] = rng.random(),
            2 => input.insert(at, rng.random()),
            3 => input.truncate(at),
            _ => {
                let from = rng.random_range(0..=other.len());
                input.splice(at..at, other[from..].iter().copied());
            }
        }
    }
    input.truncate(4096);
}

#[test]
fn mutated_seeds_are_handled() {
    let seconds = std::env::var("FUZZ_SECONDS")
        .ok()
        .and_then(|s| s.parse().ok());
    let only = std::env::var("FUZZ_TARGET").ok();
    let is_chosen = |name: &str| only.as_ref().is_none_or(|only| only == name);
    let chosen: Vec<_> = targets::ALL.iter().filter(|it| is_chosen(it.0)).collect();
    assert!(!chosen.is_empty(), "FUZZ_TARGET names no target");
    let time_per_target = Duration::from_secs_f64(seconds.unwrap_or(6.0) / chosen.len() as f64);

    for (target, function) in chosen {
        let seeds = seeds(target);
        let end = Instant::now() + time_per_target;
        let mut rng = StdRng::seed_from_u64(7);
        let mut runs = 0_u64;

        while Instant::now() < end {
            let (name, seed) = &seeds[rng.random_range(0..seeds.len())];
            let other = &seeds[rng.random_range(0..seeds.len())].1;
            let mut input = seed.clone();
            mutate(&mut rng, &mut input, other);
            run(*function, name, &input);
            runs += 1;
        }
        println!("{target}: {runs} inputs");
    }
}
