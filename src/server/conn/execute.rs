//! Runs the requests in a connection's input buffer.
//!
//! Invariant: the batch that each reply waits for is decided before the engine's lock is released.

use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_common::memory::pressure;
use pontoon_engine::command::blocking;
use pontoon_engine::durability::take_barrier;

use super::prefetch::Ahead;
use super::{Conn, Need, Waiting, early_replies, shrink_if_empty};
use crate::Session;
use crate::dispatch::{self, Blocked, DispatchResult, Tally};
use crate::limits::COMMANDS_PER_TURN_MAX;
use crate::scripts::worker;

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// Runs the requests in the buffer under one hold of the engine's lock. Says whether there was one.
    pub(super) fn execute(&mut self, cx: &mut Context<'_>) -> bool {
        let live = &self.server.live;
        self.parser.bulk_len_max = live.bulk_len_max.load(Relaxed);
        self.parser.request_len_max = live.request_len_max.load(Relaxed);
        self.session.memory.input = self.input.len();
        self.session.memory.input_free = self.input.capacity() - self.input.len();
        self.session.memory.output = 0;
        self.paused = None;
        let mut ahead = Ahead::default();
        if self.session.authenticated {
            ahead.parse(&mut self.parser, &self.input);
        }
        let Some(mut core) = self.server.engine.try_lock() else {
            ahead.leave(&mut self.parser, 0);
            self.unseen = true;
            return self.execute_busy(cx);
        };
        if self.server.engine.holds_up(cx.waker()) {
            ahead.leave(&mut self.parser, 0);
            self.unseen = true;
            return false;
        }
        if self.early.close_if_undone(&mut core, &self.session) {
            return true;
        }

        // By way of the other, so that half a request at the end still ends the connection.
        self.behind |= std::mem::take(&mut self.unseen);
        core.tick();
        // The last command may have run elsewhere, and long ago.
        (self.session.begins, self.session.ended) = (None, None);
        let credit = self.intake.credit();
        let batch_bytes = core.turn_len();
        let run = self.held.begin_run();
        let start = core.mark();
        let tally = Tally::start(&self.server);
        let mut long = None;
        let mut ran = 0;
        let mut at = 0;
        while ran < COMMANDS_PER_TURN_MAX
            && !self.session.closing
            && self.blocked.is_none()
            && self.held.len() < self.backlog_max()
        {
            let buffer = (&self.input[..], at);
            let authenticated = self.session.authenticated || core.users.open();
            let keys = (&mut core.ks, self.session.db);
            match ahead.step(&mut self.parser, buffer, authenticated, keys) {
                Ok(true) => {}
                Ok(false) => break,
                Err(e) => {
                    self.held.out.error_bytes(&e.message());
                    self.held.mark(0, 0);
                    self.session.closing = true;
                    ran += 1;
                    break;
                }
            }
            // Filled in place, because `collect` would copy the whole array.
            let mut args = smallvec::SmallVec::<[&[u8]; 16]>::new();
            args.extend(ahead.words(&self.input[at..]));
            if !args.is_empty() {
                let (covered, index) = self.asked;
                self.session.read_index = (at < covered).then_some(index);
                match dispatch::run(
                    &self.server,
                    &mut core,
                    &mut self.session,
                    &args,
                    &mut self.held.out,
                ) {
                    DispatchResult::Replied { wait } => {
                        let may_leave_early =
                            !take_barrier(&mut core) && wait > 0 && self.session.is_async(&core);
                        self.held.mark_as(core.era(), wait, may_leave_early);
                    }
                    DispatchResult::Blocked(Blocked {
                        parcel,
                        command,
                        timeout_ms,
                    }) => {
                        if take_barrier(&mut core) {
                            self.early.hold_later_replies(&mut self.held);
                        }
                        let after = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms));
                        self.blocked = Some(Waiting {
                            parcel,
                            command,
                            deadline: after.map(|d| Box::pin(tokio::time::sleep(d))),
                        });
                    }
                    DispatchResult::NeedsPrimary => {
                        self.stuck = Some(Need::Primary);
                        break;
                    }
                    DispatchResult::WantsPrimary => {
                        self.stuck = Some(Need::PrimaryOrHere);
                        break;
                    }
                    DispatchResult::NeedsReadIndex => {
                        self.stuck = Some(Need::ReadIndex);
                        break;
                    }
                    DispatchResult::Held { until } => {
                        self.paused = Some(until);
                        break;
                    }
                    DispatchResult::Long => {
                        long = Some((blocking::own(&args), ahead.len()));
                        break;
                    }
                }
            }
            at += ahead.len();
            ran += 1;
            self.session.begins = self.session.ended.take();
            // What follows may be for the node that relays the session.
            let reads = self.teller.is_some() && self.session.last_command == "readonly";
            // Beyond its bound the turn goes to the log before more is done.
            let full = core.is_turn_full();
            if reads || full || self.server.engine.pause.active() {
                break;
            }
        }
        ahead.leave(&mut self.parser, at);
        // Checked after the reads: under a lease that holds now, what they saw was current when they were asked. Without
        // one, only a batch that is proposed from now on proves it. One that is in flight already does not: while this
        // process was stopped, the next leader may have committed it and overwritten what it wrote.
        if core.leading_role()
            && self.held.unproven(run, core.batch())
            && !self.server.engine.lease_valid()
        {
            let era = core.era();
            let batch = core.want_mark();
            self.held.hold_back(run, era, batch);
        }

        if let Some(batch) = early_replies::open_window(&self.server, &mut core, &mut self.session)
        {
            self.held.hold_back(run, core.era(), batch);
        }
        if self
            .early
            .release(&self.server, &mut core, &mut self.session, &mut self.held)
        {
            early_replies::invalidate_caches(&self.server, &mut core, &start);
        }
        for batch in self.held.waits_for(core.era()) {
            core.wait(batch, cx.waker());
        }
        let asleep = self.session.asleep.is_some();
        // When the last command was done: for what is merely shown the clock is not asked again.
        let now = self.session.begins.take().unwrap_or_else(Instant::now);
        let counts = self.server.counters.rated();
        self.server.stats.sample(now, counts, || core.memory());
        let changed_bytes = core.turn_len().saturating_sub(batch_bytes);
        drop((core, credit, tally));
        pressure::note_growth(at + changed_bytes);
        self.count_blocked(self.paused.is_some() && !asleep || self.blocked.is_some());
        self.consume(at);
        shrink_if_empty(&mut self.input);
        self.session.memory.input = self.input.len();
        self.session.memory.input_free = self.input.capacity() - self.input.len();
        self.session.memory.output = self.held.len();
        self.session.memory.room = self.held.room();
        self.session.show_at(now);
        if ran > 0 && self.stuck.is_none() && self.reads_there() {
            self.stuck = Some(Need::Relay);
        }
        if let Some((args, len)) = long {
            // Until it has its session back, this connection has one that nothing is done with.
            let stays = Session::new(self.session.client.clone());
            let session = std::mem::replace(&mut self.session, stays);
            let receiver = worker::hand(&self.server, session, args, self.held.out.proto());
            self.long = Some((receiver, len));
            self.intake.release();
            return true;
        }
        ran > 0 || self.stuck.is_some()
    }
}
