//! COMMANDLOG: the slow log, and the logs of large requests and large replies.

use parking_lot::Mutex;

use pontoon_engine::EngineState;
use pontoon_engine::command::args::is;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;

use super::slowlog;
use crate::Server;
use crate::dispatch::{Exec, Handler};
use crate::stats::slowlog::Slowlog;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("commandlog|get", get),
    ("commandlog|len", len),
    ("commandlog|reset", reset),
    ("commandlog|help", help),
];

/// The log that a valid SLOWLOG or COMMANDLOG request reads, and its maximum length.
pub(crate) fn named_by<'a>(
    server: &'a Server,
    core: &EngineState,
    args: Args<'_>,
) -> (&'a Mutex<Slowlog>, usize) {
    let log = match args.last() {
        Some(name) if is(name, "large-request") => &server.stats.large_requests,
        Some(name) if is(name, "large-reply") => &server.stats.large_replies,
        _ => return (&server.slowlog, core.settings.slowlog_len_max),
    };
    (&log.entries, log.len_max())
}

fn by_type<'a>(server: &'a Server, name: &[u8]) -> Result<&'a Mutex<Slowlog>, CommandError> {
    if is(name, "slow") {
        Ok(&server.slowlog)
    } else if is(name, "large-request") {
        Ok(&server.stats.large_requests.entries)
    } else if is(name, "large-reply") {
        Ok(&server.stats.large_replies.entries)
    } else {
        Err(CommandError::new(
            "ERR type should be one of the following: slow, large-request, large-reply",
        ))
    }
}

fn get(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let count = slowlog::count(args[2])?;
    by_type(exec.server, args[3])?.lock().reply(count, out);
    Ok(())
}

fn len(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.len_int(by_type(exec.server, args[2])?.lock().entry_count());
    Ok(())
}

fn reset(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    by_type(exec.server, args[2])?.lock().keep(0);
    out.ok();
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "COMMANDLOG",
        &[
            (
                "GET <count> <type>",
                "List the latest entries (-1 for all) of the log SLOW, LARGE-REQUEST or LARGE-REPLY: \
                 ID, timestamp, microseconds or bytes, arguments, client address and name.",
            ),
            ("LEN <type>", "Count the entries of a log."),
            ("RESET <type>", "Clear a log."),
        ],
    );
    Ok(())
}
