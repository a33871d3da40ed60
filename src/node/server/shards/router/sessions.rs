//! The routed sessions of one client, which its router shares with a running procedure.
//!
//! Invariant: the current sessions all have the same opening, and so the same map, user,
//! database and options. Each shard has at most one.

use std::sync::Arc;
use std::task::{Context, Poll};

use pontoon_engine::command::tracking::Options;
use pontoon_keyspace::shard::SlotMap;
use pontoon_resp::Proto;

use super::upstream::{Answer, Upstream};
use crate::clients::Client;
use crate::shards::Shards;
use crate::shards::steps::Step;
use crate::{Server, Session, forward};

pub(super) struct Sessions {
    server: Arc<Server>,
    shards: Arc<Shards>,
    node_id: u64,
    pub map: Arc<SlotMap>,
    /// The first message of a new session.
    opening: Vec<u8>,
    /// The parts of the opening that a session can change.
    proto: Proto,
    tracking: Option<Options>,
    pub db: u32,
    /// The client's writes may be acknowledged before their commit.
    pub is_async: bool,
    pub upstreams: Vec<Upstream>,
}

impl Sessions {
    pub(super) fn new(server: Arc<Server>, shards: Arc<Shards>, map: Arc<SlotMap>) -> Sessions {
        let node_id = server.view.borrow().node_id;
        Sessions {
            server,
            shards,
            node_id,
            map,
            opening: Vec::new(),
            proto: Proto::Resp2,
            tracking: None,
            db: 0,
            is_async: false,
            upstreams: Vec::new(),
        }
    }

    /// Retires the sessions if they differ from the client's `session`. If that would only discard
    /// its tracked keys, changes them instead.
    pub(super) fn follow(&mut self, session: &Session, proto: Proto, has_databases: bool) {
        if session.db != self.db && has_databases {
            self.select(session);
        }

        // Invalidations are redirected at this node.
        let tracking = session.tracking.options.clone();
        let tracking = tracking.map(|options| Options {
            redirect: 0,
            ..options
        });
        let opening = self.encode_opening(session, proto, tracking.clone(), session.db);
        if opening == self.opening {
            return;
        }

        let can_change = session.db == self.db
            && (tracking.is_some() || self.tracking.is_some())
            && self.encode_opening(session, self.proto, self.tracking.clone(), self.db)
                == self.opening;
        let [prefix, name] = Step::Track.words();
        let version: &[u8] = if proto == Proto::Resp3 { b"3" } else { b"2" };
        let options = serde_json::to_vec(&tracking).unwrap_or_default();
        for upstream in &mut self.upstreams {
            upstream.is_current &= can_change && !upstream.owes_parts();
            upstream.catch_up(&[prefix, name, version, &options[..]]);
        }

        self.opening = opening;
        self.proto = proto;
        self.tracking = tracking;
        self.db = session.db;
    }

    /// Changes the database of the sessions, which thus keep the keys that they watch and track.
    fn select(&mut self, session: &Session) {
        let opening = |db| self.encode_opening(session, self.proto, self.tracking.clone(), db);
        if opening(self.db) != self.opening {
            return;
        }
        self.opening = opening(session.db);
        self.db = session.db;

        let [prefix, name] = Step::Select.words();
        let db = session.db.to_string();
        for upstream in &mut self.upstreams {
            if !upstream.notify(&[prefix, name, db.as_bytes()]) {
                upstream.is_current = false;
            }
        }
    }

    fn encode_opening(
        &self,
        session: &Session,
        proto: Proto,
        tracking: Option<Options>,
        db: u32,
    ) -> Vec<u8> {
        forward::routed_opening(
            session,
            proto,
            tracking,
            db,
            (self.shards.number, self.node_id),
            self.map.version,
        )
    }

    /// Returns the current session on `shard`, if there is one.
    pub(super) fn find(&self, shard: u16) -> Option<&Upstream> {
        self.upstreams
            .iter()
            .find(|upstream| upstream.shard == shard && upstream.is_current)
    }

    /// Returns the session for the next request to `shard`, which is opened if necessary.
    #[inline]
    pub(super) fn current(&mut self, shard: u16) -> &mut Upstream {
        let is_usable = |upstream: &Upstream| upstream.shard == shard && upstream.is_current;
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
                upstream.mute_unless_awaited(session.tracking.on);
                return true;
            };

            if matches!(answer, Answer::Unknown) {
                // The client has seen writes that may be lost.
                client.kill();
            } else {
                self.server.invalidate_all_keys(client);
            }
            false
        });

        let is_exposed = self.upstreams.iter().any(|upstream| upstream.is_exposed);
        client.durability.set_exposed_elsewhere(is_exposed);
    }

    /// A retired session is shut down, and its shard confirms that only after the commit.
    pub(super) fn retire_exposed(&mut self) {
        for upstream in &mut self.upstreams {
            upstream.is_current &= !upstream.is_exposed;
        }
    }

    /// See [`super::Router::poll_committed`].
    pub(super) fn poll_committed(&mut self, client: &Client, cx: &mut Context<'_>) -> Poll<bool> {
        self.upstreams.retain(|upstream| upstream.is_exposed);
        self.retire_exposed();

        let mut may_be_lost = client.killed();
        self.upstreams.retain_mut(|upstream| {
            let end = upstream.poll_end(client, cx);
            may_be_lost |= matches!(end, Poll::Ready(Answer::Unknown));
            end.is_pending()
        });

        if may_be_lost || self.upstreams.is_empty() {
            Poll::Ready(!may_be_lost)
        } else {
            Poll::Pending
        }
    }
}
