//! Keeps Pontoon's memory use close to `maxmemory` during a run with `--nearly-full`.
//!
//! The filler keys, which only occupy memory, are in a database that no test sequence selects, so
//! the other server does not need them.

use anyhow::{Context, ensure};

use crate::wire::{Conn, Request};

/// The memory of the Pontoon service, in MiB.
pub(crate) const MEMORY_MIB: &str = "256";
const DATABASE: &str = "13";
/// The fraction of `maxmemory` to fill. The rest is left for the keys of the test sequences.
const FILLED: f64 = 0.97;
/// The minimum fraction of `maxmemory` that must still be in use at the end of the run. It is below
/// `FILLED`, because defragmentation may lower memory use a little.
const FILLED_MIN: f64 = 0.95;

/// A Lua script that writes 500 strings of different lengths, each with a TTL.
const WRITE_KEYS: &str = "for n = 1, 500 do \
    redis.call('SET', ARGV[1] .. ':' .. n, string.rep('x', 2 * n), 'EX', 10000000) end";

/// The share of `maxmemory` that is in use.
fn used_share(pontoon: &mut Conn) -> anyhow::Result<f64> {
    let info = String::from_utf8(pontoon.words(&["INFO", "memory"])?.text)?;
    let field = |name: &str| {
        let text = info.lines().find_map(|line| line.strip_prefix(name));
        let bytes = text.and_then(|text| text.parse::<f64>().ok());
        bytes
            .filter(|bytes| *bytes > 0.0)
            .with_context(|| format!("{name} is 0 or missing in INFO"))
    };
    Ok(field("used_memory:")? / field("maxmemory:")?)
}

pub(crate) fn fill(pontoon: &mut Conn) -> anyhow::Result<()> {
    pontoon.words(&["SELECT", DATABASE])?;

    let mut round = 0;
    while used_share(pontoon)? < FILLED {
        let reply = pontoon.words(&["EVAL", WRITE_KEYS, "0", &round.to_string()])?;
        ensure!(reply.kind != b'-', "cannot fill the service: {reply:?}");
        round += 1;
    }
    Ok(())
}

/// Replaces each FLUSHALL in `sequence` by FLUSHDB, because FLUSHALL would delete the filler keys.
pub(crate) fn protect(sequence: &mut [Request]) {
    for word in sequence.iter_mut().flatten() {
        if word.eq_ignore_ascii_case(b"FLUSHALL") {
            *word = b"FLUSHDB".to_vec();
        }
    }
}

/// Fails unless Pontoon still uses at least `FILLED_MIN` of its `maxmemory`.
pub(crate) fn check(pontoon: &mut Conn) -> anyhow::Result<()> {
    let share = used_share(pontoon)?;
    println!("differential: {:.1}% of maxmemory is in use", share * 100.0);
    ensure!(share >= FILLED_MIN, "the service did not stay nearly full");
    Ok(())
}
