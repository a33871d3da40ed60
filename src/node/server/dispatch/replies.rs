//! The replies to refused requests, and what happens to a reply once it is written: CLIENT REPLY,
//! the error statistics, and the invalidations that precede it.
//!
//! Invariant: a refused request aborts the open transaction.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;

use pontoon_engine::EngineState;
use pontoon_engine::command::args::is;
use pontoon_engine::command::batch::Event;
use pontoon_engine::command::table::{Control, Spec, Unknown};
use pontoon_engine::command::tracking::Invalidation;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;

use super::{DispatchResult, REPLIED, begin_transaction};
use crate::session::ReplyMode;
use crate::{Server, Session, invalidation};

/// A routed session's reply to an EXEC whose script has strayed. It still watches its keys.
pub(crate) const STRAYED: CommandError =
    CommandError::new("TRYAGAIN the transaction needs keys of other shards");

/// Tells a client with CLIENT TRACKING which of its keys were evicted before its request ran.
#[cold]
pub(super) fn report_evictions(
    core: &mut EngineState,
    session: &mut Session,
    out: &mut ReplyBuffer,
    from: usize,
    result: &mut DispatchResult,
) {
    let keys = std::mem::take(&mut session.tracking.evicted_keys);
    if let DispatchResult::Replied { wait, .. } = result {
        prepend_invalidations(out, from, &keys);
        // An eviction must not be revealed before it is committed.
        *wait = (*wait).max(core.last_uncommitted_batch().unwrap_or(0));
    } else {
        core.publish(Event::Invalidate(Invalidation {
            keys: Some(keys),
            to: vec![(session.client.id, 0)],
        }));
    }
}

/// Counts the `errors` in a reply, except those that a script has counted already.
#[inline]
pub(crate) fn count_errors(server: &Server, session: &mut Session, errors: u64) {
    let uncounted = errors.saturating_sub(std::mem::take(&mut session.execution.errors_counted));
    if uncounted > 0 && !session.client.is_shard.load(Relaxed) {
        server.counters.errors.fetch_add(uncounted, Relaxed);
    }
}

/// Applies CLIENT REPLY to the reply that starts at offset `from`.
#[inline]
pub(super) fn apply_reply_mode(
    session: &mut Session,
    out: &mut ReplyBuffer,
    from: usize,
    has_error: bool,
) {
    match session.reply {
        ReplyMode::On => return,
        ReplyMode::SkipNext => {
            session.reply = ReplyMode::Skip;
            return;
        }
        ReplyMode::Skip => session.reply = ReplyMode::On,
        ReplyMode::Off => {}
    }

    // Subscription confirmations are pushed messages, which CLIENT REPLY does not suppress.
    let is_push = session.last_command.ends_with("subscribe") && !has_error;
    if !is_push {
        out.truncate(from);
    }
}

/// Inserts a cache invalidation for each key before the reply that starts at offset `from`.
fn prepend_invalidations(out: &mut ReplyBuffer, from: usize, keys: &[Bytes]) {
    let reply = out.as_slice()[from..].to_vec();
    out.truncate(from);
    for key in keys {
        out.raw(&invalidation::key_message(key));
    }
    out.raw(&reply);
}

/// Discards the reply that starts at offset `from`, if CLIENT REPLY says so.
pub(crate) fn suppress_reply(session: &mut Session, out: &mut ReplyBuffer, from: usize) {
    match session.reply {
        ReplyMode::On => return,
        ReplyMode::Skip => session.reply = ReplyMode::On,
        ReplyMode::Off | ReplyMode::SkipNext => {}
    }
    out.truncate(from);
}

/// Rejects a command before it runs, and aborts the open transaction, if any.
pub(crate) fn refuse(
    server: &Server,
    session: &mut Session,
    spec: Option<&Spec>,
    out: &mut ReplyBuffer,
    error: &CommandError,
) -> DispatchResult {
    if let Some(spec) = spec {
        server.counters.calls.count_rejected(spec);
    }

    // Redis answers a rejected EXEC with EXECABORT, even outside MULTI.
    if spec.is_some_and(|spec| spec.control == Control::Exec) {
        session.multi = None;
        if *error == STRAYED {
            session.execution.errors_counted += 1;
            out.error(error.as_str());
            return REPLIED;
        }

        session.unwatch();
        let text = exec_abort(error);
        server.stats.count_error(text.as_bytes());
        out.error(&text);
        return REPLIED;
    }

    // These clients send a whole transaction at once, whose commands must not run one by one.
    let sends_at_once = session.client.is_routed() || session.client.is_http();
    if spec.is_some_and(|spec| spec.control == Control::Multi) && sends_at_once {
        begin_transaction(session);
    }

    server.stats.count_error(error.as_str().as_bytes());
    if let Some(multi) = &mut session.multi {
        if !multi.aborted && session.client.is_routed() {
            session.execution.queue_error = Some(error.clone());
        }
        multi.aborted = true;
    }
    out.error(error.as_str());
    REPLIED
}

/// The error of an EXEC that is refused because of `error`.
pub(crate) fn exec_abort(error: &CommandError) -> String {
    let reason = error.as_str();
    let reason = reason.strip_prefix("ERR ").unwrap_or(reason);
    format!("EXECABORT Transaction discarded because of: {reason}")
}

pub(super) fn refuse_unknown(
    server: &Server,
    session: &mut Session,
    out: &mut ReplyBuffer,
    unknown: Unknown,
    args: Args<'_>,
) -> DispatchResult {
    // Close the connection if it looks like HTTP: a web page can make a browser send an HTTP
    // request whose body contains commands.
    if is(args[0], "post") || is(args[0], "host:") {
        tracing::debug!(
            addr = session.client.addr,
            "client closed: it sent an HTTP request"
        );
        session.closing = true;
        return REPLIED;
    }

    let text = unknown.message(args);
    server.stats.count_error(&text);
    if let Some(multi) = &mut session.multi {
        multi.aborted = true;
    }
    out.error_bytes(&text);
    REPLIED
}
