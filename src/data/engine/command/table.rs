//! The command table: the metadata of every command, for clients, dispatch checks and tools.
//!
//! Invariants:
//! - Each command has one row in `table/data.rs`, the single source of its metadata, and one in
//!   `table/docs.rs`. The commands of built-in modules are in `table/modules.rs` instead.
//! - Derived metadata (implied ACL categories, the legacy key range, the `movablekeys` flag and the
//!   index by name) is computed at compile time.
//! - The rows of subcommands directly follow the row of their container (parent) command.
//!
//! `tests/command_table.rs` compares every row with what Redis or Valkey reports.

mod arguments;
mod data;
mod docs;
mod extensions;
mod keys;
mod lookup;
mod modules;

pub use arguments::Argument;
pub use data::CommandId;
pub(crate) use extensions::CLIENT_DURABILITY;
pub use extensions::runs_as;
pub use keys::{Channels, Key, Keys, channels, keys, routed_keys};
pub(crate) use lookup::handlers_by_row;
pub use lookup::{Unknown, by_full_name, by_name, handlers, resolve, wrong_arity};
pub use modules::{MODULES, Module, ROWS, all, module_of, row};

/// The number of commands and subcommands.
pub const COUNT: usize = data::TABLE.len();

/// Every command and subcommand, indexed by [`CommandId`].
pub static SPECS: [Spec; COUNT] = data::TABLE;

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
        if self.is_extension() || modules::position(self).is_some() {
            return &[];
        }
        let start = self.id as usize + 1;
        &SPECS[start..start + usize::from(SUBCOMMAND_COUNTS[self.id as usize])]
    }

    /// The command's name, summary and syntax.
    fn docs(&self) -> (&'static str, &'static str, &'static str) {
        if self.is_extension() {
            extensions::DOCS
        } else if let Some(position) = modules::position(self) {
            modules::DOCS[position]
        } else {
            docs::DOCS[self.id as usize]
        }
    }

    /// The one-line description for COMMAND DOCS.
    pub fn summary(&self) -> &'static str {
        self.docs().1
    }

    /// The argument syntax for COMMAND DOCS.
    pub fn arguments(&self) -> Vec<Argument> {
        arguments::parse(self.docs().2).expect("a test validates every syntax string")
    }

    /// Returns the lowest cluster version in which every node recognizes this command's name.
    pub fn cluster_version(&self) -> u32 {
        if self.is_extension() {
            return pontoon_keyspace::mutation::version::ASYNC_WRITES;
        }
        if modules::position(self).is_some() {
            return pontoon_keyspace::mutation::version::MODULES;
        }
        if self.since > "7.2.0" { 2 } else { 1 }
    }

    /// Whether some argument may be a key.
    pub fn has_keys(&self) -> bool {
        self.key_specs
            .iter()
            .any(|spec| spec.flags & key::NOT_KEY == 0)
    }
}

impl CommandId {
    pub fn spec(self) -> &'static Spec {
        &SPECS[self as usize]
    }
}

/// The number of subcommands of each command, indexed by command ID. In `SPECS`, subcommands
/// directly follow their parent command.
static SUBCOMMAND_COUNTS: [u8; COUNT] = {
    let mut counts = [0; COUNT];
    let mut i = 0;
    while i < COUNT {
        if let Some(container) = data::TABLE[i].container {
            counts[container as usize] += 1;
        }
        i += 1;
    }
    counts
};

/// A command's group in COMMAND DOCS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum Group {
    Bitmap,
    Cluster,
    Connection,
    Generic,
    Geo,
    Hash,
    Hyperloglog,
    List,
    Pubsub,
    Scripting,
    Server,
    Set,
    SortedSet,
    Stream,
    String,
    Transactions,
}

impl Group {
    /// The group's name in COMMAND DOCS.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Defines a bit set type with named bits. List the bits in the order in which Redis's COMMAND INFO
/// reports them.
macro_rules! bits {
    ($(#[$doc:meta])* $set:ident($int:ty) {
        $($(#[$bit_doc:meta])* $bit:ident $name:literal,)*
    } $(private { $($private_bit:ident $private_name:literal,)* })?) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Hash)]
        pub struct $set(pub $int);

        impl $set {
            bits!(@each $int, 0; $($(#[$bit_doc])* pub $bit,)* $($(pub(crate) $private_bit,)*)?);
            const NAMED: &[(Self, &'static str)] =
                &[$((Self::$bit, $name),)* $($((Self::$private_bit, $private_name),)*)?];

            /// Whether all bits of `other` are set.
            pub const fn contains(self, other: Self) -> bool {
                self.0 & other.0 == other.0
            }

            /// Whether any bit of `other` is set.
            pub const fn intersects(self, other: Self) -> bool {
                self.0 & other.0 != 0
            }

            /// The bits that are set in either operand.
            pub const fn union(self, other: Self) -> Self {
                Self(self.0 | other.0)
            }

            /// The complement of this set.
            pub const fn missing(self) -> Self {
                Self(!self.0)
            }

            /// Iterates over the names of the set bits, in Redis's order. Bits with an empty name,
            /// which Redis does not report, are skipped.
            pub fn names(self) -> impl Iterator<Item = &'static str> {
                Self::NAMED
                    .iter()
                    .filter(move |(bit, name)| self.contains(*bit) && !name.is_empty())
                    .map(|(_, name)| *name)
            }

            /// Finds a bit by name, ignoring case.
            pub fn by_name(name: &[u8]) -> Option<Self> {
                Self::NAMED
                    .iter()
                    .find(|(_, known)| !known.is_empty() && known.as_bytes().eq_ignore_ascii_case(name))
                    .map(|(bit, _)| *bit)
            }
        }
    };
    (@each $int:ty, $n:expr; $(#[$doc:meta])* $vis:vis $bit:ident, $($rest:tt)*) => {
        $(#[$doc])*
        $vis const $bit: Self = Self(1 << ($n));
        bits!(@each $int, $n + 1; $($rest)*);
    };
    (@each $int:ty, $n:expr;) => {};
}

bits! {
    /// The flags of a command, as reported by COMMAND INFO.
    Flags(u32) {
        /// May change data.
        WRITE "write",
        /// Reads data and changes none.
        READONLY "readonly",
        /// Refused while memory is above maxmemory.
        DENYOOM "denyoom",
        /// An administrative command.
        ADMIN "admin",
        /// A publish/subscribe command.
        PUBSUB "pubsub",
        /// Refused in scripts.
        NOSCRIPT "noscript",
        /// May block the client.
        BLOCKING "blocking",
        /// Allowed while the data set is loading.
        LOADING "loading",
        /// Allowed while the link to the REPLICAOF source is down and stale reads are refused.
        STALE "stale",
        /// Not shown to MONITOR.
        SKIP_MONITOR "skip_monitor",
        /// Not in the slow log.
        SKIP_SLOWLOG "skip_slowlog",
        /// Behaves as if the client had sent ASKING first.
        ASKING "asking",
        /// Takes constant or logarithmic time.
        FAST "fast",
        /// Allowed before authentication.
        NO_AUTH "no_auth",
        /// Accepts keys but does not require any.
        NO_MANDATORY_KEYS "no_mandatory_keys",
        /// Refused by Redis while it loads a new data set in the background.
        NO_ASYNC_LOADING "no_async_loading",
        /// Refused within MULTI.
        NO_MULTI "no_multi",
        /// `first_key`, `last_key` and `key_step` do not locate all of the command's keys.
        MOVABLEKEYS "movablekeys",
        /// Allowed while a script runs for too long.
        ALLOW_BUSY "allow_busy",
        /// Not a write, but may be replicated, so CLIENT PAUSE WRITE pauses it.
        MAY_REPLICATE "",
        /// Works on keys that its arguments do not name.
        TOUCHES_ARBITRARY_KEYS "",
        /// Superseded by a newer command.
        DEPRECATED "",
        /// An internal command that is not meant for applications.
        SYSCMD "",
    }
}

bits! {
    /// The categories by which ACL rules name commands.
    Categories(u32) {
        KEYSPACE "keyspace",
        READ "read",
        WRITE "write",
        SET "set",
        SORTED_SET "sortedset",
        LIST "list",
        HASH "hash",
        STRING "string",
        BITMAP "bitmap",
        HYPERLOGLOG "hyperloglog",
        GEO "geo",
        STREAM "stream",
        PUBSUB "pubsub",
        ADMIN "admin",
        FAST "fast",
        SLOW "slow",
        BLOCKING "blocking",
        DANGEROUS "dangerous",
        CONNECTION "connection",
        TRANSACTION "transaction",
        SCRIPTING "scripting",
    } private {
        BLOOM "bloom",
        JSON "json",
        SEARCH "search",
    }
}

/// The bits of `KeySpec::flags`, which describe how a command accesses a key.
pub mod key {
    /// Reads the key's value or state.
    pub const RO: u16 = 1 << 0;
    /// Modifies the existing value.
    pub const RW: u16 = 1 << 1;
    /// Overwrites the value without reading it.
    pub const OW: u16 = 1 << 2;
    /// Removes the key.
    pub const RM: u16 = 1 << 3;
    /// User data in the value is returned, copied or used.
    pub const ACCESS: u16 = 1 << 4;
    /// User data is updated, possibly depending on the old value.
    pub const UPDATE: u16 = 1 << 5;
    /// User data is added, none is changed.
    pub const INSERT: u16 = 1 << 6;
    /// User data is removed.
    pub const DELETE: u16 = 1 << 7;
    /// Not a key, but routed by slot as if it were (a shard channel).
    pub const NOT_KEY: u16 = 1 << 8;
    /// This key specification may not find all of the command's keys.
    pub const INCOMPLETE: u16 = 1 << 9;
    /// The flags depend on the request's other arguments; see `keys`.
    pub const VARIABLE_FLAGS: u16 = 1 << 10;

    const NAMES: [&str; 11] = [
        "RO",
        "RW",
        "OW",
        "RM",
        "access",
        "update",
        "insert",
        "delete",
        "not_key",
        "incomplete",
        "variable_flags",
    ];

    /// The names of the set flags, in Redis's order.
    pub fn names(flags: u16) -> impl Iterator<Item = &'static str> {
        NAMES
            .iter()
            .enumerate()
            .filter(move |(bit, _)| flags & (1 << bit) != 0)
            .map(|(_, name)| *name)
    }
}

/// A key specification: the positions of some of a command's keys, and how it accesses them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeySpec {
    /// A combination of the [`key`] flags.
    pub flags: u16,
    /// Where in the arguments the search for keys starts.
    pub begin: Begin,
    /// Selects the keys, starting from `begin`.
    pub find: Find,
    /// A note for COMMAND INFO; may be empty.
    pub notes: &'static str,
}

/// Where the search for keys begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begin {
    /// The position can be found only by parsing the command.
    Unknown,
    /// At a fixed argument index.
    Index(i16),
    /// After a keyword, which is searched for from the given index. A negative index counts from
    /// the end and searches backwards.
    Keyword(&'static str, i16),
}

/// Selects which arguments are keys, starting at the position that [`Begin`] gives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Find {
    /// The keys can be found only by parsing the command.
    Unknown,
    /// Every `step`-th argument up to `last`, which is relative to the first key or, if negative,
    /// to the end. A `limit` of n restricts the keys to 1/n of the remaining arguments.
    Range { last: i16, step: i16, limit: i16 },
    /// The argument at `count_at` gives the number of keys. Positions are relative to the start of
    /// the search.
    Counted {
        count_at: i16,
        first: i16,
        step: i16,
    },
}

impl KeySpec {
    const fn with_notes(self, notes: &'static str) -> Self {
        Self { notes, ..self }
    }
}

/// Fills in a table row's implied categories, legacy key range and `MOVABLEKEYS` flag.
const fn derive(mut spec: Spec) -> Spec {
    spec.categories = implied_categories(spec.flags, spec.categories);

    let specs = spec.key_specs;
    if let [
        KeySpec {
            begin: Begin::Index(first),
            find: Find::Range { last, step, .. },
            flags,
            ..
        },
    ] = specs
    {
        spec.first_key = *first;
        spec.last_key = if *last >= 0 { *first + *last } else { *last };
        spec.key_step = *step;
        if *flags & key::INCOMPLETE != 0 {
            spec.flags = spec.flags.union(Flags::MOVABLEKEYS);
        }
        return spec;
    }

    // The command has several key specs. `first_key` and `last_key` cover only those that form one
    // contiguous range with step 1; any other spec sets `MOVABLEKEYS`.
    let mut i = 0;
    while i < specs.len() {
        let mut is_contiguous = false;
        if let (Begin::Index(first), Find::Range { last, step: 1, .. }) =
            (specs[i].begin, specs[i].find)
        {
            is_contiguous = spec.last_key == 0 || spec.last_key == first - 1;
            if is_contiguous {
                let last = if last >= 0 { first + last } else { last };
                if spec.first_key == 0 || first < spec.first_key {
                    spec.first_key = first;
                }
                // Compare as unsigned, because a negative index counts from the end and so is the
                // greater.
                if (last as u16) > (spec.last_key as u16) {
                    spec.last_key = last;
                }
                spec.key_step = 1;
            }
        }
        if !is_contiguous || specs[i].flags & key::INCOMPLETE != 0 {
            spec.flags = spec.flags.union(Flags::MOVABLEKEYS);
        }
        i += 1;
    }
    spec
}

const fn implied_categories(flags: Flags, explicit: Categories) -> Categories {
    let mut all = explicit;
    if flags.contains(Flags::WRITE) {
        all = all.union(Categories::WRITE);
    }
    if flags.contains(Flags::READONLY) && !explicit.contains(Categories::SCRIPTING) {
        all = all.union(Categories::READ);
    }
    if flags.contains(Flags::ADMIN) {
        all = all.union(Categories::ADMIN).union(Categories::DANGEROUS);
    }
    if flags.contains(Flags::PUBSUB) {
        all = all.union(Categories::PUBSUB);
    }
    if flags.contains(Flags::BLOCKING) {
        all = all.union(Categories::BLOCKING);
    }

    all.union(if flags.contains(Flags::FAST) {
        Categories::FAST
    } else {
        Categories::SLOW
    })
}
