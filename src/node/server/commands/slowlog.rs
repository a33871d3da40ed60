//! SLOWLOG: the latest slow commands, up to slowlog-max-len.

use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use crate::dispatch::{Exec, Handler};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("slowlog|get", get),
    ("slowlog|len", len),
    ("slowlog|reset", reset),
    ("slowlog|help", help),
];

fn get(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 3 {
        return Err(CommandError::subcommand(args));
    }
    let count = args.get(2).copied().map_or(Ok(10), count)?;
    exec.server.slowlog.lock().reply(count, out);
    Ok(())
}

/// Parses the number of log entries that a client requests; -1 means all.
pub(super) fn count(arg: &[u8]) -> Result<usize, CommandError> {
    match number::parse_i64(arg) {
        Some(-1) => Ok(usize::MAX),
        Some(n) if n >= 0 => Ok(n as usize),
        _ => Err(CommandError::new(
            "ERR count should be greater than or equal to -1",
        )),
    }
}

fn len(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.len_int(exec.server.slowlog.lock().entry_count());
    Ok(())
}

fn reset(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.server.slowlog.lock().keep(0);
    out.ok();
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "SLOWLOG",
        &[
            (
                "GET [<count>]",
                "List the latest slow commands (default 10, -1 for all): ID, timestamp, microseconds, arguments, client address and name.",
            ),
            ("LEN", "Count the entries of the slow log."),
            ("RESET", "Clear the slow log."),
        ],
    );
    Ok(())
}
