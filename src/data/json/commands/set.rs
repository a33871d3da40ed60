//! JSON.SET and JSON.MSET.

use std::collections::HashMap;

use pontoon_module::{Args, Command, Error, Host, ValueType, command};
use pontoon_resp::ReplyBuffer;

use super::{arity, no_path, unsupported_option};
use crate::budget::{Budget, Meter};
use crate::change::Change;
use crate::edit::replace_in_place;
use crate::heap::Nulls;
use crate::limits::STAGED_LEN_MAX;
use crate::node::{Node, View};
use crate::parse::encode_argument;
use crate::path::{Path, Place};
use crate::plan::{Action, Plan};
use crate::precision::Precision;

pub(super) const NOT_AT_ROOT: Error = Error::new("ERR new objects must be created at the root");

#[derive(Clone, Copy, PartialEq, Eq)]
enum Condition {
    Always,
    IfAbsent,
    IfPresent,
}

impl Condition {
    fn allows(self, exists: bool) -> bool {
        self == Condition::Always || exists == (self == Condition::IfPresent)
    }
}

pub(super) const JSON_SET: Command = command! {
    name: "json.set",
    summary: "Creates a JSON document, or sets values in it.",
    arguments: "key path value [NX | XX]",
    arity: -4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: set,
};

/// `JSON.SET key path value [NX | XX] [FPHA type]`
pub(super) fn set(host: &mut dyn Host, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), Error> {
    let [_, key, path, text, ref options @ ..] = *args else {
        return Err(arity(args));
    };
    let (condition, precision) = parse_options(options)?;
    let budget = &mut Budget::new(host.scratch_check());
    let path = Path::parse_within(path, budget)?;
    let value = encode_argument(text, precision, budget.check)?;

    let document = host.read_for_write(key, ValueType::Json)?;
    let change = prepare(document, &path, value, condition, budget)?;
    write_status(&change, out);
    change.commit(host, key, "json.set")
}

pub(super) fn write_status(change: &Change, out: &mut ReplyBuffer) {
    match change {
        Change::None => out.null(),
        _ => out.ok(),
    }
}

fn parse_options(options: Args<'_>) -> Result<(Condition, Option<Precision>), Error> {
    let mut condition = Condition::Always;
    let mut precision = None;

    let mut options = options.iter();
    while let Some(option) = options.next() {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        if is("NX") || is("XX") {
            if condition != Condition::Always {
                return Err(Error::SYNTAX);
            }
            condition = if is("NX") {
                Condition::IfAbsent
            } else {
                Condition::IfPresent
            };
        } else if is("FPHA") {
            precision = Precision::parse(options.next().ok_or(Error::SYNTAX)?)?;
        } else {
            return Err(unsupported_option(option));
        }
    }
    Ok((condition, precision))
}

fn prepare(
    document: Option<&[u8]>,
    path: &Path,
    value: Vec<u8>,
    condition: Condition,
    budget: &mut Budget,
) -> Result<Change, Error> {
    let root = match document {
        Some(document) if !path.is_root() => Node::root(document),
        _ if !condition.allows(document.is_some()) => return Ok(Change::None),
        _ if path.is_root() => return Ok(Change::Whole(value)),
        _ => return Err(NOT_AT_ROOT),
    };

    let value = Node::root(&value);
    let selection = path.locate(root, budget)?;
    if !condition.allows(selection.len() > 0) {
        return Ok(Change::None);
    }
    if selection.len() == 0 {
        return add_member(root, path, value, budget);
    }
    if let Some(change) = selection
        .only()
        .and_then(|old| replace_in_place(old, value))
    {
        return Ok(change);
    }

    let mut plan = Plan::new(budget.check);
    for found in selection.matches() {
        plan.add(found.place, Action::Replace(value, Nulls::Keep))?;
    }
    Ok(plan.finish(&selection)?.0)
}

/// Creates the member that a path without matches names, if its parent is an object.
pub(super) fn add_member(
    root: Node<'_>,
    path: &Path,
    value: Node<'_>,
    budget: &mut Budget,
) -> Result<Change, Error> {
    if !path.is_singular() {
        return Err(Error::new(
            "ERR wrong static path: only a path of names and indexes can add a member",
        ));
    }
    let name = path
        .last_name()
        .ok_or(Error::new("ERR array index out of range"))?;

    let selection = path.locate_parent(root, budget)?;
    let mut plan = Plan::new(budget.check);
    if let Some(parent) = selection.first()
        && parent.view() == View::Object
    {
        plan.add(
            Place::new(parent, parent.len()),
            Action::InsertMember(name, value, Nulls::Keep),
        )?;
    }
    Ok(plan.finish(&selection)?.0)
}

pub(super) const JSON_MSET: Command = command! {
    name: "json.mset",
    summary: "Sets several JSON values atomically.",
    arguments: "(key path value)...",
    arity: -4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [range(1, -1, 3, RW | ACCESS | UPDATE)],
    run: set_many,
};

/// `JSON.MSET key path value [key path value ...]`
///
/// Nothing is written until every triple has succeeded. A later triple must still see the earlier
/// ones, so a key that appears again is followed in a private copy.
pub(super) fn set_many(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let (triples @ [_, ..], []) = args[1..].as_chunks::<3>() else {
        return Err(arity(args));
    };
    let budget = &mut Budget::new(host.scratch_check());
    let mut meter = Meter::new(STAGED_LEN_MAX, too_much_staged, budget.check);
    meter.add(triples.len() * size_of::<Change>())?;

    let last_use: HashMap<_, _> = triples.iter().map(|[key, ..]| *key).zip(0..).collect();
    let mut copies: HashMap<&[u8], Vec<u8>> = HashMap::new();
    let mut changes = Vec::with_capacity(triples.len());

    for (index, &[key, path_text, text]) in triples.iter().enumerate() {
        let path = Path::parse_within(path_text, budget)?;
        let value = encode_argument(text, None, budget.check)?;
        let stored = host.read_for_write(key, ValueType::Json)?;
        let document = copies.get(key).map(Vec::as_slice).or(stored);
        let change = prepare(document, &path, value, Condition::Always, budget)?;
        meter.add(change.len())?;

        match &change {
            Change::None => return Err(no_path(path_text, "")),
            _ if index == last_use[key] => {}
            Change::Whole(document) => {
                meter.add(document.len())?;
                copies.insert(key, document.clone());
            }
            Change::Patch(patch) => {
                let stored = stored.unwrap_or_default();
                if !copies.contains_key(key) {
                    meter.add(stored.len())?;
                }
                patch.apply(copies.entry(key).or_insert_with(|| stored.to_vec()));
            }
        }
        changes.push(change);
    }

    for ([key, ..], change) in triples.iter().zip(changes) {
        change.commit(host, key, "json.mset")?;
    }
    out.ok();
    Ok(())
}

fn too_much_staged() -> Error {
    Error::text(format!(
        "ERR JSON.MSET would change more than {} MiB; split it into several commands",
        STAGED_LEN_MAX >> 20
    ))
}
