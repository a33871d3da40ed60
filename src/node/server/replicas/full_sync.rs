//! The thread that performs a full sync for one Redis replica. It sends an RDB file (the copy), and
//! then the writes that were made meanwhile.
//!
//! When a batch commits, the state machine passes its commands to the replicas and submits its rows
//! to the store without releasing the engine lock in between. A checkpoint that is started under
//! that lock therefore contains exactly the writes that the replication stream has already carried,
//! and the replica gets all later writes from the stream.
//!
//! Invariants: this thread holds the engine lock only to start the checkpoint, and lowers its own
//! priority only afterwards. The client's SYNC or PSYNC stays blocked until the copy has been sent,
//! so no other reply can land in the middle of the copy. After any failure the client is
//! disconnected.

use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use bytes::BytesMut;

use pontoon_common::background;
use pontoon_common::memory::Reservation;
use pontoon_engine::command::blocking::{BlockedReply, ReplySlot};
use pontoon_engine::{EngineState, Outcome};
use pontoon_keyspace::locks::Locks;
use pontoon_keyspace::rdb::Dialect;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::transactions::Ticket;

use super::copy_failed;
use super::dump::{Dump, Format, Output, RDB_END_LEN};
use super::link::{Link, POLL_INTERVAL};
use super::replica::{Replica, ReplicaCapabilities, State};
use super::scratch::Scratch;
use super::source::Checkpoints;
use crate::Server;
use crate::limits::{REPLICA_COPIES_MAX, REPLICA_SORT_MAX, REPLICAS_MAX};

/// How long a client has to read an error reply before it is disconnected.
const ERROR_DELAY: Duration = Duration::from_secs(1);
/// How long a part of a joined file waits to be read, while the other shards send theirs.
const JOINED_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Bytes of memory reserved for one full copy: RocksDB's cache and cursors, the sorted keys and the
/// buffered replication stream.
const COPY_MEMORY: usize = 24 << 20;

/// The state that all full syncs of a node share: its checkpoints, scratch directory and counters.
pub(crate) struct CopySource {
    pub checkpoints: Box<dyn Checkpoints>,
    /// The parent of the copies' scratch directories.
    pub dir: PathBuf,
    /// The number of full-sync threads, and of those that are sending a copy.
    pub threads: AtomicUsize,
    pub running: AtomicUsize,
}

/// A permit that increments a bounded counter when it is taken, and decrements it when dropped.
struct Permit<'a>(&'a AtomicUsize);

impl Permit<'_> {
    fn take(count: &AtomicUsize, max: usize) -> Option<Permit<'_>> {
        let more = |count: usize| (count < max).then_some(count + 1);
        let taken = count.fetch_update(AcqRel, Acquire, more);
        taken.ok().map(|_| Permit(count))
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, AcqRel);
    }
}

/// One full sync.
pub(super) struct FullSync {
    pub server: Arc<Server>,
    pub copies: Arc<CopySource>,
    pub replica: Arc<Replica>,
    pub announced: ReplicaCapabilities,
    /// The replica used PSYNC, so it gets the replication ID and offset.
    pub is_psync: bool,
    pub timeout: Duration,
    /// A batch that was proposed after the SYNC or PSYNC request, as an `Engine::era` and a batch
    /// number. The checkpoint waits for its commit. That confirms that this node is still the
    /// primary, and ensures that the copy includes all writes from before the request, which are
    /// not in this replica's stream.
    pub batch: (u64, u64),
    /// The newest prepared part of a transaction across shards at the time of the request.
    pub last_intent: Option<Ticket>,
    pub reply: Arc<ReplySlot>,
}

impl FullSync {
    /// Sends the full copy, and then the writes that were buffered meanwhile. Blocks until both are
    /// sent or the sync fails.
    pub(super) fn run(self) {
        let mut has_started = false;
        // Limit the threads separately from the replicas, because a thread outlives its client
        // while the store is too busy to create its checkpoint.
        let permit = Permit::take(&self.copies.threads, 2 * REPLICAS_MAX);
        let sent = match &permit {
            Some(_) => self.send_all(&mut has_started),
            None => Err(io::Error::other(
                "earlier full syncs are still waiting for the store; try again later",
            )),
        };
        drop(permit);

        let Err(error) = sent else {
            return;
        };
        let addr = &self.replica.client.addr;
        tracing::warn!(addr, %error, "full sync failed");

        if !has_started {
            self.deliver(format!("-{}\r\n", copy_failed(&error).as_str()).as_bytes());
            let since = Instant::now();
            while !self.replica.is_gone() && since.elapsed() < ERROR_DELAY {
                thread::sleep(POLL_INTERVAL);
            }
        }
        self.replica.client.kill();
    }

    fn send_all(&self, has_started: &mut bool) -> io::Result<()> {
        let scratch = Scratch::create(&self.copies.dir, self.server.disk.clone())?;
        let timeout = if self.announced.joined {
            JOINED_TIMEOUT
        } else {
            self.timeout
        };
        let mut link = Link::new(&self.server, &self.replica, &scratch, timeout);
        let copied = self.send_copy(&mut link);
        *has_started = link.has_started;
        copied?;
        if !self.replica.wants_stream {
            return Ok(());
        }

        scratch.remove_checkpoint();
        if self.announced.eof {
            // A replica looks for the EOF marker only at the end of a read, so the stream must wait
            // until it has acknowledged the copy.
            link.wait_for_replica(|_| self.replica.acknowledged.lock().is_some())?;
        }
        *self.replica.state.lock() = State::Online;
        link.catch_up()
    }

    fn send_copy(&self, link: &mut Link<'_>) -> io::Result<()> {
        self.wait_for_commit(link)?;
        let _permit = loop {
            if let Some(permit) = Permit::take(&self.copies.running, REPLICA_COPIES_MAX) {
                break permit;
            }
            link.maintain()?;
            thread::sleep(POLL_INTERVAL);
        };
        let reservation = self.reserve_memory(link)?;

        let started = Instant::now();
        let (resync, mut format) = self.checkpoint(link)?;
        background::lower_priority(background::NICENESS);
        let scratch = link.scratch;
        let checkpoint = self.copies.checkpoints.open(&scratch.checkpoint())?;
        let dump = Dump::survey(&*checkpoint, scratch, REPLICA_SORT_MAX, link)?;
        // Release the reservation: the memory is now actually allocated, so the budget would count
        // it twice.
        drop(reservation);

        let dialect = self.announced.dialect(dump.additions);
        let dialect = dialect.map_err(io::Error::other)?;
        format.target = dialect.into();
        let addr = &self.replica.client.addr;
        let name = dialect.name();
        tracing::info!(addr, keys = dump.keys(), format = name, "full sync started");
        if dialect == Dialect::Redis74 && !self.announced.pontoon {
            tracing::warn!(
                addr,
                "the copy has expiring hash fields and needs Redis 7.4 or later"
            );
        }
        if dump.additions.released_entries && dialect != Dialect::Redis88 {
            tracing::warn!(
                addr,
                "the copy assigns released stream entries to the consumer \"\""
            );
        }
        if !self.announced.pontoon && dump.has_indexes()? {
            tracing::warn!(
                addr,
                "Redis and Valkey do not load the copy's search indexes; create them there"
            );
        }

        let mut eof_marker = String::new();
        let length_header = if self.announced.eof {
            eof_marker = hex::encode(rand::random::<[u8; 20]>());
            format!("EOF:{eof_marker}")
        } else {
            dump.write(&format, &mut Counter(link))?.to_string()
        };

        *self.replica.state.lock() = State::SendBulk;
        if self.is_psync {
            link.write_all(resync.as_bytes())?;
        }
        write!(link, "${length_header}\r\n")?;
        let bytes = dump.write(&format, link)?;
        link.write_all(eof_marker.as_bytes())?;

        // Deliver the file's trailer as the reply to the blocked SYNC or PSYNC, so that the
        // connection is unblocked before the replica has the whole file. The trailer starts with
        // the EOF opcode, which the connection cannot mistake for an error reply.
        self.deliver(&link.finish_copy(RDB_END_LEN + eof_marker.len())?);
        let ms = started.elapsed().as_millis() as u64;
        tracing::info!(addr, bytes, ms, "full sync sent");
        Ok(())
    }

    fn reserve_memory(&self, link: &mut Link<'_>) -> io::Result<Reservation> {
        let since = Instant::now();
        let mut reservation = Reservation::default();
        while !reservation.try_resize(COPY_MEMORY) {
            if since.elapsed() > self.timeout {
                return Err(io::Error::other(
                    "not enough free memory; try again, or use a larger plan",
                ));
            }
            link.maintain()?;
            thread::sleep(10 * POLL_INTERVAL);
        }
        Ok(reservation)
    }

    fn wait_for_commit(&self, link: &mut Link<'_>) -> io::Result<()> {
        let engine = &self.server.engine;
        let (era, batch) = self.batch;
        loop {
            match engine.outcome(era, batch) {
                Outcome::Committed => return Ok(()),
                Outcome::Unknown => return Err(not_primary()),
                Outcome::Pending => link.maintain()?,
            }
            thread::sleep(POLL_INTERVAL / 10);
        }
    }

    /// Creates the checkpoint. Returns the FULLRESYNC reply for PSYNC and the RDB format options,
    /// in which the caller must still set the dialect.
    fn checkpoint(&self, link: &mut Link<'_>) -> io::Result<(String, Format)> {
        let mut core = loop {
            if let Some(core) = self.server.engine.try_lock()
                && !self.would_miss_changes(&core)
            {
                break core;
            }
            link.maintain()?;
            thread::sleep(POLL_INTERVAL);
        };
        if core.era() != self.batch.0 || self.replica.is_gone() {
            return Err(not_primary());
        }

        // A resharding may have started since the request was accepted.
        let own = Ownership::of(&core.ks.system);
        if own.is_some_and(|own| own.is_moving() || !own.map.is_settled()) {
            return Err(io::Error::other("slots are being moved between the shards"));
        }
        let holds = &self.server.replicas.holds;
        if self.announced.joined && !holds.end(&self.replica.client, core.era()) {
            return Err(io::Error::other(
                "the shards could not start their copies together; try again",
            ));
        }

        let (done, result) = mpsc::channel();
        let done = Box::new(move |made| drop(done.send(made)));
        let dir = link.scratch.checkpoint();
        self.copies.checkpoints.begin(&dir, done);
        let (id, offset) = self.server.replicas.start_feed(&mut core, &self.replica);
        let (_, committed) = core.committed_digest();
        let format = Format {
            target: Dialect::default().into(),
            // Compress only for a client that keeps the file. A replica would decompress it at
            // once.
            compress: !self.replica.wants_stream,
            now_ms: pontoon_engine::clock::cluster_ms(&core),
            limits: core.ks.limits,
        };
        drop(core);

        let digest = loop {
            match result.recv_timeout(POLL_INTERVAL) {
                Ok(made) => break made?,
                Err(RecvTimeoutError::Timeout) => {}
                Err(error) => return Err(io::Error::other(error)),
            }
            if let Err(error) = link.maintain() {
                self.replica.client.kill();
                // The directory cannot be removed while the store may still write to it.
                let _ = result.recv();
                return Err(error);
            }
        };

        if digest != committed {
            return Err(io::Error::other(format!(
                "the checkpoint has digest {digest:032x}, but the committed data had \
                 {committed:032x}; try again"
            )));
        }
        Ok((format!("+FULLRESYNC {id} {offset}\r\n"), format))
    }

    /// Whether some changes would be neither in a checkpoint that starts now, nor in the stream.
    /// No commands were recorded for the parts that were prepared before the request.
    fn would_miss_changes(&self, core: &EngineState) -> bool {
        let first_intent = Locks::of(&core.ks).intents().first();
        let has_old_intent = first_intent.is_some_and(|first| Some(*first) <= self.last_intent);

        let gap = *self.server.replicas.gap.lock();
        let outcome = gap.map(|(era, batch)| core.outcome(era, batch));
        self.replica.wants_stream && (has_old_intent || outcome == Some(Outcome::Pending))
    }

    fn deliver(&self, reply: &[u8]) {
        self.replica.copied.fetch_add(reply.len() as u64, Relaxed);
        self.reply.deliver(BlockedReply {
            reply: BytesMut::from(reply),
            era: self.batch.0,
            wait: 0,
            ran: None,
            unserved: None,
        });
    }
}

fn not_primary() -> io::Error {
    io::Error::other("the connection was closed, or this node is no longer the primary")
}

/// An output that discards its bytes. It is used to measure the copy for a client that needs the
/// length before the data.
struct Counter<'a, 'b>(&'a mut Link<'b>);

impl Write for Counter<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.step().map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Output for Counter<'_, '_> {
    fn step(&mut self) -> io::Result<()> {
        self.0.step()
    }
}
