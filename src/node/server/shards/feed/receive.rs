//! Applies the feeds of other shards.
//!
//! Invariant: a shard's counts come from one session. Whenever they are discarded, that session is
//! closed, so that its sender starts again.

use std::sync::Arc;

use bytes::Bytes;

use pontoon_engine::command::CommandError;
use pontoon_net::shard_requests::FeedItem;
use pontoon_resp::{Proto, ReplyBuffer};

use super::{INVALIDATION, START};
use crate::clients::Client;
use crate::pubsub::Kind;
use crate::shards::Shards;
use crate::{Server, invalidation};

const KINDS: [Kind; 3] = [Kind::Channel, Kind::Pattern, Kind::Shard];
const NOT_STARTED: CommandError = CommandError::new("TRYAGAIN this session has no feed; start one");

impl Shards {
    /// Applies the `items` of a session, and replies with the IDs of the targets that are missing.
    pub(in crate::shards) fn receive_feed(
        &self,
        server: &Server,
        session: &Arc<Client>,
        items: &[FeedItem<'_>],
        out: &mut ReplyBuffer,
    ) -> Result<(), CommandError> {
        let start = items.first().filter(|item| item.tag == START);
        let is_own = |source: &Arc<Client>| source.id == session.id;
        let is_sender = |number: &u16| match start {
            Some(start) => start.number == u64::from(*number),
            None => self
                .feed(*number)
                .source
                .lock()
                .as_ref()
                .is_some_and(is_own),
        };
        let shard = self.others().find(is_sender).ok_or(NOT_STARTED)?;

        let mut source = self.feed(shard).source.lock();
        if start.is_some() {
            server.hub.forget_shard(shard);
        }
        if let Some(former) = source
            .replace(session.clone())
            .filter(|former| !is_own(former))
        {
            former.kill();
        }

        let mut missing = Vec::new();
        for item in items {
            if let Some(kind) = KINDS.get(usize::from(item.tag)) {
                let name = server.clients.charge_remote_name(item.bytes);
                server
                    .hub
                    .set_remote_count(shard, *kind, name, item.number as usize);
            } else if item.tag == INVALIDATION {
                match server.redirect_target(item.number) {
                    Some(_) if item.bytes.is_empty() => {}
                    Some(target) => {
                        invalidation::send_redirected(&target, Bytes::copy_from_slice(item.bytes))
                    }
                    None => missing.push(item.number),
                }
            }
        }

        out.array(missing.len());
        missing.into_iter().for_each(|id| out.int(id as i64));
        Ok(())
    }

    /// Discards the counts of the shards whose feeds have ended. Their invalidations no longer
    /// arrive either, so the clients that may depend on them must empty their caches.
    pub(in crate::shards) fn forget_ended_feeds(&self) {
        let Ok(server) = self.server() else {
            return;
        };

        for (number, feed) in (0..).zip(&self.feeds) {
            let is_lost = number >= self.listed() || self.peer(number).is_unavailable();
            let mut source = feed.source.lock();
            let has_ended =
                |session: &mut Arc<Client>| is_lost || server.clients.get(session.id).is_none();
            let Some(session) = source.take_if(has_ended) else {
                continue;
            };

            session.kill();
            server.hub.forget_shard(number);
            drop(source);

            for target in server.hub.clients_of(invalidation::CHANNEL) {
                invalidation::send_redirected(&target, invalidation::flush_message(Proto::Resp3));
            }
        }
    }
}
