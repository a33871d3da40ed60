//! Decides when the pending batch is proposed, and encodes it for the log.
//!
//! Invariant: while a batch is held back for more writes, `gathers` gives the proposer a time limit.

use std::time::Duration;

use pontoon_common::memory;
use pontoon_keyspace::mutation::codec::{PIECE_LEN_MAX, Piece};
use pontoon_keyspace::mutation::entry::{Header, encode_batch};

use super::{EngineState, InFlight, Proposal, Role};
use crate::limits::DEFERRED_BYTES_MAX;
use crate::pipeline::BatchSize;

impl EngineState {
    /// Changes that are executed and not proposed.
    pub fn turn_count(&self) -> u64 {
        self.turn.count
    }

    /// Bytes of what is executed and not proposed, its rows and before-images included, and of messages that may wait for a
    /// commit.
    pub fn turn_len(&self) -> usize {
        self.turn.bytes() + self.published
    }

    /// Whether the log must take the turn before more is executed.
    #[inline]
    pub fn is_turn_full(&self) -> bool {
        self.turn_len() > memory::turn_len_max()
    }

    pub(crate) fn wants_proposal(&self) -> bool {
        #[cfg(feature = "planted-bugs")]
        if !self.torn.is_empty() {
            return true;
        }
        matches!(self.role, Role::Leading { .. })
            && (self.mark_wanted || !self.turn.is_empty() && !self.is_gathering())
            && self.has_room_in_flight()
    }

    /// Whether the pending batch is held back for more writes.
    pub(crate) fn is_gathering(&self) -> bool {
        self.is_deferred() || !self.gather.is_over(self.turn.count)
    }

    /// Whether the pending batch may grow, because no client or subscriber waits for it.
    fn is_deferred(&self) -> bool {
        self.async_writes.may_defer(self.turn.batch)
            && !self.waiters.contains_key(&self.turn.batch)
            && self.turn.events.is_empty()
            && self.turn_len() < DEFERRED_BYTES_MAX
    }

    fn has_room_in_flight(&self) -> bool {
        let in_flight = self.in_flight.iter().map(|batch| batch.size);
        // This failpoint leaves a gap, which takes two batches.
        self.pipeline.admits(in_flight, self.turn_size())
            || self.in_flight.len() == 1
                && pontoon_common::fault_injection::staged("refused-proposal")
    }

    fn turn_size(&self) -> BatchSize {
        BatchSize {
            changes: self.turn.count,
            bytes: self.turn.bytes(),
        }
    }

    /// Sets the network round trip that a commit takes, which decides how many batches overlap.
    pub fn set_round_trip(&mut self, round_trip: Duration) {
        self.pipeline.set_round_trip(round_trip);
    }

    /// How many bytes of mutations the log has room for in one entry.
    pub fn set_piece_len(&mut self, len: usize) {
        self.piece_len = len.min(PIECE_LEN_MAX);
    }

    /// Whether entries go to other nodes, so that a turn is worth waiting for.
    pub fn gather(&mut self, on: bool) {
        self.gather.allow(on);
    }

    /// How long the turn may wait for more changes than it has; none: it does not.
    pub fn gathers(&self) -> Option<Duration> {
        if self.is_deferred() {
            return Some(self.async_writes.deferral_left(self.boottime_us()));
        }
        self.gather.wait(self.turn.count)
    }

    /// The turn has waited long enough.
    pub fn gather_no_more(&mut self) {
        self.end_deferral();
        self.gather.taken(self.time.boottime_us(), self.turn.count);
    }

    pub(crate) fn take_tell_of_wait(&mut self) -> bool {
        std::mem::take(&mut self.tell_of_wait)
    }

    /// A planted bug: a transaction is cut here, and what it did so far is proposed by itself.
    #[cfg(feature = "planted-bugs")]
    pub fn tear(&mut self) {
        let whole = self.torn.is_empty() && !self.turn.is_empty();
        if pontoon_common::fault_injection::is("torn-transaction") && whole {
            self.mark_wanted = true;
            let piece = self.take_proposal();
            self.torn.extend(piece);
        }
    }

    /// Takes what was executed for proposal, if there is something and room.
    pub fn take_proposal(&mut self) -> Option<Proposal> {
        #[cfg(feature = "planted-bugs")]
        if let Some(piece) = self.torn.pop_front() {
            return Some(piece);
        }
        let Role::Leading { epoch } = self.role else {
            return None;
        };
        if !self.wants_proposal() {
            return None;
        }
        self.tick();
        self.settle_tracking(true);
        self.mark_wanted = false;
        let batch = self.turn.batch;
        let size = self.turn_size();
        let next = self.turn.successor();
        let turn = std::mem::replace(&mut self.turn, next);
        self.changes += turn.count;
        let at_us = self.time.boottime_us();
        self.gather.taken(at_us, size.changes);
        let header = Header {
            epoch,
            sequence: batch,
            time_ms: self.now_ms,
            part: 0,
            more: false,
            cut: false,
            digest: self.ks.digest(),
        };
        let encode = |number: usize, more, piece: Piece<'_>| {
            let header = Header {
                part: number as u64,
                more,
                cut: piece.cut,
                ..header
            };
            encode_batch(&header, piece.bytes).into()
        };
        let payloads = turn.mutations.into_pieces(self.piece_len, encode);
        let next_gen_before = std::mem::replace(&mut self.turn_next_gen, self.ks.next_gen());
        self.in_flight.push_back(InFlight {
            batch,
            effects: turn.effects,
            events: turn.events,
            later: Vec::new(),
            next_gen_before,
            size,
            at_us,
            started_us: self.async_writes.proposed().unwrap_or(at_us),
        });
        Some(Proposal {
            era: self.era,
            batch,
            payloads,
        })
    }
}
