//! The declarations of CONFIG. The functions are in `server/commands/config.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[
    command! {
        name: "config",
        summary: "Reads and changes settings.",
        arity: -2,
        group: Server,
        since: "2.0.0",
        properties: LOCAL,
    },
    command! {
        name: "config|get",
        summary: "Returns the settings whose names match a pattern.",
        arguments: "parameter...",
        arity: -3,
        group: Server,
        since: "2.0.0",
        flags: ADMIN | NOSCRIPT | LOADING | STALE,
        properties: LOCAL | REPEATABLE,
    },
    command! {
        name: "config|help",
        summary: "Lists the subcommands of CONFIG.",
        arity: 2,
        group: Server,
        since: "5.0.0",
        flags: LOADING | STALE,
        properties: LOCAL,
    },
    command! {
        name: "config|resetstat",
        summary: "Resets the counters that INFO reports.",
        arity: 2,
        group: Server,
        since: "2.0.0",
        flags: ADMIN | NOSCRIPT | LOADING | STALE,
        properties: LOCAL,
        tips: [ALL_NODES, ALL_SUCCEEDED],
    },
    command! {
        name: "config|rewrite",
        summary: "Not supported: settings are stored with the data, not in a file.",
        arity: 2,
        group: Server,
        since: "2.8.0",
        flags: ADMIN | NOSCRIPT | LOADING | STALE,
        properties: LOCAL,
        tips: [ALL_NODES, ALL_SUCCEEDED],
    },
    command! {
        name: "config|set",
        summary: "Changes one or more settings atomically.",
        arguments: "(parameter value)...",
        arity: -4,
        group: Server,
        since: "2.0.0",
        flags: ADMIN | NOSCRIPT | LOADING | STALE,
        properties: CHANGES_RULES,
        tips: [ALL_NODES, ALL_SUCCEEDED],
    },
];
