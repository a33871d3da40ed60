//! A connection's part in a service with shards: it passes a plain client's requests to its router,
//! ends a routed session, answers pings, and ends the subscriptions of slots that have moved.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_keyspace::shard::Ownership;
use pontoon_resp::{ReplyBuffer, slot};

use super::{Conn, lock_or_retry};
use crate::forward::CLOSE_TIMEOUT;
use crate::limits::REPLY_BACKLOG_MAX;
use crate::pending_replies::PendingReplies;
use crate::pubsub::Kind;
use crate::shards::router::{Declined, Router, UNSERVED};
use crate::{Server, Session, shards};

/// Sends a request that dispatch has left to other shards.
#[cold]
pub(super) fn route(
    router: &mut Option<Box<Router>>,
    server: &Arc<Server>,
    core: &EngineState,
    session: &mut Session,
    replies: &mut PendingReplies,
    args: Args<'_>,
) {
    let router = router.get_or_insert_with(|| {
        let shards = server.live.shards.get().zip(Ownership::of(&core.ks.system));
        let (shards, own) = shards.expect("dispatch has used the slot map");
        Box::new(Router::new(server, shards, &own.map))
    });
    router.route(core, session, replies.out.proto(), args);
    replies.mark_routed();
}

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// Exchanges data with other shards, and makes the replies that are next in order ready.
    /// Returns whether there were any.
    pub(super) fn collect_routed_replies(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(router) = &mut self.router else {
            return false;
        };
        let engine = &self.server.engine;

        // A message that overtakes a blocked request must be complete before that request's reply.
        let is_pushing = !self.pushing.is_empty();
        let mut has_replies = false;
        while self.replies.awaits_routed()
            && !(is_pushing && router.is_blocked())
            && self.replies.ready.len() < REPLY_BACKLOG_MAX
            && let Poll::Ready(reply) = router.poll_reply(&self.session, cx)
        {
            let Some(reply) = reply else {
                // A write may have run. Drivers expect a closed connection then, and no error.
                self.replies.give_up();
                return true;
            };
            self.replies.complete_routed(reply);
            self.replies
                .release(|era, batch| engine.outcome(era, batch));
            has_replies = true;
        }

        router.poll_upstreams(&self.session, cx);
        has_replies
    }

    /// Ends a routed session, and reports to its router that no unanswered request has run.
    pub(super) async fn decline_routed_requests(&mut self) {
        let is_intact = !self.session.client.killed() && !self.replies.has_unknown_outcome();
        if !is_intact || !self.commit_early_replies().await {
            return;
        }

        self.eof = false;
        let reason = if self.server.engine.leading() {
            Declined::OtherMap
        } else {
            Declined::NotPrimary
        };

        let mut ending = Vec::new();
        // A router of release 0.4.0 names no origin, and would take the request for a reply.
        if let Some(requeued) = &self.requeued
            && self.session.client.routed_from.get().is_some()
        {
            ending.push(UNSERVED);
            ending.extend(requeued.encode());
        }
        ending.push(reason as u8);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.stream.write_all(&ending)).await;
    }

    /// Whether this is a routed session whose messages are still on their way to the other shards.
    /// Its replies wait for that, because the client may publish the next message elsewhere.
    #[inline]
    pub(super) fn awaits_relay(&self, cx: &Context<'_>) -> bool {
        let client = &self.session.client;
        if !client.is_routed() {
            return false;
        }

        if client.has_published.load(Relaxed)
            && let Some(shards) = self.server.live.shards.get()
        {
            shards.confirm_messages(client);
        }
        if client.has_shard_task() {
            client.wake_on_kill(cx.waker());
        }
        client.has_shard_task()
    }

    /// Answers another shard's ping without the engine's lock, if that is the only request.
    #[cold]
    pub(super) fn answer_ping(&mut self) -> bool {
        let shards = self.server.live.shards();
        let shards = shards.filter(|_| shards::is_ping(&self.input));
        let Some(term) = shards.and_then(|shards| shards.repeat_answer(&self.server.engine)) else {
            return false;
        };

        self.replies.out.int(term as i64);
        self.replies.mark(0, 0);
        self.parser.restart();
        self.consume(self.input.len());
        self.retry_at = None;
        true
    }

    /// Unsubscribes a cluster client from the shard channels that another shard has now, as Redis
    /// does. Returns whether there were any.
    pub(super) fn end_moved_subscriptions(&mut self, cx: &mut Context<'_>) -> bool {
        let version = self
            .server
            .live
            .shards()
            .map(|shards| shards.moves.committed_version());
        let Some(version) = version.filter(|version| *version != self.channels_checked) else {
            return false;
        };
        let Some(core) = lock_or_retry(&self.server, cx) else {
            return false;
        };
        let own = Ownership::of(&core.ks.system).cloned();
        drop(core);

        self.channels_checked = version;
        let Some(own) = own.filter(|_| shards::speaks_cluster(&self.server, &self.session)) else {
            return false;
        };
        let moved = self
            .session
            .subscriptions
            .shard_channels
            .iter()
            .filter(|channel| !own.owns(slot::of(channel)));
        let moved: Vec<_> = moved.cloned().collect();

        for channel in &moved {
            self.session.subscriptions_mut(Kind::Shard).remove(channel);
            self.server
                .hub
                .unsubscribe(Kind::Shard, channel, self.session.client.id);

            let mut message = ReplyBuffer::new(self.replies.out.proto());
            message.push(3);
            message.bulk(b"sunsubscribe");
            message.bulk(channel);
            message.len_int(self.session.subscriptions.shard_channels.len());
            self.session.client.send(message.take().freeze());
        }
        self.session.publish_info();
        !moved.is_empty()
    }
}
