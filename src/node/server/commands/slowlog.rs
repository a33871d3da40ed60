//! SLOWLOG: the latest slow commands, up to slowlog-max-len. COMMANDLOG reuses the `Slowlog` type
//! for its logs of large requests and replies.

use std::collections::VecDeque;

use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use crate::dispatch::{Exec, Handler};
use crate::limits::log_bytes_max;

pub const COMMANDS: &[(&str, Handler)] = &[
    ("slowlog|get", get),
    ("slowlog|len", len),
    ("slowlog|reset", reset),
    ("slowlog|help", help),
];

/// An entry keeps at most this many arguments, and this many bytes of each.
const ARGS_MAX: usize = 32;
const ARG_LEN_MAX: usize = 128;

/// The slow commands, newest first.
#[derive(Default)]
pub struct Slowlog {
    entries: VecDeque<Entry>,
    /// When each entry was added, in Unix microseconds. That orders the entries of several shards.
    pub(crate) times: VecDeque<u64>,
    pub(crate) next_id: u64,
    pub(crate) bytes: usize,
}

/// One slow command.
pub struct Entry {
    pub id: u64,
    /// When the command ran, in Unix seconds.
    pub at: u64,
    /// The command's duration in microseconds. In the logs of large requests and replies, this is
    /// the size of the request or reply in bytes instead.
    pub micros: u64,
    pub args: Vec<Vec<u8>>,
    pub addr: String,
    pub name: String,
}

impl Entry {
    fn bytes(&self) -> usize {
        let args = self
            .args
            .iter()
            .map(|arg| size_of_val(arg) + arg.capacity());
        size_of::<Entry>() + args.sum::<usize>() + self.addr.len() + self.name.len()
    }
}

impl Slowlog {
    /// Records a command, and keeps at most `max` entries.
    pub fn add(&mut self, args: Args<'_>, micros: u64, max: usize, addr: &str, name: &str) {
        let now_us = crate::dispatch::wall_us();
        self.times.push_front(now_us);
        self.entries.push_front(Entry {
            id: self.next_id,
            at: now_us / 1_000_000,
            micros,
            args: truncate_args(args),
            addr: addr.into(),
            name: name.into(),
        });
        self.bytes += self.entries[0].bytes();
        self.next_id += 1;
        self.keep(max);
    }

    /// Drops the oldest entries until at most `max` remain and the log is within its size limit.
    pub fn keep(&mut self, max: usize) {
        while (self.entries.len() > max || self.bytes > log_bytes_max())
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.bytes();
        }
        self.entries.shrink_to(4 * self.entries.len());
        self.times.truncate(self.entries.len());
        self.times.shrink_to(4 * self.entries.len());
    }

    pub(super) fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Replies with the newest `count` entries.
    pub(super) fn reply(&self, count: usize, out: &mut ReplyBuffer) {
        out.array(count.min(self.entries.len()));
        for entry in self.entries.iter().take(count) {
            out.array(6);
            out.int(entry.id as i64);
            out.int(entry.at as i64);
            out.int(entry.micros as i64);
            out.array(entry.args.len());
            entry.args.iter().for_each(|a| out.bulk(a));
            out.bulk(entry.addr.as_bytes());
            out.bulk(entry.name.as_bytes());
        }
    }
}

/// Shortens the arguments for the log, with a note in place of each omitted part.
fn truncate_args(args: Args<'_>) -> Vec<Vec<u8>> {
    let shown = if args.len() > ARGS_MAX {
        ARGS_MAX - 1
    } else {
        args.len()
    };

    let mut kept: Vec<Vec<u8>> = args[..shown]
        .iter()
        .map(|arg| {
            let mut text = arg[..arg.len().min(ARG_LEN_MAX)].to_vec();
            if arg.len() > ARG_LEN_MAX {
                let more = format!("... ({} more bytes)", arg.len() - ARG_LEN_MAX);
                text.extend_from_slice(more.as_bytes());
            }
            text
        })
        .collect();

    if shown < args.len() {
        kept.push(format!("... ({} more arguments)", args.len() - shown).into_bytes());
    }
    kept
}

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
    out.len_int(exec.server.slowlog.lock().entries.len());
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
