//! The types with which openraft is instantiated.
//!
//! An entry's payload is opaque to Raft. The proposer encodes it once, and the log, the network and
//! the state machine share the bytes without copying them.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use pontoon_common::ids::NodeId;

/// A member's addresses, and whether it is a data node or a witness.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Member {
    /// The `host:port` of the peer port, which serves gRPC and forwarded client sessions over
    /// mutual TLS.
    pub peer_addr: String,
    /// `host:port` of the RESP listener, as bound.
    pub client_addr: String,
    /// The `host:port` that clients receive in `-MOVED` replies.
    pub announced: String,
    /// False for a witness, which keeps the log and no data.
    pub data: bool,
}

/// The application's part of a log entry: an encoded `mutation::Entry`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Payload(pub Bytes);

impl std::fmt::Display for Payload {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

/// The result of applying an entry. It is empty, because the engine replies to clients itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Applied;

impl std::fmt::Display for Applied {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("applied")
    }
}

openraft::declare_raft_types!(
    /// openraft's type configuration. `leader_id_std` allows one leader per term, so a log id is a
    /// term and an index.
    pub Config:
        D = Payload,
        R = Applied,
        NodeId = NodeId,
        Node = Member,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub type Entry = openraft::alias::EntryOf<Config>;
pub type LogId = openraft::alias::LogIdOf<Config>;
pub type Vote = openraft::alias::VoteOf<Config>;
pub type Membership = openraft::Membership<NodeId, Member>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<Config>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Config>;
