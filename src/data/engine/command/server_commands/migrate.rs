//! The declaration of MIGRATE. The function is in `server/commands/migrate.rs`.

use crate::command::Args;
use crate::command::args::is;
use crate::command::table::{Command, Key, Keys, command, key};

pub(super) const COMMANDS: &[Command] = &[command! {
    name: "migrate",
    summary: "Moves keys to another server.",
    arguments: "host port (key | \"\") destination-db timeout:integer [COPY] [REPLACE] \
        [AUTH password | AUTH2 (username password)] [KEYS key...]",
    arity: -6,
    group: Generic,
    since: "2.6.0",
    flags: WRITE,
    categories: DANGEROUS | KEYSPACE,
    routing: OneShard,
    tips: [NONDETERMINISTIC_OUTPUT],
    keys: [
        one(3, RW | ACCESS | DELETE),
        after("KEYS", -2, -1, 0, RW | ACCESS | DELETE | INCOMPLETE),
    ],
    find_keys: migrate_keys,
}];

fn migrate_keys(args: Args<'_>, keys: &mut Keys) {
    let mut at = 6;
    while at < args.len() && !is(args[at], "keys") {
        at += match () {
            () if is(args[at], "auth") => 2,
            () if is(args[at], "auth2") => 3,
            () => 1,
        };
    }

    let flags = key::RW | key::ACCESS | key::DELETE;
    if at >= args.len() {
        keys.push(Key { at: 3, flags });
    } else if args[3].is_empty() {
        keys.extend((at + 1..args.len()).map(|at| Key { at, flags }));
    }
}
