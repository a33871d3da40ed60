//! SORT and SORT_RO.
//!
//! The keys that the BY and GET patterns refer to are read through `Ctx`, so the reply waits for
//! any uncommitted changes to them. Large values are not copied, because many elements may refer to
//! one large value.

use std::borrow::Cow;
use std::cmp::Ordering;

use pontoon_common::limits::{BATCH_LEN_MAX, REPLY_LEN_MAX};
use pontoon_common::memory;
use pontoon_keyspace::locks::{Mode, note_access};
use pontoon_keyspace::rdb;
use pontoon_keyspace::types::List;
use pontoon_keyspace::types::View;
use pontoon_keyspace::{KeyRef, ValueRef};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::{number, slot};

use crate::command::args::{self as arg, is};
use crate::command::hash::LiveHash;
use crate::command::scratch;
use crate::command::settings::notify;
use crate::command::table::{self, Command, Key, Keys, command, key};
use crate::command::{Args, CommandError, Ctx, Cursor, REPLY_TOO_LONG};

const NOT_NUMBERS: CommandError =
    CommandError::new("ERR One or more scores can't be converted into double");

const BY_DENIED: CommandError =
    CommandError::new("ERR BY option of SORT denied due to insufficient ACL permissions.");
const GET_DENIED: CommandError =
    CommandError::new("ERR GET option of SORT denied due to insufficient ACL permissions.");

/// The options of SORT.
#[derive(Default)]
struct Options<'a> {
    descending: bool,
    alpha: bool,
    by: Option<&'a [u8]>,
    /// The BY pattern has no `*`, so the elements are not sorted.
    unsorted: bool,
    gets: Vec<&'a [u8]>,
    limit: Option<(i64, i64)>,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// Parses SORT's options. `all_keys` is whether the user may read every key, which BY and GET
    /// patterns require.
    fn parse(args: Args<'a>, may_store: bool, all_keys: bool) -> Result<Self, CommandError> {
        let mut options = Options::default();
        let mut args = Cursor::from(args, 2);
        while !args.is_empty() {
            let left = args.left() - 1;
            if args.keyword("asc") {
                options.descending = false;
            } else if args.keyword("desc") {
                options.descending = true;
            } else if args.keyword("alpha") {
                options.alpha = true;
            } else if left >= 2 && args.keyword("limit") {
                options.limit = Some((arg::int(args.next()?)?, arg::int(args.next()?)?));
            } else if may_store && left >= 1 && args.keyword("store") {
                options.store = Some(args.next()?);
            } else if left >= 1 && args.keyword("by") {
                let by = args.next()?;
                options.by = Some(by);
                let is_pattern = by.contains(&b'*');
                // As in Redis, a later BY does not re-enable sorting.
                options.unsorted |= !is_pattern;
                if is_pattern && !all_keys {
                    return Err(BY_DENIED);
                }
            } else if left >= 1 && args.keyword("get") {
                if !all_keys {
                    return Err(GET_DENIED);
                }
                options.gets.push(args.next()?);
            } else {
                return Err(CommandError::SYNTAX);
            }
        }
        Ok(options)
    }

    /// The range that LIMIT selects from `len` elements.
    fn range(&self, len: usize) -> std::ops::Range<usize> {
        let (start, count) = self.limit.unwrap_or((0, -1));
        let start = usize::try_from(start.max(0)).map_or(len, |start| start.min(len));
        let end = match usize::try_from(count) {
            Err(_) => len,
            Ok(count) => start.saturating_add(count).min(len),
        };
        start..end
    }
}

/// The sort key of an element.
#[derive(PartialEq)]
enum Weight<'a> {
    /// The weight for a numeric sort. A missing BY key counts as 0.
    Number(f64),
    Text(Option<Cow<'a, [u8]>>),
}

/// An element's weight and index.
type Weighted<'a> = (Weight<'a>, usize);

pub(super) const SORT: Command = command! {
    name: "sort",
    summary: "Sorts the elements of a collection, and returns or stores them.",
    arguments: "key [BY pattern] [LIMIT (offset count)] [GET pattern]... [ASC | DESC] [ALPHA] \
        [STORE destination]",
    arity: -2,
    group: Generic,
    since: "1.0.0",
    flags: WRITE | DENYOOM,
    categories: DANGEROUS | LIST | SET | SORTED_SET,
    routing: Patterns(pattern_leaves_slot),
    keys: [
        one(1, RO | ACCESS),
        with_notes(
            unknown(RO | ACCESS),
            "Keys of BY and GET: their names come from the elements that are sorted",
        ),
        with_notes(
            unknown(OW | UPDATE),
            "The key of STORE, which may stand anywhere among the options",
        ),
    ],
    find_keys: sort_keys,
    run: sort,
};

pub(super) fn sort(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    run(ctx, args, out, true)
}

fn sort_keys(args: Args<'_>, keys: &mut Keys) {
    sort_ro_keys(args, keys);

    let mut store = None;
    let mut at = 2;
    while let Some(option) = args.get(at) {
        if is(option, "store") && at + 1 < args.len() {
            // The last STORE wins. Its key is skipped below, because it may look like an option.
            store = Some(at + 1);
        }
        at += match () {
            () if is(option, "limit") => 3,
            () if is(option, "get") || is(option, "by") || is(option, "store") => 2,
            () => 1,
        };
    }

    let flags = key::OW | key::UPDATE;
    keys.extend(store.map(|at| Key { at, flags }));
}

pub(super) const SORT_RO: Command = command! {
    name: "sort_ro",
    summary: "Sorts the elements of a collection and returns them.",
    arguments: "key [BY pattern] [LIMIT (offset count)] [GET pattern]... [ASC | DESC] [ALPHA]",
    arity: -2,
    group: Generic,
    since: "7.0.0",
    flags: READONLY,
    categories: DANGEROUS | LIST | SET | SORTED_SET,
    routing: Patterns(pattern_leaves_slot),
    keys: [
        one(1, RO | ACCESS),
        with_notes(
            unknown(RO | ACCESS),
            "Keys of BY and GET: their names come from the elements that are sorted",
        ),
    ],
    find_keys: sort_ro_keys,
    run: sort_ro,
};

pub(super) fn sort_ro(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    run(ctx, args, out, false)
}

fn sort_ro_keys(_: Args<'_>, keys: &mut Keys) {
    let flags = key::RO | key::ACCESS;
    keys.push(Key { at: 1, flags });
}

/// Whether the user may read every key. BY and GET require this, because they derive key names from
/// the data.
fn reads_all_keys(ctx: &Ctx<'_>, args: Args<'_>) -> bool {
    ctx.user.as_ref().is_none_or(|user| {
        table::resolve(args).is_ok_and(|spec| user.can_read_all_keys(spec, args, ctx.db))
    })
}

fn run(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    may_store: bool,
) -> Result<(), CommandError> {
    let mut options = Options::parse(args, may_store, reads_all_keys(ctx, args))?;
    let (elements, is_set) = load_elements(ctx, args[1], &options)?;
    // A result that is stored or returned to a script must not depend on the set's internal order.
    if options.unsorted && is_set && (options.store.is_some() || ctx.script) {
        options.unsorted = false;
        options.alpha = true;
        options.by = None;
    }

    let chosen = if !options.unsorted {
        sort_elements(ctx, elements, &options)?
    } else if is_set {
        let range = options.range(elements.len());
        elements
            .into_iter()
            .take(range.end)
            .skip(range.start)
            .collect()
    } else {
        elements
    };

    let Some(destination) = options.store else {
        let count = chosen.len().saturating_mul(options.gets.len().max(1));
        // Even a reply of only nulls could exceed the limit.
        if count > REPLY_LEN_MAX / b"$-1\r\n".len() {
            return Err(CommandError::new(REPLY_TOO_LONG));
        }
        out.array(count);
        return for_each_result(ctx, &chosen, &options.gets, |value| {
            out.bulk_or_null(value);
            if out.take_overflown() {
                Err(CommandError::new(REPLY_TOO_LONG))
            } else {
                Ok(())
            }
        });
    };

    let mut values = Vec::<Option<Element>>::new();
    let mut bytes = 0;
    for_each_result(ctx, &chosen, &options.gets, |value| {
        let before = bytes;
        bytes += size_of::<Option<Element>>() + value.map_or(0, <[u8]>::len);
        if bytes > BATCH_LEN_MAX {
            return Err(CommandError::TOO_MUCH);
        }
        if memory::crosses_step(before, bytes) && !memory::fits(2 * bytes) {
            return Err(CommandError::NO_MEMORY);
        }
        values.push(value.map(Box::from));
        Ok(())
    })?;

    store(ctx, destination, &values)?;
    out.len_int(values.len());
    Ok(())
}

/// Calls `visit` with each key that a request's patterns form, unless the request would fail.
pub(crate) fn visit_pattern_keys(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    mut visit: impl FnMut(&[u8]) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let Ok(options) = Options::parse(args, true, true) else {
        return Ok(());
    };
    let elements = match load_elements(ctx, args[1], &options) {
        Err(error) if error == CommandError::WRONG_TYPE => return Ok(()),
        loaded => loaded?.0,
    };

    for pattern in options.by.iter().chain(&options.gets) {
        for (key, _) in elements
            .iter()
            .map_while(|element| expand_pattern(pattern, element))
        {
            visit(&key)?;
        }
    }
    Ok(())
}

/// Calls `visit` with each element's GET values, or with the element if there is no GET.
fn for_each_result(
    ctx: &mut Ctx<'_>,
    elements: &[Element],
    gets: &[&[u8]],
    mut visit: impl FnMut(Option<&[u8]>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    for element in elements {
        if gets.is_empty() {
            visit(Some(&element[..]))?;
        }
        for pattern in gets {
            visit(lookup_pattern(ctx, pattern, element).as_deref())?;
        }
    }
    Ok(())
}

type Element = Box<[u8]>;

/// Returns copies of the key's elements in stored order, and whether the key is a set. If BY
/// disables sorting and the key is a list or sorted set, LIMIT and DESC are applied here, so that
/// only the requested range is copied.
fn load_elements(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: &Options<'_>,
) -> Result<(Vec<Element>, bool), CommandError> {
    let reverse = options.unsorted && options.descending;
    // Computes the first index and the number of elements to copy.
    let part = |len: usize| {
        let range = if options.unsorted {
            options.range(len)
        } else {
            0..len
        };
        let first = if reverse {
            len.saturating_sub(range.start + 1)
        } else {
            range.start
        };
        (first, range.len())
    };

    Ok(match ctx.entry(key).map(|e| e.value()) {
        None => (Vec::new(), false),
        Some(ValueRef::List(list)) => {
            let (first, count) = part(list.len());
            let elements = if reverse {
                scratch::copies(list.iter_back_from(first).take(count))?
            } else {
                scratch::copies(list.iter_from(first).take(count))?
            };
            (elements, false)
        }
        Some(ValueRef::Set(set)) => (scratch::copies(set.iter())?, true),
        Some(ValueRef::ZSet(zset)) => {
            let (first, count) = part(zset.len());
            let members = zset.range_by_rank(first, count, reverse);
            (scratch::copies(members.map(|(member, _)| member))?, false)
        }
        Some(_) => return Err(CommandError::WRONG_TYPE),
    })
}

/// Sorts the elements and returns the range that LIMIT selects.
fn sort_elements(
    ctx: &mut Ctx<'_>,
    mut elements: Vec<Element>,
    options: &Options<'_>,
) -> Result<Vec<Element>, CommandError> {
    if let Some(pattern) = options.by {
        for element in &elements {
            if let Some((key, _)) = expand_pattern(pattern, element) {
                note_access(ctx.ks, &key, Mode::Shared, ctx.now);
                ctx.locate_for_read(&key);
            }
        }
    }

    // All BY keys have been looked up, so their values can now be borrowed together.
    let ctx = &*ctx;
    scratch::check::<(Weighted<'_>, Element)>(elements.len())?;
    let mut weighted = Vec::with_capacity(elements.len());
    let mut copied = scratch::Meter::default();
    for (i, element) in elements.iter().enumerate() {
        let by = match options.by {
            Some(pattern) => peek_pattern(ctx, pattern, element),
            None => Some(Cow::from(&element[..])),
        };
        if options.alpha
            && let Some(Cow::Owned(copy)) = &by
        {
            copied.add(copy.len())?;
        }

        let weight = match by {
            by if options.alpha => Weight::Text(by),
            None => Weight::Number(0.0),
            Some(text) => Weight::Number(parse_score(&text)?),
        };
        weighted.push((weight, i));
    }

    let compare = |(a, x): &Weighted<'_>, (b, y): &Weighted<'_>| {
        let order = match (a, b) {
            // Break ties by element, so that the order is deterministic.
            (Weight::Number(a), Weight::Number(b)) => {
                let by_number = a.partial_cmp(b).unwrap_or(Ordering::Equal);
                by_number.then_with(|| elements[*x].cmp(&elements[*y]))
            }
            (Weight::Text(a), Weight::Text(b)) => a.cmp(b),
            _ => Ordering::Equal,
        };
        if options.descending {
            order.reverse()
        } else {
            order
        }
        .then(x.cmp(y))
    };

    let range = options.range(weighted.len());
    if range.end < weighted.len() {
        weighted.select_nth_unstable_by(range.end, compare);
    }
    weighted[..range.end].sort_unstable_by(compare);

    let indexes: Vec<usize> = weighted[range].iter().map(|(_, i)| *i).collect();
    drop(weighted);
    Ok(indexes
        .into_iter()
        .map(|i| std::mem::take(&mut elements[i]))
        .collect())
}

/// Parses a number as Redis does with `strtod`: leading whitespace is skipped, a NUL ends the text,
/// and an empty text is 0.
fn parse_score(text: &[u8]) -> Result<f64, CommandError> {
    let text = text.split(|&b| b == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Ok(0.0);
    }
    let is_space = |b: &u8| matches!(b, b' ' | b'\t'..=b'\r');
    let start = text.iter().position(|b| !is_space(b)).ok_or(NOT_NUMBERS)?;
    number::parse_f64(&text[start..]).ok_or(NOT_NUMBERS)
}

/// Looks up the value that a pattern selects for an element: `#` is the element itself, `weight_*`
/// a string, and `object_*->field` a hash field.
fn lookup_pattern<'a>(
    ctx: &'a mut Ctx<'_>,
    pattern: &[u8],
    element: &'a [u8],
) -> Option<Cow<'a, [u8]>> {
    if pattern == b"#" {
        return Some(element.into());
    }
    let (key, field) = expand_pattern(pattern, element)?;
    let until = field.map_or(0, |_| ctx.expired_until());
    note_access(ctx.ks, &key, Mode::Shared, ctx.now);
    read_value(ctx.find(&key)?, field, until)
}

/// Like `lookup_pattern`, for a key that was already looked up. Several results can be held at
/// once.
fn peek_pattern<'a>(ctx: &'a Ctx<'_>, pattern: &[u8], element: &[u8]) -> Option<Cow<'a, [u8]>> {
    let (key, field) = expand_pattern(pattern, element)?;
    let until = field.map_or(0, |_| ctx.expired_until());
    read_value(ctx.peek_key(ctx.db, &key)?, field, until)
}

/// Substitutes an element for the pattern's `*`. Returns the key and the optional hash field.
fn expand_pattern<'a>(pattern: &'a [u8], element: &[u8]) -> Option<(Vec<u8>, Option<&'a [u8]>)> {
    let star = pattern.iter().position(|&b| b == b'*')?;
    let head = &pattern[..star];
    let tail = &pattern[star + 1..];
    let arrow = tail.windows(2).position(|w| w == b"->");
    // A trailing `->` is part of the key name.
    let (tail, field) = match arrow.filter(|at| at + 2 < tail.len()) {
        Some(at) => (&tail[..at], Some(&tail[at + 2..])),
        None => (tail, None),
    };
    Some(([head, element, tail].concat(), field))
}

/// Returns the key's string value or, if `field` is given, that field of its hash. A field that
/// expires at or before `until` counts as missing.
fn read_value<'a>(key: KeyRef<'a>, field: Option<&[u8]>, until: u64) -> Option<Cow<'a, [u8]>> {
    match (key, field) {
        (KeyRef::Entry(entry), Some(field)) => {
            let hash = LiveHash::new(entry.value().as_hash()?, until);
            hash.get(field).map(Cow::from)
        }
        // Copy the result, so that the values of many keys are not all unpacked at once.
        (KeyRef::Cold(_), _) | (KeyRef::Record(_), Some(_)) => key.with_entry(|entry| {
            let value = read_value(KeyRef::Entry(entry), field, until)?;
            Some(value.into_owned().into())
        }),
        (_, None) => Some(match key.string()? {
            View::Bytes(bytes) => bytes.into(),
            number => number.to_vec().into(),
        }),
    }
}

fn store(ctx: &mut Ctx<'_>, key: &[u8], values: &[Option<Box<[u8]>>]) -> Result<(), CommandError> {
    let values = values
        .iter()
        .map(|value| value.as_deref().unwrap_or_default());
    scratch::check::<u8>(values.clone().map(|value| 2 * (value.len() + 2)).sum())?;

    let mut list = List::new();
    values.for_each(|value| list.push_back(value, &ctx.ks.limits));
    ctx.store_result(key, rdb::Value::List(list), (notify::LIST, "sortstore"))
}

const BY_LEAVES_SLOT: &str = "ERR BY option of SORT denied in Cluster mode when keys formed \
    by the pattern may be in different slots.";
const GET_LEAVES_SLOT: &str = "ERR GET option of SORT denied in Cluster mode when keys formed \
    by the pattern may be in different slots.";

/// Returns an error if a pattern of SORT can name a key outside the slot of the sorted key.
fn pattern_leaves_slot(args: Args<'_>) -> Option<&'static str> {
    let own_slot = slot::of(args[1]);
    let leaves_slot = |pattern: &[u8]| {
        // An element replaces the first `*`, so a complete hash tag must precede that.
        let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
            return false;
        };
        let fixed = &pattern[..star];
        slot::hash_tag(fixed).len() == fixed.len() || slot::of(fixed) != own_slot
    };

    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        if is(option, "by") && leaves_slot(options.next()?) {
            return Some(BY_LEAVES_SLOT);
        }
        if is(option, "get") && leaves_slot(options.next()?) {
            return Some(GET_LEAVES_SLOT);
        }
        if is(option, "store") {
            options.next();
        }
    }
    None
}
