//! Duplicate requests: replays what one node sent to another on a new connection, as if the caller
//! had timed out and retried.
//!
//! Invariant: the requests are replayed unchanged and in order. Their replies are counted and
//! discarded.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::RngExt;

use pontoon_net::tls::Identity;
use pontoon_net::transport::{Accepted, Protocol};
use pontoon_raft::append_link::GREETING;
use pontoon_raft::wire::Kind;

use crate::net::{Net, Socket};

/// A connection that has carried more bytes than this is not replayed.
const LEN_MAX: usize = 2 * 1024 * 1024;
/// A replay runs this many times faster than the original. Sending everything at once would exceed
/// the receiver's HTTP/2 flow-control window.
const SPEEDUP: u32 = 4;
/// The pause after the first chunk, in which the receiver sets up the connection.
const SETUP_DELAY: Duration = Duration::from_millis(20);
/// How long the receiver has to reply to the last request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a replay starts.
const DELAY_US: std::ops::Range<u64> = 200..400_000;
/// HTTP/2's connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_LEN: usize = 9;
/// The type of HTTP/2's DATA frames.
const DATA: u8 = 0;

/// The chunks that were written to a connection, with their times.
#[derive(Default, Clone)]
pub(crate) struct Recording {
    chunks: Vec<(Instant, Vec<u8>)>,
    len: usize,
}

impl Recording {
    /// Whether the connection has started as an append link.
    pub(crate) fn is_append_link(&self) -> bool {
        self.chunks
            .first()
            .is_some_and(|(_, chunk)| *chunk == [GREETING])
    }

    /// Records a chunk. Returns false if the recording has become too large.
    pub(crate) fn record(&mut self, bytes: &[u8]) -> bool {
        self.len += bytes.len();
        self.chunks.push((Instant::now(), bytes.to_vec()));
        self.len <= LEN_MAX
    }
}

/// The connections on which duplicate requests are being replayed, and counts of the replies.
#[derive(Default)]
pub(crate) struct Replays {
    /// The open replay connections, each with the time at which it may be closed.
    open: Vec<(Instant, Socket)>,
    /// The number of duplicated Raft append requests that were answered, followed by the number of
    /// such vote requests.
    answered: [u64; 2],
}

impl Net {
    /// Replays the requests of a random connection between two nodes.
    pub(crate) fn replay_requests(&self) {
        let Some((from, to, recording)) = self.random_recording() else {
            return;
        };
        let chunks = recording.chunks.iter().flat_map(|(_, chunk)| chunk);
        let bytes: Vec<u8> = chunks.copied().collect();
        let frames = bytes.strip_prefix(PREFACE).unwrap_or(&bytes);
        let [appends, votes] = count_messages(frames, [&[Kind::Append], &[Kind::Vote]]);
        let Some(listener) = self.listener(to).filter(|_| appends + votes > 0) else {
            return;
        };

        let delay = Duration::from_micros(self.inner().rng.random_range(DELAY_US));
        let (caller, callee) = self.pair(from, to);
        let now = Instant::now();
        let first = recording.chunks[0].0;
        let due = |at: Instant| match at - first {
            Duration::ZERO => now + delay,
            after => now + delay + SETUP_DELAY + after / SPEEDUP,
        };
        let until = recording.chunks.last().map_or(now, |(at, _)| due(*at)) + REPLY_TIMEOUT;
        caller.send(
            recording
                .chunks
                .into_iter()
                .map(|(at, chunk)| (due(at), chunk)),
        );

        let accepted = Accepted {
            stream: Box::new(callee),
            identity: Identity::Node(from),
            carries: Protocol::Grpc,
        };
        if listener.send(accepted).is_err() {
            return;
        }
        let trace = self.inner().trace.clone();
        trace.record(|| {
            format!("fault: node {from} asks node {to} again: {appends} appends, {votes} votes")
        });

        let expired: Vec<_> = {
            let open = &mut self.inner().replays.open;
            open.push((until, caller));
            open.extract_if(.., |(until, _)| *until < now).collect()
        };
        let replies: [&[Kind]; 2] = [&[Kind::AppendReply, Kind::StreamReply], &[Kind::VoteReply]];
        for (_, end) in expired {
            let counts = count_messages(&end.unread(), replies);
            let answered = &mut self.inner().replays.answered;
            for (all, more) in answered.iter_mut().zip(counts) {
                *all += more;
            }
        }
    }

    /// Returns how many duplicated Raft requests were answered, as `[appends, votes]`.
    pub(crate) fn replayed_counts(&self) -> [u64; 2] {
        self.inner().replays.answered
    }
}

/// Parses one direction of a connection. Returns the number of messages whose kind is in
/// `kinds[0]`, and the number whose kind is in `kinds[1]`.
fn count_messages(bytes: &[u8], kinds: [&[Kind]; 2]) -> [u64; 2] {
    let found = match bytes {
        [GREETING, messages @ ..] => kinds_on_link(messages),
        frames => kinds_on_grpc(frames),
    };
    kinds.map(|wanted| {
        let is_wanted = |kind: &&u8| wanted.iter().any(|k| **kind == *k as u8);
        found.iter().filter(is_wanted).count() as u64
    })
}

fn kinds_on_link(mut rest: &[u8]) -> Vec<u8> {
    let mut kinds = Vec::new();
    while let Some((len, after)) = rest.split_first_chunk::<4>()
        && let Some((message, after)) = after.split_at_checked(u32::from_be_bytes(*len) as usize)
    {
        kinds.extend(message.get(1));
        rest = after;
    }
    kinds
}

fn kinds_on_grpc(bytes: &[u8]) -> Vec<u8> {
    let mut streams: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
    let mut rest = bytes;
    while let Some((header, after)) = rest.split_first_chunk::<FRAME_HEADER_LEN>() {
        let len = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let Some((body, after)) = after.split_at_checked(len) else {
            break;
        };
        if header[3] == DATA {
            let stream = &rest[5..FRAME_HEADER_LEN];
            streams.entry(stream).or_default().extend_from_slice(body);
        }
        rest = after;
    }

    let mut kinds = Vec::new();
    for stream in streams.values() {
        let mut rest = &stream[..];
        while let Some((header, after)) = rest.split_first_chunk::<5>() {
            let len = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
            let Some((message, after)) = after.split_at_checked(len) else {
                break;
            };
            // The message starts with a protobuf tag and a varint length, then version and kind.
            let end = message.iter().skip(1).position(|b| *b < 0x80).unwrap_or(0);
            kinds.extend(message.get(end + 3));
            rest = after;
        }
    }
    kinds
}
