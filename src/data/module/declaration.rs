//! The declaration of a command: its name, documentation, flags, keys and function.
//!
//! Every command of the engine, the server and the modules is declared with [`command!`]. The
//! engine builds its command table from the declarations.
//!
//! [`command!`]: crate::command

mod flags;
pub mod handling;
pub mod keys;

pub use flags::{Categories, Flags, Group, Properties, category};

use crate::Handler;
use handling::{Control, NeedsValues, Routing};
use keys::{FindKeys, KeySpec};

/// A command's declaration and function. `H` is the type of the function.
#[derive(Debug)]
pub struct Command<H = Handler> {
    pub declaration: Declaration,
    /// `None` for a command that only groups subcommands, or whose function is in the server.
    pub run: Option<H>,
}

/// Finds the function of one of `commands` by name, ignoring case. This is for callers that have no
/// command table.
pub fn find_handler<H: Copy>(commands: &[Command<H>], name: &[u8]) -> Option<H> {
    let has_name = |c: &&Command<H>| name.eq_ignore_ascii_case(c.declaration.name.as_bytes());
    commands.iter().find(has_name)?.run
}

/// What is known about a command without running it.
#[derive(Debug)]
pub struct Declaration {
    /// The name in lower case. That of a subcommand includes its parent, as in `config|get`.
    pub name: &'static str,
    /// The description in COMMAND DOCS. It ends with a period.
    pub summary: &'static str,
    /// The syntax in COMMAND DOCS, in the notation of the engine's `command/table/arguments.rs`.
    pub arguments: &'static str,
    /// The number of arguments, including the name and subcommand; -n means at least n.
    pub arity: i16,
    /// The group in COMMAND DOCS. A module's commands are in the group `module` instead.
    pub group: Group,
    /// The Redis version that introduced the command, or the Valkey version if Redis lacks it.
    /// `None` for a command of Pontoon's own, which the tests compare with no other server.
    pub since: Option<&'static str>,
    /// The lowest cluster version in which every node knows the command. An ACL rule can name the
    /// command only from that version, because an older node could not parse the rule.
    pub cluster_version: u32,
    pub flags: Flags,
    /// The ACL categories, besides those that follow from the flags or the module.
    pub categories: Categories,
    pub properties: Properties,
    pub control: Control,
    pub routing: Routing,
    pub needs_values: NeedsValues,
    /// Hints for cluster proxies and clients; see [`tip`].
    pub tips: &'static [&'static str],
    /// The positions of the keys, and how the command accesses them.
    pub keys: &'static [KeySpec],
    /// Finds the keys where `keys` cannot describe them exactly.
    pub find_keys: Option<FindKeys>,
}

impl Declaration {
    /// The values of the fields that a declaration omits.
    pub const DEFAULT: Declaration = Declaration {
        name: "",
        summary: "",
        arguments: "",
        arity: 0,
        group: Group::Generic,
        since: None,
        cluster_version: 1,
        flags: Flags(0),
        categories: Categories(0),
        properties: Properties(0),
        control: Control::None,
        routing: Routing::Slot,
        needs_values: NeedsValues::ByKeyFlags,
        tips: &[],
        keys: &[],
        find_keys: None,
    };
}

/// The command tips in COMMAND INFO, which help cluster clients route requests and merge replies.
pub mod tip {
    pub const NONDETERMINISTIC_OUTPUT: &str = "nondeterministic_output";
    pub const NONDETERMINISTIC_OUTPUT_ORDER: &str = "nondeterministic_output_order";
    pub const ALL_NODES: &str = "request_policy:all_nodes";
    pub const ALL_SHARDS: &str = "request_policy:all_shards";
    pub const MULTI_SHARD: &str = "request_policy:multi_shard";
    pub const REQUEST_SPECIAL: &str = "request_policy:special";
    pub const AGG_LOGICAL_AND: &str = "response_policy:agg_logical_and";
    pub const AGG_MIN: &str = "response_policy:agg_min";
    pub const AGG_SUM: &str = "response_policy:agg_sum";
    pub const ALL_SUCCEEDED: &str = "response_policy:all_succeeded";
    pub const ONE_SUCCEEDED: &str = "response_policy:one_succeeded";
    pub const RESPONSE_SPECIAL: &str = "response_policy:special";
}

/// Declares a [`Command`]. The fields are those of [`Declaration`], in the same order, and then
/// `run`. Only `name`, `summary` and `arity` are required.
///
/// ```text
/// pub(super) const INCRBY: Command = command! {
///     name: "incrby",
///     summary: "Adds to an integer.",
///     arguments: "key increment",
///     arity: 3,
///     group: String,
///     since: "1.0.0",
///     flags: WRITE | DENYOOM | FAST,
///     categories: STRING,
///     keys: [one(1, RW | ACCESS | UPDATE)],
///     run: incrby,
/// };
/// ```
///
/// The names in `keys` are those of [`keys::notation`].
#[macro_export]
macro_rules! command {
    (
        name: $name:literal,
        summary: $summary:literal,
        $(arguments: $arguments:literal,)?
        arity: $arity:literal,
        $(group: $group:ident,)?
        $(since: $since:literal,)?
        $(cluster_version: $cluster_version:expr,)?
        $(flags: $($flag:ident)|+,)?
        $(categories: $($category:ident)|+,)?
        $(properties: $($property:ident)|+,)?
        $(control: $control:ident,)?
        $(routing: $routing:expr,)?
        $(needs_values: $needs_values:expr,)?
        $(tips: [$($tip:ident),+ $(,)?],)?
        $(keys: [$($key:expr),+ $(,)?],)?
        $(find_keys: $find_keys:expr,)?
        $(run: $run:expr,)?
    ) => {
        $crate::Command {
            declaration: $crate::declaration::Declaration {
                name: $name,
                summary: $summary,
                $(arguments: $arguments,)?
                arity: $arity,
                $(group: $crate::declaration::Group::$group,)?
                $(since: Some($since),)?
                $(cluster_version: $cluster_version,)?
                $(flags: $crate::command!(@union Flags $($flag)+),)?
                $(categories: $crate::command!(@union Categories $($category)+),)?
                $(properties: $crate::command!(@union Properties $($property)+),)?
                $(control: $crate::declaration::handling::Control::$control,)?
                $(routing: {
                    use $crate::declaration::handling::notation::*;
                    $routing
                },)?
                $(needs_values: {
                    use $crate::declaration::handling::NeedsValues::*;
                    $needs_values
                },)?
                $(tips: &[$($crate::declaration::tip::$tip),+],)?
                $(keys: {
                    use $crate::declaration::keys::notation::*;
                    &[$($key),+]
                },)?
                $(find_keys: Some($find_keys),)?
                ..$crate::declaration::Declaration::DEFAULT
            },
            run: $crate::command!(@option $($run)?),
        }
    };
    (@union $set:ident $($bit:ident)+) => {
        $crate::declaration::$set($($crate::declaration::$set::$bit.0)|+)
    };
    (@option) => { None };
    (@option $value:expr) => { Some($value) };
}
