//! The declarations of the replication commands. The functions are in
//! `server/replicas/commands.rs` and `server/replicaof/commands.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[
    command! {
        name: "psync",
        summary: "Starts replication from an offset; used by replicas.",
        arguments: "replicationid offset",
        arity: -3,
        group: Server,
        since: "2.8.0",
        flags: ADMIN | NOSCRIPT | NO_ASYNC_LOADING | NO_MULTI,
    },
    command! {
        name: "replconf",
        summary: "Exchanges replication settings and offsets; used by replicas.",
        arity: -1,
        group: Server,
        since: "3.0.0",
        flags: ADMIN | NOSCRIPT | LOADING | STALE | ALLOW_BUSY | SYSCMD,
    },
    command! {
        name: "replicaof",
        summary: "Starts or stops replication from a Redis server.",
        arguments: "(host port | NO ONE)",
        arity: 3,
        group: Server,
        since: "5.0.0",
        flags: ADMIN | NOSCRIPT | STALE | NO_ASYNC_LOADING,
    },
    command! {
        name: "slaveof",
        summary: "Same as REPLICAOF. Deprecated: use REPLICAOF.",
        arguments: "(host port | NO ONE)",
        arity: 3,
        group: Server,
        since: "1.0.0",
        flags: ADMIN | NOSCRIPT | STALE | NO_ASYNC_LOADING | DEPRECATED,
    },
    command! {
        name: "sync",
        summary: "Starts replication with a full copy of the data; used by replicas.",
        arity: 1,
        group: Server,
        since: "1.0.0",
        flags: ADMIN | NOSCRIPT | NO_ASYNC_LOADING | NO_MULTI,
    },
];
