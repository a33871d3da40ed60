//! The declaration of DEBUG. The function is in `server/commands/debug.rs`.

use crate::command::table::{Command, command};

pub(super) const COMMANDS: &[Command] = &[command! {
    name: "debug",
    summary: "Provides subcommands for tests and debugging.",
    arity: -2,
    group: Server,
    since: "1.0.0",
    flags: ADMIN | NOSCRIPT | LOADING | STALE | SYSCMD,
    properties: LOCAL,
}];
