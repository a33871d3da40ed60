//! The declarations of MEMORY. The functions are in `server/commands/memory.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[
    command! {
        name: "memory",
        summary: "Reports memory use.",
        arity: -2,
        group: Server,
        since: "4.0.0",
    },
    command! {
        name: "memory|doctor",
        summary: "Summarizes memory use and points out problems.",
        arity: 2,
        group: Server,
        since: "4.0.0",
        tips: [NONDETERMINISTIC_OUTPUT, ALL_SHARDS, RESPONSE_SPECIAL],
    },
    command! {
        name: "memory|help",
        summary: "Lists the subcommands of MEMORY.",
        arity: 2,
        group: Server,
        since: "4.0.0",
        flags: LOADING | STALE,
    },
    command! {
        name: "memory|malloc-stats",
        summary: "Shows the allocator's statistics.",
        arity: 2,
        group: Server,
        since: "4.0.0",
        tips: [NONDETERMINISTIC_OUTPUT, ALL_SHARDS, RESPONSE_SPECIAL],
    },
    command! {
        name: "memory|purge",
        summary: "Releases unused memory to the operating system.",
        arity: 2,
        group: Server,
        since: "4.0.0",
        tips: [ALL_SHARDS, ALL_SUCCEEDED],
    },
    command! {
        name: "memory|stats",
        summary: "Shows a breakdown of memory use.",
        arity: 2,
        group: Server,
        since: "4.0.0",
        properties: REPEATABLE,
        tips: [NONDETERMINISTIC_OUTPUT, ALL_SHARDS, RESPONSE_SPECIAL],
    },
];
