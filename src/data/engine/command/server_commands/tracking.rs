//! The declarations of CLIENT's subcommands for client-side caching. The functions are in
//! `server/commands/tracking.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[
    command! {
        name: "client|caching",
        summary: "Chooses whether the keys that the next command reads are tracked.",
        arguments: "(YES | NO)",
        arity: 3,
        group: Connection,
        since: "6.0.0",
        flags: NOSCRIPT | LOADING | STALE,
        categories: CONNECTION,
        properties: LOCAL | CHANGES_SESSION,
    },
    command! {
        name: "client|getredir",
        summary: "Returns the ID of the client that receives this connection's invalidations.",
        arity: 2,
        group: Connection,
        since: "6.0.0",
        flags: NOSCRIPT | LOADING | STALE,
        categories: CONNECTION,
        properties: LOCAL | REPEATABLE,
    },
    command! {
        name: "client|tracking",
        summary: "Turns invalidation messages for client-side caching on or off.",
        arguments: "(ON | OFF) [REDIRECT client-id] [PREFIX prefix]... [BCAST] [OPTIN] [OPTOUT] \
            [NOLOOP]",
        arity: -3,
        group: Connection,
        since: "6.0.0",
        flags: NOSCRIPT | LOADING | STALE,
        categories: CONNECTION,
        properties: LOCAL | CHANGES_SESSION,
    },
    command! {
        name: "client|trackinginfo",
        summary: "Shows this connection's tracking settings.",
        arity: 2,
        group: Connection,
        since: "6.2.0",
        flags: NOSCRIPT | LOADING | STALE,
        categories: CONNECTION,
        properties: LOCAL | REPEATABLE,
    },
];
