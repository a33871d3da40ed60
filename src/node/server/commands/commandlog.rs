//! COMMANDLOG: the slow log, and the logs of large requests and large replies.
//!
//! Invariants: the logs belong to one node and are bounded. Secrets are redacted before an entry is
//! stored. A command below the thresholds takes no lock and allocates nothing here.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;

use pontoon_engine::EngineState;
use pontoon_engine::command::args::is;
use pontoon_engine::command::help;
use pontoon_engine::command::table::{Flags, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;

use super::slowlog::{self, Slowlog};
use crate::dispatch::{Exec, Handler};
use crate::limits::SIZE_LOG_ENTRIES_MAX;
use crate::{Server, Session, monitor};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("commandlog|get", get),
    ("commandlog|len", len),
    ("commandlog|reset", reset),
    ("commandlog|help", help),
];

/// An upper bound on the bytes of RESP framing around one argument, and on a request's array
/// header.
const FRAMING_LEN_MAX: usize = 15;

/// The log of large requests or of large replies, with its settings.
pub(crate) struct SizeLog {
    /// The minimum size in bytes of a request or reply that is logged. The setting -1, which
    /// disables the log, is stored as `u64::MAX`.
    threshold: AtomicU64,
    len_max: AtomicUsize,
    entries: Mutex<Slowlog>,
}

impl Default for SizeLog {
    fn default() -> Self {
        SizeLog {
            threshold: AtomicU64::new(1024 * 1024),
            len_max: AtomicUsize::new(128),
            entries: Mutex::default(),
        }
    }
}

impl SizeLog {
    pub(crate) fn threshold(&self) -> i64 {
        self.threshold.load(Relaxed) as i64
    }

    pub(crate) fn set_threshold(&self, bytes: i64) {
        self.threshold.store(bytes as u64, Relaxed);
    }

    pub(crate) fn len_max(&self) -> usize {
        self.len_max.load(Relaxed)
    }

    pub(crate) fn set_len_max(&self, entries: usize) {
        self.len_max.store(entries, Relaxed);
        self.entries.lock().keep(entries);
    }

    pub(crate) fn bytes(&self) -> usize {
        self.entries.lock().bytes
    }

    fn is_large(&self, bytes: usize) -> bool {
        bytes as u64 >= self.threshold.load(Relaxed)
    }

    #[cold]
    fn add_if_large(&self, session: &Session, spec: &Spec, args: Args<'_>, bytes: usize) {
        if self.is_large(bytes) {
            let max = self.len_max().min(SIZE_LOG_ENTRIES_MAX);
            record(&self.entries, max, session, spec, args, bytes as u64);
        }
    }
}

/// Logs a command whose request or reply is large. `args_len` is the sum of its arguments' lengths.
#[inline]
pub(crate) fn log_if_large(
    server: &Server,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
    args_len: usize,
    reply_len: usize,
) {
    let requests = &server.stats.large_requests;
    let replies = &server.stats.large_replies;
    // Check a cheap upper bound first, so that the exact length is computed only for large
    // requests. Commands that a script calls are not logged as requests.
    if requests.is_large(args_len + (args.len() + 1) * FRAMING_LEN_MAX)
        && !session.execution.in_script
    {
        requests.add_if_large(session, spec, args, request_len(args));
    }
    if replies.is_large(reply_len) {
        replies.add_if_large(session, spec, args, reply_len);
    }
}

/// Returns the length of a request in RESP.
fn request_len(args: Args<'_>) -> usize {
    let header = |n: usize| 4 + n.checked_ilog10().unwrap_or(0) as usize;
    let encoded = args.iter().map(|arg| header(arg.len()) + arg.len() + 2);
    header(args.len()) + encoded.sum::<usize>()
}

/// Adds a command to a log of at most `max` entries. `value` is its duration or size.
pub(crate) fn record(
    log: &Mutex<Slowlog>,
    max: usize,
    session: &Session,
    spec: &Spec,
    args: Args<'_>,
    value: u64,
) {
    if spec.has(Flags::SKIP_SLOWLOG) {
        return;
    }

    let hidden = monitor::redacted(spec.full_name, args);
    let shown = hidden.as_deref().unwrap_or(args);
    // As in Redis, commands that a script calls have no client address.
    let (addr, name) = if session.execution.in_script {
        ("", String::new())
    } else {
        let name = session.client.about.lock().name.clone();
        (session.client.addr.as_str(), name)
    };
    log.lock().add(shown, value, max, addr, &name);
}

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
