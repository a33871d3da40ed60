//! Items that exist only because a past release exported them. Product code must not use them.

pub mod commands;
pub mod handlers;
pub mod session;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Waker;
use std::time::Instant;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_common::clock::Clock;
use pontoon_common::renamed;
use pontoon_engine::command::CommandError;
use pontoon_engine::command::batch::Event;
use pontoon_engine::command::propagate::Unit;
use pontoon_keyspace::System;
use pontoon_net::transport::Stream;

use crate::clients::{Client, Clients};
use crate::forward::{ForwardOutcome, Preamble, StateSender, forward};
use crate::listener::{ConnectionPermit, Job, Pool};
use crate::monitor::Monitors;
use crate::pending_replies::PendingReplies;
use crate::pubsub::{Kind, PubSub};
use crate::replicas::Replicas;
use crate::runtime_config::RuntimeConfig;
use crate::scripts::{CachedVm, Scripts};
use crate::staleness::Freshness;
use crate::tls_policy::{UnsupportedVersion, Versions};
use crate::wait::Acks;
use crate::{Counters, Server, Stats, staleness};

/// Like [`forward`], but returns only the state of the session.
pub async fn carry<C: AsyncRead + AsyncWrite + Unpin>(
    server: &Server,
    client: (&mut C, &Arc<Client>),
    node: u64,
    stream: Stream,
    session: (Preamble, BytesMut),
) -> ForwardOutcome {
    forward(server, client, node, stream, session).await.0
}

/// Requests a read index from the primary, and waits until it is applied here.
pub async fn ask(server: &Arc<Server>) -> Result<u64, String> {
    let index = staleness::fetch_read_index(server).await;
    index.map_err(|error| error.reason)
}

impl Server {
    /// Returns the number of standbys that have the log up to `index`.
    pub fn standbys_with(&self, index: u64) -> usize {
        let followers = (self.facts)().followers;
        followers
            .iter()
            .filter(|(_, matched, _)| *matched >= index)
            .count()
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Versions {
    pub fn parse(text: &str) -> Result<Versions, String> {
        text.parse()
            .map_err(|error: UnsupportedVersion| error.to_string())
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Acks {
    pub async fn somebody(&self) {
        crate::wait::first_waiter(self).await
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl CachedVm {
    pub fn forget_scripts(&mut self) {
        self.clear_scripts()
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Client {
    pub fn wake_at_end(&self, waker: &Waker) {
        self.wake_on_kill(waker)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Clients {
    renamed! {
        fn end(self: &Self, client: &Client) = disconnect;
        fn end_late(self: &Self) = disconnect_slow_readers;
    }

    pub fn add_as(
        &self,
        id: u64,
        addr: String,
        laddr: String,
        fd: i32,
        max: usize,
    ) -> Option<Arc<Client>> {
        self.add_with_id(id, addr, laddr, fd, max)
    }

    pub fn add_operator(&self, addr: String) -> Option<Arc<Client>> {
        self.add_admin(addr, 0)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Counters {
    pub fn rated(&self) -> [u64; 3] {
        self.throughput_totals()
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Freshness {
    renamed! {
        fn by(clock: Clock) -> Freshness = from;
        fn want(self: &Self) = request_renewal;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Monitors {
    renamed! {
        fn end(self: &Self) = disconnect_all;
        fn tell(self: &Self, at_us: u64, db: u32, addr: &str, args: &[&[u8]]) = broadcast;
        fn watched(self: &Self) -> bool = is_active;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl PendingReplies {
    renamed! {
        fn begin_run(self: &mut Self) -> usize = begin_turn;
        fn hold_back(self: &mut Self, from: usize, era: u64, batch: u64) = hold_until;
        fn is_cut(self: &Self) -> bool = has_unknown_outcome;
        fn room(self: &mut Self) -> usize = retained_capacity;
        fn sent(self: &mut Self) = recycle_buffer;
        fn unproven(self: &Self, from: usize, batch: u64) -> bool = can_leave_before;
    }

    pub fn waits_for(&self, era: u64) -> impl Iterator<Item = u64> {
        self.awaited_batches(era)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Pool {
    pub fn hand(&self, job: Job) {
        crate::listener::assign(self, job)
    }

    pub fn room(&self) -> Option<ConnectionPermit> {
        self.reserve_connection()
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl PubSub {
    pub fn each(&self, visit: impl FnMut(Kind, &[u8], &Client)) {
        self.for_each_subscription(visit)
    }

    pub fn release(&self, event: Event) {
        self.deliver_event(event)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Replicas {
    pub fn release(&self, unit: &Unit) {
        self.propagate(unit)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl RuntimeConfig {
    pub fn asleep(&self) -> Option<Instant> {
        self.sleep_deadline()
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Scripts {
    pub fn forget_machine(&self) {
        self.drop_vm()
    }

    pub fn machine<R>(
        &self,
        kill: &Arc<AtomicBool>,
        system: &System,
        f: impl FnOnce(&mut CachedVm) -> R,
    ) -> Result<R, CommandError> {
        self.with_vm(kill, system, f)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Server {
    renamed! {
        fn cut_off(self: &Self) = disconnect_disallowed;
        fn lets_in(self: &Self, addr: IpAddr) -> bool = allows_address;
        fn note_early(self: &Self, client: &Client, early: bool) = set_early_login;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl StateSender {
    renamed! {
        fn back(self: &Self, blocked_request: &[u8]) = hand_back;
        fn bye(self: &Self) = end_session;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Stats {
    renamed! {
        fn error(self: &Self, text: &[u8]) = count_error;
        fn event(self: &Self, name: &'static str, ms: u64, now_s: u64) = record_event;
        fn forget_events(self: &Self, name: Option<&[u8]>) -> usize = reset_events;
    }
}
