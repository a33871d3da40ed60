//! Commands that depend on a string's current value: DELIFEQ, DELEX and DIGEST, and the comparisons
//! that DELEX shares with SET.
//!
//! Invariant: Redis replicas receive the resulting SET or DEL, never the conditional command, which
//! Redis 7.2 does not support.

use xxhash_rust::xxh3::xxh3_64;

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::Str;
use pontoon_resp::ReplyBuffer;

use super::super::settings::notify;
use super::super::{Args, CommandError, Ctx, Cursor};
use crate::command::args::is;
use crate::command::table::{Command, Key, Keys, command, key};

/// The length of a digest in hexadecimal digits.
const DIGEST_LEN: usize = 16;

/// IFEQ, IFNE, IFDEQ or IFDNE, with its argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Comparison<'a> {
    operand: &'a [u8],
    by_digest: bool,
    wants_equal: bool,
}

impl<'a> Comparison<'a> {
    /// Consumes the next two arguments if they are IFEQ, IFNE, IFDEQ or IFDNE and its operand.
    pub(super) fn take(cursor: &mut Cursor<'a>) -> Result<Option<Self>, CommandError> {
        for (word, by_digest, wants_equal) in [
            ("IFEQ", false, true),
            ("IFNE", false, false),
            ("IFDEQ", true, true),
            ("IFDNE", true, false),
        ] {
            if cursor.keyword(word) {
                return Ok(Some(Comparison {
                    operand: cursor.next()?,
                    by_digest,
                    wants_equal,
                }));
            }
        }
        Ok(None)
    }

    /// Whether `value` satisfies the comparison. A missing key is unequal to every operand. As in
    /// Redis, a digest operand is checked only for its length, and only if the key exists.
    pub(super) fn holds(self, value: Option<&Str>) -> Result<bool, CommandError> {
        let equal = match value {
            None => false,
            Some(value) if !self.by_digest => value.as_bytes()[..] == *self.operand,
            Some(value) if self.operand.len() == DIGEST_LEN => digest_of(value)
                .as_bytes()
                .eq_ignore_ascii_case(self.operand),
            Some(_) => {
                return Err(CommandError::new(
                    "ERR must be exactly 16 hexadecimal characters",
                ));
            }
        };
        Ok(equal == self.wants_equal)
    }
}

fn digest_of(value: &Str) -> String {
    format!("{:0DIGEST_LEN$x}", xxh3_64(&value.as_bytes()))
}

pub(super) const DIGEST: Command = command! {
    name: "digest",
    summary: "Returns the XXH3 hash of a string in hexadecimal.",
    arguments: "key",
    arity: 2,
    group: String,
    since: "8.4.0",
    cluster_version: 2,
    flags: READONLY | FAST,
    categories: STRING,
    keys: [one(1, RO | ACCESS)],
    run: digest,
};

pub(super) fn digest(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let digest = ctx.string(args[1])?.map(digest_of);
    out.bulk_or_null(digest.as_deref().map(str::as_bytes));
    Ok(())
}

pub(super) const DELIFEQ: Command = command! {
    name: "delifeq",
    summary: "Deletes a string if it has the given value.",
    arguments: "key value",
    arity: 3,
    group: String,
    since: "9.0.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: STRING,
    keys: [one(1, RM | DELETE)],
    run: delifeq,
};

pub(super) fn delifeq(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let value = ctx.string_write(args[1])?;
    let equal = value.is_some_and(|value| value.as_bytes()[..] == *args[2]);
    delete_if(ctx, args[1], equal, out)
}

pub(super) const DELEX: Command = command! {
    name: "delex",
    summary: "Deletes a key, optionally depending on its value or digest.",
    arguments: "key [IFEQ ifeq-value | IFNE ifne-value | IFDEQ ifdeq-digest:integer \
        | IFDNE ifdne-digest:integer]",
    arity: -2,
    group: String,
    since: "8.4.0",
    cluster_version: 2,
    flags: WRITE | FAST,
    categories: STRING,
    keys: [one(1, RW | DELETE | VARIABLE_FLAGS)],
    find_keys: delex_keys,
    run: delex,
};

pub(super) fn delex(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let key = args[1];
    let deletes = match args.len() {
        2 => ctx.entry_write(key).is_some(),
        // Redis reads the condition only after it has found a string.
        4 => match ctx.entry(key) {
            None => false,
            Some(entry) => {
                let value = entry.value().as_str().ok_or(CommandError::new(
                    "ERR Key should be of string type if conditions are specified",
                ))?;
                let comparison = Comparison::take(&mut Cursor::from(args, 2))?.ok_or(
                    CommandError::new("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE"),
                )?;
                comparison.holds(Some(value))?
            }
        },
        _ => return Err(CommandError::arity("delex")),
    };
    delete_if(ctx, key, deletes, out)
}

/// DELEX reads its key only if it has a condition.
fn delex_keys(args: Args<'_>, keys: &mut Keys) {
    let conditions = ["ifeq", "ifne", "ifdeq", "ifdne"];
    let is_condition = |arg: &&[u8]| conditions.iter().any(|word| is(arg, word));
    let compares = args.iter().skip(2).any(is_condition);
    let flags = if compares { key::RW } else { key::RM } | key::DELETE;
    keys.push(Key { at: 1, flags });
}

fn delete_if(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    deletes: bool,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    if deletes {
        ctx.propagate_changes();
        ctx.mutate(Mutation::Del { db: ctx.db, key })?;
        ctx.notify(notify::GENERIC, "del", key);
    }
    out.int(i64::from(deletes));
    Ok(())
}
