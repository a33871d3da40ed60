//! Closes admin sessions and abandoned connections that wait for a commit at a primary that has
//! lost its quorum.
//!
//! Such a primary can hold its replies for hours. Admin sessions, and clients that have given up,
//! would meanwhile use up the node's connection limits.
//!
//! Invariants:
//! - A connection is closed without a reply, because its command may still be committed.
//! - An ordinary client that is still connected keeps waiting.
//! - Nothing is closed while the primary holds its lease, however slow a commit is.

use std::future::Future;
use std::task::{Context, Poll};
use std::time::Duration;

use super::Conn;

/// How long an admin session, or a client that has quit or disconnected, may wait for a commit at a
/// primary without a lease before its connection is closed.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

impl<S> Conn<S> {
    /// Becomes ready when the connection has waited too long for the log and must be closed.
    pub(super) fn poll_stall(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let has_left = self.eof || self.session.closing;
        // Another shard may have lost its majority, which this node's lease does not show.
        let waits_for_shard = self.replies.awaits_routed();
        if !(self.session.client.operator || has_left) || !(waits_for_shard || self.waits_for_log())
        {
            self.stall = None;
            return Poll::Pending;
        }

        let timer = self
            .stall
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(STALL_TIMEOUT)));
        while timer.as_mut().poll(cx).is_ready() {
            if waits_for_shard || !self.server.engine.lease_valid() {
                return Poll::Ready(());
            }
            timer.set(tokio::time::sleep(STALL_TIMEOUT));
        }
        Poll::Pending
    }

    /// Whether this node is the primary and the connection, with nothing ready to send, is waiting
    /// for a reply's commit or for room in the log to run its next request.
    fn waits_for_log(&self) -> bool {
        let is_blocked =
            self.blocked.is_some() || self.worker_job.is_some() || self.retry_at.is_some();
        let has_request = !self.input.is_empty() && !is_blocked;
        let is_waiting = has_request || !self.replies.is_empty();
        is_waiting && self.replies.ready.is_empty() && self.server.engine.leading()
    }
}
