//! JSON.DEL and JSON.CLEAR. Neither counts a match that lies inside another.

use pontoon_module::{Args, Command, Error, Host, ValueType, command};
use pontoon_resp::ReplyBuffer;

use super::Target;
use crate::budget::Budget;
use crate::node::Node;
use crate::path::Path;
use crate::plan::{Action, Plan};

pub(super) const JSON_DEL: Command = command! {
    name: "json.del",
    summary: "Deletes JSON values.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: delete,
};

pub(super) const JSON_FORGET: Command = command! {
    name: "json.forget",
    summary: "Deletes JSON values, like JSON.DEL.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: delete,
};

/// `JSON.DEL key [path]`, also named JSON.FORGET.
pub(super) fn delete(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let target = Target::of(args)?;
    let budget = &mut Budget::new(host.scratch_check());
    let path = Path::parse_within(target.path, budget)?;
    let Some(document) = host.read_for_write(target.key, ValueType::Json)? else {
        out.int(0);
        return Ok(());
    };

    if path.is_root() {
        host.delete(target.key)?;
        host.notify("json.del", target.key);
        out.int(1);
        return Ok(());
    }

    let selection = path.locate(Node::root(document), budget)?;
    let mut plan = Plan::new(budget.check);
    for found in selection.matches() {
        plan.add(found.place, Action::Remove(1))?;
    }

    let (change, removed) = plan.finish(&selection)?;
    out.len_int(removed);
    change.commit(host, target.key, "json.del")
}

pub(super) const JSON_CLEAR: Command = command! {
    name: "json.clear",
    summary: "Empties arrays and objects, and sets numbers to zero.",
    arguments: "key [path]",
    arity: -2,
    since: "8.0.0",
    flags: WRITE,
    keys: [one(1, RW | ACCESS | DELETE)],
    run: clear,
};

/// `JSON.CLEAR key [path]`, which empties containers and sets numbers to zero.
pub(super) fn clear(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let target = Target::of(args)?;
    let mut plan = Plan::new(host.scratch_check());
    let selection = target.read_for_write(host)?;

    for found in selection.matches() {
        if let Some(kind) = found.node.kind()
            && found.node.len() > 0
        {
            plan.add(found.place, Action::SetEmpty(kind))?;
        } else if found
            .node
            .view()
            .number()
            .is_some_and(|number| number != 0.0)
        {
            plan.add(found.place, Action::SetInt(0))?;
        }
    }

    let (change, cleared) = plan.finish(&selection)?;
    out.len_int(cleared);
    change.commit(host, target.key, "json.clear")
}
