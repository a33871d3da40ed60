//! Keeps Pontoon nearly full during a run with `--nearly-full`.
//!
//! The filler is in a database that no sequence selects, so the other server does not need it.

use anyhow::{Context, ensure};

use crate::wire::{Conn, Request};

/// The plan's memory.
pub(crate) const MEMORY_MIB: &str = "256";
const DATABASE: &str = "13";
/// The share of `maxmemory` that is filled. The rest is for the sequences.
const FILLED: f64 = 0.97;
/// The share that must be left at the end. Defragmentation may lower it a little.
const FILLED_MIN: f64 = 0.95;

/// Writes 500 expiring strings of many lengths.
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

/// Replaces FLUSHALL, which would delete the filler.
pub(crate) fn protect(sequence: &mut [Request]) {
    for word in sequence.iter_mut().flatten() {
        if word.eq_ignore_ascii_case(b"FLUSHALL") {
            *word = b"FLUSHDB".to_vec();
        }
    }
}

/// Fails unless the service is still nearly full.
pub(crate) fn check(pontoon: &mut Conn) -> anyhow::Result<()> {
    let share = used_share(pontoon)?;
    println!("differential: {:.1}% of maxmemory is in use", share * 100.0);
    ensure!(share >= FILLED_MIN, "the service did not stay nearly full");
    Ok(())
}
