//! The released `Session`, and the released items that take one.
//!
//! A call that changes the session moves its state into a current session and back. A call that
//! only reads it gets a copy.

use std::collections::BTreeSet;
use std::mem::swap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::oneshot;

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::tracking::Options;
use pontoon_net::transport::Stream;
use pontoon_resp::{Proto, ReplyBuffer};

use crate::acllog::Reason;
use crate::authorize::{self, Identity};
use crate::clients::Client;
use crate::conn::Conn;
use crate::forward::{Framed, Preamble, StateSender};
use crate::pubsub::{Kind, PubSub};
use crate::scripts::{busy, worker};
use crate::session::{Attempts, BufferSizes, Multi, ReplyMode, Session as Current, Watch};
use crate::{Server, dispatch};

/// Declares the released session from its fields and their places in the current one. The three
/// fields without a place are converted one by one.
macro_rules! released_session {
    ($($field:ident: $type:ty $(= $($place:ident).+)?;)*) => {
        /// One client's session.
        pub struct Session {
            $(pub $field: $type,)*
        }

        impl Session {
            fn from_current(current: Current) -> Session {
                Session {
                    tracking: Tracks {
                        on: current.tracking.on,
                        redirects: current.tracking.redirects,
                        caching: current.tracking.caching,
                    },
                    progress: Progress(current.attempts),
                    overran: false,
                    $($($field: current.$($place).+,)?)*
                }
            }

            pub(super) fn to_current(&self) -> Current {
                let mut current = Current::new(self.client.clone());
                $($(Clone::clone_from(&mut current.$($place).+, &self.$field);)?)*
                current.tracking.on = self.tracking.on;
                current.tracking.redirects = self.tracking.redirects;
                current.tracking.caching = self.tracking.caching;
                current.attempts = self.progress.0;
                current
            }

            fn swap_with(&mut self, current: &mut Current) {
                $($(swap(&mut self.$field, &mut current.$($place).+);)?)*
                swap(&mut self.tracking.on, &mut current.tracking.on);
                swap(&mut self.tracking.redirects, &mut current.tracking.redirects);
                swap(&mut self.tracking.caching, &mut current.tracking.caching);
                swap(&mut self.progress.0, &mut current.attempts);
            }
        }
    };
}

released_session! {
    client: Arc<Client> = client;
    db: u32 = db;
    authenticated: bool = login.authenticated;
    stranger_since: Option<Instant> = login.pending_since;
    operator: bool = login.is_admin;
    identity: Identity = login.identity;
    readonly: bool = readonly;
    alone: bool = standby.is_primary_unreachable;
    read_index: Option<u64> = standby.read_index;
    no_touch: bool = no_touch;
    reply: ReplyMode = reply;
    multi: Option<Multi> = multi;
    watch: Watch = watch;
    channels: BTreeSet<Bytes> = subscriptions.channels;
    patterns: BTreeSet<Bytes> = subscriptions.patterns;
    shards: BTreeSet<Bytes> = subscriptions.shard_channels;
    names_changed: u64 = subscriptions.version;
    closing: bool = closing;
    in_exec: bool = execution.is_nested;
    tracking: Tracks;
    told_ahead: Vec<Bytes> = tracking.evicted_keys;
    tracked: Option<Options> = tracking.options;
    in_script: bool = execution.in_script;
    patient: Option<Instant> = execution.script_deadline;
    errors_counted: u64 = execution.errors_counted;
    overran: bool;
    progress: Progress;
    full: bool = execution.is_memory_full;
    last_command: &'static str = last_command;
    replica: bool = replication.is_replica;
    source: bool = replication.is_source;
    listening_port: u16 = replication.listening_port;
    only: Option<bool> = replication.rdb_filter;
    copy_alone: bool = replication.rdb_only;
    monitor: bool = monitor;
    asleep: Option<(Instant, Instant)> = timing.sleep;
    ended: Option<Instant> = timing.last_end;
    begins: Option<Instant> = timing.next_start;
    memory: BufferSizes = buffers;
}

/// The flags of CLIENT TRACKING.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tracks {
    pub on: bool,
    pub redirects: bool,
    pub caching: bool,
}

/// Counts the commands that a script or transaction has run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress(Attempts);

impl Progress {
    pub fn is_new(self) -> bool {
        self.0.commands.is_next_new()
    }

    pub fn again(&mut self) {
        self.0.commands.restart()
    }

    pub fn step(&mut self) {
        self.0.commands.increment()
    }
}

impl Session {
    pub(super) fn update<T>(&mut self, change: impl FnOnce(&mut Current) -> T) -> T {
        let mut current = Current::new(self.client.clone());
        self.swap_with(&mut current);
        let result = change(&mut current);
        self.swap_with(&mut current);
        result
    }

    pub fn new(client: Arc<Client>) -> Session {
        Session::from_current(Current::new(client))
    }

    pub async fn become_that_of(&mut self, server: &Server, preamble: Preamble) {
        let mut current = self.to_current();
        current.restore(server, preamble).await;
        self.swap_with(&mut current);
    }

    pub fn names(&mut self, kind: Kind) -> &mut BTreeSet<Bytes> {
        self.names_changed += 1;
        match kind {
            Kind::Channel => &mut self.channels,
            Kind::Pattern => &mut self.patterns,
            Kind::Shard => &mut self.shards,
        }
    }

    pub fn subscriptions(&self) -> usize {
        self.channels.len() + self.patterns.len() + self.shards.len()
    }

    pub fn unsubscribe_all(&mut self, pubsub: &PubSub) {
        self.update(|session| session.unsubscribe_all(pubsub))
    }

    pub fn unwatch(&mut self) {
        self.update(Current::unwatch)
    }

    pub fn reset(&mut self, pubsub: &PubSub) {
        self.update(|session| session.reset(pubsub))
    }

    pub fn log_in(&mut self, user: &Bytes) {
        self.update(|session| session.log_in(user))
    }

    pub fn speak_for(&mut self, user: Bytes) {
        self.update(|session| session.set_user(user))
    }

    pub fn track(&mut self, core: &mut EngineState, options: Option<Options>) {
        self.update(|session| session.track(core, options))
    }

    pub fn counts(&self) -> bool {
        self.to_current().should_count()
    }

    pub fn leave_unless_welcome(&self, server: &Server) {
        self.to_current().disconnect_if_revoked(server)
    }

    pub fn show(&self) {
        self.to_current().publish_info()
    }

    pub fn show_at(&self, now: Instant) {
        self.to_current().publish_info_at(now)
    }

    pub fn stays(&self) -> bool {
        self.to_current().is_pinned()
    }

    pub fn tied(&self) -> bool {
        self.to_current().needs_primary()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    pub fn new(stream: S, server: Arc<Server>, session: Session) -> Self {
        Conn::open(stream, server, session.to_current())
    }
}

impl Conn<Framed> {
    pub fn relayed(
        stream: Stream,
        server: Arc<Server>,
        session: Session,
        takes_back: bool,
    ) -> Self {
        Self::forwarded(stream, server, session.to_current(), takes_back)
    }
}

impl Preamble {
    pub fn of(session: &Session, proto: Proto) -> Preamble {
        Preamble::capture(&session.to_current(), proto)
    }
}

impl StateSender {
    pub fn tell(
        &mut self,
        input: (u64, bool),
        session: &Session,
        proto: Proto,
        force: bool,
    ) -> bool {
        self.report(input, &session.to_current(), proto, force)
    }
}

pub fn multi(session: &mut Session) {
    session.update(dispatch::begin_transaction)
}

pub fn suppress_reply(session: &mut Session, out: &mut ReplyBuffer, from: usize) {
    session.update(|session| dispatch::suppress_reply(session, out, from))
}

pub fn note(
    server: &Server,
    core: &EngineState,
    session: &Session,
    reason: Reason,
    object: &[u8],
    user: Bytes,
) {
    authorize::log_denial(server, core, &session.to_current(), reason, object, user)
}

pub fn answer(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> bool {
    session.update(|session| busy::answer(server, core, session, args, out))
}

/// The result of a command that ran on the worker thread.
pub struct Done {
    pub session: Session,
    pub reply: Option<worker::Reply>,
}

pub fn hand(
    server: &Arc<Server>,
    session: Session,
    args: Vec<Bytes>,
    proto: Proto,
) -> oneshot::Receiver<Done> {
    let job = worker::submit(server, session.to_current(), args, proto);
    let (sender, receiver) = oneshot::channel();

    // The caller need not have a runtime. If the thread cannot start, the receiver is closed.
    let _ = std::thread::Builder::new().spawn(move || {
        if let Ok(worker::JobResult { session, reply }) = job.blocking_recv() {
            let session = Session::from_current(session);
            let _ = sender.send(Done { session, reply });
        }
    });
    receiver
}

pub fn run_slow_script(
    server: &Server,
    session: &mut Session,
    args: &[Bytes],
    proto: Proto,
) -> Option<worker::Reply> {
    session.update(|session| worker::run(server, session, args, proto))
}
