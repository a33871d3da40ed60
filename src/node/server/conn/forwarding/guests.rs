//! Moves a guest to another shard; see `shards::guests`.
//!
//! Invariant: a guest that is closed has been sent the reply to every request that has run, so its
//! driver can repeat the others on a new connection.

use std::task::Context;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

use crate::conn::Conn;
use crate::shards::guests::{self, Dismissal};

/// How long a connection must be silent to count as idle. The parts of a pipeline follow each other
/// more closely.
const IDLE_MIN: Duration = Duration::from_millis(100);
/// The same for an HTTP client. A busy one leaves by itself, because its next response says so.
const HTTP_IDLE_MIN: Duration = Duration::from_secs(1);
/// The pause after shard 0 has returned a session, in which this node can find its next primary.
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// Starts to close a guest of a shard that is being removed, if this is a good moment.
    #[inline]
    pub(super) fn dismiss_guest(&mut self, cx: &Context<'_>) {
        let Some(dismissal) = guests::dismissal(&self.server, &self.session.client) else {
            return;
        };

        let is_answered = self.input.is_empty()
            && self.replies.is_empty()
            && self.blocked.is_none()
            && self.session.multi.is_none()
            && !self.session.is_watching();
        let is_idle_for = |time| is_answered && !self.active && self.active_at.elapsed() >= time;
        let is_listening = self.session.subscriptions.count() > 0 || self.session.monitor;
        let is_due = match dismissal {
            _ if self.session.client.is_http() && !is_listening => is_idle_for(HTTP_IDLE_MIN),
            Dismissal::WhenIdle => is_idle_for(IDLE_MIN),
            Dismissal::WhenAnswered => is_answered,
            Dismissal::Now => self.blocked.is_none(),
        };
        if is_due && self.worker_job.is_none() && !self.session.closing {
            self.session.closing = true;
            cx.waker().wake_by_ref();
        }
    }

    /// Forwards the session to shard 0. Returns whether it continues on this node afterwards.
    pub(super) async fn forward_to_shard_0(&mut self) -> bool {
        self.need = None;
        let Some(shards) = self.server.sharding.get().cloned() else {
            return false;
        };
        let Some(stream) = shards.open_stream_to_shard_0().await else {
            return !guests::needs_shard_0(&self.server, &self.session);
        };

        // The session also returns if this shard changes its primary.
        let primary = self
            .server
            .view
            .borrow()
            .leader
            .as_ref()
            .map_or(0, |leader| leader.id);
        let has_returned = self.forward_session(primary, stream).await;
        if has_returned {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        has_returned
    }
}
