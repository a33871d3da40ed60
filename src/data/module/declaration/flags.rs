//! The groups, flags, ACL categories and properties that a declaration can give a command.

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

/// The ACL categories of the built-in modules.
pub mod category {
    use super::Categories;

    pub const BLOOM: Categories = Categories::BLOOM;
    pub const JSON: Categories = Categories::JSON;
    pub const SEARCH: Categories = Categories::SEARCH;
}

bits! {
    /// How Pontoon treats a command, where Redis has no flag for it. Clients do not see these.
    Properties(u32) {
        /// Concerns the connection or the node rather than the data, so a standby can run it
        /// without the primary.
        LOCAL "",
        /// Closes the connection, or only sets its user, protocol or read mode. A standby runs it
        /// instead of forwarding the session.
        HANDSHAKE "",
        /// Runs at once between MULTI and EXEC.
        NEVER_QUEUED "",
        /// Refused while Lua scripts are disabled.
        NEEDS_SCRIPTING "",
        /// Refused while Lua functions are disabled.
        NEEDS_FUNCTIONS "",
        /// Only frees memory, although it is not a write.
        FREES_MEMORY "",
        /// A write that lacks DENYOOM, as in Redis, but moves or adds data rather than frees it.
        KEEPS_MEMORY "",
        /// Publishes to the channel in its first argument.
        PUBLISHES "",
        /// Subscribes to the channels in its arguments.
        SUBSCRIBES "",
        /// Unsubscribes from the channels in its arguments.
        UNSUBSCRIBES "",
        /// Its channels are patterns.
        PATTERNS "",
        /// Allowed while a RESP2 client has subscriptions, as are the commands that change those.
        WHILE_SUBSCRIBED "",
        /// Changes the connection's state. With shards it is refused in a transaction with keys,
        /// which another shard may run in a session of its own.
        CHANGES_SESSION "",
        /// Lacks READONLY, but changes at most the session state from which the next primary
        /// starts. A standby may therefore send it again after a failover.
        REPEATABLE "",
        /// A write that applications often repeat without changing anything. Its shard is not
        /// preferred for deciding a transaction.
        OFTEN_REDUNDANT "",
        /// Deletes all keys of a database.
        FLUSHES "",
        /// Changes the script cache, although it is not a write.
        CHANGES_SCRIPTS "",
        /// Its arguments after the subcommand are the SHA-1 digests of scripts.
        NAMES_SCRIPTS "",
        /// Changes users or settings, which all shards share.
        CHANGES_RULES "",
        /// Creates or changes the user that the argument after the subcommand names.
        SETS_USER "",
        /// Deletes users.
        DELETES_USERS "",
        /// Lacks BLOCKING, as in Redis, but waits for standbys.
        AWAITS_STANDBYS "",
        /// Cluster clients need it, so the configuration cannot restrict it in redirect mode.
        DISCOVERY "",
        /// Sentinel clients verify an address with it, so the setting `sentinel` lifts its
        /// restriction.
        ROLE_CHECK "",
        /// Waits for the shard's slot map to be confirmed, although it touches no data.
        NEEDS_SLOT_MAP "",
        /// Any shard can answer it for a cluster client that has meant to reach shard 0.
        ANY_SHARD "",
        /// Clients send it to test the whole service, so it reports a runaway script on any shard.
        HEALTH_CHECK "",
        /// Only reads the search index in its first argument, and can take long. It can run on a
        /// shared catalog, without the engine's lock.
        QUERY "",
        /// Replies with the time, which in a transaction across shards must follow all its locks.
        READS_TIME "",
    }
}
