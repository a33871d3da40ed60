//! The commands that change numbers, strings and booleans.

use pontoon_module::{Args, Command, Error, Host, command};
use pontoon_resp::ReplyBuffer;

use super::{Expected, ROOT, Target, arity, no_path, wrong_type};
use crate::budget::check_growth;
use crate::node::{Node, View};
use crate::parse::encode_argument;
use crate::plan::{Action, Plan};
use crate::text::{Printer, Style};

pub(super) const JSON_NUMINCRBY: Command = command! {
    name: "json.numincrby",
    summary: "Adds to numbers.",
    arguments: "key path value:double",
    arity: 4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: increment,
};

/// `JSON.NUMINCRBY key path number`
pub(super) fn increment(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    calculate(
        host,
        args,
        "json.numincrby",
        i64::checked_add,
        |a, b| a + b,
        out,
    )
}

pub(super) const JSON_NUMMULTBY: Command = command! {
    name: "json.nummultby",
    summary: "Multiplies numbers.",
    arguments: "key path value:double",
    arity: 4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: multiply,
};

/// `JSON.NUMMULTBY key path number`
pub(super) fn multiply(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    calculate(
        host,
        args,
        "json.nummultby",
        i64::checked_mul,
        |a, b| a * b,
        out,
    )
}

pub(super) const JSON_NUMPOWBY: Command = command! {
    name: "json.numpowby",
    summary: "Raises numbers to a power.",
    arguments: "key path value:double",
    arity: 4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: power,
};

/// `JSON.NUMPOWBY key path number`
pub(super) fn power(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let exact = |base: i64, exponent: i64| base.checked_pow(exponent.try_into().ok()?);
    calculate(host, args, "json.numpowby", exact, f64::powf, out)
}

/// Applies an operation to each matched number. Two integers give an integer if `exact` has a
/// result. Everything else gives a float.
fn calculate(
    host: &mut dyn Host,
    args: Args<'_>,
    event: &'static str,
    exact: fn(i64, i64) -> Option<i64>,
    rounded: fn(f64, f64) -> f64,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, path, operand] = *args else {
        return Err(arity(args));
    };
    let check = host.scratch_check();
    let operand = encode_argument(operand, None, check)?;
    let operand = Node::root(&operand);
    let float_operand = operand
        .view()
        .number()
        .ok_or_else(|| wrong_type("a number", operand))?;

    let target = Target { key, path };
    let selection = target.read_for_write(host)?;
    let mut plan = Plan::new(check);
    let mut results = Vec::new();

    for found in selection.matches() {
        check_growth(&results, check)?;
        if let (View::Int(left), View::Int(right)) = (found.node.view(), operand.view())
            && let Some(result) = exact(left, right)
        {
            plan.add(found.place, Action::SetInt(result))?;
            results.push(View::Int(result));
        } else if let Some(left) = found.node.view().number() {
            let result = rounded(left, float_operand);
            if !result.is_finite() {
                return Err(Error::new("ERR result is not a number"));
            }
            plan.add(found.place, Action::SetFloat(result))?;
            results.push(View::Float(result));
        } else {
            results.push(View::Null);
        }
    }

    write_numbers(target, &results, Printer::new(Style::default(), check), out)?;
    let (change, _) = plan.finish(&selection)?;
    change.commit(host, key, event)
}

/// RESP3 has an array of numbers for either kind of path. RESP2 has JSON text.
fn write_numbers(
    target: Target<'_>,
    results: &[View<'_>],
    mut printer: Printer<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    if out.is_resp3() {
        out.array(results.len());
        for &result in results {
            match result {
                View::Int(value) => out.int(value),
                View::Float(value) => out.double(value),
                _ => out.null(),
            }
        }
        return Ok(());
    }

    if target.is_legacy() {
        let last = results.iter().rfind(|&&result| result != View::Null);
        printer.scalar(*last.ok_or_else(|| no_path(target.path, " or not a number"))?)?;
    } else {
        printer.list(b"[]", results.iter().copied(), Printer::scalar)?;
    }
    printer.flush(out);
    Ok(())
}

pub(super) const JSON_STRAPPEND: Command = command! {
    name: "json.strappend",
    summary: "Appends to JSON strings.",
    arguments: "key [path] value",
    arity: -3,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: append_string,
};

/// `JSON.STRAPPEND key [path] string`
pub(super) fn append_string(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let (target, text) = match *args {
        [_, key, text] => (Target { key, path: ROOT }, text),
        [_, key, path, text] => (Target { key, path }, text),
        _ => return Err(arity(args)),
    };
    let value = encode_argument(text, None, host.scratch_check())?;
    let View::String(suffix) = Node::root(&value).view() else {
        return Err(wrong_type("a string", Node::root(&value)));
    };

    target.update(
        host,
        "json.strappend",
        Expected::String,
        out,
        |found, plan, out| {
            out.len_int(found.node.string().len() + suffix.len());
            plan.add(found.place, Action::AppendString(suffix))
        },
    )
}

pub(super) const JSON_TOGGLE: Command = command! {
    name: "json.toggle",
    summary: "Inverts booleans.",
    arguments: "key path",
    arity: -2,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: toggle,
};

/// `JSON.TOGGLE key [path]`
pub(super) fn toggle(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let target = Target::of(args)?;
    target.update(
        host,
        "json.toggle",
        Expected::Bool,
        out,
        |found, plan, out| {
            let value = found.node.view() == View::Bool(false);
            if target.is_legacy() {
                out.bulk_display(value);
            } else {
                out.int(value.into());
            }
            plan.add(found.place, Action::SetBool(value))
        },
    )
}
