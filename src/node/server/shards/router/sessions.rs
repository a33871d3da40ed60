//! The routed sessions of one client, which its router shares with a running procedure.
//!
//! Invariant: the current sessions all have the same opening, and so the same map, user and
//! options. Apart from extra ones, each shard has at most one.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use pontoon_keyspace::shard::SlotMap;
use pontoon_resp::Proto;

use super::upstream::{Answer, Upstream};
use crate::shards::Shards;
use crate::{Server, Session, invalidation};

pub(super) struct Sessions {
    server: Arc<Server>,
    shards: Arc<Shards>,
    pub map: Arc<SlotMap>,
    /// The first message of a new session.
    opening: Vec<u8>,
    /// The client's writes may be acknowledged before their commit.
    pub is_async: bool,
    pub upstreams: Vec<Upstream>,
}

impl Sessions {
    pub(super) fn new(server: Arc<Server>, shards: Arc<Shards>, map: Arc<SlotMap>) -> Sessions {
        Sessions {
            server,
            shards,
            map,
            opening: Vec::new(),
            is_async: false,
            upstreams: Vec::new(),
        }
    }

    /// Retires the sessions if they were opened with another message.
    pub(super) fn set_opening(&mut self, opening: Vec<u8>) {
        if opening == self.opening {
            return;
        }

        self.opening = opening;
        for upstream in &mut self.upstreams {
            upstream.is_current = false;
        }
    }

    /// Returns the session for the next request to `shard`, which is opened if necessary.
    #[inline]
    pub(super) fn current(&mut self, shard: u16) -> &mut Upstream {
        let is_usable = |upstream: &Upstream| {
            upstream.shard == shard && upstream.is_current && !upstream.is_extra
        };
        let Some(position) = self.upstreams.iter().position(is_usable) else {
            return self.open(shard);
        };

        let upstream = &mut self.upstreams[position];
        upstream.is_exposed |= self.is_async;
        upstream
    }

    pub(super) fn open(&mut self, shard: u16) -> &mut Upstream {
        let mut upstream = Upstream::open(&self.server, &self.shards, shard, &self.opening);
        upstream.is_exposed = self.is_async;

        let position = self.upstreams.len();
        self.upstreams.push(upstream);
        &mut self.upstreams[position]
    }

    /// Returns `None` once the session has ended and owes no answer.
    #[inline]
    pub(super) fn get(&mut self, id: u64) -> Option<&mut Upstream> {
        self.upstreams.iter_mut().find(|upstream| upstream.id == id)
    }

    /// Sends what is queued, answers calls, passes on invalidations, and removes the sessions that
    /// have ended.
    pub(super) fn poll(&mut self, session: &Session, cx: &mut Context<'_>) {
        let client = &session.client;
        self.upstreams.retain_mut(|upstream| {
            let Poll::Ready(answer) = upstream.poll_end(client, cx) else {
                return true;
            };

            if matches!(answer, Answer::Unknown) {
                // The client has seen writes that may be lost.
                client.kill();
            } else if session.tracking.on && client.proto.load(Relaxed) == 3 {
                client.send(invalidation::flush_message(Proto::Resp3));
            }
            false
        });
    }
}
