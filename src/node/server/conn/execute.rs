//! Runs the requests in a connection's input buffer.
//!
//! Invariant: the batch that each reply waits for is decided before the engine's lock is released.

use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_common::memory::pressure;
use pontoon_engine::command::{Args, blocking, table};
use pontoon_engine::durability::take_barrier;

use super::prefetch::Prefetcher;
use super::{BlockedRequest, Conn, Need, early_replies, shrink_if_empty};
use crate::Session;
use crate::dispatch::{self, Blocked, DispatchResult, Tally};
use crate::limits::COMMANDS_PER_TURN_MAX;
use crate::scripts::worker;

impl<S: AsyncRead + AsyncWrite + Unpin> Conn<S> {
    /// Takes the engine lock once and runs buffered requests, up to `COMMANDS_PER_TURN_MAX`.
    /// Returns whether it made progress.
    pub(super) fn execute(&mut self, cx: &mut Context<'_>) -> bool {
        let live = &self.server.live;
        self.parser.bulk_len_max = live.bulk_len_max.load(Relaxed);
        self.parser.request_len_max = live.request_len_max.load(Relaxed);
        self.session.memory.input = self.input.len();
        self.session.memory.input_free = self.input.capacity() - self.input.len();
        self.session.memory.output = 0;
        self.paused_until = None;

        let mut prefetcher = Prefetcher::default();
        if self.session.authenticated {
            prefetcher.parse(&mut self.parser, &self.input);
        }

        let Some(mut core) = self.server.engine.try_lock() else {
            prefetcher.finish(&mut self.parser, 0);
            self.input_unexamined = true;
            return self.execute_busy(cx);
        };
        if self.server.engine.holds_up(cx.waker()) {
            prefetcher.finish(&mut self.parser, 0);
            self.input_unexamined = true;
            return false;
        }
        if self.early.close_if_undone(&mut core, &self.session) {
            return true;
        }

        // If an earlier call could not try the buffered requests, keep the connection open for them
        // by setting `has_backlog`. `drive` clears that flag when nothing runs, so the connection
        // still closes if the input is an incomplete request followed by EOF.
        self.has_backlog |= std::mem::take(&mut self.input_unexamined);
        core.tick();
        // Discard the previous command's timestamps: it may have run long ago on the worker thread.
        self.session.begins = None;
        self.session.ended = None;

        let credit = self.intake.credit();
        let batch_bytes = core.turn_len();
        let run = self.replies.begin_run();
        let savepoint = core.mark();
        let tally = Tally::start(&self.server);

        let mut slow_request = None;
        let mut ran = 0;
        let mut consumed = 0;
        while ran < COMMANDS_PER_TURN_MAX
            && !self.session.closing
            && self.blocked.is_none()
            && self.replies.len() < self.backlog_max()
        {
            let buffer = (&self.input[..], consumed);
            let authenticated = self.session.authenticated || core.users.open();
            let keys = (&mut core.ks, self.session.db);
            match prefetcher.step(&mut self.parser, buffer, authenticated, keys) {
                Ok(true) => {}
                Ok(false) => break,
                Err(e) => {
                    self.replies.out.error_bytes(&e.message());
                    if self.replies.is_withholding() {
                        self.replies.withhold(0, 0);
                    } else {
                        self.replies.mark(0, 0);
                    }
                    self.session.closing = true;
                    ran += 1;
                    break;
                }
            }

            // Fill the vector in place, because `collect` would copy its whole inline array.
            let mut args = smallvec::SmallVec::<[&[u8]; 16]>::new();
            args.extend(prefetcher.words(&self.input[consumed..]));
            if !args.is_empty() {
                // Consecutive subscription changes wait for earlier messages together. Any other
                // request runs afterwards, because its reply must follow theirs.
                let is_withholding = self.replies.is_withholding();
                if is_withholding && !is_subscription_command(&args) {
                    break;
                }

                let names_changed = self.session.names_changed;
                let (covered, index) = self.read_index;
                self.session.read_index = (consumed < covered).then_some(index);
                match dispatch::run(
                    &self.server,
                    &mut core,
                    &mut self.session,
                    &args,
                    &mut self.replies.out,
                ) {
                    DispatchResult::Replied { wait }
                        if is_withholding || self.session.names_changed != names_changed =>
                    {
                        take_barrier(&mut core);
                        self.replies.withhold(core.era(), wait);
                    }
                    DispatchResult::Replied { wait } => {
                        let may_leave_early =
                            !take_barrier(&mut core) && wait > 0 && self.session.is_async(&core);
                        self.replies.mark_as(core.era(), wait, may_leave_early);
                    }
                    DispatchResult::Blocked(Blocked {
                        parcel: reply_slot,
                        command,
                        timeout_ms,
                    }) => {
                        if take_barrier(&mut core) {
                            self.early.hold_later_replies(&mut self.replies);
                        }
                        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms));
                        self.blocked = Some(BlockedRequest {
                            reply_slot,
                            command,
                            deadline: timeout.map(|d| Box::pin(tokio::time::sleep(d))),
                        });
                    }
                    DispatchResult::NeedsPrimary => {
                        self.need = Some(Need::Primary);
                        break;
                    }
                    DispatchResult::WantsPrimary => {
                        self.need = Some(Need::PrimaryOrHere);
                        break;
                    }
                    DispatchResult::NeedsReadIndex => {
                        self.need = Some(Need::ReadIndex);
                        break;
                    }
                    DispatchResult::Held { until } => {
                        self.paused_until = Some(until);
                        break;
                    }
                    DispatchResult::Long => {
                        slow_request = Some((blocking::own(&args), prefetcher.len()));
                        break;
                    }
                }
            }

            consumed += prefetcher.len();
            ran += 1;
            self.session.begins = self.session.ended.take();

            // After READONLY, the forwarding standby may serve the following requests itself.
            let sent_readonly =
                self.state_sender.is_some() && self.session.last_command == "readonly";
            // A full batch must be proposed before more commands run.
            let full = core.is_turn_full();
            if sent_readonly || full || self.server.engine.pause.active() {
                break;
            }
        }
        prefetcher.finish(&mut self.parser, consumed);
        if self.replies.is_withholding() {
            self.server.hub.signal_when_delivered(&self.session.client);
        }

        // Check the leader lease after running the reads: if it is still valid, they saw current
        // data. Without a lease, hold the replies until a new batch commits, which confirms that
        // this node is still the leader. A batch that was already proposed cannot confirm that:
        // while this process was paused, the next leader may have committed it and then overwritten
        // its keys.
        if core.leading_role()
            && self.replies.unproven(run, core.batch())
            && !self.server.engine.lease_valid()
        {
            let era = core.era();
            let batch = core.want_mark();
            self.replies.hold_back(run, era, batch);
        }

        if let Some(batch) = early_replies::open_window(&self.server, &mut core, &mut self.session)
        {
            self.replies.hold_back(run, core.era(), batch);
        }
        if self.early.release(
            &self.server,
            &mut core,
            &mut self.session,
            &mut self.replies,
        ) {
            early_replies::invalidate_caches(&self.server, &mut core, &savepoint);
        }
        for batch in self.replies.waits_for(core.era()) {
            core.wait(batch, cx.waker());
        }

        let asleep = self.session.asleep.is_some();
        // Reuse the last command's end time for the statistics, which saves reading the clock.
        let now = self.session.begins.take().unwrap_or_else(Instant::now);
        let counts = self.server.counters.rated();
        self.server.stats.sample(now, counts, || core.memory());
        let changed_bytes = core.turn_len().saturating_sub(batch_bytes);
        drop((core, credit, tally));
        pressure::note_growth(consumed + changed_bytes);

        self.count_blocked(self.paused_until.is_some() && !asleep || self.blocked.is_some());
        self.consume(consumed);
        shrink_if_empty(&mut self.input);
        self.session.memory.input = self.input.len();
        self.session.memory.input_free = self.input.capacity() - self.input.len();
        self.session.memory.output = self.replies.len();
        self.session.memory.room = self.replies.room();
        self.session.show_at(now);

        if ran > 0 && self.need.is_none() && self.standby_can_take_over() {
            self.need = Some(Need::ForwardingNode);
        }
        if let Some((args, len)) = slow_request {
            // The connection keeps an unused placeholder until the worker returns the session.
            let placeholder = Session::new(self.session.client.clone());
            let session = std::mem::replace(&mut self.session, placeholder);
            let receiver = worker::hand(&self.server, session, args, self.replies.out.proto());
            self.worker_job = Some((receiver, len));
            self.intake.release();
            return true;
        }
        ran > 0 || self.need.is_some()
    }
}

/// Whether a request is one of the SUBSCRIBE and UNSUBSCRIBE commands.
fn is_subscription_command(args: Args<'_>) -> bool {
    table::resolve(args).is_ok_and(|spec| spec.full_name.ends_with("subscribe"))
}
