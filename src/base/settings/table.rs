//! The table of settings. To add one, see docs/internals/extending.md.

use pontoon_common::limits::DATABASES_MAX;

use crate::Format::*;
use crate::Kind::*;
use crate::Setting;
use crate::Unit::*;

const CONNECTIONS: &str = "Connections";
const LOGINS: &str = "Certificates and tokens";
const DURABILITY: &str = "Durability";
const MEMORY: &str = "Memory and databases";
const COMMANDS: &str = "Commands";
const PUBSUB: &str = "Publish and subscribe";

/// The titles of the groups, in the order of the console's form.
pub const GROUPS: &[&str] = &[CONNECTIONS, DURABILITY, MEMORY, COMMANDS, PUBSUB, LOGINS];

const INT: i128 = i32::MAX as i128;

/// The omitted fields of a setting that only Pontoon has.
const PONTOON: Setting = Setting {
    name: "",
    alias: "",
    is_in_redis: false,
    kind: Text,
    default: "",
    group: "",
    label: "",
    about: "",
    choice_labels: &[],
};

/// The omitted fields of a setting that Redis has too.
const REDIS: Setting = Setting {
    is_in_redis: true,
    ..PONTOON
};

/// All settings, in the order in which the console lists them.
pub const SETTINGS: &[Setting] = &[
    Setting {
        name: "allow-list",
        kind: Addresses,
        group: CONNECTIONS,
        label: "IP allow-list",
        about: "IP addresses and CIDR blocks that may connect, such as 10.0.0.0/8 or \
                2001:db8::/32; empty allows all",
        ..PONTOON
    },
    Setting {
        name: "durability",
        kind: Word(&["sync", "async"]),
        default: "sync",
        group: DURABILITY,
        label: "Write mode",
        about: "A synchronous write is acknowledged once a majority of the nodes has it on disk. \
                Asynchronous writes are faster, but a crash can lose the last ones. Users and \
                connections can override the mode",
        choice_labels: &[("sync", "Synchronous"), ("async", "Asynchronous")],
        ..PONTOON
    },
    Setting {
        name: "async-lag-ms",
        alias: "async_lag_ms",
        kind: Number(1, 10_000, Milliseconds),
        default: "100",
        group: DURABILITY,
        label: "Asynchronous lag limit",
        about: "Milliseconds of asynchronous writes that a crash can lose; beyond that, replies \
                wait",
        ..PONTOON
    },
    Setting {
        name: "ordered-writes",
        kind: Bool,
        default: "yes",
        group: DURABILITY,
        label: "Ordered writes across shards",
        about: "Keep the requests of a pipeline in order, and commands such as MSET atomic, even \
                if their keys are on different shards; turning this off is faster",
        ..PONTOON
    },
    Setting {
        name: "maxmemory-policy",
        // The order is that of Redis's error message.
        kind: Word(&[
            "volatile-lru",
            "volatile-lfu",
            "volatile-random",
            "volatile-ttl",
            "allkeys-lru",
            "allkeys-lfu",
            "allkeys-random",
            "noeviction",
            "volatile-s3fifo",
            "allkeys-s3fifo",
        ]),
        default: "noeviction",
        group: MEMORY,
        label: "Eviction policy",
        about: "Which keys are evicted when memory is full",
        choice_labels: &[
            ("noeviction", "None: refuse writes"),
            ("allkeys-lru", "Any key: least recently used (LRU)"),
            ("allkeys-lfu", "Any key: least frequently used (LFU)"),
            ("allkeys-s3fifo", "Any key: rarely reused (S3-FIFO)"),
            ("allkeys-random", "Any key: random"),
            ("volatile-lru", "Expiring keys: least recently used (LRU)"),
            ("volatile-lfu", "Expiring keys: least frequently used (LFU)"),
            ("volatile-s3fifo", "Expiring keys: rarely reused (S3-FIFO)"),
            ("volatile-random", "Expiring keys: random"),
            ("volatile-ttl", "Expiring keys: soonest to expire"),
        ],
        ..REDIS
    },
    Setting {
        name: "tiered",
        kind: Bool,
        default: "no",
        group: MEMORY,
        label: "Data tiering",
        about: "Keep rarely used values only on disk, so that the service holds four times its \
                memory in data; can be turned off while the data fits in memory",
        ..PONTOON
    },
    Setting {
        name: "lfu-log-factor",
        kind: Number(0, INT, Plain),
        default: "10",
        group: MEMORY,
        label: "Access counter growth",
        about: "How slowly a key's access counter grows under the LFU policies",
        ..REDIS
    },
    Setting {
        name: "lfu-decay-time",
        kind: Number(0, INT, Minutes),
        default: "1",
        group: MEMORY,
        label: "Access counter decay",
        about: "Minutes after which an idle key's LFU access counter decreases by one",
        ..REDIS
    },
    Setting {
        name: "lua-scripting",
        kind: Bool,
        default: "yes",
        group: COMMANDS,
        label: "Lua scripts",
        about: "Allow Lua scripts (EVAL and related commands)",
        ..PONTOON
    },
    Setting {
        name: "functions",
        kind: Bool,
        default: "no",
        group: COMMANDS,
        label: "Functions",
        about: "Allow Redis functions (FUNCTION and FCALL)",
        ..PONTOON
    },
    Setting {
        name: "restricted-commands",
        kind: Commands,
        // The default comes from the node's configuration.
        group: COMMANDS,
        label: "Restricted commands",
        about: "Commands that are disabled for all clients; replaces the default list",
        ..PONTOON
    },
    Setting {
        name: "allowed-subcommands",
        kind: Subcommands,
        group: COMMANDS,
        label: "Exceptions to restricted commands",
        about: "Subcommands that are allowed although their command is restricted, such as \
                command|info for Redis OM",
        ..PONTOON
    },
    Setting {
        name: "notify-keyspace-events",
        kind: Events,
        group: PUBSUB,
        label: "Keyspace notifications",
        about: "Keyspace notifications to publish, as letters from Ag$lshzxeKEtmdn; empty for none",
        ..REDIS
    },
    Setting {
        name: "client-output-buffer-limit",
        kind: OutputLimits,
        default: "normal 0 0 0 slave 268435456 67108864 60 pubsub 33554432 8388608 60",
        group: PUBSUB,
        label: "Limits for slow subscribers",
        about: "Output buffer limit for subscribers",
        ..REDIS
    },
    Setting {
        name: "timeout",
        kind: Number(0, INT, Seconds),
        default: "0",
        group: CONNECTIONS,
        label: "Idle timeout",
        about: "Seconds after which an idle client is disconnected; 0 = never",
        ..REDIS
    },
    Setting {
        name: "databases",
        kind: Number(1, DATABASES_MAX as i128, Plain),
        default: "16",
        group: MEMORY,
        label: "Databases",
        about: "Number of databases; can be lowered only if the databases being removed are empty",
        ..REDIS
    },
    Setting {
        name: "redirect",
        kind: Bool,
        default: "no",
        group: CONNECTIONS,
        label: "Redirect clients to the primary",
        about: "Standbys reply MOVED instead of forwarding commands, for cluster-aware drivers",
        ..PONTOON
    },
    Setting {
        name: "http",
        kind: Bool,
        default: "no",
        group: CONNECTIONS,
        label: "Redis over HTTP",
        about: "Also serve Upstash's REST protocol on the client port, for serverless and edge \
                functions",
        ..PONTOON
    },
    Setting {
        name: "search-timeout",
        kind: Number(1, 5000, Milliseconds),
        default: "500",
        group: COMMANDS,
        label: "Search timeout",
        about: "Milliseconds after which a search of an index fails",
        ..PONTOON
    },
    Setting {
        name: "search-timeout-max",
        kind: Number(1, 30_000, Milliseconds),
        default: "10000",
        group: COMMANDS,
        label: "Longest search",
        about: "Milliseconds to which a search can raise its time limit with TIMEOUT",
        ..PONTOON
    },
    Setting {
        name: "reported-version",
        alias: "reported_version",
        kind: Version,
        default: "7.2.6",
        group: COMMANDS,
        label: "Reported Redis version",
        about: "The Redis version that INFO and HELLO report, which is 7.4.0 in a new service; \
                some libraries use newer commands only with a later version, such as 8.4.0",
        ..PONTOON
    },
    Setting {
        name: "sentinel",
        kind: Bool,
        default: "no",
        group: COMMANDS,
        label: "Sentinel clients",
        about: "Allow ROLE, which many Sentinel clients send, and let standbys answer reads at \
                the replica URI without READONLY",
        ..PONTOON
    },
    Setting {
        name: "sentinel-name",
        kind: Text,
        default: "mymaster",
        group: COMMANDS,
        label: "Name for Sentinel clients",
        about: "The name under which clients that are configured for Redis Sentinel find the \
                service",
        ..PONTOON
    },
    Setting {
        name: "tls-client-ca",
        kind: Document(Certificates),
        group: LOGINS,
        label: "CAs of client certificates",
        about: "Certificates of the CAs that issue the clients' certificates, in PEM",
        ..PONTOON
    },
    Setting {
        name: "tls-client-crl",
        kind: Document(RevocationLists),
        group: LOGINS,
        label: "Revoked client certificates",
        about: "Certificate revocation lists of those CAs, in PEM. A new value adds to the \
                earlier revocations, and a revoked certificate's connections are closed",
        ..PONTOON
    },
    Setting {
        name: "tls-auth-clients",
        kind: Word(&["no", "yes", "optional"]),
        default: "no",
        group: LOGINS,
        label: "Client certificates",
        about: "Whether new connections must present a certificate from one of the CAs in \
                tls-client-ca",
        choice_labels: &[
            ("no", "Not requested"),
            ("optional", "Optional"),
            ("yes", "Required"),
        ],
        ..REDIS
    },
    Setting {
        name: "tls-auth-clients-user",
        kind: Word(&["CN", "URI", "off"]),
        default: "off",
        group: LOGINS,
        label: "User of a client certificate",
        about: "The field of a client's certificate that names the user to sign in as",
        choice_labels: &[
            ("off", "None: clients also send AUTH"),
            ("CN", "Common name"),
            ("URI", "URI, such as a SPIFFE ID"),
        ],
        ..PONTOON
    },
    Setting {
        name: "token-rules",
        kind: Document(TokenRules),
        group: LOGINS,
        label: "Token rules",
        about: "The signed tokens (JWT) that AUTH accepts, as a JSON array of objects with user, \
                issuer, audience and claims",
        ..PONTOON
    },
    Setting {
        name: "token-subscriber-grace",
        kind: Number(0, 86_400, Seconds),
        default: "0",
        group: LOGINS,
        label: "Subscribers with expired tokens",
        about: "Seconds for which a RESP2 subscriber, which cannot repeat AUTH, stays connected \
                after its token has expired",
        ..PONTOON
    },
];
