//! Requests that arrive twice: what a node asked another on a connection comes once more, on a connection of its own, as from a
//! caller that gave up and tried again.
//!
//! Always: they are whole, as they were, in their order; the answers are counted and go to nobody.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::Rng;

use pontoon_net::tls::Identity;
use pontoon_net::transport::{Accepted, Protocol};
use pontoon_raft::wire::Kind;

use crate::net::{End, Net};

/// A connection that carried more is not repeated, bytes.
const LEN_MAX: usize = 2 * 1024 * 1024;
/// How much quicker they come than they were asked, and how long after the first of them the others: all at once would be more
/// than the other end has said that it takes.
const QUICKER: u32 = 4;
const SETTLED: Duration = Duration::from_millis(20);
/// How long the other end has to answer the last.
const OPEN: Duration = Duration::from_secs(1);
/// How late they come.
const LATE_US: std::ops::Range<u64> = 200..400_000;
/// The length of HTTP/2's preface and of a frame's head, and the type of frames with data.
const PREFACE: usize = 24;
const HEAD: usize = 9;
const DATA: u8 = 0;

/// What was written to a connection, and when.
#[derive(Default, Clone)]
pub struct Asked {
    chunks: Vec<(Instant, Vec<u8>)>,
    len: usize,
}

impl Asked {
    /// Notes more of it; false: it is too much.
    pub fn note(&mut self, bytes: &[u8]) -> bool {
        self.len += bytes.len();
        self.chunks.push((Instant::now(), bytes.to_vec()));
        self.len <= LEN_MAX
    }
}

/// What arrived again so far.
#[derive(Default)]
pub struct Again {
    open: Vec<(Instant, End)>,
    /// Appends and votes that were answered.
    answered: [u64; 2],
}

impl Net {
    /// Repeats what was asked on one of the connections between nodes.
    pub fn repeat(&self) {
        let Some((from, to, asked)) = self.asked() else {
            return;
        };
        let chunks = asked.chunks.iter().flat_map(|(_, chunk)| chunk);
        let bytes: Vec<u8> = chunks.copied().collect();
        let frames = bytes.get(PREFACE..).unwrap_or_default();
        let [appends, votes] = count(frames, [&[Kind::Append], &[Kind::Vote]]);
        let Some(door) = self.door(to).filter(|_| appends + votes > 0) else {
            return;
        };
        let late = Duration::from_micros(self.inner().rng.random_range(LATE_US));
        let (here, there) = self.pair(from, to);
        let now = Instant::now();
        let first = asked.chunks[0].0;
        let due = |at: Instant| match at - first {
            Duration::ZERO => now + late,
            after => now + late + SETTLED + after / QUICKER,
        };
        let until = asked.chunks.last().map_or(now, |(at, _)| due(*at)) + OPEN;
        here.send(asked.chunks.into_iter().map(|(at, chunk)| (due(at), chunk)));
        let arrived = Accepted {
            stream: Box::new(there),
            identity: Identity::Node(from),
            carries: Protocol::Grpc,
        };
        if door.send(arrived).is_err() {
            return;
        }
        let trace = self.inner().trace.clone();
        trace.note(|| {
            format!("fault: node {from} asks node {to} again: {appends} appends, {votes} votes")
        });
        let ended: Vec<_> = {
            let open = &mut self.inner().again.open;
            open.push((until, here));
            open.extract_if(.., |(until, _)| *until < now).collect()
        };
        let replies: [&[Kind]; 2] = [&[Kind::AppendReply, Kind::StreamReply], &[Kind::VoteReply]];
        for (_, end) in ended {
            let counts = count(&end.unread(), replies);
            let answered = &mut self.inner().again.answered;
            for (all, more) in answered.iter_mut().zip(counts) {
                *all += more;
            }
        }
    }

    /// Appends and votes that arrived again and were answered.
    pub fn repeated(&self) -> [u64; 2] {
        self.inner().again.answered
    }
}

/// How many messages of some kinds there are on a connection: gRPC's, in HTTP/2's frames.
fn count(bytes: &[u8], kinds: [&[Kind]; 2]) -> [u64; 2] {
    let mut streams: BTreeMap<&[u8], Vec<u8>> = BTreeMap::new();
    let mut rest = bytes;
    while let Some((head, after)) = rest.split_first_chunk::<HEAD>() {
        let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
        let Some((body, after)) = after.split_at_checked(len) else {
            break;
        };
        if head[3] == DATA {
            let stream = &rest[5..HEAD];
            streams.entry(stream).or_default().extend_from_slice(body);
        }
        rest = after;
    }
    let mut counts = [0; 2];
    for stream in streams.values() {
        let mut rest = &stream[..];
        while let Some((head, after)) = rest.split_first_chunk::<5>() {
            let len = u32::from_be_bytes([head[1], head[2], head[3], head[4]]) as usize;
            let Some((message, after)) = after.split_at_checked(len) else {
                break;
            };
            // A field's tag, its length in some bytes of which the last has no high bit, then version and kind.
            let end = message.iter().skip(1).position(|b| *b < 0x80).unwrap_or(0);
            let kind = message.get(end + 3).copied();
            for (count, wanted) in counts.iter_mut().zip(kinds) {
                *count += u64::from(wanted.iter().any(|k| kind == Some(*k as u8)));
            }
            rest = after;
        }
    }
    counts
}
