//! Binary encoding of what Raft stores and sends: log ids, votes and entries.
//!
//! Every field is little-endian and has a fixed width, except an entry's body, which extends to the
//! end of its buffer: the code that stores or sends an entry must frame it. A body is a slice of
//! the buffer that it arrived in and is never copied. Input that this version cannot read is an
//! error.

use bytes::{Buf, BufMut, Bytes};
use openraft::EntryPayload;

use pontoon_wal as wal;
use pontoon_wal::{KIND_BLANK, KIND_MEMBERSHIP, KIND_NORMAL};

use super::types::{Entry, LogId, Payload, Vote};

/// The size of an encoded log id, in bytes.
pub(crate) const LOG_ID_LEN: usize = 16;
/// The size of an encoded vote, in bytes.
pub(crate) const VOTE_LEN: usize = 17;
/// The size in bytes of an encoded entry's header: its log id and kind.
pub(crate) const ENTRY_HEADER_LEN: usize = LOG_ID_LEN + 1;

/// Why bytes could not be decoded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The buffer ends before the value does.
    #[error("{what} needs {want} bytes, but only {have} remain")]
    Short {
        /// The name of the value being decoded.
        what: &'static str,
        /// The number of bytes that the value needs.
        want: usize,
        /// The number of bytes that remain in the buffer.
        have: usize,
    },
    /// A tag that this version does not know.
    #[error("{what} has the unknown tag {tag}; this version supports 0 to {max}")]
    Tag {
        /// The name of the value being decoded.
        what: &'static str,
        /// The unknown tag.
        tag: u8,
        /// The highest known tag.
        max: u8,
    },
    /// A blank entry with a body.
    #[error("a blank entry has a body of {0} bytes; it must have none")]
    BlankBody(usize),
    /// A membership entry with invalid JSON.
    #[error("invalid membership entry: {0}")]
    Membership(#[from] serde_json::Error),
}

impl From<Error> for std::io::Error {
    fn from(e: Error) -> Self {
        std::io::Error::new(std::io::ErrorKind::InvalidData, e)
    }
}

fn ensure_remaining(buf: &impl Buf, want: usize, what: &'static str) -> Result<(), Error> {
    match buf.remaining() {
        have if have < want => Err(Error::Short { what, want, have }),
        _ => Ok(()),
    }
}

fn decode_flag(buf: &mut impl Buf, what: &'static str) -> Result<bool, Error> {
    ensure_remaining(buf, 1, what)?;
    match buf.get_u8() {
        0 => Ok(false),
        1 => Ok(true),
        tag => Err(Error::Tag { what, tag, max: 1 }),
    }
}

/// Appends `id` as term and index, [`LOG_ID_LEN`] bytes.
pub(crate) fn encode_log_id(id: &LogId, out: &mut impl BufMut) {
    out.put_u64_le(id.leader_id.term);
    out.put_u64_le(id.index);
}

/// Decodes a log id from the start of `buf`, and advances `buf` past it.
pub(crate) fn decode_log_id(buf: &mut impl Buf) -> Result<LogId, Error> {
    ensure_remaining(buf, LOG_ID_LEN, "a log id")?;
    let term = buf.get_u64_le();
    Ok(LogId::new_term_index(term, buf.get_u64_le()))
}

/// Appends a presence byte, then the log id if there is one.
pub(crate) fn encode_log_id_option(id: &Option<LogId>, out: &mut impl BufMut) {
    out.put_u8(id.is_some() as u8);
    if let Some(id) = id {
        encode_log_id(id, out);
    }
}

/// Decodes an optional log id written by [`encode_log_id_option`], and advances `buf` past it.
pub(crate) fn decode_log_id_option(buf: &mut impl Buf) -> Result<Option<LogId>, Error> {
    decode_flag(buf, "an optional log id")?
        .then(|| decode_log_id(buf))
        .transpose()
}

/// Appends `vote` as term, node and whether it is committed, [`VOTE_LEN`] bytes.
pub(crate) fn encode_vote(vote: &Vote, out: &mut impl BufMut) {
    out.put_u64_le(vote.leader_id.term);
    out.put_u64_le(vote.leader_id.voted_for);
    out.put_u8(vote.committed as u8);
}

/// Decodes a vote from the start of `buf`, and advances `buf` past it.
pub(crate) fn decode_vote(buf: &mut impl Buf) -> Result<Vote, Error> {
    ensure_remaining(buf, VOTE_LEN, "a vote")?;
    let term = buf.get_u64_le();
    let node = buf.get_u64_le();
    Ok(if decode_flag(buf, "a vote")? {
        Vote::new_committed(term, node)
    } else {
        Vote::new(term, node)
    })
}

/// Returns an entry's kind and body as the log stores them. The payload of an
/// `EntryPayload::Normal` entry is shared, not copied.
pub(crate) fn entry_parts(entry: &Entry) -> (u8, Bytes) {
    match &entry.payload {
        EntryPayload::Blank => (KIND_BLANK, Bytes::new()),
        EntryPayload::Normal(payload) => (KIND_NORMAL, payload.0.clone()),
        // Memberships are rare and small, and JSON can gain fields without a new format version.
        EntryPayload::Membership(m) => (
            KIND_MEMBERSHIP,
            serde_json::to_vec(m)
                .expect("a membership has only numbers and strings")
                .into(),
        ),
    }
}

/// Converts a Raft entry to an entry of the write-ahead log.
pub(crate) fn log_entry(entry: &Entry) -> wal::Entry {
    let (kind, body) = entry_parts(entry);
    let id = log_id(&entry.log_id);
    wal::Entry { id, kind, body }
}

/// Converts a Raft log id to an id of the write-ahead log.
pub(crate) fn log_id(id: &LogId) -> wal::Id {
    wal::Id {
        term: id.leader_id.term,
        index: id.index,
    }
}

/// The inverse of [`entry_parts`].
pub(crate) fn entry_from_parts(id: LogId, kind: u8, body: Bytes) -> Result<Entry, Error> {
    let payload = match kind {
        KIND_BLANK if body.is_empty() => EntryPayload::Blank,
        KIND_BLANK => return Err(Error::BlankBody(body.len())),
        KIND_NORMAL => EntryPayload::Normal(Payload(body)),
        KIND_MEMBERSHIP => EntryPayload::Membership(serde_json::from_slice(&body)?),
        tag => {
            return Err(Error::Tag {
                what: "an entry",
                tag,
                max: KIND_MEMBERSHIP,
            });
        }
    };
    Ok(Entry {
        log_id: id,
        payload,
    })
}

/// Appends `entry` as log id, kind and body. The length is not included, so the caller must frame
/// it.
pub(crate) fn encode_entry(entry: &Entry, out: &mut impl BufMut) {
    let (kind, body) = entry_parts(entry);
    encode_log_id(&entry.log_id, out);
    out.put_u8(kind);
    out.put_slice(&body);
}

/// Returns the number of bytes that [`encode_entry`] would append. Only a membership entry has to
/// be encoded for this.
pub(crate) fn entry_len(entry: &Entry) -> usize {
    ENTRY_HEADER_LEN
        + match &entry.payload {
            EntryPayload::Blank => 0,
            EntryPayload::Normal(payload) => payload.0.len(),
            EntryPayload::Membership(_) => entry_parts(entry).1.len(),
        }
}

/// Decodes an entry that fills all of `buf`. A normal entry's body is not copied.
pub(crate) fn decode_entry(mut buf: Bytes) -> Result<Entry, Error> {
    ensure_remaining(&buf, ENTRY_HEADER_LEN, "an entry")?;
    let id = decode_log_id(&mut buf)?;
    let kind = buf.get_u8();
    entry_from_parts(id, kind, buf)
}

#[cfg(test)]
mod tests {
    use super::super::types::{Member, Membership};
    use super::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn entry(payload: EntryPayload<Payload, Membership>) -> Entry {
        Entry {
            log_id: LogId::new_term_index(3, 1 << 40),
            payload,
        }
    }

    fn round_trip(e: &Entry) -> (Bytes, Entry) {
        let mut out = Vec::new();
        encode_entry(e, &mut out);
        assert_eq!(out.len(), entry_len(e));
        let bytes = Bytes::from(out);
        (bytes.clone(), decode_entry(bytes).unwrap())
    }

    #[test]
    fn entries_round_trip_without_copying_bodies() {
        let blank = entry(EntryPayload::Blank);
        assert_eq!(round_trip(&blank).1, blank);

        let normal = entry(EntryPayload::Normal(Payload(Bytes::from_static(
            b"\0body\xff",
        ))));
        let (bytes, decoded) = round_trip(&normal);
        assert_eq!(decoded, normal);
        let EntryPayload::Normal(Payload(body)) = decoded.payload else {
            panic!("kind changed")
        };
        assert_eq!(
            body.as_ptr(),
            bytes[ENTRY_HEADER_LEN..].as_ptr(),
            "the body was copied"
        );

        let member = Member {
            peer_addr: "h:1".into(),
            data: true,
            ..Default::default()
        };
        let members = Membership::new_with_defaults(vec![BTreeSet::from([1, 2])], []);
        let mut nodes: BTreeMap<u64, Member> = BTreeMap::new();
        nodes.insert(7, member);
        for m in [members, Membership::from(nodes)] {
            let e = entry(EntryPayload::Membership(m));
            assert_eq!(round_trip(&e).1, e);
        }
    }

    #[test]
    fn ids_and_votes_round_trip() {
        for id in [None, Some(LogId::new_term_index(u64::MAX, 0))] {
            let mut out = Vec::new();
            encode_log_id_option(&id, &mut out);
            assert_eq!(decode_log_id_option(&mut &out[..]).unwrap(), id);
        }
        for vote in [Vote::new(1, 2), Vote::new_committed(u64::MAX, 9)] {
            let mut out = Vec::new();
            encode_vote(&vote, &mut out);
            assert_eq!(out.len(), VOTE_LEN);
            assert_eq!(decode_vote(&mut &out[..]).unwrap(), vote);
        }
    }

    #[test]
    fn invalid_input_is_rejected() {
        let short = decode_entry(Bytes::from_static(&[0; 16])).unwrap_err();
        assert!(
            matches!(
                short,
                Error::Short {
                    want: 17,
                    have: 16,
                    ..
                }
            ),
            "{short}"
        );

        let mut bytes = vec![0; 17];
        bytes[16] = 9;
        let kind = decode_entry(bytes.into()).unwrap_err();
        assert!(matches!(kind, Error::Tag { tag: 9, .. }), "{kind}");

        let blank = decode_entry(Bytes::from_static(&[0; 18])).unwrap_err();
        assert!(matches!(blank, Error::BlankBody(1)), "{blank}");

        let mut members = vec![0; 19];
        members[16] = KIND_MEMBERSHIP;
        assert!(matches!(
            decode_entry(members.into()),
            Err(Error::Membership(_))
        ));

        assert!(matches!(
            decode_vote(&mut &[2u8; 17][..]),
            Err(Error::Tag { tag: 2, .. })
        ));
        assert!(decode_log_id(&mut &[0u8; 15][..]).is_err());
    }
}
