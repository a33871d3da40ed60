//! Binary encoding of Raft's messages, carried in the gRPC `Frame.body` or on an append link.
//!
//! A message consists of a version byte, a kind byte, and little-endian fields as `codec.rs` writes
//! them. Decoding never panics, allocates no memory on the basis of a declared length, rejects
//! trailing bytes, and returns an entry's body as a slice of the received buffer.

use super::append_reply::AppendReply;
use super::codec::{self, ENTRY_HEADER_LEN};
use super::types::{Config, Entry, LogId, NodeId, SnapshotMeta, StoredMembership, Vote};
use bytes::{Buf, BufMut, Bytes};
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, StreamAppendResult,
    TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};

/// The message version that this binary writes, and the only one that it reads.
pub(crate) const VERSION: u8 = 1;

/// Stands for the leader that authorized a leadership transfer, which a vote request does not name.
/// No node has this id.
const UNNAMED_LEADER: NodeId = 0;

/// Why a message could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The message has another version, or is empty.
    #[error("unsupported message version {0:?}; this binary reads version {VERSION}")]
    Version(Option<u8>),
    /// The message is not of the expected kind.
    #[error("unexpected message kind {found:?}; expected {wanted:?}")]
    Kind {
        /// The kind byte, or `None` if the message ends before it.
        found: Option<u8>,
        /// The expected kind.
        wanted: Kind,
    },
    /// A field cannot be read.
    #[error(transparent)]
    Field(#[from] codec::Error),
    /// A declared length or count exceeds the rest of the message.
    #[error("{what} is declared as {claimed}, but only {left} bytes remain")]
    Length {
        /// The name of the field.
        what: &'static str,
        /// The declared value.
        claimed: usize,
        /// The number of bytes that remain in the message.
        left: usize,
    },
    /// A field has an unknown tag.
    #[error("{what} has the unknown tag {tag}")]
    Tag {
        /// The name of the field.
        what: &'static str,
        /// The unknown tag.
        tag: u8,
    },
    /// This many unexpected bytes follow a complete message.
    #[error("{0} bytes follow a complete message")]
    Trailing(usize),
    /// A membership has invalid JSON.
    #[error("invalid membership: {0}")]
    Membership(#[from] serde_json::Error),
}

/// The type of a message. The numbers are part of the wire format and must never be reassigned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// AppendEntries, heartbeats included.
    Append = 1,
    /// The reply to one AppendEntries.
    AppendReply = 2,
    /// The reply to one AppendEntries within a stream.
    StreamReply = 3,
    /// RequestVote and PreVote.
    Vote = 4,
    /// The reply to RequestVote or PreVote.
    VoteReply = 5,
    /// A leadership transfer.
    Transfer = 6,
    /// The reply to a leadership transfer.
    TransferReply = 7,
    /// The header that precedes the files of a snapshot.
    SnapshotHeader = 8,
    /// The reply to a snapshot.
    SnapshotReply = 9,
    /// A standby asks for a read index.
    ReadIndex = 10,
    /// The leader's reply, which holds the read index.
    ReadIndexReply = 11,
}

fn start_message(kind: Kind, capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(2 + capacity);
    out.put_u8(VERSION);
    out.put_u8(kind as u8);
    out
}

fn strip_header(mut body: Bytes, wanted: Kind) -> Result<Bytes, Error> {
    match body.first() {
        Some(&VERSION) => body.advance(1),
        other => return Err(Error::Version(other.copied())),
    }
    match body.first() {
        Some(&found) if found == wanted as u8 => body.advance(1),
        other => {
            return Err(Error::Kind {
                found: other.copied(),
                wanted,
            });
        }
    }
    Ok(body)
}

fn ensure_consumed<T>(rest: &Bytes, value: T) -> Result<T, Error> {
    match rest.len() {
        0 => Ok(value),
        n => Err(Error::Trailing(n)),
    }
}

fn ensure_remaining(buf: &Bytes, len: usize, what: &'static str) -> Result<(), Error> {
    match buf.len() {
        left if left < len => Err(Error::Length {
            what,
            claimed: len,
            left,
        }),
        _ => Ok(()),
    }
}

fn decode_tag(buf: &mut Bytes, what: &'static str) -> Result<u8, Error> {
    ensure_remaining(buf, 1, what)?;
    Ok(buf.get_u8())
}

fn decode_flag(buf: &mut Bytes, what: &'static str) -> Result<bool, Error> {
    match decode_tag(buf, what)? {
        0 => Ok(false),
        1 => Ok(true),
        tag => Err(Error::Tag { what, tag }),
    }
}

/// Returns the encoded size of an entry within an AppendEntries message, in bytes.
pub(crate) fn entry_len(entry: &Entry) -> usize {
    4 + codec::entry_len(entry)
}

/// Encodes AppendEntries.
pub(crate) fn encode_append(request: &AppendEntriesRequest<Config>) -> Bytes {
    let capacity = 64 + request.entries.iter().map(entry_len).sum::<usize>();
    let mut out = start_message(Kind::Append, capacity);
    codec::encode_vote(&request.vote, &mut out);
    codec::encode_log_id_option(&request.prev_log_id, &mut out);
    codec::encode_log_id_option(&request.leader_commit, &mut out);

    out.put_u32_le(request.entries.len() as u32);
    for entry in &request.entries {
        let at = out.len();
        out.put_u32_le(0);
        codec::encode_entry(entry, &mut out);
        let len = (out.len() - at - 4) as u32;
        out[at..at + 4].copy_from_slice(&len.to_le_bytes());
    }
    out.into()
}

/// Decodes AppendEntries; bodies of entries stay slices of `body`.
pub(crate) fn decode_append(body: Bytes) -> Result<AppendEntriesRequest<Config>, Error> {
    let mut buf = strip_header(body, Kind::Append)?;
    let vote = codec::decode_vote(&mut buf)?;
    let prev_log_id = codec::decode_log_id_option(&mut buf)?;
    let leader_commit = codec::decode_log_id_option(&mut buf)?;

    ensure_remaining(&buf, 4, "the number of entries")?;
    let count = buf.get_u32_le() as usize;
    // Every entry has a minimum size, so the allocation below is bounded by the received bytes.
    if count > buf.len() / (4 + ENTRY_HEADER_LEN) {
        return Err(Error::Length {
            what: "the number of entries",
            claimed: count,
            left: buf.len(),
        });
    }

    let mut entries = Vec::with_capacity(count);
    for _ in 0..count {
        ensure_remaining(&buf, 4, "the length of an entry")?;
        let len = buf.get_u32_le() as usize;
        ensure_remaining(&buf, len, "the length of an entry")?;
        entries.push(codec::decode_entry(buf.split_to(len))?);
    }

    ensure_consumed(
        &buf,
        AppendEntriesRequest {
            vote,
            prev_log_id,
            entries,
            leader_commit,
        },
    )
}

/// Encodes the reply to one AppendEntries.
pub(crate) fn encode_append_reply(reply: &AppendReply) -> Bytes {
    let mut out = start_message(Kind::AppendReply, 32);
    match reply {
        AppendReply::Success => out.put_u8(0),
        AppendReply::PartialSuccess(matched) => {
            out.put_u8(1);
            codec::encode_log_id_option(matched, &mut out);
        }
        AppendReply::Conflict => out.put_u8(2),
        AppendReply::HigherVote(vote) => {
            out.put_u8(3);
            codec::encode_vote(vote, &mut out);
        }
    }
    out.into()
}

/// Decodes the reply to one AppendEntries.
pub(crate) fn decode_append_reply(body: Bytes) -> Result<AppendReply, Error> {
    let mut buf = strip_header(body, Kind::AppendReply)?;
    let reply = match decode_tag(&mut buf, "an append reply")? {
        0 => AppendReply::Success,
        1 => AppendReply::PartialSuccess(codec::decode_log_id_option(&mut buf)?),
        2 => AppendReply::Conflict,
        3 => AppendReply::HigherVote(codec::decode_vote(&mut buf)?),
        tag => {
            return Err(Error::Tag {
                what: "an append reply",
                tag,
            });
        }
    };
    ensure_consumed(&buf, reply)
}

/// Encodes the reply to one AppendEntries within a stream.
pub(crate) fn encode_stream_reply(reply: &StreamAppendResult<Config>) -> Bytes {
    let mut out = start_message(Kind::StreamReply, 32);
    match reply {
        Ok(matched) => {
            out.put_u8(0);
            codec::encode_log_id_option(matched, &mut out);
        }
        Err(StreamAppendError::Conflict(at)) => {
            out.put_u8(1);
            codec::encode_log_id(at, &mut out);
        }
        Err(StreamAppendError::HigherVote(vote)) => {
            out.put_u8(2);
            codec::encode_vote(vote, &mut out);
        }
    }
    out.into()
}

/// Decodes the reply to one AppendEntries within a stream.
pub(crate) fn decode_stream_reply(body: Bytes) -> Result<StreamAppendResult<Config>, Error> {
    let mut buf = strip_header(body, Kind::StreamReply)?;
    let reply = match decode_tag(&mut buf, "a stream reply")? {
        0 => Ok(codec::decode_log_id_option(&mut buf)?),
        1 => Err(StreamAppendError::Conflict(codec::decode_log_id(&mut buf)?)),
        2 => Err(StreamAppendError::HigherVote(codec::decode_vote(&mut buf)?)),
        tag => {
            return Err(Error::Tag {
                what: "a stream reply",
                tag,
            });
        }
    };
    ensure_consumed(&buf, reply)
}

/// Encodes RequestVote or PreVote.
pub(crate) fn encode_vote(request: &VoteRequest<Config>) -> Bytes {
    let mut out = start_message(Kind::Vote, 40);
    codec::encode_vote(&request.vote, &mut out);
    codec::encode_log_id_option(&request.last_log_id, &mut out);
    out.put_u8(request.leadership_transfer_from.is_some() as u8);
    out.into()
}

/// Decodes RequestVote or PreVote.
///
/// The message says only whether it belongs to a leadership transfer. A successor campaigns in the
/// term after its leader's, so that term is known. The receiver must fill in the leader's id.
pub(crate) fn decode_vote(body: Bytes) -> Result<VoteRequest<Config>, Error> {
    let mut buf = strip_header(body, Kind::Vote)?;
    let vote = codec::decode_vote(&mut buf)?;
    let mut request = VoteRequest::new(vote, codec::decode_log_id_option(&mut buf)?);

    let is_transfer = decode_flag(&mut buf, "the transfer flag")?;
    let term_before = vote.leader_id.term.saturating_sub(1);
    request.leadership_transfer_from =
        is_transfer.then(|| Vote::new_committed(term_before, UNNAMED_LEADER));
    ensure_consumed(&buf, request)
}

/// Encodes the reply to RequestVote or PreVote.
pub(crate) fn encode_vote_reply(reply: &VoteResponse<Config>) -> Bytes {
    let mut out = start_message(Kind::VoteReply, 40);
    codec::encode_vote(&reply.vote, &mut out);
    codec::encode_log_id_option(&reply.last_log_id, &mut out);
    out.put_u8(reply.vote_granted as u8);
    out.into()
}

/// Decodes the reply to RequestVote or PreVote.
pub(crate) fn decode_vote_reply(body: Bytes) -> Result<VoteResponse<Config>, Error> {
    let mut buf = strip_header(body, Kind::VoteReply)?;
    let vote = codec::decode_vote(&mut buf)?;
    let last_log_id = codec::decode_log_id_option(&mut buf)?;
    let vote_granted = decode_flag(&mut buf, "the vote-granted flag")?;
    ensure_consumed(
        &buf,
        VoteResponse {
            vote,
            vote_granted,
            last_log_id,
        },
    )
}

/// Encodes a leadership transfer.
pub(crate) fn encode_transfer(request: &TransferLeaderRequest<Config>) -> Bytes {
    let mut out = start_message(Kind::Transfer, 48);
    codec::encode_vote(request.from_leader(), &mut out);
    out.put_u64_le(*request.to_node_id());
    codec::encode_log_id_option(&request.last_log_id().copied(), &mut out);
    out.into()
}

/// Decodes a leadership transfer.
pub(crate) fn decode_transfer(body: Bytes) -> Result<TransferLeaderRequest<Config>, Error> {
    let mut buf = strip_header(body, Kind::Transfer)?;
    let from = codec::decode_vote(&mut buf)?;
    ensure_remaining(&buf, 8, "the successor")?;
    let to = buf.get_u64_le();
    let last = codec::decode_log_id_option(&mut buf)?;
    ensure_consumed(&buf, TransferLeaderRequest::new(from, to, last))
}

/// Encodes the reply to a leadership transfer.
pub(crate) fn encode_transfer_reply(reply: &TransferLeaderResponse<Config>) -> Bytes {
    let mut out = start_message(Kind::TransferReply, 64);
    match reply {
        Ok(()) => out.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.put_u8(1);
            codec::encode_vote(expected, &mut out);
            codec::encode_vote(actual, &mut out);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.put_u8(2);
            codec::encode_log_id_option(expected, &mut out);
            codec::encode_log_id_option(actual, &mut out);
        }
    }
    out.into()
}

/// Decodes the reply to a leadership transfer.
pub(crate) fn decode_transfer_reply(body: Bytes) -> Result<TransferLeaderResponse<Config>, Error> {
    let mut buf = strip_header(body, Kind::TransferReply)?;
    let reply = match decode_tag(&mut buf, "a transfer reply")? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged {
            expected: codec::decode_vote(&mut buf)?,
            actual: codec::decode_vote(&mut buf)?,
        }),
        2 => Err(TransferLeaderError::LogNotFlushed {
            expected: codec::decode_log_id_option(&mut buf)?,
            actual: codec::decode_log_id_option(&mut buf)?,
        }),
        tag => {
            return Err(Error::Tag {
                what: "a transfer reply",
                tag,
            });
        }
    };
    ensure_consumed(&buf, reply)
}

/// Appends a snapshot's metadata to `out`.
fn put_snapshot_meta(meta: &SnapshotMeta, out: &mut Vec<u8>) {
    codec::encode_log_id_option(&meta.last_log_id, out);
    codec::encode_log_id_option(meta.last_membership.log_id(), out);
    let json = serde_json::to_vec(meta.last_membership.membership())
        .expect("a membership has only numbers and strings");
    out.put_u32_le(json.len() as u32);
    out.put_slice(&json);
}

/// Decodes snapshot metadata written by [`put_snapshot_meta`], and advances `buf` past it.
fn take_snapshot_meta(buf: &mut Bytes) -> Result<SnapshotMeta, Error> {
    let last_log_id = codec::decode_log_id_option(buf)?;
    let at = codec::decode_log_id_option(buf)?;
    ensure_remaining(buf, 4, "the length of a membership")?;
    let len = buf.get_u32_le() as usize;
    ensure_remaining(buf, len, "the length of a membership")?;
    let membership = serde_json::from_slice(&buf.split_to(len))?;
    Ok(SnapshotMeta {
        last_log_id,
        last_membership: StoredMembership::new(at, membership),
    })
}

/// Encodes a snapshot's header: the leader's vote and the snapshot's metadata.
pub(crate) fn encode_snapshot_header(vote: &Vote, meta: &SnapshotMeta) -> Bytes {
    let mut out = start_message(Kind::SnapshotHeader, 256);
    codec::encode_vote(vote, &mut out);
    put_snapshot_meta(meta, &mut out);
    out.into()
}

/// Decodes a snapshot's header.
pub(crate) fn decode_snapshot_header(body: Bytes) -> Result<(Vote, SnapshotMeta), Error> {
    let mut buf = strip_header(body, Kind::SnapshotHeader)?;
    let vote = codec::decode_vote(&mut buf)?;
    let meta = take_snapshot_meta(&mut buf)?;
    ensure_consumed(&buf, (vote, meta))
}

/// Encodes the reply to a snapshot.
pub(crate) fn encode_snapshot_reply(reply: &SnapshotResponse<Config>) -> Bytes {
    let mut out = start_message(Kind::SnapshotReply, 24);
    codec::encode_vote(&reply.vote, &mut out);
    out.into()
}

/// Decodes the reply to a snapshot.
pub(crate) fn decode_snapshot_reply(body: Bytes) -> Result<SnapshotResponse<Config>, Error> {
    let mut buf = strip_header(body, Kind::SnapshotReply)?;
    let vote = codec::decode_vote(&mut buf)?;
    ensure_consumed(&buf, SnapshotResponse::new(vote))
}

/// Encodes a request for a read index.
pub(crate) fn encode_read_index() -> Bytes {
    start_message(Kind::ReadIndex, 0).into()
}

/// Validates a request for a read index, which has no fields.
pub(crate) fn decode_read_index(body: Bytes) -> Result<(), Error> {
    ensure_consumed(&strip_header(body, Kind::ReadIndex)?, ())
}

/// Encodes a read index.
pub(crate) fn encode_read_index_reply(id: &LogId) -> Bytes {
    let mut out = start_message(Kind::ReadIndexReply, 16);
    codec::encode_log_id(id, &mut out);
    out.into()
}

/// Decodes a read index.
pub(crate) fn decode_read_index_reply(body: Bytes) -> Result<LogId, Error> {
    let mut buf = strip_header(body, Kind::ReadIndexReply)?;
    let id = codec::decode_log_id(&mut buf)?;
    ensure_consumed(&buf, id)
}

#[cfg(test)]
mod tests;
