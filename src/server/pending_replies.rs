//! Replies that wait for their commit.
//!
//! Replies are kept in one buffer in request order, and each span is marked with the batch it waits
//! for. A span is sent when its batch is committed and all earlier spans have been sent. If a
//! batch's era ends first, its outcome is unknown: nothing more is sent, and the connection is
//! closed as if the primary had crashed. An asynchronous connection can release a span early.

use std::collections::VecDeque;

use bytes::{Buf, BytesMut};

use pontoon_common::memory::STEP;
use pontoon_engine::Outcome;
use pontoon_resp::{Proto, ReplyBuffer};

/// Room for replies that a connection keeps, bytes: at least, once it has asked for something, and at most.
const ROOM_MIN: usize = 1024;
const ROOM_MAX: usize = 16 * 1024;

/// A stretch of replies of one era and batch.
#[derive(Debug)]
struct Stretch {
    len: usize,
    era: u64,
    batch: u64,
    /// The replies may leave before the commit, if `release_early` agrees.
    may_leave_early: bool,
}

/// The held replies of one connection.
pub struct PendingReplies {
    /// Where commands write their replies.
    pub out: ReplyBuffer,
    stretches: VecDeque<Stretch>,
    marked: usize,
    /// The next reply begins a stretch of its own.
    apart: bool,
    /// Replies that may leave.
    pub ready: BytesMut,
    cut: bool,
    /// The replies that `release_early` has yet to decide on.
    undecided: u64,
}

impl PendingReplies {
    pub fn new(proto: Proto) -> PendingReplies {
        PendingReplies {
            out: ReplyBuffer::new(proto).budgeted(),
            stretches: VecDeque::new(),
            marked: 0,
            apart: false,
            ready: BytesMut::new(),
            cut: false,
            undecided: 0,
        }
    }

    /// Ends a reply in `out`, which waits for the commit of `batch` unless that is 0.
    pub fn mark(&mut self, era: u64, batch: u64) {
        self.mark_as(era, batch, false);
    }

    /// Like [`PendingReplies::mark`], for a reply that [`PendingReplies::release_early`] may release.
    pub(crate) fn mark_as(&mut self, era: u64, batch: u64, may_leave_early: bool) {
        if self.cut {
            return self.drop_all();
        }
        let len = self.out.len() - self.marked;
        self.marked = self.out.len();
        self.undecided += u64::from(may_leave_early && batch > 0);

        // A reply can join the previous span if that waits at least as long.
        let can_join = |last: &Stretch| {
            last.era == era
                && last.batch >= batch
                && (batch == 0 || may_leave_early || !last.may_leave_early)
        };
        match self.stretches.back_mut() {
            Some(last) if !self.apart && can_join(last) => last.len += len,
            _ => self.stretches.push_back(Stretch {
                len,
                era,
                batch,
                may_leave_early: may_leave_early && batch > 0,
            }),
        }
        self.apart = false;
    }

    /// Decides once on the replies that may leave early. `allow` gets the last batch that they depend
    /// on, and their number. If it agrees, they stop waiting, and that batch is returned.
    pub(crate) fn release_early(
        &mut self,
        era: u64,
        allow: impl FnOnce(u64, u64) -> bool,
    ) -> Option<u64> {
        if self.undecided == 0 {
            return None;
        }

        let is_candidate = |span: &Stretch| span.may_leave_early && span.era == era;
        let candidates = self.stretches.iter().filter(|span| is_candidate(span));
        let last = candidates.map(|span| span.batch).max();
        let released = last.filter(|batch| allow(*batch, self.undecided));

        if released.is_some() {
            for span in self.stretches.iter_mut().filter(|span| is_candidate(span)) {
                span.batch = 0;
            }
        }
        self.keep_waiting();
        released
    }

    /// Makes the undecided replies wait for their commit.
    pub(crate) fn keep_waiting(&mut self) {
        self.undecided = 0;
        for span in &mut self.stretches {
            span.may_leave_early = false;
        }
    }

    /// Begins a run of replies that [`PendingReplies::unproven`] and [`PendingReplies::hold_back`] are asked about; answers its start.
    pub fn begin_run(&mut self) -> usize {
        self.apart = true;
        if self.out.buffer_mut().capacity() == 0 {
            self.out.buffer_mut().reserve(ROOM_MIN);
        }
        self.stretches.len()
    }

    /// Replies of the run that began at `from` shall wait for a batch at least: there is no lease.
    pub fn hold_back(&mut self, from: usize, era: u64, batch: u64) {
        for s in self.stretches.iter_mut().skip(from) {
            (s.era, s.batch) = (era, s.batch.max(batch));
        }
    }

    /// Whether a reply of the run that began at `from` waits for no batch as late as `batch`, the one that is forming.
    /// The commit of an earlier batch proves nothing about now: another leader may have committed it, and more.
    pub fn unproven(&self, from: usize, batch: u64) -> bool {
        self.stretches.iter().skip(from).any(|s| s.batch < batch)
    }

    /// Moves what may leave to `ready`.
    pub fn release(&mut self, outcome: impl Fn(u64, u64) -> Outcome) {
        if self.defers() {
            return;
        }
        let mut free = 0;
        while let Some(s) = self.stretches.pop_front() {
            match outcome(s.era, s.batch) {
                Outcome::Pending => {
                    self.stretches.push_front(s);
                    break;
                }
                Outcome::Committed => free += s.len,
                // What CLIENT REPLY keeps back is no reply, whatever becomes of its batch.
                Outcome::Unknown if s.len == 0 => {}
                Outcome::Unknown => {
                    self.cut = true;
                    break;
                }
            }
        }
        self.move_ready(free);
        if self.cut {
            self.drop_all();
        }
    }

    /// Whether a large reply waits until `ready` is empty: to append it there would copy it.
    pub(super) fn defers(&self) -> bool {
        self.out.len() > 2 * STEP && !self.ready.is_empty()
    }

    /// Whether a reply is missing: after what is `ready` the client gets nothing more.
    pub fn is_cut(&self) -> bool {
        self.cut
    }

    fn drop_all(&mut self) {
        self.stretches.clear();
        self.out.buffer_mut().clear();
        self.marked = 0;
    }

    fn move_ready(&mut self, len: usize) {
        if len == 0 {
            return;
        }
        self.marked -= len;
        let buffer = self.out.buffer_mut();
        if self.ready.is_empty() && len == buffer.len() {
            std::mem::swap(&mut self.ready, buffer);
        } else if self.ready.is_empty() {
            self.ready = buffer.split_to(len);
            // The replies behind a large one must not keep its buffer alive.
            if len > STEP.max(buffer.len()) {
                *buffer = BytesMut::from(&buffer[..]);
            }
        } else {
            self.ready.extend_from_slice(&buffer[..len]);
            buffer.advance(len);
        }
    }

    /// All that might leave has left. Its room is for the replies to come, but no large one's: who gets such replies has the
    /// most that is kept, at once.
    pub fn sent(&mut self) {
        let mut room = std::mem::take(&mut self.ready);
        // Makes what was sent room again, unless replies that are held stand behind it.
        if !room.try_reclaim(room.capacity() + 1) {
            return;
        }
        if room.capacity() > ROOM_MAX {
            room = BytesMut::with_capacity(ROOM_MAX);
        }
        let next = self.out.buffer_mut();
        if !next.is_empty() {
            self.ready = room;
        } else if next.capacity() < room.capacity() {
            *next = room;
        }
    }

    /// Bytes of room that are kept for replies.
    pub fn room(&mut self) -> usize {
        self.out.buffer_mut().capacity().clamp(ROOM_MIN, ROOM_MAX)
    }

    /// Bytes held or on their way.
    pub fn len(&self) -> usize {
        self.out.len() + self.ready.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The batches of an era that something here waits for.
    pub fn waits_for(&self, era: u64) -> impl Iterator<Item = u64> {
        self.stretches
            .iter()
            .filter(move |s| s.batch != 0 && s.era == era)
            .map(|s| s.batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(h: &PendingReplies) -> String {
        String::from_utf8_lossy(&h.ready).into_owned()
    }

    #[test]
    fn only_the_run_is_held_back() {
        let mut h = PendingReplies::new(Proto::Resp2);
        let from = h.begin_run();
        h.out.int(1);
        h.mark(1, 5);
        assert!(!h.unproven(from, 5) && h.unproven(from, 6));
        let from = h.begin_run();
        for (reply, batch) in [(2, 0), (3, 5), (4, 7)] {
            h.out.int(reply);
            h.mark(1, batch);
        }
        assert!(h.unproven(from, 6));
        h.hold_back(from, 1, 6);
        assert!(!h.unproven(from, 6));
        let upto = |n| {
            move |_, b| {
                if b <= n {
                    Outcome::Committed
                } else {
                    Outcome::Pending
                }
            }
        };
        h.release(upto(5));
        assert_eq!(text(&h), ":1\r\n");
        h.release(upto(6));
        assert_eq!(text(&h), ":1\r\n:2\r\n:3\r\n");
    }

    #[test]
    fn keeps_little_room() {
        let mut h = PendingReplies::new(Proto::Resp2);
        for (len, kept) in [(1, 1024), (1 << 20, 16 * 1024), (1, 16 * 1024)] {
            for _ in 0..3 {
                h.begin_run();
                h.out.bulk(&vec![b'x'; len]);
                h.mark(1, 0);
                assert_eq!(h.room(), kept);
                h.release(|_, _| Outcome::Committed);
                while !h.ready.is_empty() {
                    let part = h.ready.len().min(1000);
                    h.ready.advance(part);
                }
                h.sent();
                let both = h.out.buffer_mut().capacity() + h.ready.capacity();
                assert!(both <= kept, "{both} after {len}");
            }
        }
    }

    #[test]
    fn leaves_in_order_at_commit() {
        let mut h = PendingReplies::new(Proto::Resp2);
        h.out.int(1);
        h.mark(1, 5);
        h.out.int(2);
        h.mark(1, 0);
        h.out.int(3);
        h.mark(1, 6);
        h.release(|_, b| {
            if b <= 4 {
                Outcome::Committed
            } else {
                Outcome::Pending
            }
        });
        assert_eq!(text(&h), "");
        h.release(|_, b| {
            if b <= 5 {
                Outcome::Committed
            } else {
                Outcome::Pending
            }
        });
        assert_eq!(text(&h), ":1\r\n:2\r\n");
        h.release(|_, _| Outcome::Unknown);
        assert!(h.is_cut());
        // Nothing may be taken for the missing reply.
        h.out.int(4);
        h.mark(2, 0);
        h.release(|_, _| Outcome::Committed);
        assert_eq!(text(&h), ":1\r\n:2\r\n");
        assert_eq!(h.out.len(), 0);
    }

    #[test]
    fn what_has_no_reply_is_missed_by_nobody() {
        let mut h = PendingReplies::new(Proto::Resp2);
        // As after CLIENT REPLY SKIP.
        h.mark(1, 5);
        h.release(|_, _| Outcome::Unknown);
        assert!(!h.is_cut());
        h.out.int(1);
        h.mark(1, 6);
        h.release(|_, _| Outcome::Unknown);
        assert!(h.is_cut() && text(&h).is_empty());
    }
}
