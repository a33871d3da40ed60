//! Random sampling for HRANDFIELD, SRANDMEMBER, SPOP and ZRANDMEMBER.
//!
//! Sampling is uniform: each element, or each set of distinct elements, is equally likely.

use std::hash::Hash;

use rand::rngs::SmallRng;

use pontoon_keyspace::types::hash_table::below;
use pontoon_resp::ReplyBuffer;

use super::{Args, CommandError, args};
use crate::limits::RANDOM_REPLY_LEN_MAX;

/// A collection with at most this many elements is always sampled in one pass rather than by random
/// draws.
const WALK_MAX: usize = 512;

/// The count argument of a sampling command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Count {
    /// Up to this many distinct elements.
    Distinct(usize),
    /// Exactly this many elements, which may repeat.
    Repeated(usize),
}

impl Count {
    /// Reads a count argument: negative means that elements may repeat.
    pub(crate) fn parse(arg: &[u8]) -> Result<Count, CommandError> {
        let count = args::int(arg)?;
        if count == i64::MIN {
            return Err(CommandError::text(format!(
                "ERR value is out of range, value must between -{max} and {max}",
                max = i64::MAX
            )));
        }

        let magnitude =
            usize::try_from(count.unsigned_abs()).map_err(|_| CommandError::OUT_OF_RANGE)?;
        Ok(if count < 0 {
            Count::Repeated(magnitude)
        } else {
            Count::Distinct(magnitude)
        })
    }

    /// Parses `count [option]` from argument 2 onwards, where `option` is WITHVALUES or WITHSCORES.
    /// Also returns whether the option was given. The option doubles the reply's length, so it
    /// halves the maximum count.
    pub(crate) fn with_option(line: Args<'_>, option: &str) -> Result<(Count, bool), CommandError> {
        let count = Count::parse(line[2])?;
        match line[3..] {
            [] => Ok((count, false)),
            [word] if args::is(word, option) => {
                let (Count::Distinct(n) | Count::Repeated(n)) = count;
                if n > i64::MAX as usize / 2 {
                    return Err(CommandError::OUT_OF_RANGE);
                }
                Ok((count, true))
            }
            _ => Err(CommandError::SYNTAX),
        }
    }
}

/// Passes up to `count` distinct random elements to `visit`. `all` iterates over the collection's
/// `size` elements, and `draw` draws one at random.
pub(crate) fn distinct<K: Hash + Eq + Copy, V>(
    rng: &mut SmallRng,
    size: usize,
    count: usize,
    all: impl Iterator<Item = (K, V)>,
    mut draw: impl FnMut(&mut SmallRng) -> Option<(K, V)>,
    mut visit: impl FnMut(K, V),
) {
    // Rejection sampling is fast only for a small fraction of a large collection, and it needs
    // memory. Otherwise use selection sampling.
    let is_small_sample = size > WALK_MAX && count.saturating_mul(3) <= size;
    if !is_small_sample || super::scratch::check_table::<K>(count).is_err() {
        let mut wanted = count.min(size);
        for (passed, (name, value)) in all.enumerate() {
            if wanted == 0 {
                break;
            }
            if below(rng, size - passed) < wanted {
                visit(name, value);
                wanted -= 1;
            }
        }
        return;
    }

    let mut seen = hashbrown::HashSet::with_capacity(count);
    while seen.len() < count {
        let Some((name, value)) = draw(rng) else {
            return;
        };
        if seen.insert(name) {
            visit(name, value);
        }
    }
}

/// Calls `write` `count` times. Fails if the reply would exceed [`RANDOM_REPLY_LEN_MAX`].
pub(crate) fn repeated(
    out: &mut ReplyBuffer,
    count: usize,
    mut write: impl FnMut(&mut ReplyBuffer),
) -> Result<(), CommandError> {
    const REPLY_LEN_MIN: usize = b"$0\r\n\r\n".len();
    let start = out.len();
    if count > RANDOM_REPLY_LEN_MAX / REPLY_LEN_MIN {
        return Err(CommandError::OUT_OF_RANGE);
    }

    for _ in 0..count {
        write(out);
        if out.len() - start > RANDOM_REPLY_LEN_MAX {
            return Err(CommandError::OUT_OF_RANGE);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    #[test]
    fn counts() {
        assert_eq!(Count::parse(b"3"), Ok(Count::Distinct(3)));
        assert_eq!(Count::parse(b"-3"), Ok(Count::Repeated(3)));
        assert_eq!(Count::parse(b"x"), Err(CommandError::NOT_INTEGER));
        assert_eq!(
            Count::parse(b"-9223372036854775808").unwrap_err().as_str(),
            "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807"
        );
    }

    /// Both sampling methods choose every element about equally often.
    #[test]
    fn distinct_samples_are_uniform() {
        let mut rng = SmallRng::seed_from_u64(1);
        for (size, count) in [(10, 3), (2000, 20), (2000, 1000), (5, 9), (7, 0)] {
            let mut times = vec![0u32; size];
            let rounds = 4000;
            for _ in 0..rounds {
                let mut chosen = std::collections::BTreeSet::new();
                distinct(
                    &mut rng,
                    size,
                    count,
                    (0..size).map(|i| (i, ())),
                    |rng| Some((below(rng, size), ())),
                    |i, ()| assert!(chosen.insert(i)),
                );
                assert_eq!(chosen.len(), count.min(size));
                chosen.iter().for_each(|&i| times[i] += 1);
            }

            let expected = f64::from(rounds) * count.min(size) as f64 / size as f64;
            let tolerance = 6.0 * expected.sqrt().max(1.0);
            for (i, &n) in times.iter().enumerate() {
                let deviation = (f64::from(n) - expected).abs();
                assert!(
                    deviation <= tolerance,
                    "{i} of {size}: {n}, expected {expected}"
                );
            }
        }
    }

    #[test]
    fn the_reply_size_is_limited() {
        let mut out = ReplyBuffer::new(pontoon_resp::Proto::Resp2);
        let result = repeated(&mut out, usize::MAX, |_| unreachable!("refused at once"));
        assert_eq!(result, Err(CommandError::OUT_OF_RANGE));

        let long = vec![0; RANDOM_REPLY_LEN_MAX / 2 + 1];
        let mut written = 0;
        let result = repeated(&mut out, 1000, |out| {
            written += 1;
            out.bulk(&long);
        });
        assert_eq!((result, written), (Err(CommandError::OUT_OF_RANGE), 2));
    }
}
