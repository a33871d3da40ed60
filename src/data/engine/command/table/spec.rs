//! A command's entry in the table: its declaration, its ID, and what follows from them.

use pontoon_module::declaration::Declaration;
use pontoon_module::declaration::keys::FindKeys;

use super::{
    Argument, Categories, CommandId, Control, Flags, Group, KeyRange, KeySpec, NeedsValues,
    Properties, ReadCommand, Routing, TABLE, arguments, derived, key, module_of,
};
use crate::command::{Handler, ReadHandler};

/// The Redis version that Pontoon reports as its own. COMMAND DOCS also gives it for the commands
/// that only Pontoon has.
const BASE_VERSION: &str = "7.2.0";

/// The metadata of one command or subcommand.
#[derive(Debug, Clone)]
pub struct Spec {
    pub id: CommandId,
    /// The lowercase command name. For a subcommand it includes the parent command, as in
    /// `config|get`.
    pub full_name: &'static str,
    /// The command that this is a subcommand of.
    pub container: Option<CommandId>,
    /// The number of arguments, including the name and subcommand; -n means at least n.
    pub arity: i16,
    pub flags: Flags,
    /// ACL categories, including those that the flags and the module imply.
    pub categories: Categories,
    /// The positions of the command's keys, and how it accesses them.
    pub key_specs: &'static [KeySpec],
    pub(super) find_keys: Option<FindKeys>,
    properties: Properties,
    pub control: Control,
    pub routing: Routing,
    pub(crate) needs_values: NeedsValues,
    pub(super) subcommand_count: u16,
    /// `None` if the server runs the command, or if it only groups subcommands.
    pub(crate) runner: Option<Runner>,
    /// The function of a command that can run while the engine's lock is shared.
    pub(crate) reader: Option<ReadHandler>,
    pub(super) declaration: &'static Declaration,
}

/// The function of a command that the engine runs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Runner {
    Data(Handler),
    /// A command on a JSON document or Bloom filter.
    Module(pontoon_module::Handler),
    Search(pontoon_search::Handler),
}

/// Which other servers have a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    Redis72,
    /// A later version of Redis or Valkey.
    Later,
    /// One of Redis's modules.
    Module,
    /// No other server.
    Pontoon,
}

impl Spec {
    /// Creates an entry whose ID, parent and subcommands the table has yet to fill in.
    pub(super) fn new(declaration: &'static Declaration, runner: Option<Runner>) -> Spec {
        Spec {
            id: CommandId(0),
            full_name: declaration.name,
            container: None,
            arity: declaration.arity,
            flags: derived::flags(declaration),
            categories: derived::categories(declaration),
            key_specs: declaration.keys,
            find_keys: declaration.find_keys,
            properties: declaration.properties,
            control: declaration.control,
            routing: declaration.routing,
            needs_values: declaration.needs_values,
            subcommand_count: 0,
            runner,
            reader: None,
            declaration,
        }
    }

    pub(super) fn of_read(command: &'static ReadCommand) -> Spec {
        let (exclusive, reader) = command.run.unzip();
        Spec {
            reader,
            ..Spec::new(&command.declaration, exclusive.map(Runner::Data))
        }
    }

    /// Whether the command can run while the engine's lock is shared.
    #[inline]
    pub fn can_share_lock(&self) -> bool {
        self.reader.is_some()
    }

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

    /// Whether the command has any of these properties.
    #[inline]
    pub fn has_property(&self, properties: Properties) -> bool {
        self.properties.intersects(properties)
    }

    pub fn changes_subscriptions(&self) -> bool {
        self.has_property(Properties::SUBSCRIBES.union(Properties::UNSUBSCRIBES))
    }

    pub fn spans_all_shards(&self) -> bool {
        matches!(self.routing, Routing::AllShards(_) | Routing::Scan)
    }

    /// Returns the command's subcommands, if it has any.
    pub fn subcommands(&self) -> &'static [Spec] {
        &TABLE.specs[self.id.index() + 1..][..usize::from(self.subcommand_count)]
    }

    /// Whether some argument may be a key.
    pub fn has_keys(&self) -> bool {
        self.key_specs
            .iter()
            .any(|spec| spec.flags & key::NOT_KEY == 0)
    }

    /// The legacy key range in COMMAND INFO.
    pub fn key_range(&self) -> KeyRange {
        KeyRange::of(self.key_specs)
    }

    /// Hints for cluster proxies and clients, for COMMAND INFO.
    pub fn tips(&self) -> &'static [&'static str] {
        self.declaration.tips
    }

    /// The one-line description for COMMAND DOCS.
    pub fn summary(&self) -> &'static str {
        self.declaration.summary
    }

    /// The argument syntax for COMMAND DOCS.
    pub fn arguments(&self) -> Vec<Argument> {
        arguments::parse(self.declaration.arguments).expect("a test validates every syntax string")
    }

    /// The group in COMMAND DOCS, unless the command is in a module.
    pub fn group(&self) -> Group {
        self.declaration.group
    }

    /// The version of Redis or Valkey that introduced the command, for COMMAND DOCS.
    pub fn since(&self) -> &'static str {
        self.declaration.since.unwrap_or(BASE_VERSION)
    }

    pub fn origin(&self) -> Origin {
        let numbers = |version: &'static str| version.split('.').map(|n| n.parse::<u32>().ok());
        match self.declaration.since {
            _ if module_of(self).is_some() => Origin::Module,
            None => Origin::Pontoon,
            Some(since) if numbers(since).gt(numbers(BASE_VERSION)) => Origin::Later,
            Some(_) => Origin::Redis72,
        }
    }

    /// Returns the lowest cluster version in which every node recognizes this command's name.
    pub fn cluster_version(&self) -> u32 {
        let of_module = module_of(self).map_or(1, |module| module.cluster_version);
        self.declaration.cluster_version.max(of_module)
    }
}
