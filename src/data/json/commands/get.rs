//! The commands that return whole values: JSON.GET, JSON.MGET and JSON.RESP.

use std::collections::HashSet;

use pontoon_module::{Args, Command, Error, Host, ValueType, command};
use pontoon_resp::ReplyBuffer;
use smallvec::SmallVec;

use super::{Expected, ROOT, Target, arity, no_path, unsupported_option};
use crate::budget::{Budget, Meter};
use crate::node::{Node, View};
use crate::path::{Path, is_legacy};
use crate::text::{Printer, Style};

/// About the length of a RESP item without the contents of a string.
pub(super) const ITEM_OVERHEAD: usize = 16;

pub(super) const JSON_GET: Command = command! {
    name: "json.get",
    summary: "Returns JSON values as text.",
    arguments: "key [INDENT indent] [NEWLINE newline] [SPACE space] [path...]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: get,
};

/// `JSON.GET key [INDENT text] [NEWLINE text] [SPACE text] [NOESCAPE] [path ...]`
pub(super) fn get(host: &mut dyn Host, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
    let [_, key, ref options @ ..] = *args else {
        return Err(arity(args));
    };
    let (style, paths) = parse_options(options)?;
    let budget = &mut Budget::new(host.scratch_check());
    let Some(root) = host.read(key, ValueType::Json)?.map(Node::root) else {
        out.null();
        return Ok(());
    };

    // One JSONPath among the paths gives all of them its kind of reply.
    let all_legacy = paths.iter().all(|path| is_legacy(path));
    let mut printer = Printer::new(style, budget.check);
    let mut print = |printer: &mut Printer<'_>, path: &[u8]| {
        let selection = Path::parse_within(path, budget)?.locate(root, budget)?;
        if all_legacy {
            printer.value(selection.first().ok_or_else(|| no_path(path, ""))?)
        } else {
            printer.list(b"[]", selection.nodes(), Printer::value)
        }
    };

    if paths.len() <= 1 {
        print(&mut printer, paths.first().unwrap_or(&ROOT))?;
    } else {
        let mut seen = HashSet::new();
        let distinct = paths.iter().filter(|&path| seen.insert(path));
        printer.list(b"{}", distinct, |printer, path| {
            printer.name(path)?;
            print(printer, path)
        })?;
    }

    printer.flush(out);
    Ok(())
}

type Paths<'a> = SmallVec<&'a [u8], 4>;

/// Separates the options of JSON.GET from its paths, with which they may be mixed.
fn parse_options(options: Args<'_>) -> Result<(Style<'_>, Paths<'_>), Error> {
    let mut style = Style::default();
    let mut paths = Paths::new();

    let mut options = options.iter().copied();
    while let Some(option) = options.next() {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        let mut value = || options.next().ok_or_else(|| Error::arity("json.get"));
        if is("INDENT") {
            style.indent = value()?;
        } else if is("NEWLINE") {
            style.newline = value()?;
        } else if is("SPACE") {
            style.space = value()?;
        } else if is("FORMAT") && options.len() > 0 {
            return Err(unsupported_option(option));
        } else if !is("NOESCAPE") {
            // NOESCAPE asks for what is always done: only the escapes that JSON requires.
            paths.push(option);
        }
    }
    Ok((style, paths))
}

pub(super) const JSON_MGET: Command = command! {
    name: "json.mget",
    summary: "Returns the values at one path in several documents.",
    arguments: "key... path",
    arity: -3,
    since: "8.0.0",
    flags: READONLY,
    routing: Split(ByKey),
    keys: [range(1, -2, 1, RO | ACCESS)],
    run: get_many,
};

/// `JSON.MGET key [key ...] path`
pub(super) fn get_many(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, _, .., path_text] = *args else {
        return Err(arity(args));
    };
    let keys = &args[1..args.len() - 1];
    let budget = &mut Budget::new(host.scratch_check());
    let path = Path::parse_within(path_text, budget)?;
    let mut printer = Printer::new(Style::default(), budget.check);

    out.array(keys.len());
    for key in keys {
        let selection = match host.read(key, ValueType::Json) {
            Ok(Some(document)) => path.locate(Node::root(document), budget)?,
            Err(error) if error != Error::WRONG_TYPE => return Err(error),
            _ => {
                out.null();
                continue;
            }
        };

        if !is_legacy(path_text) {
            printer.list(b"[]", selection.nodes(), Printer::value)?;
            printer.flush(out);
        } else if let Some(node) = selection.first() {
            printer.value(node)?;
            printer.flush(out);
        } else {
            out.null();
        }
    }
    Ok(())
}

pub(super) const JSON_RESP: Command = command! {
    name: "json.resp",
    summary: "Returns JSON values as nested replies.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: READONLY,
    keys: [one(1, RO | ACCESS)],
    run: resp,
};

/// `JSON.RESP key [path]`
pub(super) fn resp(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let target = Target::of(args)?;
    let mut meter = Meter::for_reply(host.scratch_check());
    let Some(selection) = target.read(host)? else {
        out.null();
        return Ok(());
    };
    target.report(&selection, Expected::Any, out, |node, out| {
        write_resp(node, &mut meter, out)
    })
}

fn write_resp(node: Node<'_>, meter: &mut Meter, out: &mut ReplyBuffer) -> Result<(), Error> {
    meter.add(ITEM_OVERHEAD)?;
    match node.view() {
        View::Null => out.null(),
        View::Bool(value) => out.simple(if value { "true" } else { "false" }),
        View::Int(value) => out.int(value),
        View::Float(value) => out.double(value),
        View::String(string) => {
            meter.add(string.len())?;
            out.bulk(string);
        }

        View::Array => {
            out.array(1 + node.len());
            out.simple("[");
            for element in node.children() {
                write_resp(element, meter, out)?;
            }
        }
        View::Object => {
            out.array(1 + 2 * node.len());
            out.simple("{");
            for (name, value) in node.members() {
                meter.add(ITEM_OVERHEAD + name.len())?;
                out.bulk(name);
                write_resp(value, meter, out)?;
            }
        }
    }
    Ok(())
}
