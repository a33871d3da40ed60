//! The logs behind SLOWLOG and COMMANDLOG: slow commands, large requests and large replies.
//!
//! Invariants: the logs belong to one node and are bounded. Secrets are redacted before an entry is
//! stored. A command below the thresholds takes no lock and allocates nothing here.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

use parking_lot::Mutex;

use pontoon_engine::command::Args;
use pontoon_engine::command::table::{Flags, Spec};
use pontoon_resp::ReplyBuffer;

use crate::limits::{SIZE_LOG_ENTRIES_MAX, log_bytes_max};
use crate::{Server, Session, monitor};

/// An entry keeps at most this many arguments, and this many bytes of each.
const ARGS_MAX: usize = 32;
const ARG_LEN_MAX: usize = 128;

/// An upper bound on the bytes of RESP framing around one argument, and on a request's array
/// header.
const FRAMING_LEN_MAX: usize = 15;

/// The slow commands, newest first.
#[derive(Default)]
pub(crate) struct Slowlog {
    entries: VecDeque<Entry>,
    /// When each entry was added, in Unix microseconds. That orders the entries of several shards.
    pub(crate) times: VecDeque<u64>,
    pub(crate) next_id: u64,
    pub(crate) bytes: usize,
}

impl Slowlog {
    /// Records a command, and keeps at most `max` entries.
    pub(crate) fn add(&mut self, args: Args<'_>, micros: u64, max: usize, addr: &str, name: &str) {
        let now_us = crate::stats::wall_us();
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
    pub(crate) fn keep(&mut self, max: usize) {
        while (self.entries.len() > max || self.bytes > log_bytes_max())
            && let Some(oldest) = self.entries.pop_back()
        {
            self.bytes -= oldest.bytes();
        }
        self.entries.shrink_to(4 * self.entries.len());
        self.times.truncate(self.entries.len());
        self.times.shrink_to(4 * self.entries.len());
    }

    pub(crate) fn entry_count(&self) -> usize {
        self.entries.len()
    }

    /// Replies with the newest `count` entries.
    pub(crate) fn reply(&self, count: usize, out: &mut ReplyBuffer) {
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

/// One slow command.
pub(crate) struct Entry {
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

/// The log of large requests or of large replies, with its settings.
pub(crate) struct SizeLog {
    /// The minimum size in bytes of a request or reply that is logged. The setting -1, which
    /// disables the log, is stored as `u64::MAX`.
    threshold: AtomicU64,
    len_max: AtomicUsize,
    pub(crate) entries: Mutex<Slowlog>,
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
