//! The declarations of the transaction commands. The functions are in
//! `server/commands/transaction.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[
    command! {
        name: "discard",
        summary: "Cancels a transaction without running its commands.",
        arity: 1,
        group: Transactions,
        since: "2.0.0",
        flags: NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY,
        categories: TRANSACTION,
        properties: NEVER_QUEUED | REPEATABLE,
    },
    command! {
        name: "exec",
        summary: "Runs the commands queued since MULTI.",
        arity: 1,
        group: Transactions,
        since: "1.2.0",
        flags: NOSCRIPT | LOADING | STALE | SKIP_SLOWLOG,
        categories: TRANSACTION,
        properties: NEVER_QUEUED,
        control: Exec,
    },
    command! {
        name: "multi",
        summary: "Starts a transaction; later commands are queued until EXEC.",
        arity: 1,
        group: Transactions,
        since: "1.2.0",
        flags: NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY,
        categories: TRANSACTION,
        properties: NEVER_QUEUED | REPEATABLE,
        control: Multi,
    },
    command! {
        name: "unwatch",
        summary: "Stops watching all keys.",
        arity: 1,
        group: Transactions,
        since: "2.2.0",
        flags: NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY,
        categories: TRANSACTION,
        properties: REPEATABLE,
        control: Unwatch,
    },
    command! {
        name: "watch",
        summary: "Makes the next EXEC fail if any of the given keys changes first.",
        arguments: "key...",
        arity: -2,
        group: Transactions,
        since: "2.2.0",
        flags: NOSCRIPT | LOADING | STALE | FAST | ALLOW_BUSY,
        categories: TRANSACTION,
        properties: NEVER_QUEUED | REPEATABLE,
        control: Watch,
        needs_values: Never,
        keys: [range(1, -1, 1, RO)],
    },
];
