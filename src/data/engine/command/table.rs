//! The command table: every command's [`Spec`], built from the declarations on first use.
//!
//! Invariants:
//! - The table has the same commands in every program, with or without a server.
//! - Commands are in name order, each followed by its subcommands, and those of modules come last.
//!   Clients see this order in COMMAND, ACL CAT and INFO.
//! - A [`CommandId`] is a position in the table, so a new command changes the IDs of others.
//!   Commands are therefore stored and sent to other nodes by name only.
//!
//! `tests/command_table.rs` compares the table with what Redis or Valkey reports.

mod arguments;
pub(crate) mod derived;
mod keys;
pub(crate) mod lookup;
mod modules;
mod spec;

use std::sync::LazyLock;

pub use pontoon_module::declaration::handling::{Control, Merge, NeedsValues, Routing};
pub use pontoon_module::declaration::keys::{Begin, Find, Key, KeySpec, Keys, key};
pub use pontoon_module::declaration::{Categories, Flags, Group, Properties};

pub use arguments::Argument;
pub use derived::KeyRange;
pub use keys::{Channels, channels, keys, routed_keys};
pub use lookup::{Unknown, by_full_name, by_name, handlers, resolve, wrong_arity};
pub use modules::{MODULES, Module, module_of};
pub(crate) use pontoon_module::command;
pub(crate) use spec::Runner;
pub use spec::{Origin, Spec};

use super::{FAMILIES, Handler, READ_FAMILIES, ReadHandler, server_commands};
use lookup::NameIndex;

/// The declaration of a command that is not in a module.
pub(crate) type Command = pontoon_module::Command<Handler>;

/// The declaration of a command that can also run while the engine's lock is shared. Its `run` is
/// written with [`read!`].
pub(crate) type ReadCommand = pontoon_module::Command<(Handler, ReadHandler)>;

/// Makes both functions of a [`ReadCommand`] from one [`ReadHandler`].
macro_rules! read {
    ($handler:expr) => {{
        const HANDLER: $crate::command::ReadHandler = $handler;
        const EXCLUSIVE: $crate::command::Handler = |ctx, args, out| HANDLER(ctx, args, out);
        (EXCLUSIVE, HANDLER)
    }};
}
pub(crate) use read;

/// The number of commands and subcommands.
pub const COUNT: usize =
    count(FAMILIES) + count(READ_FAMILIES) + count(server_commands::FAMILIES) + modules::COUNT;

static TABLE: LazyLock<Table> = LazyLock::new(Table::build);

/// Identifies a command or subcommand within one process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommandId(u16);

impl CommandId {
    /// Returns a number below [`COUNT`], for arrays that have an element for each command.
    #[inline]
    pub fn index(self) -> usize {
        usize::from(self.0)
    }

    #[inline]
    pub fn spec(self) -> &'static Spec {
        &TABLE.specs[self.index()]
    }
}

/// Iterates over every command and subcommand, in the order of their IDs.
pub fn all() -> std::slice::Iter<'static, Spec> {
    TABLE.specs.iter()
}

struct Table {
    specs: Vec<Spec>,
    names: NameIndex,
}

impl Table {
    fn build() -> Table {
        let families = FAMILIES.iter().chain(server_commands::FAMILIES);
        let mut specs: Vec<Spec> = (families.copied().flatten())
            .map(|command| Spec::new(&command.declaration, command.run.map(Runner::Data)))
            .chain(READ_FAMILIES.iter().copied().flatten().map(Spec::of_read))
            .chain(modules::specs())
            .collect();
        specs.sort_by_cached_key(sort_key);

        let mut parent = 0;
        for index in 0..specs.len() {
            specs[index].id = CommandId(index as u16);
            match specs[index].full_name.split_once('|') {
                None => parent = index,
                Some((name, _)) => {
                    assert_eq!(specs[parent].full_name, name, "the parent is not declared");
                    specs[index].container = Some(specs[parent].id);
                    specs[parent].subcommand_count += 1;
                }
            }
        }

        let names = NameIndex::new(&specs);
        Table { specs, names }
    }
}

/// Pontoon's own subcommands precede the others, because INFO has always listed CLIENT DURABILITY
/// there.
fn sort_key(spec: &Spec) -> impl Ord + use<> {
    let mut names = spec.full_name.split('|');
    let command = names.next();
    let subcommand = names.next();
    let origin = spec.origin();
    let subcommand = subcommand.map(|name| (origin != Origin::Pontoon, name));
    (origin == Origin::Module, command, subcommand)
}

const fn count<C>(families: &[&[C]]) -> usize {
    match families {
        [] => 0,
        [first, rest @ ..] => first.len() + count(rest),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_command_has_its_own_id_and_name() {
        assert!(all().map(|spec| spec.id.index()).eq(0..COUNT));

        let mut names = BTreeSet::new();
        for spec in all() {
            let name = spec.full_name;
            assert!(names.insert(name), "{name} is declared twice");
            assert_eq!(name, name.to_lowercase());
            let mut subcommands = spec.subcommands().iter();
            assert!(subcommands.all(|sub| sub.container == Some(spec.id)));
        }
    }

    #[test]
    fn every_command_is_described() {
        for spec in all() {
            let name = spec.full_name;
            let summary = spec.summary();
            assert!(summary.len() > 5 && summary.ends_with('.'), "{name}");

            let syntax = spec.declaration.arguments;
            assert!(arguments::parse(syntax).is_some(), "{name}: {syntax}");
        }
    }

    #[test]
    fn the_routing_of_every_command_fits_its_keys() {
        for spec in all() {
            let name = spec.full_name;
            let keys = spec.key_range();
            if matches!(spec.routing, Routing::Split(_)) {
                let is_one_range = spec.key_specs.len() == 1 && spec.find_keys.is_none();
                assert!(is_one_range && keys.first == 1 && keys.last < 0, "{name}");
            }
            assert!(!(spec.spans_all_shards() && spec.has_keys()), "{name}");
        }
    }

    /// An older node cannot parse an ACL rule that names a command that it lacks.
    #[test]
    fn commands_beyond_redis_7_2_need_a_later_cluster_version() {
        for spec in all() {
            assert_eq!(
                spec.cluster_version() > 1,
                spec.origin() != Origin::Redis72,
                "check the cluster_version of {}",
                spec.full_name
            );
        }
    }

    #[test]
    fn only_the_commands_of_release_0_3_are_in_its_cluster_version() {
        let known = all().filter(|spec| spec.cluster_version() <= 3);
        assert_eq!(
            known.count(),
            446,
            "give a new command a `cluster_version` that no release has"
        );
    }

    #[test]
    fn the_order_is_that_of_earlier_releases() {
        let names: Vec<_> = all().map(|spec| spec.full_name).collect();
        let position = |name: &&str| names.iter().position(|other| other == name).unwrap();
        let expected = [
            "client",
            "client|durability",
            "client|caching",
            "command|list",
            "commandlog",
            "zunionstore",
            "bf.add",
            "ft._list",
            "json.type",
        ];
        assert!(expected.iter().map(position).is_sorted());
    }
}
