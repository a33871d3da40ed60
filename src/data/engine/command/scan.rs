//! The arguments of the SCAN family, and the collection scan that HSCAN, SSCAN and ZSCAN share.
//!
//! A cursor is a position in the order of the elements' hash values, so it stays valid after a
//! resize, a restart or a failover. Each shard orders the elements differently, so the cursor of a
//! collection also names its shard, and any other shard starts the scan again.
//!
//! As in Redis, options are parsed only after the key is found, so scanning a missing key returns
//! an empty result even if an option is invalid.

use pontoon_keyspace::Keyspace;
use pontoon_keyspace::mutation::version;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::types::hash_table::{CURSOR_STEP, position};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::glob;

use super::{Args, CommandError, Cursor};

/// A scan option that omits values or scores from the reply (NOVALUES or NOSCORES), and the only
/// command that accepts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NamesOnly {
    option: &'static str,
    command: &'static str,
}

/// HSCAN's option to return fields without their values.
pub(crate) const NOVALUES: NamesOnly = NamesOnly {
    option: "NOVALUES",
    command: "HSCAN",
};

/// ZSCAN's option to return members without their scores.
pub(crate) const NOSCORES: NamesOnly = NamesOnly {
    option: "NOSCORES",
    command: "ZSCAN",
};

/// Upstash's option of SCAN to return each key's type after its name.
const WITHTYPE: &str = "WITHTYPE";

/// The options that follow the cursor.
#[derive(Debug, PartialEq, Eq)]
pub struct ScanArgs<'a> {
    /// The MATCH pattern; `None` if it is absent or `*`.
    pub pattern: Option<&'a [u8]>,
    /// COUNT: about how many elements to visit, at least 1.
    pub count: usize,
    /// TYPE, which only SCAN accepts.
    pub kind: Option<&'a [u8]>,
}

impl<'a> ScanArgs<'a> {
    /// Parses the remaining arguments. TYPE is accepted only if `with_type` is set.
    pub fn parse(args: Cursor<'a>, with_type: bool) -> Result<Self, CommandError> {
        Ok(Self::parse_with(args, with_type, None)?.0)
    }

    /// Like [`Self::parse`], but also accepts the option `allowed`, and returns whether it was
    /// given.
    fn parse_with(
        mut args: Cursor<'a>,
        with_type: bool,
        allowed: Option<&str>,
    ) -> Result<(Self, bool), CommandError> {
        let mut is_given = false;
        let mut options = ScanArgs {
            pattern: None,
            count: 10,
            kind: None,
        };

        while !args.is_empty() {
            if args.keyword("count") {
                let count = args.int()?;
                options.count = usize::try_from(count)
                    .ok()
                    .filter(|&count| count > 0)
                    .ok_or(CommandError::SYNTAX)?;
            } else if args.keyword("match") {
                options.pattern = Some(args.next()?).filter(|pattern| *pattern != b"*");
            } else if with_type && args.keyword("type") {
                options.kind = Some(args.next()?);
            } else if allowed.is_some_and(|option| args.keyword(option)) {
                is_given = true;
            } else {
                let mut known = [NOVALUES, NOSCORES].into_iter();
                let given = known.find(|known| args.keyword(known.option));
                let given = given.ok_or(CommandError::SYNTAX)?;
                return Err(CommandError::text(format!(
                    "ERR {} option can only be used in {}",
                    given.option, given.command
                )));
            }
        }
        Ok((options, is_given))
    }

    /// Whether a name passes the MATCH filter.
    pub(crate) fn matches(&self, name: &[u8]) -> bool {
        self.pattern
            .is_none_or(|pattern| glob::matches(pattern, name))
    }
}

/// Parses a cursor as `strtoul` does: a sign is allowed, and an empty string is 0.
pub fn cursor(arg: &[u8]) -> Result<u64, CommandError> {
    let text = arg.split(|&b| b == 0).next().unwrap_or(b"");
    if text.is_empty() {
        return Ok(0);
    }

    let (negative, digits) = match text {
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(CommandError::INVALID_CURSOR);
    }

    let value = digits
        .iter()
        .try_fold(0u64, |value, digit| {
            value.checked_mul(10)?.checked_add(u64::from(digit - b'0'))
        })
        .ok_or(CommandError::INVALID_CURSOR)?;
    Ok(if negative {
        value.wrapping_neg()
    } else {
        value
    })
}

/// The cursor of HSCAN, SSCAN or ZSCAN.
pub(crate) struct CollectionCursor {
    /// Where this shard continues the scan.
    pub position: u64,
    shard: u64,
}

impl CollectionCursor {
    pub(crate) fn parse(keyspace: &Keyspace, arg: &[u8]) -> Result<Self, CommandError> {
        let given = cursor(arg)?;

        // The cursors of an older release name no shard, and it would misread ours.
        if keyspace.system.cluster_version() < version::REMOTE_CALLS || given > position(u64::MAX) {
            return Ok(CollectionCursor {
                position: given,
                shard: 0,
            });
        }

        let shard = Ownership::of(&keyspace.system).map_or(0, |own| own.number.into());
        let is_own = given % CURSOR_STEP == shard;
        let position = if is_own { given - shard } else { 0 };
        Ok(CollectionCursor { position, shard })
    }

    /// The client's next cursor, after a page that has ended at `position`.
    pub(crate) fn next(&self, position: u64) -> u64 {
        if position == 0 {
            return 0;
        }
        position - position % CURSOR_STEP + self.shard
    }
}

/// Writes the reply for a missing key: cursor 0 and no elements.
pub(crate) fn nothing(out: &mut ReplyBuffer) {
    reply(out, 0, |_| 0);
}

/// Writes the next cursor, followed by the elements from `write`, which returns their number.
pub(crate) fn reply(
    out: &mut ReplyBuffer,
    next: u64,
    write: impl FnOnce(&mut ReplyBuffer) -> usize,
) {
    out.array(2);
    out.bulk_uint(next);
    let header = out.deferred();
    let written = write(out);
    out.end_array(header, written);
}

/// Parses the options of SCAN, and returns whether WITHTYPE is among them.
pub(crate) fn key_options(args: Args<'_>) -> Result<(ScanArgs<'_>, bool), CommandError> {
    ScanArgs::parse_with(Cursor::from(args, 2), true, Some(WITHTYPE))
}

/// Parses the options of HSCAN, SSCAN and ZSCAN. Call it only after the key was found.
pub(crate) fn options(args: Args<'_>) -> Result<ScanArgs<'_>, CommandError> {
    ScanArgs::parse(Cursor::from(args, 3), false)
}

/// Like [`options`], but also accepts the option `allowed`, and returns whether it was given.
pub(crate) fn options_with(
    args: Args<'_>,
    allowed: NamesOnly,
) -> Result<(ScanArgs<'_>, bool), CommandError> {
    ScanArgs::parse_with(Cursor::from(args, 3), false, Some(allowed.option))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_are_read_as_c_reads_them() {
        for (text, value) in [
            (&b"0"[..], 0),
            (b"", 0),
            (b"007", 7),
            (b"+5", 5),
            (b"-1", u64::MAX),
            (b"5\0rest", 5),
            (b"18446744073709551615", u64::MAX),
        ] {
            assert_eq!(cursor(text), Ok(value), "{text:?}");
        }

        for text in [
            &b" 1"[..],
            b"1 ",
            b"-",
            b"+",
            b"x",
            b"0x10",
            b"18446744073709551616",
        ] {
            assert_eq!(cursor(text), Err(CommandError::INVALID_CURSOR), "{text:?}");
        }
    }

    #[test]
    fn options() {
        let parse = |line: &[&'static [u8]], with_type| {
            let line: Vec<&[u8]> = line.to_vec();
            ScanArgs::parse(Cursor::from(line.leak(), 0), with_type)
        };

        let all = parse(&[b"Match", b"a*", b"COUNT", b"3", b"type", b"hash"], true).unwrap();
        assert_eq!(
            (all.pattern, all.count, all.kind),
            (Some(&b"a*"[..]), 3, Some(&b"hash"[..]))
        );
        assert!(all.matches(b"ab") && !all.matches(b"b"));

        let last = parse(&[b"match", b"a", b"match", b"*"], false).unwrap();
        assert_eq!((last.pattern, last.count), (None, 10));

        for (line, error) in [
            (&[&b"count"[..], b"0"][..], CommandError::SYNTAX),
            (&[b"count", b"-1"], CommandError::SYNTAX),
            (&[b"count", b"x"], CommandError::NOT_INTEGER),
            (&[b"count"], CommandError::SYNTAX),
            (&[b"match"], CommandError::SYNTAX),
            (&[b"type", b"hash"], CommandError::SYNTAX),
            (&[b"other", b"1"], CommandError::SYNTAX),
        ] {
            assert_eq!(parse(line, false), Err(error), "{line:?}");
        }
    }
}
