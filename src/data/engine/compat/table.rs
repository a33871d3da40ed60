//! The released command table, as a view of the current one.
//!
//! Invariants:
//! - [`CommandId`] and [`SPECS`] have the commands of release 0.3.0, whatever is added later.
//! - Any other command is found by name only, and borrows an ID: that of its parent if it is a
//!   subcommand, and otherwise that of MODULE. Neither of those runs without a subcommand.

use std::sync::LazyLock;

use pontoon_module::Command;
use pontoon_module::declaration::Declaration;

pub use super::ids::CommandId;

use super::ids::COMMANDS;
use crate::command::table::lookup::{SLOTS, first_slot};
use crate::command::table::{
    self, Argument, Categories, Channels, Flags, Group, KeyRange, KeySpec, Keys, Unknown, derived,
};
use crate::command::{FAMILIES, READ_FAMILIES, server_commands};

/// The number of commands and subcommands.
pub const COUNT: usize = COMMANDS.len();

/// Every command and subcommand, indexed by [`CommandId`].
pub static SPECS: [Spec; COUNT] = {
    let mut declarations = Declarations([None; SLOTS]);
    declarations.add(FAMILIES);
    declarations.add(READ_FAMILIES);
    declarations.add(server_commands::FAMILIES);

    let mut specs = [const { declared(CommandId::Acl, &Declaration::DEFAULT) }; COUNT];
    let mut parent = 0;
    let mut i = 0;
    while i < COUNT {
        let (id, name) = COMMANDS[i];
        specs[i] = declared(id, declarations.find(name));
        if is_subcommand(name, COMMANDS[parent].1) {
            specs[i].container = Some(COMMANDS[parent].0);
        } else {
            parent = i;
        }
        i += 1;
    }
    specs
};

/// The current entry of each released command, indexed by [`CommandId`].
static CURRENT: LazyLock<Vec<&table::Spec>> = LazyLock::new(|| {
    let find = |(_, name): &(_, &str)| table::by_full_name(name.as_bytes());
    let specs = COMMANDS.iter().map(find).collect::<Option<_>>();
    specs.expect("every released command is declared")
});

/// The view of each current command, indexed by its ID.
static VIEWS: LazyLock<Vec<&Spec>> = LazyLock::new(|| {
    let released = |name| SPECS.iter().find(|spec| spec.full_name == name);
    let parent_id = |id: table::CommandId| {
        released(id.spec().full_name).map_or(CommandId::Module, |spec| spec.id)
    };
    let later = |spec: &table::Spec| {
        let container = spec.container.map(parent_id);
        let keys = spec.key_range();
        &*Box::leak(Box::new(Spec {
            id: container.unwrap_or(CommandId::Module),
            full_name: spec.full_name,
            container,
            arity: spec.arity,
            group: spec.group(),
            since: spec.since(),
            flags: spec.flags,
            categories: spec.categories,
            tips: spec.tips(),
            key_specs: spec.key_specs,
            first_key: keys.first,
            last_key: keys.last,
            key_step: keys.step,
        }))
    };
    let view = |spec: &table::Spec| released(spec.full_name).unwrap_or_else(|| later(spec));
    table::all().map(view).collect()
});

/// The one subcommand that used its parent's slot in the released arrays of handlers and
/// statistics.
const CLIENT_DURABILITY: &str = "client|durability";

/// The metadata of one command or subcommand.
#[derive(Debug, PartialEq)]
pub struct Spec {
    /// The command's index in the table.
    pub id: CommandId,
    /// The lowercase command name. For a subcommand it includes the parent command, as in
    /// `config|get`.
    pub full_name: &'static str,
    /// The command that this is a subcommand of.
    pub container: Option<CommandId>,
    /// The number of arguments, including the name and subcommand; -n means at least n.
    pub arity: i16,
    /// The group in COMMAND DOCS.
    pub group: Group,
    /// The Redis version that introduced the command, or the Valkey version if Redis lacks it.
    pub since: &'static str,
    pub flags: Flags,
    /// ACL categories, including those that the flags imply.
    pub categories: Categories,
    /// Hints for cluster proxies and clients, returned by COMMAND INFO.
    pub tips: &'static [&'static str],
    /// The positions of the command's keys, and how it accesses them.
    pub key_specs: &'static [KeySpec],
    /// The argument index of the first key, or 0 if there is none. This and the next two fields are
    /// COMMAND INFO's legacy key range, which predates key specs.
    pub first_key: i16,
    /// The argument index of the last key. A negative index counts from the end.
    pub last_key: i16,
    /// The number of arguments from one key to the next.
    pub key_step: i16,
}

impl Spec {
    /// Returns the name without the parent command, such as `get` for `config|get`.
    pub fn name(&self) -> &'static str {
        self.full_name
            .split_once('|')
            .map_or(self.full_name, |(_, name)| name)
    }

    /// Whether `count` arguments, including the name, satisfy the arity.
    pub fn accepts(&self, count: usize) -> bool {
        let arity = usize::from(self.arity.unsigned_abs());
        if self.arity < 0 {
            count >= arity
        } else {
            count == arity
        }
    }

    /// Whether the command has any of these flags.
    pub fn has(&self, flags: Flags) -> bool {
        self.flags.intersects(flags)
    }

    /// Returns the command's subcommands, if it has any, in name order.
    pub fn subcommands(&self) -> &'static [Spec] {
        if self.borrows_id() {
            return &[];
        }
        let rest = &SPECS[self.id as usize + 1..];
        let is_subcommand = |spec: &&Spec| spec.container == Some(self.id);
        &rest[..rest.iter().take_while(is_subcommand).count()]
    }

    /// The one-line description for COMMAND DOCS.
    pub fn summary(&self) -> &'static str {
        current(self).summary()
    }

    /// The argument syntax for COMMAND DOCS.
    pub fn arguments(&self) -> Vec<Argument> {
        current(self).arguments()
    }

    /// Returns the lowest cluster version in which every node recognizes this command's name.
    pub fn cluster_version(&self) -> u32 {
        current(self).cluster_version()
    }

    /// Whether some argument may be a key.
    pub fn has_keys(&self) -> bool {
        self.to_current().has_keys()
    }

    fn borrows_id(&self) -> bool {
        self.container == Some(self.id) || self.id == CommandId::Module && self.name() != "module"
    }

    /// Like [`current`], but keeps the fields of a `Spec` that the caller has built itself.
    pub(super) fn to_current(&self) -> table::Spec {
        let mut spec = current(self).clone();
        spec.full_name = self.full_name;
        spec.arity = self.arity;
        spec.flags = self.flags;
        spec.categories = self.categories;
        spec.key_specs = self.key_specs;
        spec
    }
}

impl CommandId {
    pub fn spec(self) -> &'static Spec {
        &SPECS[self as usize]
    }
}

/// Returns the entry that `spec` is a view of.
pub fn current(spec: &Spec) -> &'static table::Spec {
    if spec.borrows_id()
        && let Some(current) = table::by_full_name(spec.full_name.as_bytes())
    {
        return current;
    }
    CURRENT[spec.id as usize]
}

/// Returns the released view of a current entry.
pub fn view(spec: &table::Spec) -> &'static Spec {
    VIEWS[spec.id.index()]
}

/// Returns the command whose handler and statistics a released ID stands for.
pub fn runs_as(id: CommandId) -> &'static table::Spec {
    match id {
        CommandId::Client => table::by_full_name(CLIENT_DURABILITY.as_bytes()).expect("declared"),
        _ => CURRENT[id as usize],
    }
}

/// Finds a top-level command by name, ignoring case.
pub fn by_name(name: &[u8]) -> Option<&'static Spec> {
    table::by_name(name).map(view)
}

/// Finds a command or subcommand by its full name (`get`, `config|get`), ignoring case.
pub fn by_full_name(name: &[u8]) -> Option<&'static Spec> {
    table::by_full_name(name).map(view)
}

/// Finds a request's command or subcommand.
pub fn resolve(args: &[&[u8]]) -> Result<&'static Spec, Unknown> {
    table::resolve(args).map(view)
}

/// Builds a table of handlers indexed by [`CommandId`], with `None` for commands that `families`
/// does not list.
pub fn handlers<H: Copy>(families: &[&[(&str, H)]]) -> Vec<Option<H>> {
    let handlers = table::handlers(families);
    let of = |spec: &table::Spec| handlers[spec.id.index()];
    let handler = |spec: &Spec| of(runs_as(spec.id)).or(of(current(spec)));
    SPECS.iter().map(handler).collect()
}

/// The error reply to a wrong number of arguments.
pub fn wrong_arity(spec: &Spec) -> String {
    table::wrong_arity(&spec.to_current())
}

/// Finds which arguments of a request are keys.
pub fn keys(spec: &Spec, args: &[&[u8]]) -> Keys {
    table::keys(&spec.to_current(), args)
}

/// Finds the arguments that determine a request's hash slot.
pub fn routed_keys(spec: &Spec, args: &[&[u8]]) -> Keys {
    table::routed_keys(&spec.to_current(), args)
}

/// Finds which arguments of a request are channels.
pub fn channels(id: CommandId, args: &[&[u8]]) -> Option<Channels> {
    table::channels(current(id.spec()), args)
}

const fn declared(id: CommandId, declaration: &Declaration) -> Spec {
    let keys = KeyRange::of(declaration.keys);
    Spec {
        id,
        full_name: declaration.name,
        container: None,
        arity: declaration.arity,
        group: declaration.group,
        since: match declaration.since {
            Some(since) => since,
            None => "",
        },
        flags: derived::flags(declaration),
        categories: derived::categories(declaration),
        tips: declaration.tips,
        key_specs: declaration.keys,
        first_key: keys.first,
        last_key: keys.last,
        key_step: keys.step,
    }
}

/// `parent` is the last top-level command before `name` in the released order.
const fn is_subcommand(name: &str, parent: &str) -> bool {
    name.len() > parent.len() && name.as_bytes()[parent.len()] == b'|'
}

/// A hash table of declarations by name. [`SPECS`] is a static array, so it cannot be computed from
/// the current table, which is built at run time.
struct Declarations([Option<&'static Declaration>; SLOTS]);

impl Declarations {
    const fn add<H>(&mut self, mut families: &[&'static [Command<H>]]) {
        while let [family, other_families @ ..] = families {
            let mut commands = *family;
            while let [Command { declaration, .. }, other_commands @ ..] = commands {
                let mut slot = first_slot(declaration.name.as_bytes());
                while self.0[slot].is_some() {
                    slot = (slot + 1) % SLOTS;
                }
                self.0[slot] = Some(declaration);
                commands = other_commands;
            }
            families = other_families;
        }
    }

    const fn find(&self, name: &str) -> &'static Declaration {
        let mut slot = first_slot(name.as_bytes());
        while let Some(declaration) = self.0[slot] {
            if declaration.name.eq_ignore_ascii_case(name) {
                return declaration;
            }
            slot = (slot + 1) % SLOTS;
        }
        panic!("a released command is no longer declared");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_match_ids() {
        assert_eq!(COUNT, 397);
        for (index, spec) in SPECS.iter().enumerate() {
            assert_eq!(spec.id as usize, index);
            assert_eq!(by_full_name(spec.full_name.as_bytes()), Some(spec));

            let parent = spec.container.map(|id| id.spec());
            let parent_name = spec.full_name.split_once('|').map(|(name, _)| name);
            assert_eq!(parent.map(|parent| parent.full_name), parent_name);
            assert!(parent.is_none_or(|parent| parent.subcommands().contains(spec)));
        }
    }

    #[test]
    fn every_command_has_a_view() {
        for spec in table::all() {
            let view = view(spec);
            assert_eq!(current(view).id, spec.id, "{}", spec.full_name);
            assert_eq!(view.flags, spec.flags);
            assert_eq!(view.categories, spec.categories);
            assert_eq!(view.since, spec.since());
        }
    }

    #[test]
    fn later_commands_borrow_an_id() {
        let json = by_name(b"JSON.GET").unwrap();
        assert_eq!((json.id, json.container), (CommandId::Module, None));
        assert!(json.subcommands().is_empty());
        assert_eq!(keys(json, &[b"json.get", b"k"])[0].at, 1);

        let durability = resolve(&[b"client", b"durability"]).unwrap();
        assert_eq!(durability.id, CommandId::Client);
        assert_eq!(durability.cluster_version(), 3);
        assert!(!CommandId::Client.spec().subcommands().contains(durability));

        let found = handlers(&[&[("get", 1), ("json.get", 2), (CLIENT_DURABILITY, 3)]]);
        assert_eq!(found.len(), COUNT);
        assert_eq!(found[CommandId::Get as usize], Some(1));
        assert_eq!(found[CommandId::Module as usize], None);
        assert_eq!(found[CommandId::Client as usize], Some(3));
    }
}
