//! The commands that report the type, length, names or size of values.

use pontoon_module::{Args, Error, Host};
use pontoon_resp::ReplyBuffer;

use super::get::ITEM_OVERHEAD;
use super::{Expected, NO_KEY, Target, arity};
use crate::budget::{Budget, Meter};
use crate::node::Node;

/// The number of stored bytes that JSON.DEBUG MEMORY measures in about one step.
const MEASURED_BYTES_PER_STEP: usize = 8;

/// `JSON.ARRLEN key [path]`
pub(super) fn array_len(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    describe(host, args, Expected::Array, out, write_len)
}

/// `JSON.OBJLEN key [path]`
pub(super) fn object_len(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    describe(host, args, Expected::Object, out, write_len)
}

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
