//! The released names under `pontoon::raft`.

pub use pontoon_raft::LogLost;
pub mod admin {
    pub use pontoon_raft::admin::members;
    pub use pontoon_raft::compat::group::Service;
}
pub mod archive {
    pub use pontoon_raft::log_retention::{
        Archive, ReleasedHold as Loser, ReleasedHold, RetentionBounds as Holds, RetentionBounds,
    };
}
pub mod background_runtime {
    pub use pontoon_raft::background_runtime::BackgroundRuntime as Bulk;
}
pub mod bulk {
    pub use pontoon_raft::background_runtime::BackgroundRuntime as Bulk;
}
pub mod force_recover {
    pub use pontoon_raft::compat::{bootstrap_single_node, bootstrap_with_rules};
    pub use pontoon_raft::force_recover::{Survivor, rules_on_disk, shift_after};
    pub mod rules {
        pub use pontoon_raft::compat::in_store;
    }
}
pub mod group {
    pub use pontoon_raft::compat::group::Group;
    pub use pontoon_raft::group::Options;
}
pub mod handover {}
pub mod leader_transfer {}
pub mod lease {
    pub use pontoon_raft::lease::{Lease, Suspension};
}
pub mod limits {
    pub use pontoon_raft::limits::{
        APPEND_INFLIGHT, APPEND_INFLIGHT_BYTES, APPEND_LEN,
        ARCHIVER_TIMEOUT as ARCHIVE_SILENCE_MAX, CATCH_UP_LEN, CATCH_UP_RATE, COMMITS_WAITING_MAX,
        FULL_BACKUP_TIME as BASE_TIME, PARTS_IN_FLIGHT_MAX, PEER_CONNECTIONS_MAX,
        PEER_HANDSHAKES_MAX, PEER_MESSAGE_LEN_MAX, READ_INDEX_WAIT_MAX, SNAPSHOT_CHUNK_LEN,
        SNAPSHOT_QUEUE, SNAPSHOT_RATE_BUSY, SNAPSHOT_RATE_MAX, SNAPSHOT_RATE_MIN,
        SNAPSHOT_SYNC_LEN,
    };
}
pub mod link {
    pub use pontoon_net::transport::{
        Accepted, Accepted as Arrived, BoxFuture, BoxFuture as Later, Dial, Handshake, Listen,
        PeerStream as Bytes, PeerStream, Protocol as Carries, Protocol, Relayed, Stream, TlsDial,
        TlsListen, rehome,
    };
}
pub mod listener {
    pub use pontoon_net::transport::Relayed;
    pub use pontoon_raft::compat::serve;
    pub use pontoon_raft::listener::Caller;
}
pub mod log_retention {
    pub use pontoon_raft::log_retention::{Archive, ReleasedHold, RetentionBounds};
}
pub mod log_storage {
    pub use pontoon_raft::compat::log_storage::{LogStorage, supersede};
}
pub mod network {
    pub use pontoon_raft::network::{Client, Factory};
}
pub mod peer_service {
    pub use pontoon_raft::peer_service::{
        DISK_SPACE_KEY as SPACE, KNOWN_MEMBER_KEY as REMEMBERED, RaftHandle, Service, Snapshot,
        VOTE_PROMISE_KEY as PROMISE, VoteGate,
    };
}
pub mod peers {
    pub use pontoon_raft::peers::{Lane, Peers};
}
pub mod read_index {
    pub use pontoon_raft::read_index::Reads;
}
pub mod readiness {
    pub use pontoon_raft::readiness::MemberState;
}
pub mod reads {
    pub use pontoon_raft::read_index::Reads;
}
pub mod recovery {
    pub use pontoon_backup::time_of;
    pub use pontoon_common::data_dir::{NEW, claim, make_folder, make_new, take_new};
    pub use pontoon_raft::compat::{
        bootstrap_single_node, bootstrap_single_node as found, bootstrap_with_rules,
    };
    pub use pontoon_raft::force_recover::{Survivor, rules_on_disk, shift_after};
    pub mod rules {
        pub use pontoon_raft::compat::in_store;
    }
}
pub mod reload {}
pub mod snapshot_stream {
    pub use pontoon_raft::snapshot_stream::{
        Error, Progress, Receiver, Sender, SnapshotDir, clear, list, send,
    };
}
pub mod state_machine {
    pub use pontoon_raft::compat::prove;
    pub use pontoon_raft::state_machine::{StateMachine, role_name};
}
pub mod types {
    pub use pontoon_raft::types::{
        Applied, Config, Entry, LogId, Member, Membership, NodeId, Payload, SnapshotMeta,
        StoredMembership, Vote,
    };
}
pub mod wire {
    pub use pontoon_raft::wire::{
        Error, Kind, VERSION, decode_append, decode_append_reply, decode_read_index,
        decode_read_index_reply, decode_snapshot_header, decode_snapshot_reply,
        decode_stream_reply, decode_transfer, decode_transfer_reply, decode_vote,
        decode_vote_reply, encode_append, encode_append_reply, encode_read_index,
        encode_read_index_reply, encode_snapshot_header, encode_snapshot_reply,
        encode_stream_reply, encode_transfer, encode_transfer_reply, encode_vote,
        encode_vote_reply, entry_len, put_snapshot_meta, take_snapshot_meta,
    };
}
pub mod witness {
    pub use pontoon_raft::witness::{Watchdog, purge_upto};
}
