//! The released names under `pontoon::proto`.

pub use pontoon_proto::{
    AddRequest, ArchivedTo, BaseHeader, ChangeReply, DigestReply, DigestRequest, Empty,
    EntriesRequest, ExtentReply, ExtentRequest, FileEnd, FileStart, Frame, LogEntries, LogEntry,
    LogStatusReply, Member, NodeRequest, Noted, PromoteRequest, ReplaceRequest, SnapshotChunk,
    SnapshotEnd, SnapshotReply, StatusReply,
};
pub mod admin_client {
    pub use pontoon_proto::admin_client::AdminClient;
}
pub mod admin_server {
    pub use pontoon_proto::admin_server::{Admin, AdminServer, SERVICE_NAME};
}
pub mod peer_client {
    pub use pontoon_proto::peer_client::PeerClient;
}
pub mod peer_server {
    pub use pontoon_proto::peer_server::{Peer, PeerServer, SERVICE_NAME};
}
pub mod snapshot_chunk {
    pub use pontoon_proto::snapshot_chunk::Part;
}
