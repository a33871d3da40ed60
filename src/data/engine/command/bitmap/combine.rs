//! BITOP: bitmaps combined into one.

use pulp::Arch;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::rdb;
use pontoon_keyspace::types::Str;
use pontoon_resp::ReplyBuffer;

use super::super::args::is;
use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx};
use crate::command::table::{Command, command};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Op {
    And,
    Or,
    Xor,
    Not,
    /// Bits of the first key that are in none of the others.
    Diff,
    /// Bits of any other key that are not in the first.
    Diff1,
    /// Bits of the first key that are in any of the others.
    AndOr,
    /// Bits that are in exactly one key.
    One,
}

/// The number of bytes that are combined at a time, which stay in the processor's fastest cache
/// while each source is added.
const BLOCK_LEN: usize = 4096;

pub(super) const BITOP: Command = command! {
    name: "bitop",
    summary: "Combines strings bit by bit and stores the result.",
    arguments: "(AND | OR | XOR | NOT | DIFF | DIFF1 | ANDOR | ONE) destkey key...",
    arity: -4,
    group: Bitmap,
    since: "2.6.0",
    flags: WRITE | DENYOOM,
    categories: BITMAP,
    keys: [one(2, OW | UPDATE), range(3, -1, 1, RO | ACCESS)],
    run: bitop,
};

/// BITOP operation destination key [key ...]. Replies with the result's length in bytes.
pub(crate) fn bitop(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let target = args[2];
    let keys = &args[3..];
    let ops = [
        ("AND", Op::And),
        ("OR", Op::Or),
        ("XOR", Op::Xor),
        ("NOT", Op::Not),
        ("DIFF", Op::Diff),
        ("DIFF1", Op::Diff1),
        ("ANDOR", Op::AndOr),
        ("ONE", Op::One),
    ];
    let (name, op) = ops
        .into_iter()
        .find(|(word, _)| is(args[1], word))
        .ok_or(CommandError::SYNTAX)?;

    if op == Op::Not && keys.len() != 1 {
        return Err(CommandError::BITOP_NOT_ONE_KEY);
    }
    if matches!(op, Op::Diff | Op::Diff1 | Op::AndOr) && keys.len() < 2 {
        return Err(CommandError::text(format!(
            "ERR BITOP {name} must be called with at least two source keys."
        )));
    }

    if matches!(op, Op::Diff | Op::Diff1 | Op::AndOr | Op::One) {
        // Older Redis replicas do not support these operations, so send them the result instead.
        ctx.propagate_changes();
    }

    for key in keys {
        if !pontoon_common::memory::fits_scratch(ctx.string(key)?.map_or(0, Str::len)) {
            return Err(CommandError::NO_MEMORY);
        }
    }

    let result = combine(ctx, op, keys);
    let len = result.len();
    if len > 0 {
        ctx.find_write(target);
        ctx.put_value(target, rdb::Value::Str(Str::from_vec(result)), 0)?;
        ctx.notify(notify::STRING, "set", target);
    } else if ctx.entry_write(target).is_some() {
        ctx.mutate(Mutation::Del {
            db: ctx.db,
            key: target,
        })?;
        ctx.notify(notify::GENERIC, "del", target);
    }

    out.len_int(len);
    Ok(())
}

/// Combines keys that were already looked up. Short and missing values are padded with zeros.
fn combine(ctx: &Ctx<'_>, op: Op, keys: Args<'_>) -> Vec<u8> {
    let string = |key: &&[u8]| ctx.peek_key(ctx.db, key)?.string();
    let strings: Vec<_> = keys.iter().map(string).collect();
    let sources: Vec<&[u8]> = strings
        .iter()
        .map(|s| s.as_deref().unwrap_or(b""))
        .collect();

    let len = sources.iter().map(|s| s.len()).max().unwrap_or(0);

    let mut result = Vec::with_capacity(len);
    let (first, others) = sources.split_first().expect("BITOP has a source");
    let mut others = others.to_vec();
    while result.len() < len {
        let start = result.len();
        let end = len.min(start + BLOCK_LEN);
        result.extend_from_slice(block_of(first, start));
        result.resize(end, 0);

        // A source that has ended is zeros. Those count only for AND, and one is as good as many.
        if op == Op::And && others.iter().any(|source| source.len() <= start) {
            result[start..].fill(0);
            result.resize(len, 0);
            break;
        }
        others.retain(|source| source.len() > start);
        let blocks = others.iter().map(|source| block_of(source, start));
        Arch::new().dispatch(
            #[inline(always)]
            || combine_block(op, &mut result[start..], blocks),
        );
    }
    result
}

#[inline(always)]
fn block_of(source: &[u8], start: usize) -> &[u8] {
    let rest = source.get(start..).unwrap_or_default();
    &rest[..rest.len().min(BLOCK_LEN)]
}

/// Combines a block of the first source with those of the `others`, which may be shorter.
#[inline(always)]
fn combine_block<'a>(op: Op, block: &mut [u8], others: impl Iterator<Item = &'a [u8]>) {
    match op {
        Op::And => {
            for other in others {
                merge(block, [other], |a, b| a & b);
                block[other.len()..].fill(0);
            }
        }
        Op::Or => merge(block, others, |a, b| a | b),
        Op::Xor => merge(block, others, |a, b| a ^ b),
        Op::Diff => merge(block, others, |a, b| a & !b),
        Op::Not => {
            for byte in block {
                *byte = !*byte;
            }
        }
        Op::Diff1 | Op::AndOr => {
            let mut any = [0; BLOCK_LEN];
            merge(&mut any, others, |a, b| a | b);
            let flip = if op == Op::Diff1 { u8::MAX } else { 0 };
            merge(block, [&any[..]], |a, b| (a ^ flip) & b);
        }
        Op::One => {
            let mut repeated = [0; BLOCK_LEN];
            for other in others {
                for ((odd, repeated), byte) in block.iter_mut().zip(&mut repeated).zip(other) {
                    *repeated |= *odd & byte;
                    *odd ^= byte;
                }
            }
            merge(block, [&repeated[..]], |a, b| a & !b);
        }
    }
}

/// Combines each source into `result` byte by byte with `op`. Bytes beyond the end of a source are
/// left unchanged.
#[inline(always)]
fn merge<'a>(
    result: &mut [u8],
    sources: impl IntoIterator<Item = &'a [u8]>,
    op: impl Fn(u8, u8) -> u8,
) {
    for source in sources {
        for (a, b) in result.iter_mut().zip(source) {
            *a = op(*a, *b);
        }
    }
}
#[cfg(test)]
mod tests {
    use crate::command::testing::Shell;

    #[test]
    fn each_operation_pads_shorter_keys_with_zeros() {
        let mut s = Shell::new();
        s.run(r#"mset a "\xd8\xff" b "\x19" c "\x6c\x0f\x81""#);
        for (request, result) in [
            ("and d a b c", r"\x08\x00\x00"),
            ("or d a b c", r"\xfd\xff\x81"),
            ("xor d a b c", r"\xad\xf0\x81"),
            ("not d b", r"\xe6"),
            ("diff d a b c", r"\x80\xf0\x00"),
            ("diff1 d a b c", r"%\x00\x81"),
            ("andor d a b c", r"X\x0f\x00"),
            ("one d a b c", r"\xa5\xf0\x81"),
            ("one d b b b", r"\x00"),
            ("diff d none b", r"\x00"),
        ] {
            s.run(&format!("bitop {request}"));
            assert_eq!(s.run("get d"), format!("\"{result}\""), "{request}");
        }

        assert_eq!(
            s.run("bitop diff1 d a"),
            "-ERR BITOP DIFF1 must be called with at least two source keys."
        );
        assert_eq!(s.run("bitop one d none"), "0");
        assert_eq!(s.run("exists d"), "0");
    }

    #[test]
    fn one_works_across_blocks() {
        let mut s = Shell::new();
        for bit in ["a 7", "a 40000", "a 40001", "b 40000", "b 99999", "c 7"] {
            s.run(&format!("setbit {bit} 1"));
        }
        assert_eq!(s.run("bitop one d a b c"), "12500");
        assert_eq!(s.run("bitcount d"), "2");
        assert_eq!(s.run("bitpos d 1"), "40001");
        assert_eq!(s.run("getbit d 99999"), "1");
    }
}
