//! The commands that report the type, length, names or size of values.

use pontoon_module::{Args, Command, Error, Host, command};
use pontoon_resp::ReplyBuffer;

use super::get::ITEM_OVERHEAD;
use super::{Expected, NO_KEY, Target, arity};
use crate::budget::{Budget, Meter};
use crate::node::Node;

/// The number of stored bytes that JSON.DEBUG MEMORY measures in about one step.
const MEASURED_BYTES_PER_STEP: usize = 8;

pub(super) const JSON_ARRLEN: Command = command! {
    name: "json.arrlen",
    summary: "Returns the lengths of arrays.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: array_len,
};

/// `JSON.ARRLEN key [path]`
pub(super) fn array_len(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    describe(host, args, Expected::Array, out, write_len)
}

pub(super) const JSON_OBJLEN: Command = command! {
    name: "json.objlen",
    summary: "Returns the number of members of objects.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: object_len,
};

/// `JSON.OBJLEN key [path]`
pub(super) fn object_len(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    describe(host, args, Expected::Object, out, write_len)
}

pub(super) const JSON_STRLEN: Command = command! {
    name: "json.strlen",
    summary: "Returns the lengths of JSON strings.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: string_len,
};

/// `JSON.STRLEN key [path]`, which counts bytes.
pub(super) fn string_len(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    describe(host, args, Expected::String, out, |string, out| {
        out.len_int(string.string().len());
        Ok(())
    })
}

pub(super) const JSON_OBJKEYS: Command = command! {
    name: "json.objkeys",
    summary: "Lists the member names of objects.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: object_keys,
};

/// `JSON.OBJKEYS key [path]`
pub(super) fn object_keys(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let mut meter = Meter::for_reply(host.scratch_check());
    describe(host, args, Expected::Object, out, |object, out| {
        out.array(object.len());
        for (name, _) in object.members() {
            meter.add(ITEM_OVERHEAD + name.len())?;
            out.bulk(name);
        }
        Ok(())
    })
}

fn write_len(container: Node<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
    out.len_int(container.len());
    Ok(())
}

fn describe(
    host: &mut dyn Host,
    args: Args<'_>,
    expected: Expected,
    out: &mut ReplyBuffer,
    reply: impl FnMut(Node<'_>, &mut ReplyBuffer) -> Result<(), Error>,
) -> Result<(), Error> {
    let target = Target::of(args)?;

    // In Redis, only the commands for objects tolerate a legacy path that matches nothing.
    let tolerates_no_match = target.is_legacy() && expected == Expected::Object;
    match target.read(host)? {
        None if target.is_legacy() => out.null(),
        None => return Err(NO_KEY),
        Some(selection) if tolerates_no_match && selection.len() == 0 => out.null(),
        Some(selection) => target.report(&selection, expected, out, reply)?,
    }
    Ok(())
}

pub(super) const JSON_TYPE: Command = command! {
    name: "json.type",
    summary: "Returns the types of JSON values.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: type_name,
};

/// `JSON.TYPE key [path]`. RESP3 wraps the reply of RESP2 in one more array.
pub(super) fn type_name(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let target = Target::of(args)?;
    if out.is_resp3() {
        out.array(1);
    }

    let selection = target.read(host)?;
    let Some(selection) = selection.filter(|found| found.len() > 0 || !target.is_legacy()) else {
        out.null();
        return Ok(());
    };
    target.report(&selection, Expected::Any, out, |node, out| {
        out.bulk(node.type_name().as_bytes());
        Ok(())
    })
}

pub(super) const JSON_DEBUG: Command = command! {
    name: "json.debug",
    summary: "Returns the memory usage of JSON values.",
    arguments: "(MEMORY (key [path]) | HELP)",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(2, RO | ACCESS)],
    run: debug,
};

/// `JSON.DEBUG MEMORY key [path]` and `JSON.DEBUG HELP`
pub(super) fn debug(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let subcommand = args.get(1).ok_or_else(|| arity(args))?;
    if subcommand.eq_ignore_ascii_case(b"MEMORY") {
        let target = Target::of(&args[1..]).map_err(|_| arity(args))?;
        return memory(host, target, out);
    }
    if !subcommand.eq_ignore_ascii_case(b"HELP") {
        let name = Error::excerpt(subcommand);
        return Err(Error::text(format!(
            "ERR unknown subcommand '{name}'. Try JSON.DEBUG HELP."
        )));
    }

    out.array(2);
    out.bulk(b"MEMORY <key> [path] - Report the stored size of a value in bytes.");
    out.bulk(b"HELP - Print this help.");
    Ok(())
}

fn memory(host: &mut dyn Host, target: Target<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
    let mut budget = Budget::new(host.scratch_check());
    let Some(selection) = target.read(host)? else {
        if target.is_legacy() {
            out.int(0);
        } else {
            out.array(0);
        }
        return Ok(());
    };

    target.report(&selection, Expected::Any, out, |node, out| {
        let len = if node.offset == selection.root.offset {
            node.document.len()
        } else {
            node.cell().len() + node.footprint()
        };
        out.len_int(len);
        budget.spend(len / MEASURED_BYTES_PER_STEP)
    })
}
