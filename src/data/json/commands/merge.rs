//! JSON.MERGE, which applies a merge patch (RFC 7396) as edits of single members.

use std::collections::{HashMap, HashSet};

use pontoon_module::{Args, Command, Error, Host, ValueType, command};
use pontoon_resp::ReplyBuffer;

use super::set::{NOT_AT_ROOT, add_member, write_status};
use super::{arity, unsupported_option};
use crate::budget::{BYTES_PER_STEP, Budget};
use crate::change::Change;
use crate::heap::Nulls;
use crate::node::{Node, View};
use crate::parse::encode_argument;
use crate::path::{Path, Place};
use crate::plan::{Action, Plan};

/// A patch with more members indexes the object once, instead of searching it for each of them.
const LOOKUPS_MAX: usize = 128;

/// The steps charged for each member of a patch, which pay for the memory of its edit.
const MEMBER_STEPS: usize = 16;

pub(super) const JSON_MERGE: Command = command! {
    name: "json.merge",
    summary: "Applies a JSON merge patch.",
    arguments: "key path value",
    arity: -4,
    since: "8.0.0",
    flags: WRITE | DENYOOM,
    keys: [one(1, RW | ACCESS | UPDATE)],
    run: merge,
};

/// `JSON.MERGE key path patch`
pub(super) fn merge(
    host: &mut dyn Host,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), Error> {
    let [_, key, path, text] = *args else {
        return Err(args
            .get(4)
            .map_or_else(|| arity(args), |option| unsupported_option(option)));
    };
    let budget = &mut Budget::new(host.scratch_check());
    let path = Path::parse_within(path, budget)?;
    let patch = encode_argument(text, None, budget.check)?;

    let change = match host.read_for_write(key, ValueType::Json)? {
        Some(document) => prepare(Node::root(document), &path, Node::root(&patch), budget, out)?,
        None if path.is_root() => {
            out.ok();
            Change::Whole(patch)
        }
        None => return Err(NOT_AT_ROOT),
    };
    change.commit(host, key, "json.merge")
}

fn prepare(
    root: Node<'_>,
    path: &Path,
    patch: Node<'_>,
    budget: &mut Budget,
    out: &mut ReplyBuffer,
) -> Result<Change, Error> {
    let selection = path.locate(root, budget)?;
    let is_removal = patch.view() == View::Null;
    if selection.len() == 0 && !is_removal {
        let change = add_member(root, path, patch, budget)?;
        write_status(&change, out);
        return Ok(change);
    }

    // Each match may read the whole patch, even if dropping its nulls leaves nothing to write.
    budget.spend(selection.len().saturating_sub(1) * patch.document.len() / BYTES_PER_STEP)?;

    let mut merger = Merger {
        plan: Plan::new(budget.check),
        added: HashSet::new(),
        budget,
    };
    for found in selection.matches() {
        let is_member = !path.is_root() && root.at(found.place.container()).view() == View::Object;
        if is_removal && is_member {
            merger.plan.add(found.place, Action::Remove(1))?;
        } else {
            merger.merge(found.node, found.place, patch)?;
        }
    }

    out.ok();
    Ok(merger.plan.finish(&selection)?.0)
}

struct Merger<'a, 'b> {
    plan: Plan<'a>,
    /// The new members by object offset and name. Overlapping matches could add one twice.
    added: HashSet<(usize, &'a [u8])>,
    budget: &'b mut Budget,
}

type MemberIndex<'a> = HashMap<&'a [u8], (usize, Node<'a>)>;

impl<'a> Merger<'a, '_> {
    fn merge(&mut self, target: Node<'_>, place: Place, patch: Node<'a>) -> Result<(), Error> {
        if target.view() != View::Object || patch.view() != View::Object {
            return self.plan.add(place, Action::Replace(patch, Nulls::Drop));
        }

        self.plan.add(place, Action::Descend)?;
        let end = Place::new(target, target.len());
        let index = (patch.len() > LOOKUPS_MAX)
            .then(|| self.index(target))
            .transpose()?;

        for (name, value) in patch.members() {
            self.budget.spend(MEMBER_STEPS)?;
            let existing = match &index {
                Some(index) => index.get(name).copied(),
                None => target.member(name, self.budget)?,
            };

            match (existing, value.view()) {
                (Some((position, _)), View::Null) => self
                    .plan
                    .add(Place::new(target, position), Action::Remove(1))?,
                (Some((position, old)), _) => {
                    self.merge(old, Place::new(target, position), value)?
                }
                (None, View::Null) => {}
                (None, _) => {
                    if self.added.insert((target.offset, name)) {
                        self.plan
                            .add(end, Action::InsertMember(name, value, Nulls::Drop))?;
                    }
                }
            }
        }
        Ok(())
    }

    fn index<'d>(&mut self, object: Node<'d>) -> Result<MemberIndex<'d>, Error> {
        let len = object.len();
        self.budget.spend(len * MEMBER_STEPS / 4)?;
        (self.budget.check)(2 * len * size_of::<(&[u8], usize, Node<'_>)>())?;

        let mut index = HashMap::with_capacity(len);
        for (position, (name, value)) in object.members().enumerate() {
            self.budget.spend(name.len() / BYTES_PER_STEP)?;
            index.insert(name, (position, value));
        }
        Ok(index)
    }
}
