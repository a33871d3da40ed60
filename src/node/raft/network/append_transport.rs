//! Carries a stream of appends on gRPC at first, and moves it to an append link if it lasts and the
//! follower offers one. Replication therefore never waits for a link's handshake, and each stream
//! finds out for itself whether the follower has been upgraded or rolled back.
//!
//! Invariant: nothing is sent on the link until the follower has answered all requests on gRPC and
//! ended that stream. This keeps the order, and shows that the link leads to the same process, so
//! the election timeout that it reported still holds.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream, StreamExt, stream};
use openraft::network::RPCTypes;
use openraft::raft::{AppendError, AppendResult};
use tokio::sync::oneshot;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, sleep, timeout};
use tonic::{Response, Status, Streaming};

use pontoon_net::transport;
use pontoon_proto::Frame;

use super::append_stream::Session;
use super::{APPEND_TIMEOUT, BoxStream, RpcError, invalid_reply, rpc_error};
use crate::append_link::{self, Messages};
use crate::types::Config;
use crate::wire;

/// How long a stream lasts before a link is opened for it. Raft uses many short streams to find a
/// follower's position or to retry, and those are not worth a handshake.
const LINK_DELAY: Duration = Duration::from_millis(100);
const LINK_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often a stream is checked for [`APPEND_TIMEOUT`].
const STALL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the body of the gRPC request that sends `requests` to the follower at `addr`, and the
/// reader for its response.
pub(super) fn start(
    session: Arc<Session>,
    addr: String,
    requests: BoxStream<'static, Frame>,
) -> (impl Stream<Item = Frame> + Send + 'static, ReplyReader) {
    let (offer, offered) = oneshot::channel();
    let (handover, link_replies) = oneshot::channel();
    let body = GrpcBody {
        session: session.clone(),
        requests,
        link: open_link(session.clone(), addr, offered).boxed(),
        handover,
    };

    let mut stall_check = interval_at(Instant::now() + STALL_POLL_INTERVAL, STALL_POLL_INTERVAL);
    stall_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let reader = ReplyReader {
        session,
        offer: Some(offer),
        link_replies,
        stall_check,
    };
    (stream::unfold(body, GrpcBody::next_frame), reader)
}

/// Returns a link to the follower. Never completes if the follower offers none.
async fn open_link(
    session: Arc<Session>,
    addr: String,
    offered: oneshot::Receiver<()>,
) -> transport::Stream {
    if offered.await.is_err() {
        return std::future::pending().await;
    }
    sleep(LINK_DELAY).await;

    let follower = session.target;
    loop {
        let opening = session.shared.peers.open_append_link(follower, &addr);
        match timeout(APPEND_TIMEOUT, opening).await {
            Ok(Ok(link)) => return link,
            Ok(Err(error)) => tracing::debug!(follower, %error, "cannot open an append link"),
            Err(_) => tracing::debug!(follower, "opening an append link timed out"),
        }
        sleep(LINK_RETRY_DELAY).await;
    }
}

/// Yields requests to gRPC until the link is open, and then hands the rest to the [`ReplyReader`].
struct GrpcBody {
    session: Arc<Session>,
    requests: BoxStream<'static, Frame>,
    link: BoxFuture<'static, transport::Stream>,
    handover: oneshot::Sender<Messages>,
}

impl GrpcBody {
    async fn next_frame(mut self) -> Option<(Frame, Self)> {
        let link = tokio::select! {
            biased;
            link = &mut self.link => link,
            frame = self.requests.next() => return Some((frame?, self)),
        };

        let session = self.session;
        let replies = append_link::exchange(link, self.requests, move || session.all_answered());
        let _ = self.handover.send(replies);
        None
    }
}

/// Reads the replies of an append stream, and closes its session when dropped.
pub(super) struct ReplyReader {
    session: Arc<Session>,
    /// Reports that the follower has offered a link.
    offer: Option<oneshot::Sender<()>>,
    link_replies: oneshot::Receiver<Messages>,
    stall_check: Interval,
}

impl ReplyReader {
    /// Returns the stream of a follower's replies, which ends at the first failure.
    pub(super) fn replies(
        mut self,
        response: Response<Streaming<Frame>>,
    ) -> BoxStream<'static, Result<AppendResult<Config>, RpcError>> {
        let Session { shared, target, .. } = &*self.session;
        let timeout_ms = shared.timeout_of(*target, response.metadata());
        if let Some(offer) = self.offer.take()
            && response.metadata().contains_key(append_link::OFFER_KEY)
        {
            let _ = offer.send(());
        }

        let initial = Some((response.into_inner().boxed(), self));
        Box::pin(stream::unfold(initial, move |state| async move {
            let (mut source, mut reader) = state?;
            let frame = reader.next_frame(&mut source).await?;
            let reply = frame.and_then(|frame| reader.record(frame, timeout_ms));
            let reply = reply.map_err(|status| reader.rpc_error(&status));

            let more = matches!(reply, Ok(Ok(_)));
            Some((reply, more.then_some((source, reader))))
        }))
    }

    /// Returns the next reply from `source`, which it replaces when the stream moves to a link.
    async fn next_frame(&mut self, source: &mut Messages) -> Option<Result<Frame, Status>> {
        loop {
            tokio::select! {
                biased;
                frame = source.next() => match frame {
                    Some(frame) => return Some(frame),
                    None if self.session.all_answered() => {
                        *source = self.link_replies.try_recv().ok()?;
                    }
                    None => {
                        return Some(Err(Status::unavailable("the follower closed the stream")));
                    }
                },
                _ = self.stall_check.tick() => if self.session.is_stalled() {
                    let why = "replication to the follower timed out";
                    return Some(Err(Status::deadline_exceeded(why)));
                },
            }
        }
    }

    fn record(&self, frame: Frame, timeout_ms: u64) -> Result<AppendResult<Config>, Status> {
        let reply = wire::decode_stream_reply(frame.body).map_err(invalid_reply)?;
        self.session.record_reply(&reply, timeout_ms);
        let result = reply.map_err(AppendError::from);
        self.session.shared.admit_reply(result)
    }

    fn rpc_error(&self, status: &Status) -> RpcError {
        let Session { shared, target, .. } = &*self.session;
        let action = RPCTypes::AppendEntries;
        rpc_error(shared.node_id, *target, action, status, APPEND_TIMEOUT)
    }
}

impl Drop for ReplyReader {
    fn drop(&mut self) {
        self.session.close();
    }
}
