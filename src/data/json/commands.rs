//! The list of JSON commands, and the steps that they share.
//!
//! With a JSONPath, a command replies with an array that has one item for each match, and null for
//! a match of the wrong type. With a legacy path, it replies with one item, or fails if there is
//! none: a read reports the first match, and a write reports the last one that it changed.

mod array;
mod get;
mod inspect;
mod merge;
mod remove;
mod scalar;
mod set;

use pontoon_module::{Args, Command, Error, Host, ValueType};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number::parse_i64;

use crate::budget::Budget;
use crate::node::{Node, View};
use crate::path::{Match, Path, Selection, is_legacy};
use crate::plan::Plan;

/// Each command accepts any number of arguments without panicking.
pub const COMMANDS: &[Command] = &[
    array::JSON_ARRAPPEND,
    array::JSON_ARRINDEX,
    array::JSON_ARRINSERT,
    inspect::JSON_ARRLEN,
    array::JSON_ARRPOP,
    array::JSON_ARRTRIM,
    remove::JSON_CLEAR,
    inspect::JSON_DEBUG,
    remove::JSON_DEL,
    remove::JSON_FORGET,
    get::JSON_GET,
    merge::JSON_MERGE,
    get::JSON_MGET,
    set::JSON_MSET,
    scalar::JSON_NUMINCRBY,
    scalar::JSON_NUMMULTBY,
    scalar::JSON_NUMPOWBY,
    inspect::JSON_OBJKEYS,
    inspect::JSON_OBJLEN,
    get::JSON_RESP,
    set::JSON_SET,
    scalar::JSON_STRAPPEND,
    inspect::JSON_STRLEN,
    scalar::JSON_TOGGLE,
    inspect::JSON_TYPE,
];

/// The path of a command that names none.
const ROOT: &[u8] = b".";

const NO_KEY: Error =
    Error::new("ERR could not perform this operation on a key that doesn't exist");

/// The type of value on which a command works.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expected {
    Any,
    Array,
    Object,
    String,
    Bool,
}

impl Expected {
    fn accepts(self, node: Node<'_>) -> bool {
        matches!(
            (self, node.view()),
            (Expected::Any, _)
                | (Expected::Array, View::Array)
                | (Expected::Object, View::Object)
                | (Expected::String, View::String(_))
                | (Expected::Bool, View::Bool(_))
        )
    }

    fn description(self) -> &'static str {
        match self {
            Expected::Any => "a value",
            Expected::Array => "an array",
            Expected::Object => "an object",
            Expected::String => "a string",
            Expected::Bool => "a bool",
        }
    }
}

/// The key and path arguments of a command.
#[derive(Clone, Copy)]
struct Target<'a> {
    key: &'a [u8],
    path: &'a [u8],
}

impl<'a> Target<'a> {
    /// Parses `COMMAND key [path]`.
    fn of(args: Args<'a>) -> Result<Target<'a>, Error> {
        match *args {
            [_, key] => Ok(Target { key, path: ROOT }),
            [_, key, path] => Ok(Target { key, path }),
            _ => Err(arity(args)),
        }
    }

    fn is_legacy(self) -> bool {
        is_legacy(self.path)
    }

    /// Returns the matches, or `None` if the key does not exist.
    fn read(self, host: &mut dyn Host) -> Result<Option<Selection<'_>>, Error> {
        let budget = &mut Budget::new(host.scratch_check());
        let path = Path::parse_within(self.path, budget)?;
        let document = host.read(self.key, ValueType::Json)?;
        document
            .map(|document| path.locate(Node::root(document), budget))
            .transpose()
    }

    /// Returns the matches in a key that must exist.
    fn read_for_write(self, host: &mut dyn Host) -> Result<Selection<'_>, Error> {
        let budget = &mut Budget::new(host.scratch_check());
        let path = Path::parse_within(self.path, budget)?;
        let document = host
            .read_for_write(self.key, ValueType::Json)?
            .ok_or(NO_KEY)?;
        path.locate(Node::root(document), budget)
    }

    /// Replies to a read. `reply` writes the item for one match.
    fn report(
        self,
        selection: &Selection<'_>,
        expected: Expected,
        out: &mut ReplyBuffer,
        mut reply: impl FnMut(Node<'_>, &mut ReplyBuffer) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if self.is_legacy() {
            let node = selection.first().ok_or_else(|| no_path(self.path, ""))?;
            if !expected.accepts(node) {
                return Err(wrong_type(expected.description(), node));
            }
            return reply(node, out);
        }

        out.array(selection.len());
        for node in selection.nodes() {
            if expected.accepts(node) {
                reply(node, out)?;
            } else {
                out.null();
            }
        }
        Ok(())
    }

    /// Runs a write. `edit` plans the change to one match, and writes its item of the reply.
    fn update<'p>(
        self,
        host: &mut dyn Host,
        event: &'static str,
        expected: Expected,
        out: &mut ReplyBuffer,
        mut edit: impl FnMut(Match<'_>, &mut Plan<'p>, &mut ReplyBuffer) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut plan = Plan::new(host.scratch_check());
        let selection = self.read_for_write(host)?;
        if !self.is_legacy() {
            out.array(selection.len());
        } else if !selection.nodes().any(|node| expected.accepts(node)) {
            return Err(no_path(
                self.path,
                &format!(" or not {}", expected.description()),
            ));
        }

        let reply_start = out.len();
        for found in selection.matches() {
            if expected.accepts(found.node) {
                if self.is_legacy() {
                    out.truncate(reply_start);
                }
                edit(found, &mut plan, out)?;
            } else if !self.is_legacy() {
                out.null();
            }
        }

        // A popped value that the reply cannot hold must stay in the document.
        if out.take_overflown() {
            return Err(if out.take_out_of_memory() {
                Error::new("OOM not enough memory for the reply")
            } else {
                Error::new("ERR the reply is too large; use a more specific path")
            });
        }

        let (change, _) = plan.finish(&selection)?;
        change.commit(host, self.key, event)
    }
}

fn integer(argument: &[u8]) -> Result<i64, Error> {
    parse_i64(argument).ok_or(Error::new("ERR value is not an integer or out of range"))
}

fn arity(args: Args<'_>) -> Error {
    Error::arity(&Error::excerpt(args[0]).to_ascii_lowercase())
}

/// Like Redis, this shows a legacy path as the equivalent JSONPath.
fn no_path(path: &[u8], alternative: &str) -> Error {
    let (prefix, rest): (_, &[u8]) = match path {
        ROOT => ("$", b""),
        [b'.' | b'[', ..] => ("$", path),
        _ if is_legacy(path) => ("$.", path),
        _ => ("", path),
    };
    let rest = Error::excerpt(rest);
    Error::text(format!(
        "ERR Path '{prefix}{rest}' does not exist{alternative}"
    ))
}

fn wrong_type(expected: &str, found: Node<'_>) -> Error {
    let found = found.type_name();
    Error::text(format!(
        "WRONGTYPE wrong type of path value - expected {expected} but found {found}"
    ))
}

fn unsupported_option(option: &[u8]) -> Error {
    Error::text(format!(
        "ERR syntax error: unsupported option '{}'",
        Error::excerpt(option)
    ))
}
