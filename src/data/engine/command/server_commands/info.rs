//! The declaration of INFO. The function is in `server/commands/info.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[command! {
    name: "info",
    summary: "Reports the server's status and statistics, by section.",
    arguments: "[section...]",
    arity: -1,
    group: Server,
    since: "1.0.0",
    flags: LOADING | STALE,
    categories: DANGEROUS,
    properties: LOCAL | REPEATABLE | ANY_SHARD,
    tips: [NONDETERMINISTIC_OUTPUT, ALL_SHARDS, RESPONSE_SPECIAL],
}];
