//! Decides when each append to a follower is sent, and matches the replies with their requests.
//!
//! Invariants: replies arrive in the order of their requests. The number and the total size of the
//! unanswered requests are limited.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, Sleep};

use pontoon_proto::Frame;

use super::{APPEND_TIMEOUT, Shared};
use crate::lease::Message;
use crate::throttle::{CatchUp, Throttle};
use crate::types::{Config, Entry, NodeId};
use crate::{limits, wire};

/// The maximum time that a commit notification is held back, so that it can be sent together with
/// the next entries. It equals the longest time that the engine waits to fill a batch, plus one
/// timer tick. A standby may apply the commit that much later.
const COMMIT_WAIT: Duration = Duration::from_millis(4);
/// The stream counts as busy if two requests with entries are less than this far apart; the gap is
/// long enough for large batches. Commit notifications are held back only on a busy stream.
const BUSY_ENTRY_GAP: Duration = Duration::from_millis(10);
/// Replaces [`COMMIT_WAIT`] between requests of at least [`BULK_LEN`] bytes, which take longer to
/// gather. A delayed follower (`follower_delay.rs`) lags by as much.
const BULK_COMMIT_WAIT: Duration = Duration::from_millis(15);
/// Replaces [`BUSY_ENTRY_GAP`] for those requests.
const BULK_ENTRY_GAP: Duration = Duration::from_millis(30);
const BULK_LEN: usize = 16 * 1024;
/// The size of the send window: the maximum KiB of unacknowledged appends to one follower.
const WINDOW_KIB: usize = limits::APPEND_INFLIGHT_BYTES / 1024;
/// The minimum KiB of the send window that one append uses. This also limits the number of appends
/// in flight.
const APPEND_KIB_MIN: usize = WINDOW_KIB / limits::APPEND_INFLIGHT;

/// One stream of appends to one follower.
pub(super) struct Session {
    pub shared: Arc<Shared>,
    pub target: NodeId,
    /// The unanswered requests, oldest first.
    sent: Mutex<VecDeque<InFlight>>,
    window: Semaphore,
}

struct InFlight {
    term: u64,
    stamp: u64,
    at: Instant,
    permits: usize,
    /// The index of the request's last entry, which the follower syncs before it replies.
    last_index: Option<u64>,
}

/// Splits and encodes Raft's requests, and yields each when the window has room. A follower that is
/// far behind gets small requests at a limited rate; see [`CatchUp`].
pub(super) fn request_frames<S>(
    input: S,
    session: Arc<Session>,
) -> impl Stream<Item = Frame> + Send + 'static
where
    S: Stream<Item = AppendEntriesRequest<Config>> + Send + Unpin + 'static,
{
    let sender = RequestSender {
        input: CoalescedRequests::new(input, session.shared.standby_progress.watch_awaited()),
        parts: VecDeque::new(),
        catch_up: CatchUp::default(),
        throttle: None,
        may_throttle: false,
        session,
    };
    stream::unfold(sender, |mut sender| async move {
        let frame = sender.next_frame().await?;
        Some((frame, sender))
    })
}

/// The state of [`request_frames`].
struct RequestSender<S> {
    input: CoalescedRequests<S>,
    /// The unsent parts of the current request.
    parts: VecDeque<AppendEntriesRequest<Config>>,
    catch_up: CatchUp,
    throttle: Option<Throttle>,
    /// Whether the current request is sent at the rate of `throttle`.
    may_throttle: bool,
    session: Arc<Session>,
}

impl<S: Stream<Item = AppendEntriesRequest<Config>> + Unpin> RequestSender<S> {
    async fn next_frame(&mut self) -> Option<Frame> {
        if self.parts.is_empty() {
            self.split_next_request().await?;
        }
        let part = self.parts.pop_front()?;

        if self.may_throttle {
            let load = self.session.shared.peers.load();
            let throttle = self
                .throttle
                .get_or_insert_with(|| Throttle::for_catch_up(load.clone()));
            let len = part.entries.iter().map(wire::entry_len).sum();
            let pause = throttle.pause(len, Instant::now());
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        }

        let body = self.session.prepare_request(&part).await?;
        Some(Frame { body })
    }

    /// Fills `parts` from Raft's next request. Returns `None` if there are no more requests.
    async fn split_next_request(&mut self) -> Option<()> {
        let delay = &self.session.shared.follower_delay;
        if self.input.is_caught_up {
            // Raft puts the entries that are proposed during this delay into one request.
            delay.hold(self.session.target).await;
        }
        if self.input.commit_wait > COMMIT_WAIT && delay.is_suspended() {
            self.input.commit_wait = COMMIT_WAIT;
        }
        let request = self.input.next().await?;

        self.may_throttle = match (request.entries.last(), request.leader_commit) {
            (Some(last), Some(committed)) => self
                .catch_up
                .may_throttle(last.log_id.index, committed.index),
            _ => false,
        };
        if !self.catch_up.is_behind() {
            self.throttle = None;
        }

        let max_len = if self.may_throttle {
            limits::CATCH_UP_LEN
        } else {
            limits::APPEND_LEN
        };
        self.parts = split(request, max_len);
        Some(())
    }
}

/// Yields Raft's append requests in order. Under load, it drops a request that only announces a
/// commit if another request follows within [`commit_wait`], unless a WAIT command needs it.
///
/// Raft notifies a follower of each commit at once. The clients that were waiting for that commit
/// write again within milliseconds, so under load each batch would cost two round trips per
/// follower. A reply to entries also acknowledges all earlier requests.
struct CoalescedRequests<S> {
    /// Raft's requests. The stream is fused, because it may be polled again after it has ended.
    input: stream::Fuse<S>,
    /// When entries were last sent.
    entries_at: Option<Instant>,
    /// How long the next commit notification may be held back.
    commit_wait: Duration,
    /// Ends that wait. It is reused, because postponing a timer is nearly free, whereas starting
    /// one wakes the runtime with a system call.
    timer: Pin<Box<Sleep>>,
    /// Whether the last request reached the end of the log: it had entries, omitted no committed
    /// one, and was below the size limit.
    is_caught_up: bool,
    /// The highest log index that a WAIT command has needed the standbys to apply.
    awaited: watch::Receiver<u64>,
    /// The commit index of the last request.
    announced: u64,
}

impl<S: Stream<Item = AppendEntriesRequest<Config>> + Unpin> CoalescedRequests<S> {
    fn new(input: S, awaited: watch::Receiver<u64>) -> Self {
        Self {
            input: input.fuse(),
            entries_at: None,
            commit_wait: Duration::ZERO,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
            is_caught_up: false,
            awaited,
            announced: 0,
        }
    }

    /// Returns Raft's next request, or `None` if the one that is held back must be sent first.
    async fn next_in_time(&mut self) -> Option<AppendEntriesRequest<Config>> {
        let is_awaited = async {
            let awaited = self.awaited.wait_for(|index| *index > self.announced);
            awaited.await.is_ok()
        };
        tokio::select! {
            biased;
            next = self.input.next() => next,
            () = &mut self.timer => None,
            true = is_awaited => None,
        }
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<Config>> {
        let mut request = self.input.next().await?;
        if request.entries.is_empty() && !self.commit_wait.is_zero() {
            self.timer.as_mut().reset(Instant::now() + self.commit_wait);
            while request.entries.is_empty()
                && let Some(next) = self.next_in_time().await
            {
                request = next;
            }
        }
        self.announced = request.leader_commit.map_or(0, |id| id.index);

        let len: usize = request.entries.iter().map(wire::entry_len).sum();
        if !request.entries.is_empty() {
            let now = Instant::now();
            let before = self.entries_at.replace(now);
            self.commit_wait = before.map_or(Duration::ZERO, |at| commit_wait(len, now - at));
        }

        let last = request.entries.last().map(|entry| entry.log_id);
        self.is_caught_up =
            last.is_some() && last >= request.leader_commit && len < limits::APPEND_LEN;
        Some(request)
    }
}

/// Returns how long a commit notification may wait for more entries, given that the last ones had
/// `len` bytes and were sent `gap` after those before.
fn commit_wait(len: usize, gap: Duration) -> Duration {
    if len >= BULK_LEN && gap < BULK_ENTRY_GAP {
        BULK_COMMIT_WAIT
    } else if gap < BUSY_ENTRY_GAP {
        COMMIT_WAIT
    } else {
        Duration::ZERO
    }
}

/// Splits a request into requests of about `max_len` bytes. Raft tracks acknowledgements by log id,
/// so it accepts the extra replies.
fn split(
    request: AppendEntriesRequest<Config>,
    max_len: usize,
) -> VecDeque<AppendEntriesRequest<Config>> {
    let total: usize = request.entries.iter().map(wire::entry_len).sum();
    if total <= max_len || request.entries.len() < 2 {
        return VecDeque::from([request]);
    }

    let vote = request.vote;
    let leader_commit = request.leader_commit;
    let mut prev_log_id = request.prev_log_id;
    let mut parts = VecDeque::new();
    let mut entries = Vec::new();
    let mut len = 0;

    for entry in request.entries {
        let entry_len = wire::entry_len(&entry);
        if !entries.is_empty() && len + entry_len > max_len {
            let last = entries.last().map(|e: &Entry| e.log_id);
            let entries = std::mem::take(&mut entries);
            parts.push_back(AppendEntriesRequest {
                vote,
                prev_log_id,
                entries,
                leader_commit,
            });
            prev_log_id = last;
            len = 0;
        }
        len += entry_len;
        entries.push(entry);
    }

    parts.push_back(AppendEntriesRequest {
        vote,
        prev_log_id,
        entries,
        leader_commit,
    });
    parts
}

impl Session {
    pub(super) fn new(shared: Arc<Shared>, target: NodeId) -> Session {
        Session {
            shared,
            target,
            sent: Mutex::default(),
            window: Semaphore::new(WINDOW_KIB),
        }
    }

    /// Encodes a request, waits for room in the window, and records the request as sent.
    async fn prepare_request(&self, request: &AppendEntriesRequest<Config>) -> Option<Bytes> {
        self.shared.note_memberships(request);
        let body = wire::encode_append(request);
        let permits = (body.len() / 1024).clamp(APPEND_KIB_MIN, WINDOW_KIB);
        self.window
            .acquire_many(permits as u32)
            .await
            .ok()?
            .forget();

        // Take the timestamp after the wait, so that time spent in the queue does not shorten the
        // lease.
        let stamp = self.shared.lease.send_time();
        let term = request.vote.leader_id.term;
        self.sent.lock().push_back(InFlight {
            term,
            stamp,
            at: Instant::now(),
            permits,
            last_index: request.entries.last().map(|entry| entry.log_id.index),
        });
        Some(body)
    }

    /// Records the reply to the oldest unanswered request.
    pub(super) fn record_reply(&self, reply: &StreamAppendResult<Config>, timeout_ms: u64) {
        let Some(sent) = self.sent.lock().pop_front() else {
            return;
        };
        self.window.add_permits(sent.permits);
        if reply.is_ok() {
            if let Some(index) = sent.last_index {
                self.shared.follower_delay.acknowledged(self.target, index);
                self.shared
                    .peers
                    .load()
                    .record_reply(sent.at, Instant::now());
            }
            let lease = &self.shared.lease;
            lease.acknowledged(
                self.target,
                sent.term,
                Message::Append,
                sent.stamp,
                timeout_ms,
            );
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.sent
            .lock()
            .front()
            .is_some_and(|sent| sent.at.elapsed() > APPEND_TIMEOUT)
    }

    pub(super) fn all_answered(&self) -> bool {
        self.sent.lock().is_empty()
    }

    /// Closes the send window. Otherwise a request could wait for window space forever. If
    /// [`CoalescedRequests`] had already polled Raft for the next request, that poll would keep
    /// Raft from opening a new stream.
    pub(super) fn close(&self) {
        self.window.close();
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::*;
    use crate::types::{LogId, Payload, Vote};

    fn request(lens: &[usize]) -> AppendEntriesRequest<Config> {
        let id = |index| LogId::new_term_index(4, index);
        let entry = |(i, len): (usize, &usize)| Entry {
            log_id: id(10 + i as u64),
            payload: EntryPayload::Normal(Payload(vec![0; *len].into())),
        };
        AppendEntriesRequest {
            vote: Vote::new_committed(4, 1),
            prev_log_id: Some(id(9)),
            leader_commit: Some(id(8)),
            entries: lens.iter().enumerate().map(entry).collect(),
        }
    }

    #[test]
    fn large_requests_are_split_and_stay_consecutive() {
        let half = limits::APPEND_LEN / 2;
        for (lens, parts) in [
            (vec![], 1),
            (vec![10], 1),
            (vec![10; 300], 1),
            (vec![half, half, half], 3),
            (vec![half - 100, half - 100, 10, half], 2),
            (vec![limits::ENTRY_LEN_MAX], 1),
            (vec![limits::ENTRY_LEN_MAX, 1, 1], 2),
        ] {
            let whole = request(&lens);
            let cut = split(whole.clone(), limits::APPEND_LEN);
            assert_eq!(cut.len(), parts, "{lens:?}");

            let mut prev = whole.prev_log_id;
            let mut count = 0;
            for part in cut {
                assert_eq!(part.prev_log_id, prev);
                assert_eq!(
                    (part.vote, part.leader_commit),
                    (whole.vote, whole.leader_commit)
                );
                count += part.entries.len();
                prev = part.entries.last().map(|e| e.log_id).or(prev);
                assert!(wire::encode_append(&part).len() <= limits::PEER_MESSAGE_LEN_MAX);
            }
            assert_eq!(count, lens.len());
        }
    }

    #[test]
    fn only_frequent_large_entries_lengthen_the_wait_of_a_commit() {
        assert_eq!(commit_wait(100, BUSY_ENTRY_GAP / 2), COMMIT_WAIT);
        assert_eq!(commit_wait(100, BUSY_ENTRY_GAP), Duration::ZERO);
        assert_eq!(commit_wait(BULK_LEN, BUSY_ENTRY_GAP), BULK_COMMIT_WAIT);
        assert_eq!(commit_wait(BULK_LEN, BULK_ENTRY_GAP), Duration::ZERO);
    }

    #[tokio::test]
    async fn under_load_a_commit_waits_for_the_next_entries() {
        for (busy, lens, sent) in [
            (false, vec![vec![], vec![1]], vec![0, 1]),
            (true, vec![vec![], vec![1]], vec![1]),
            (true, vec![vec![], vec![], vec![1, 1], vec![]], vec![2, 0]),
            (true, vec![vec![1], vec![]], vec![1, 0]),
            // If no entries follow, the notification is still sent.
            (true, vec![vec![]], vec![0]),
        ] {
            let requests: Vec<_> = lens.iter().map(|lens| request(lens)).collect();
            let input = stream::iter(requests).chain(stream::pending());
            let mut coalesced = CoalescedRequests::new(input, watch::channel(0).1);
            coalesced.commit_wait = if busy { COMMIT_WAIT } else { Duration::ZERO };
            for count in sent {
                assert_eq!(coalesced.next().await.unwrap().entries.len(), count);
            }
        }

        let mut ending = CoalescedRequests::new(stream::iter([request(&[])]), watch::channel(0).1);
        ending.commit_wait = COMMIT_WAIT;
        assert!(ending.next().await.is_some() && ending.next().await.is_none());
    }
}
