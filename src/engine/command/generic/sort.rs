//! SORT and SORT_RO.
//!
//! Every key that BY and GET name is read through the context, so the reply waits for uncommitted
//! changes to it. Large values are not copied, because many elements may refer to one large value.

use std::borrow::Cow;
use std::cmp::Ordering;

use pontoon_common::limits::{BATCH_LEN_MAX, REPLY_LEN_MAX};
use pontoon_common::memory;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::types::View;
use pontoon_keyspace::{KeyRef, Value};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use crate::command::args as arg;
use crate::command::ctx::as_hash;
use crate::command::hash::LiveHash;
use crate::command::scratch;
use crate::command::settings::notify;
use crate::command::table;
use crate::command::{Args, CommandError, Ctx, Cursor, REPLY_TOO_LONG};

const NOT_NUMBERS: CommandError =
    CommandError::new("ERR One or more scores can't be converted into double");

const BY_DENIED: CommandError =
    CommandError::new("ERR BY option of SORT denied due to insufficient ACL permissions.");
const GET_DENIED: CommandError =
    CommandError::new("ERR GET option of SORT denied due to insufficient ACL permissions.");

/// What was asked for.
#[derive(Default)]
struct Options<'a> {
    descending: bool,
    alpha: bool,
    by: Option<&'a [u8]>,
    /// BY a name without `*`: the elements stay in their order.
    unsorted: bool,
    gets: Vec<&'a [u8]>,
    limit: Option<(i64, i64)>,
    store: Option<&'a [u8]>,
}

impl<'a> Options<'a> {
    /// `all_keys`: BY and GET may name any key.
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
                // As in Redis, no later BY takes that back.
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

    /// The elements that LIMIT leaves of so many.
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

/// What an element is sorted by.
#[derive(PartialEq)]
enum Weight<'a> {
    /// The element itself, or a key that is not there in a numeric sort.
    Number(f64),
    Text(Option<Cow<'a, [u8]>>),
}

/// An element's weight and index.
type Weighed<'a> = (Weight<'a>, usize);

pub(super) fn sort(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    run(ctx, args, out, true)
}

pub(super) fn sort_ro(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    run(ctx, args, out, false)
}

/// The names of the keys of BY and GET come from the data: who uses them must be allowed to read all keys.
fn reads_all_keys(ctx: &Ctx<'_>, args: Args<'_>) -> bool {
    ctx.user
        .as_ref()
        .is_none_or(|user| table::resolve(args).is_ok_and(|spec| user.reads_all_keys(spec, args)))
}

fn run(
    ctx: &mut Ctx<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    may_store: bool,
) -> Result<(), CommandError> {
    let mut options = Options::parse(args, may_store, reads_all_keys(ctx, args))?;
    let (elements, is_set) = elements(ctx, args[1], &options)?;
    // What is stored of a set must not depend on how the set lies in memory.
    if options.unsorted && is_set && (options.store.is_some() || ctx.script) {
        (options.unsorted, options.alpha, options.by) = (false, true, None);
    }
    let chosen = if !options.unsorted {
        ordered(ctx, elements, &options)?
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

    let Some(to) = options.store else {
        let count = chosen.len().saturating_mul(options.gets.len().max(1));
        // Nulls take room, too.
        if count > REPLY_LEN_MAX / b"$-1\r\n".len() {
            return Err(CommandError::new(REPLY_TOO_LONG));
        }
        out.array(count);
        return each(ctx, &chosen, &options.gets, |value| {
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
    each(ctx, &chosen, &options.gets, |value| {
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
    store(ctx, to, &values)?;
    out.len_int(values.len());
    Ok(())
}

/// Gives `take` what GET names for each element, or the element where there is no GET.
fn each(
    ctx: &mut Ctx<'_>,
    elements: &[Element],
    gets: &[&[u8]],
    mut take: impl FnMut(Option<&[u8]>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    for element in elements {
        if gets.is_empty() {
            take(Some(&element[..]))?;
        }
        for pattern in gets {
            take(pointed_at(ctx, pattern, element).as_deref())?;
        }
    }
    Ok(())
}

type Element = Box<[u8]>;

/// The elements in the order in which they lie, and whether that order means nothing. Where it is to stay and means
/// something, those alone that LIMIT asks for: a page of a long list takes no longer than one of a short one.
fn elements(
    ctx: &mut Ctx<'_>,
    key: &[u8],
    options: &Options<'_>,
) -> Result<(Vec<Element>, bool), CommandError> {
    let back = options.unsorted && options.descending;
    // The first to be taken, and how many.
    let part = |len: usize| {
        let range = if options.unsorted {
            options.range(len)
        } else {
            0..len
        };
        let first = if back {
            len.saturating_sub(range.start + 1)
        } else {
            range.start
        };
        (first, range.len())
    };
    Ok(match ctx.lookup(key).map(|e| &e.value) {
        None => (Vec::new(), false),
        Some(Value::List(c)) => {
            let (first, count) = part(c.data.len());
            let elements = if back {
                scratch::copies(c.data.iter_back_from(first).take(count))?
            } else {
                scratch::copies(c.data.iter_from(first).take(count))?
            };
            (elements, false)
        }
        Some(Value::Set(c)) => (scratch::copies(c.data.iter())?, true),
        Some(Value::ZSet(c)) => {
            let (first, count) = part(c.data.len());
            let members = c.data.range_by_rank(first, count, back);
            (scratch::copies(members.map(|(member, _)| member))?, false)
        }
        Some(_) => return Err(CommandError::WRONG_TYPE),
    })
}

/// The elements that LIMIT asks for, sorted.
fn ordered(
    ctx: &mut Ctx<'_>,
    mut elements: Vec<Element>,
    options: &Options<'_>,
) -> Result<Vec<Element>, CommandError> {
    if let Some(pattern) = options.by {
        for element in &elements {
            pointed_at(ctx, pattern, element);
        }
    }
    // All were looked at: from here on they can be compared where they are.
    let ctx = &*ctx;
    scratch::check::<(Weighed<'_>, Element)>(elements.len())?;
    let mut weighed = Vec::with_capacity(elements.len());
    let mut copied = scratch::Meter::default();
    for (i, element) in elements.iter().enumerate() {
        let by = match options.by {
            Some(pattern) => seen(ctx, pattern, element),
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
            Some(text) => Weight::Number(score(&text)?),
        };
        weighed.push((weight, i));
    }

    let compare = |(a, x): &Weighed<'_>, (b, y): &Weighed<'_>| {
        let order = match (a, b) {
            // Equal numbers: by the elements, so that the order is the same each time.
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

    let range = options.range(weighed.len());
    if range.end < weighed.len() {
        weighed.select_nth_unstable_by(range.end, compare);
    }
    weighed[..range.end].sort_unstable_by(compare);

    let indexes: Vec<usize> = weighed[range].iter().map(|(_, i)| *i).collect();
    drop(weighed);
    Ok(indexes
        .into_iter()
        .map(|i| std::mem::take(&mut elements[i]))
        .collect())
}

/// A text as C's strtod reads it, spaces in front included: it ends at a zero byte, and an empty one is 0.
fn score(text: &[u8]) -> Result<f64, CommandError> {
    let text = text.split(|&b| b == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Ok(0.0);
    }
    let is_space = |b: &u8| matches!(b, b' ' | b'\t'..=b'\r');
    let start = text.iter().position(|b| !is_space(b)).ok_or(NOT_NUMBERS)?;
    number::parse_f64(&text[start..]).ok_or(NOT_NUMBERS)
}

/// The value that a pattern names for an element: `#` the element itself, `weight_*` a string,
/// `object_*->field` a field of a hash.
fn pointed_at<'a>(
    ctx: &'a mut Ctx<'_>,
    pattern: &[u8],
    element: &'a [u8],
) -> Option<Cow<'a, [u8]>> {
    if pattern == b"#" {
        return Some(element.into());
    }
    let (key, field) = named(pattern, element)?;
    let until = field.map_or(0, |_| ctx.expired_until());
    held(ctx.find(&key)?, field, until)
}

/// The same of a key that was looked at already; for holding several at once.
fn seen<'a>(ctx: &'a Ctx<'_>, pattern: &[u8], element: &[u8]) -> Option<Cow<'a, [u8]>> {
    let (key, field) = named(pattern, element)?;
    let until = field.map_or(0, |_| ctx.expired_until());
    held(ctx.peek_key(ctx.db, &key)?, field, until)
}

/// The key, and the field if there is one, that a pattern with a star names for an element.
fn named<'a>(pattern: &'a [u8], element: &[u8]) -> Option<(Vec<u8>, Option<&'a [u8]>)> {
    let star = pattern.iter().position(|&b| b == b'*')?;
    let head = &pattern[..star];
    let tail = &pattern[star + 1..];
    let arrow = tail.windows(2).position(|w| w == b"->");
    // An arrow at the very end belongs to the name.
    let (tail, field) = match arrow.filter(|at| at + 2 < tail.len()) {
        Some(at) => (&tail[..at], Some(&tail[at + 2..])),
        None => (tail, None),
    };
    Some(([head, element, tail].concat(), field))
}

/// A key's string, or a field of its hash that does not expire by `until`.
fn held<'a>(key: KeyRef<'a>, field: Option<&[u8]>, until: u64) -> Option<Cow<'a, [u8]>> {
    let Some(field) = field else {
        return Some(match key.string()? {
            View::Bytes(bytes) => bytes.into(),
            number => number.to_vec().into(),
        });
    };

    Some(match key.to_entry() {
        Cow::Borrowed(entry) => LiveHash::new(as_hash(&entry.value)?, until)
            .get(field)?
            .into(),
        Cow::Owned(entry) => LiveHash::new(as_hash(&entry.value)?, until)
            .get(field)?
            .to_vec()
            .into(),
    })
}

fn store(ctx: &mut Ctx<'_>, key: &[u8], values: &[Option<Box<[u8]>>]) -> Result<(), CommandError> {
    let db = ctx.db;
    let replaced = ctx.delete(key)?;
    for value in values {
        ctx.apply(Mutation::ListPush {
            db,
            key,
            front: false,
            value: value.as_deref().unwrap_or_default(),
        })?;
    }
    if !values.is_empty() {
        ctx.notify(notify::LIST, "sortstore", key);
    } else if replaced {
        ctx.notify(notify::GENERIC, "del", key);
    }
    Ok(())
}
