//! The declarations of SLOWLOG. The functions are in `server/commands/slowlog.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[
    command! {
        name: "slowlog",
        summary: "Reports slow commands.",
        arity: -2,
        group: Server,
        since: "2.2.12",
        properties: LOCAL,
    },
    command! {
        name: "slowlog|get",
        summary: "Lists the latest slow commands.",
        arguments: "[count]",
        arity: -2,
        group: Server,
        since: "2.2.12",
        flags: ADMIN | LOADING | STALE,
        properties: LOCAL | REPEATABLE,
        tips: [ALL_NODES, NONDETERMINISTIC_OUTPUT],
    },
    command! {
        name: "slowlog|help",
        summary: "Lists the subcommands of SLOWLOG.",
        arity: 2,
        group: Server,
        since: "6.2.0",
        flags: LOADING | STALE,
        properties: LOCAL,
    },
    command! {
        name: "slowlog|len",
        summary: "Counts the entries of the slow log.",
        arity: 2,
        group: Server,
        since: "2.2.12",
        flags: ADMIN | LOADING | STALE,
        properties: LOCAL | REPEATABLE,
        tips: [ALL_NODES, AGG_SUM, NONDETERMINISTIC_OUTPUT],
    },
    command! {
        name: "slowlog|reset",
        summary: "Empties the slow log.",
        arity: 2,
        group: Server,
        since: "2.2.12",
        flags: ADMIN | LOADING | STALE,
        properties: LOCAL,
        tips: [ALL_NODES, ALL_SUCCEEDED],
    },
];
