//! The log's metadata: the Raft vote and the committed, purged and last log ids. Each segment
//! starts with a copy of the metadata, so that older segments can be deleted.

use super::Id;
use crate::limits;
use bytes::{Buf, BufMut, Bytes};

/// The vote and the log's positions at one point in its history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct State {
    /// The Raft vote, as opaque bytes that the caller encoded.
    pub vote: Option<Bytes>,
    /// The last saved committed id.
    pub committed: Option<Id>,
    /// The id of the last purged entry.
    pub purged: Option<Id>,
    /// The id of the last entry, or `purged` if the log is empty.
    pub last: Option<Id>,
}

impl State {
    /// The maximum encoded size, in bytes.
    pub(crate) const LEN_MAX: usize = 3 + limits::LOG_VOTE_LEN + 3 * 17;

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::LEN_MAX);
        out.put_u8(self.vote.is_some() as u8);
        let vote = self.vote.as_deref().unwrap_or_default();
        out.put_u16_le(vote.len() as u16);
        out.put_slice(vote);

        for id in [self.committed, self.purged, self.last] {
            out.put_u8(id.is_some() as u8);
            let id = id.unwrap_or_default();
            out.put_u64_le(id.term);
            out.put_u64_le(id.index);
        }
        out
    }

    /// Returns `None` if `buf` is not a valid encoding.
    pub(crate) fn decode(mut buf: &[u8]) -> Option<State> {
        let has_vote = buf.try_get_u8().ok()? == 1;
        let len = buf.try_get_u16_le().ok()? as usize;
        let vote = buf.get(..len)?;
        buf.advance(len);

        let mut ids = [None; 3];
        for slot in &mut ids {
            let is_present = buf.try_get_u8().ok()? == 1;
            let id = Id {
                term: buf.try_get_u64_le().ok()?,
                index: buf.try_get_u64_le().ok()?,
            };
            *slot = is_present.then_some(id);
        }

        let vote = has_vote.then(|| Bytes::copy_from_slice(vote));
        buf.is_empty().then_some(State {
            vote,
            committed: ids[0],
            purged: ids[1],
            last: ids[2],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_round_trip() {
        let id = Some(Id {
            term: 1,
            index: u64::MAX,
        });
        let vote = Some(Bytes::from(vec![7; limits::LOG_VOTE_LEN]));

        for state in [
            State::default(),
            State {
                vote,
                committed: id,
                purged: None,
                last: id,
            },
        ] {
            let bytes = state.encode();
            assert!(bytes.len() <= State::LEN_MAX);
            assert_eq!(State::decode(&bytes), Some(state));
            assert_eq!(State::decode(&bytes[..bytes.len() - 1]), None);
        }
    }
}
