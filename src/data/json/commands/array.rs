//! The commands that search and change arrays.

use pontoon_module::{Args, Command, Error, Host, command};
use pontoon_resp::ReplyBuffer;

use super::{Expected, Target, arity, integer, no_path};
use crate::budget::{Budget, Meter};
use crate::compare::{Numbers, equal};
use crate::heap::too_large;
use crate::limits::ENCODED_LEN_MAX;
use crate::node::Node;
use crate::parse::encode_argument;
use crate::path::clamp_index;
use crate::plan::Action;
use crate::text::{Printer, Style};

pub(super) const JSON_ARRAPPEND: Command = command! {
    name: "json.arrappend",
    summary: "Appends values to arrays.",
    arguments: "key path value...",
    arity: -3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: append,
};

/// `JSON.ARRAPPEND key path value [value ...]`
pub(super) fn append(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, path, _, ..] = *args else {
        return Err(arity(args));
    };
    insert_values(
        host,
        Target { key, path },
        None,
        &args[3..],
        "json.arrappend",
        out,
    )
}

pub(super) const JSON_ARRINSERT: Command = command! {
    name: "json.arrinsert",
    summary: "Inserts values into arrays.",
    arguments: "key path index value...",
    arity: -5,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: insert,
};

/// `JSON.ARRINSERT key path index value [value ...]`
pub(super) fn insert(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, path, index, _, ..] = *args else {
        return Err(arity(args));
    };
    let index = Some(integer(index)?);
    insert_values(
        host,
        Target { key, path },
        index,
        &args[4..],
        "json.arrinsert",
        out,
    )
}

/// Inserts values before `index`, or at the end.
fn insert_values(
    host: &mut dyn Host,
    target: Target<'_>,
    index: Option<i64>,
    texts: Args<'_>,
    event: &'static str,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let check = host.scratch_check();
    let mut meter = Meter::new(ENCODED_LEN_MAX, too_large, check);
    let mut values = Vec::new();
    for text in texts {
        let value = encode_argument(text, None, check)?;
        meter.add(size_of_val(&value) + value.len())?;
        values.push(value);
    }

    target.update(host, event, Expected::Array, out, |found, plan, out| {
        let len = found.node.len();
        let position = match index {
            None => len,
            Some(index) if index.unsigned_abs() <= len as u64 => clamp_index(index, len),
            Some(_) => return Err(Error::new("ERR index out of bounds")),
        };
        out.len_int(len + values.len());
        plan.add_inside(found, position, Action::InsertElements(&values))
    })
}

pub(super) const JSON_ARRPOP: Command = command! {
    name: "json.arrpop",
    summary: "Removes and returns an element of arrays.",
    arguments: "key [path [index]]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: pop,
};

/// `JSON.ARRPOP key [path [index]]`
pub(super) fn pop(host: &mut dyn Host, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
    let (target, index) = match *args {
        [_, key, path, index] => (Target { key, path }, integer(index)?),
        _ => (Target::of(args)?, -1),
    };

    let mut printer = Printer::new(Style::default(), host.scratch_check());
    target.update(
        host,
        "json.arrpop",
        Expected::Array,
        out,
        |found, plan, out| {
            let position = nearest_element(index, found.node.len());
            let Some(element) = found.node.children_from(position).next() else {
                out.null();
                return Ok(());
            };

            printer.value(element)?;
            printer.flush(out);
            plan.add_inside(found, position, Action::Remove(1))
        },
    )
}

pub(super) const JSON_ARRTRIM: Command = command! {
    name: "json.arrtrim",
    summary: "Keeps only a range of arrays.",
    arguments: "key path start stop",
    arity: 5,
    since: "8.0.0",
    flags: WRITE,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: trim,
};

/// `JSON.ARRTRIM key path start stop`, where `stop` is inclusive.
pub(super) fn trim(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, path, start, stop] = *args else {
        return Err(arity(args));
    };
    let target = Target { key, path };
    let start = integer(start)?;
    let stop = integer(stop)?;

    target.update(
        host,
        "json.arrtrim",
        Expected::Array,
        out,
        |found, plan, out| {
            let len = found.node.len();
            let start = clamp_index(start, len);
            let end = (nearest_element(stop, len) + 1).clamp(start, len);
            out.len_int(end - start);

            for removed in [0..start, end..len] {
                if !removed.is_empty() {
                    plan.add_inside(found, removed.start, Action::Remove(removed.len()))?;
                }
            }
            Ok(())
        },
    )
}

pub(super) const JSON_ARRINDEX: Command = command! {
    name: "json.arrindex",
    summary: "Returns the first position of a value in arrays.",
    arguments: "key path value [start [stop]]",
    arity: -4,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: index,
};

/// `JSON.ARRINDEX key path value [start [stop]]`, where `stop` is exclusive and 0 means the end.
pub(super) fn index(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let ([_, key, path, value] | [_, key, path, value, _] | [_, key, path, value, _, _]) = *args
    else {
        return Err(arity(args));
    };
    let start = args.get(4).copied().map_or(Ok(0), integer)?;
    let stop = args.get(5).copied().map_or(Ok(0), integer)?;
    let budget = &mut Budget::new(host.scratch_check());
    let value = encode_argument(value, None, budget.check)?;

    let target = Target { key, path };
    let selection = target.read(host)?.ok_or_else(|| no_path(path, ""))?;
    target.report(&selection, Expected::Array, out, |array, out| {
        let len = array.len();
        let start = nearest_element(start, len);
        let end = if stop == 0 {
            len
        } else {
            clamp_index(stop, len)
        };

        for (position, element) in (start..end).zip(array.children_from(start)) {
            if equal(element, Node::root(&value), Numbers::ByTypeAndValue, budget)? {
                out.len_int(position);
                return Ok(());
            }
        }
        out.int(-1);
        Ok(())
    })
}

/// Rounds an index that is out of range to the first or last element.
fn nearest_element(index: i64, len: usize) -> usize {
    clamp_index(index, len).min(len.saturating_sub(1))
}
