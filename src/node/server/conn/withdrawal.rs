//! Withdraws the blocked request of a session that is ending, or whose node is silent; see
//! `presence`.
//!
//! Invariant: if the request was served first, its reply is sent like any other.

use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_engine::command::blocking::{self, UnservedRequest};
use pontoon_engine::command::table::Flags;

use super::{Conn, Need, RequeuedRequest};
use crate::dispatch::lock_or_retry;
use crate::presence;

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// Starts to end or return the session if necessary. Returns whether its state has changed, or
    /// `Pending` while a script holds the engine's lock.
    #[inline]
    pub(super) fn poll_withdrawal(&mut self, cx: &mut Context<'_>) -> Poll<bool> {
        let is_dismissed = presence::dismisses(&self.server, &self.session.client);
        let Some(blocked) = &self.blocked else {
            if self.router.is_some() && self.withdraw_routed(cx) {
                return Poll::Ready(true);
            }
            let closes = is_dismissed && !self.session.closing && self.worker_job.is_none();
            self.session.closing |= closes;
            return Poll::Ready(closes);
        };

        // A stopping node ends its input, but still passes the replies on.
        let is_remote = self.state_sender.is_some() || self.session.client.is_routed();
        let is_ending = is_dismissed || self.eof && is_remote;
        let has_lapsed = self.session.client.lease.has_lapsed.load(Relaxed)
            && blocked.command.spec().has(Flags::WRITE);
        if blocked.is_withdrawn || !(is_ending || has_lapsed) {
            return Poll::Ready(false);
        }
        self.withdraw(is_ending, cx)
    }

    /// Withdraws a request that is blocked at other shards, if this node or the forwarding one is
    /// stopping. Returns whether the session has ended.
    fn withdraw_routed(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(router) = self.router.as_ref().filter(|router| router.is_blocked()) else {
            return false;
        };
        let is_ending = self.eof && self.state_sender.is_some();
        if !is_ending && !presence::is_hopeless(&self.server) {
            return false;
        }

        if !router.has_procedure() {
            router.end_input(cx);
            return false;
        }

        // A procedure takes nothing while it is blocked, so only earlier replies are still owed.
        let has_ended = self.replies.ready.is_empty() && !self.flushing;
        if has_ended {
            self.session.client.kill();
        }
        has_ended
    }

    #[cold]
    fn withdraw(&mut self, is_ending: bool, cx: &mut Context<'_>) -> Poll<bool> {
        let Some(mut core) = lock_or_retry(&self.server, cx) else {
            return Poll::Pending;
        };
        let client = &self.session.client;
        let waiter = blocking::remove(&mut core.blocking, client.id);
        drop(core);
        client.lease.has_lapsed.store(false, Relaxed);

        // The request has been served, or waits for a task such as a save.
        let Some(waiter) = waiter else {
            return Poll::Ready(self.poll_blocked(cx));
        };

        // A subscriber would miss messages on its way back, without knowing it.
        let can_return = (self.can_hand_back() || client.routed_from.get().is_some())
            && self.can_requeue_blocked()
            && self.session.subscriptions.count() == 0;
        match waiter.unserved().filter(|_| can_return && !is_ending) {
            Some(request) => self.return_blocked(request),
            None => self.close_blocked(),
        }
        Poll::Ready(true)
    }

    /// Returns the session to its node or router, which resumes the request if it was only paused.
    fn return_blocked(&mut self, request: UnservedRequest) {
        let deadline = self.blocked.take().and_then(|blocked| blocked.deadline);
        self.session.client.footprint.blocked.set(0);
        self.requeue_blocked(RequeuedRequest {
            request,
            until: deadline.map(|sleep| sleep.deadline()),
            len: 0,
        });
        self.count_blocked(false);
        self.need = Some(Need::ForwardingNode);
    }

    /// The request stays in `blocked`, so that the forwarding node never takes it for answered.
    fn close_blocked(&mut self) {
        if let Some(blocked) = &mut self.blocked {
            blocked.is_withdrawn = true;
            blocked.deadline = None;
        }
        self.session.closing = true;
    }
}
