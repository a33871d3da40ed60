//! Serves clients that are blocked on a key, as soon as the key changes.
//!
//! Invariants: a waiter is dequeued before its command is rerun, so it is served at most once. Its
//! reply waits for the commit like any other. A client that receives UNBLOCKED was not served: no
//! batch contains any part of its request.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use pontoon_common::limits::BATCH_LEN_MAX;
use pontoon_common::memory::pressure;
use pontoon_keyspace::Entry;
use pontoon_resp::ReplyBuffer;

use super::state::EngineState;
use crate::budget;
use crate::command::acl::Denied;
use crate::command::blocking::{BlockedReply, Kind, Ran, Waiter};
use crate::command::{self, CommandError};

/// A blocked read with a longer reply is refused while memory is low.
const SMALL_REPLY_LEN: usize = 4096;

impl EngineState {
    /// Runs the commands of those who wait for keys that have changed. Called after every command, or after the
    /// whole transaction or script, with whose mutations theirs then go into one batch.
    pub fn serve_blocked(&mut self) {
        while let Some((db, key, clients)) = self.blocking.next_ready() {
            // Each is tried once for this change: who has to wait again goes to the end of the line.
            for client in clients {
                if !self.wants(client, db, &key) {
                    continue;
                }
                if let Some(waiter) = self.blocking.remove(client) {
                    self.serve(waiter);
                }
            }
        }
    }

    /// Serves the blocked XREADGROUP CLAIM requests for which an entry has become idle long enough.
    pub fn serve_claims(&mut self) {
        if self.blocking.is_empty() || !self.leading_role() || self.is_turn_full() {
            return;
        }
        let now = self.tick();
        if now >= self.settings.paused_until {
            self.blocking.touch_claimable(&self.ks, now);
            self.serve_blocked();
        }
    }

    fn wants(&self, client: u64, db: u32, key: &[u8]) -> bool {
        let now = self.now_ms();
        let present = |e: &&Entry| !e.expired(now) || self.ks.imports(now);
        let entry = self.ks.entry(db, key).filter(present);
        self.blocking.get(client).is_some_and(|w| {
            let comes = w.block.on_gone || entry.is_some_and(|e| w.block.kind.is(&e.value));
            comes && !w.gone.load(Ordering::Acquire)
        })
    }

    fn serve(&mut self, waiter: Waiter) {
        let Some(handler) = command::handler(waiter.command) else {
            return;
        };
        let started = Instant::now();
        let args: SmallVec<[&[u8]; 8]> = waiter.args.iter().map(|a| &a[..]).collect();
        let mut out = ReplyBuffer::new(waiter.proto).budgeted();
        // Its user's rules are those of now, not those of when it began to wait.
        self.refresh_users();
        let spec = waiter.command.spec();
        let allowed = match self.users.get(&waiter.user) {
            Some(user) => user.check(spec, &args),
            None => Err(Denied::COMMAND),
        };
        let user = self
            .users
            .get(&waiter.user)
            .filter(|u| !u.unrestricted())
            .cloned();
        let rules = self.gate.system();
        let begun = self.mark();
        let mark = self.begin_record();
        let (mut result, wait, block) = self.within_budget(|core| {
            let _exempt = budget::exempt(spec);
            let mut ctx = core.ctx(waiter.db);
            ctx.client = waiter.client;
            ctx.no_touch = waiter.no_touch;
            ctx.user = user;
            let result = match allowed {
                Ok(()) => handler(&mut ctx, &args, &mut out),
                Err(denied) => Err(CommandError::text(format!(
                    "NOPERM {}",
                    denied.message(&waiter.user, spec)
                ))),
            };
            (result, ctx.wait.max(rules), ctx.block.take())
        });

        // One write can answer thousands of readers, each with a copy, before any reply is sent.
        pressure::note_growth(out.len());
        let is_large_copy = out.len() > SMALL_REPLY_LEN && waiter.block.kind == Kind::Stream;
        let refusal = if self.bytes_since(&begun) > BATCH_LEN_MAX {
            Some(CommandError::TOO_MUCH)
        } else if result == Err(CommandError::NO_MEMORY) {
            Some(CommandError::NO_MEMORY)
        } else if is_large_copy && pressure::is_low() {
            Some(CommandError::NO_MEMORY_FOR_REPLY)
        } else {
            CommandError::of_overflow(&mut out)
        };
        if let Some(fail) = refusal {
            self.rollback(begun);
            out = ReplyBuffer::new(waiter.proto);
            result = Err(fail);
        }
        if let Some(mark) = &mark {
            self.record_done(mark, spec, &args, waiter.db, out.as_slice());
            self.end_unit(true);
        }
        self.tracking
            .read(waiter.client, waiter.caching, spec, &args);
        self.tracking.bound(&mut self.rng);
        drop(args);
        let took = started.elapsed();
        match (result, block) {
            (Err(fail), _) => {
                out.clear();
                out.error(fail.as_str());
            }
            (Ok(()), Some(block)) => {
                self.blocking.add(Waiter { block, ..waiter });
                return;
            }
            (Ok(()), None) => {}
        }
        waiter.parcel.deliver(BlockedReply {
            reply: out.take(),
            era: self.era(),
            wait,
            ran: Some(Ran {
                args: waiter.args,
                took,
                denied: allowed.err(),
            }),
            unserved: None,
        });
    }

    /// Ends a client's wait with this reply; says whether it waited.
    pub fn unblock(&mut self, client: u64, reply: impl FnOnce(&mut ReplyBuffer)) -> bool {
        self.unblock_after(client, 0, reply)
    }

    /// The same, with a reply that waits for a batch.
    pub fn unblock_after(
        &mut self,
        client: u64,
        wait: u64,
        reply: impl FnOnce(&mut ReplyBuffer),
    ) -> bool {
        let Some(waiter) = self.blocking.remove(client) else {
            return false;
        };
        let mut out = ReplyBuffer::new(waiter.proto);
        reply(&mut out);
        waiter.parcel.deliver(BlockedReply {
            reply: out.take(),
            era: self.era(),
            wait,
            ran: Some(Ran {
                args: waiter.args,
                took: Duration::ZERO,
                denied: None,
            }),
            unserved: None,
        });
        true
    }

    /// The data are another Redis's from now on: nobody who waits here was served.
    pub fn unblock_all(&mut self) {
        self.release_all(|_| false);
    }

    /// This node leads no more; batches up to this one are committed. Nobody who waits here was served: who waits for a key
    /// waits on at the next leader, unless what it waits for follows from what was taken back.
    pub(super) fn let_wait_on(&mut self, committed: u64) {
        self.release_all(|waiter| waiter.wait <= committed);
    }

    fn release_all(&mut self, waits_on: impl Fn(&Waiter) -> bool) {
        for waiter in self.blocking.drain() {
            let mut out = ReplyBuffer::new(waiter.proto);
            out.error(CommandError::UNBLOCKED.as_str());
            let parcel = waiter.parcel.clone();
            let waits_on = waits_on(&waiter);
            parcel.deliver(BlockedReply {
                reply: out.take(),
                era: 0,
                wait: 0,
                ran: None,
                unserved: waiter.unserved().filter(|_| waits_on),
            });
        }
    }
}
