//! A connection's part in a service with shards: it passes a plain client's requests to its router,
//! ends a routed session, answers pings, and ends the subscriptions of slots that have moved.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_keyspace::shard::Ownership;
use pontoon_resp::{ReplyBuffer, slot};

use super::Conn;
use super::pipeline::Pipeline;
use crate::dispatch::{ProcedureKind, lock_or_retry};
use crate::forward::CLOSE_TIMEOUT;
use crate::pending_replies::PendingReplies;
use crate::pubsub::Kind;
use crate::shards::router::{Declined, Router, UNSERVED};
use crate::{Server, Session, shards};

/// How long a session that leaves this node waits for the other shards to commit its writes.
const ROUTED_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a request that dispatch has left to other shards, or queues its procedure.
#[cold]
pub(super) fn route(
    router: &mut Option<Box<Router>>,
    server: &Arc<Server>,
    core: &mut EngineState,
    session: &mut Session,
    replies: &mut PendingReplies,
    args: Args<'_>,
    kind: Option<ProcedureKind>,
) {
    let new = || Router::new(server, core).expect("dispatch has used the slot map");
    let router = router.get_or_insert_with(new);
    router.route(core, session, replies.out.proto(), args, kind);
    replies.mark_routed();
}

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// If the parsed requests start with a batch, or are all for other shards, passes them to the
    /// router in a turn without the engine's lock. Returns whether it has passed any.
    #[inline]
    pub(super) fn forward_all(&mut self, requests: &mut Pipeline, cx: &mut Context<'_>) -> bool {
        let Some(router) = &mut self.router else {
            return false;
        };
        if let Some(batch) = router.find_batch(&self.session, requests.targets()) {
            let bytes = Bytes::copy_from_slice(&self.input[..batch.len]);
            let targets = requests.targets().map(|(target, _)| target);
            let commands = targets.zip(requests.shared_words(bytes)).take(batch.count);
            router.queue_batch(&mut self.session, batch, commands);

            self.replies.begin_turn();
            self.replies.mark_routed();
            self.postpone_requests(requests);
            self.count_blocked(false);
            return true;
        }
        if !requests.are_all_remote {
            return false;
        }

        self.replies.begin_turn();
        let mut consumed = 0;
        for (target, len) in requests.targets() {
            let range = consumed..consumed + len;
            if !router.forward(&mut self.session, &self.replies, target, range) {
                break;
            }
            self.replies.mark_routed();
            consumed += len;
        }
        if consumed == 0 {
            return false;
        }

        requests.finish(&mut self.parser, consumed);
        self.send_routed_requests(cx);
        self.has_backlog |= std::mem::take(&mut self.input_unexamined);
        self.count_blocked(false);
        self.finish_requests(consumed, Instant::now());
        true
    }

    /// Prepares the router for a turn under the engine's lock.
    #[inline]
    pub(super) fn prepare_router(&mut self, core: &EngineState) {
        if let Some(router) = &mut self.router {
            router.review_map(core);
        } else if self.server.shards().is_some()
            && self.server.live.orders_writes()
            && !self.session.client.is_routed()
            && !self.session.client.operator
            && !shards::speaks_cluster(&self.server, &self.session)
        {
            // The first request for another shard must already wait for the local ones.
            self.router = Router::new(&self.server, core);
        }
    }

    /// Sends the requests that a turn has left to other shards, before its input is consumed.
    #[inline]
    pub(super) fn send_routed_requests(&mut self, cx: &mut Context<'_>) {
        if let Some(router) = &mut self.router {
            router.send_forwarded(&self.input);
            router.flush(cx);
        }
    }

    /// Exchanges data with other shards, and makes the replies that are next in order ready.
    /// Returns whether there were any.
    pub(super) fn collect_routed_replies(&mut self, cx: &mut Context<'_>) -> bool {
        let Some(router) = &mut self.router else {
            return false;
        };

        // A forwarding node resumes its session only once it has learned of the commits.
        if self.state_sender.is_some() && !self.server.engine.leading() && !router.has_pending() {
            router.retire_exposed();
        }

        let had_procedure = router.has_procedure();
        let is_pushing = !self.pushing.is_empty();
        let has_replies = router.collect(&mut self.session, &mut self.replies, is_pushing, cx);
        let client = &self.session.client;
        client
            .is_blocked_elsewhere
            .store(router.is_blocked(), Relaxed);
        if had_procedure {
            let is_blocked = router.is_blocked() || self.blocked.is_some();
            let batch_len = router.take_answered_batch();
            self.count_blocked(is_blocked);
            if batch_len > 0 {
                self.parser.restart();
                self.has_backlog |= std::mem::take(&mut self.input_unexamined);
                self.finish_requests(batch_len, Instant::now());
            }
        }
        has_replies
    }

    /// Before the session leaves this node, waits until the other shards have committed the writes
    /// that the client has seen. Returns false if some may be lost instead.
    pub(super) async fn end_router(&mut self) -> bool {
        let Some(router) = self.router.take() else {
            return true;
        };

        let client = &self.session.client;
        let committed = poll_fn(|cx| router.poll_committed(client, cx));
        let committed = Box::pin(tokio::time::timeout(ROUTED_COMMIT_TIMEOUT, committed));
        let is_committed = committed.await.unwrap_or(false);
        client.durability.set_exposed_elsewhere(!is_committed);
        is_committed
    }

    /// Ends a routed session, and reports to its router that no unanswered request has run.
    pub(super) async fn decline_routed_requests(&mut self) {
        let is_intact = !self.session.client.killed() && !self.replies.has_unknown_outcome();
        if !is_intact || !self.commit_early_replies().await {
            return;
        }

        self.eof = false;
        let reason = if self.session.execution.needs_coordinator {
            Declined::NeedsCoordinator
        } else if self.server.engine.leading() {
            Declined::OtherMap
        } else {
            Declined::NotPrimary
        };

        let mut ending = Vec::new();
        if let Some(requeued) = &self.requeued {
            ending.push(UNSERVED);
            ending.extend(requeued.encode());
        }
        ending.push(reason as u8);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.stream.write_all(&ending)).await;
    }

    /// Whether the replies wait for messages or subscriptions that are on their way to the other
    /// shards, because the next message may be published there.
    #[inline]
    pub(super) fn awaits_relay(&self, cx: &Context<'_>) -> bool {
        let client = &self.session.client;
        if !client.confirms_with_shards() {
            return false;
        }

        if client.has_published.load(Relaxed)
            && let Some(shards) = self.server.sharding.get()
        {
            shards.confirm_messages(client);
        }
        if client.has_shard_task() {
            client.wake_on_kill(cx.waker());
        } else {
            client.awaits_shards.store(false, Relaxed);
        }
        client.has_shard_task()
    }

    /// Answers another shard's ping without the engine's lock, if that is the only request.
    #[cold]
    pub(super) fn answer_ping(&mut self) -> bool {
        let shards = self.server.shards();
        let shards = shards.filter(|_| shards::is_ping(&self.input));
        let shards = shards.inspect(|shards| shards.note_ping(&self.session.client));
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
