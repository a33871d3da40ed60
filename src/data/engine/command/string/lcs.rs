//! LCS: the longest common subsequence of two strings.
//!
//! The dynamic-programming table takes 4 bytes for each pair of positions. As in Redis, its size is
//! limited by proto-max-bulk-len.

use std::ops::Range;

use pontoon_keyspace::types::Str;
use pontoon_resp::ReplyBuffer;

use super::super::{Args, CommandError, Ctx, Cursor};
use crate::command::table::{Command, command};

/// A string of at least this length is refused, even if the other is empty.
const LEN_LIMIT: usize = u32::MAX as usize - 1;

#[derive(Default)]
struct Options {
    len: bool,
    idx: bool,
    with_match_len: bool,
    /// MINMATCHLEN: matches shorter than this are left out of the reply.
    match_len_min: i64,
}

impl Options {
    fn parse(args: Args<'_>) -> Result<Options, CommandError> {
        let mut options = Options::default();
        let mut cursor = Cursor::from(args, 3);
        while !cursor.is_empty() {
            if cursor.keyword("IDX") {
                options.idx = true;
            } else if cursor.keyword("LEN") {
                options.len = true;
            } else if cursor.keyword("WITHMATCHLEN") {
                options.with_match_len = true;
            } else if cursor.keyword("MINMATCHLEN") {
                options.match_len_min = cursor.int()?;
            } else {
                return Err(CommandError::SYNTAX);
            }
        }

        if options.len && options.idx {
            return Err(CommandError::LCS_LEN_AND_IDX);
        }
        Ok(options)
    }
}

pub(super) const LCS: Command = command! {
    name: "lcs",
    summary: "Computes the longest common subsequence of two strings.",
    arguments: "key1 key2 [LEN] [IDX] [MINMATCHLEN min-match-len] [WITHMATCHLEN]",
    arity: -3,
    group: String,
    since: "7.0.0",
    flags: READONLY,
    categories: STRING,
    keys: [range(1, 1, 1, RO | ACCESS)],
    run: lcs,
};

pub(crate) fn lcs(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let keys = [args[1], args[2]];
    // As in Redis, both keys are looked up before either type is checked.
    let strings = keys.map(|key| {
        let entry = ctx.entry(key);
        entry.is_none_or(|e| e.value().as_str().is_some())
    });
    if strings.contains(&false) {
        return Err(CommandError::LCS_NOT_STRINGS);
    }

    let options = Options::parse(args)?;
    let [a, b] = keys.map(|key| {
        ctx.peek_entry(ctx.db, key)
            .and_then(|e| e.value().as_str())
            .map(Str::as_bytes)
    });
    let a = a.as_deref().unwrap_or(b"");
    let b = b.as_deref().unwrap_or(b"");
    let table = Table::new(a, b, ctx.settings.bulk_len_max)?;

    if options.len {
        out.len_int(table.len());
    } else if options.idx {
        reply_matches(&table, &options, out);
    } else {
        let mut text = Vec::with_capacity(table.len());
        for (i, _) in table.pairs() {
            text.push(a[i]);
        }
        text.reverse();
        out.bulk(&text);
    }
    Ok(())
}

fn reply_matches(table: &Table<'_>, options: &Options, out: &mut ReplyBuffer) {
    out.map(2);
    out.bulk(b"matches");

    let header = out.deferred();
    let mut count = 0;
    for (in_a, in_b) in table.matches() {
        if (in_a.len() as i64) < options.match_len_min {
            continue;
        }
        count += 1;
        out.array(2 + usize::from(options.with_match_len));
        for range in [&in_a, &in_b] {
            out.array(2);
            out.len_int(range.start);
            out.len_int(range.end - 1);
        }
        if options.with_match_len {
            out.len_int(in_a.len());
        }
    }
    out.end_array(header, count);

    out.bulk(b"len");
    out.len_int(table.len());
}

/// The dynamic-programming table: the length of the longest common subsequence for each pair of
/// prefixes of `a` and `b`.
struct Table<'a> {
    a: &'a [u8],
    b: &'a [u8],
    cells: Vec<u32>,
}

impl<'a> Table<'a> {
    fn new(a: &'a [u8], b: &'a [u8], bytes_max: u64) -> Result<Self, CommandError> {
        if a.len().max(b.len()) >= LEN_LIMIT {
            return Err(CommandError::LCS_TOO_LONG);
        }

        let width = b.len() + 1;
        let count = (a.len() + 1) as u128 * width as u128;
        if count * size_of::<u32>() as u128 > u128::from(bytes_max) {
            return Err(CommandError::LCS_TABLE_TOO_LARGE);
        }
        if !pontoon_common::memory::fits_scratch(count as usize * size_of::<u32>()) {
            return Err(CommandError::LCS_NO_MEMORY);
        }

        let mut cells = Vec::new();
        cells
            .try_reserve_exact(count as usize)
            .map_err(|_| CommandError::LCS_NO_MEMORY)?;
        cells.resize(count as usize, 0u32);

        for (i, &byte) in a.iter().enumerate() {
            let (above, row) = cells[i * width..(i + 2) * width].split_at_mut(width);
            for (j, &other) in b.iter().enumerate() {
                row[j + 1] = if byte == other {
                    above[j] + 1
                } else {
                    above[j + 1].max(row[j])
                };
            }
        }
        Ok(Table { a, b, cells })
    }

    /// Returns the length of the longest common subsequence of `a[..i]` and `b[..j]`.
    fn at(&self, i: usize, j: usize) -> u32 {
        self.cells[i * (self.b.len() + 1) + j]
    }

    fn len(&self) -> usize {
        self.at(self.a.len(), self.b.len()) as usize
    }

    /// Iterates over the common subsequence from last byte to first, yielding each byte's index in
    /// `a` and in `b`.
    fn pairs(&self) -> impl Iterator<Item = (usize, usize)> + '_ {
        let mut i = self.a.len();
        let mut j = self.b.len();
        std::iter::from_fn(move || {
            while i > 0 && j > 0 {
                if self.a[i - 1] == self.b[j - 1] {
                    i -= 1;
                    j -= 1;
                    return Some((i, j));
                }
                if self.at(i - 1, j) > self.at(i, j - 1) {
                    i -= 1;
                } else {
                    j -= 1;
                }
            }
            None
        })
    }

    /// The contiguous matching ranges in both strings, from last to first.
    fn matches(&self) -> Vec<(Range<usize>, Range<usize>)> {
        let mut matches: Vec<(Range<usize>, Range<usize>)> = Vec::new();
        for (i, j) in self.pairs() {
            match matches.last_mut() {
                Some((a, b)) if a.start == i + 1 && b.start == j + 1 => {
                    a.start = i;
                    b.start = j;
                }
                _ => matches.push((i..i + 1, j..j + 1)),
            }
        }
        matches
    }
}
