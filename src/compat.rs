//! The paths under `pontoon::` that release 382cf59 had, for programs written against it.
//!
//! Always: this file only re-exports, and `tests/public_paths.rs` checks that no path is missing.
//! When a public module or type is renamed, add its old name here. New code uses the crates.

pub use pontoon_common::telemetry;
pub use pontoon_keyspace::{mutation, rdb};
pub use pontoon_net::tls;
pub use pontoon_proto as proto;

pub mod backup {
    pub use pontoon_backup::*;
    pub use pontoon_backup::{ManifestCache as Known, Repository as Vault};
    pub use pontoon_common::time::{millis, stamp};
    pub use pontoon_node::restore::{Restored, Target, restore};
    pub use pontoon_node::verify::verify as prove;
    pub mod manifest {
        pub use pontoon_backup::manifest::LogPosition as LogPlace;
        pub use pontoon_backup::manifest::*;
    }
}

pub mod base {
    pub use pontoon_common::*;
    pub use pontoon_common::{
        delete_scheduler as remains, fault_injection as planted, fs as durable, lock_file as lock,
        suggest as near,
    };
    pub use pontoon_control::colocation as together;
    pub use pontoon_net::{allowlist as allow, fd_passing as handover, http, socket};
    pub use pontoon_resp::{glob, number, slot};
    pub use pontoon_supervisor::self_exec as program;
    pub mod gently {
        pub use pontoon_common::incremental_sync::IncrementalSyncWriter as Gently;
        pub use pontoon_common::incremental_sync::*;
    }
    pub mod limits {
        pub use pontoon_admin_client::limits::*;
        pub use pontoon_common::limits::*;
        pub use pontoon_console::limits::*;
        pub use pontoon_engine::limits::*;
        pub use pontoon_gateway::limits::*;
        pub use pontoon_keyspace::limits::*;
        pub use pontoon_net::limits::*;
        pub use pontoon_node::limits::*;
        pub use pontoon_psync::limits::*;
        pub use pontoon_raft::limits::*;
        pub use pontoon_resp::limits::*;
        pub use pontoon_script::limits::*;
        pub use pontoon_server::limits::*;
        pub use pontoon_store::limits::*;
        pub use pontoon_supervisor::limits::*;
        pub use pontoon_wal::limits::*;
    }
    pub mod rows {
        pub use pontoon_common::write_batch::WriteBatch as Rows;
        pub use pontoon_common::write_batch::*;
    }
    pub mod work {
        pub use pontoon_common::background::*;
        pub use pontoon_common::background::{
            SimulatedLatency as Pace, lower_priority as rank_lower, maybe_yield as give_way,
        };
    }
}

pub mod command {
    pub use pontoon_engine::command::*;
    pub use pontoon_engine::command::{
        CommandError as Fail, PendingBatch as Turn, UncommittedKeys as Gate,
    };
    pub mod blocking {
        pub use pontoon_engine::command::blocking::*;
        pub use pontoon_engine::command::blocking::{
            BlockedReply as Delivery, ReplySlot as Parcel, UnservedRequest as Unserved,
        };
    }
    pub mod error {
        pub use pontoon_engine::command::error::CommandError as Fail;
        pub use pontoon_engine::command::error::*;
    }
    pub mod gate {
        pub use pontoon_engine::command::uncommitted::UncommittedKeys as Gate;
        pub use pontoon_engine::command::uncommitted::*;
    }
    pub mod turn {
        pub use pontoon_engine::command::batch::*;
        pub use pontoon_engine::command::batch::{PendingBatch as Turn, Savepoint as Mark};
    }
}

pub mod config {
    pub use pontoon_common::rlimit::{ensure_open_files, open_files_limit};
    pub use pontoon_config::*;
}

pub mod console {
    pub use pontoon_console::*;
    pub use pontoon_console::{
        ProviderConfig as Ground, alerts as diagnosis, metrics_history as samples,
        webhooks as hooks,
    };
    pub mod acme {
        pub use pontoon_console::acme::Challenges as Proofs;
        pub use pontoon_console::acme::*;
    }
    pub mod auth {
        pub use pontoon_console::auth::LoginThrottle as Guard;
        pub use pontoon_console::auth::*;
    }
    pub mod backups {
        pub use pontoon_console::backups::*;
        pub use pontoon_console::backups::{
            ForkRequest as Wish, PointInTime as Moment, RestoreTarget as Aim,
        };
    }
    pub mod desk {
        pub use pontoon_console::operations::Operations as Desk;
        pub use pontoon_console::operations::*;
    }
    pub mod model {
        pub use pontoon_control::model::*;
        pub use pontoon_control::model::{
            DesiredState as Wanted, PendingFork as Making, Principal as Who, RecoveryOption as Left,
        };
    }
    pub mod planner {
        pub use pontoon_control::planner::*;
        pub use pontoon_control::planner::{
            NodeStatus as Seen, ServiceSpec as Wish, ServiceStatus as Observed,
        };
    }
    pub mod provider {
        pub use pontoon_console::provider::*;
        pub use pontoon_console::provider::{
            DeployedNode as Placed, Deployment as Place, DiscoveredService as Found,
            NodeTemplate as Birth, RestorePoint as Fork,
        };
    }
    pub mod store {
        pub use pontoon_console::db::NewEvent as Note;
        pub use pontoon_console::db::*;
    }
}

pub mod data {
    pub use pontoon_keyspace::types::hash_table as table;
    pub use pontoon_keyspace::types::*;
}

pub mod engine {
    pub use pontoon_engine::*;
    pub use pontoon_engine::{EngineState as Core, propagate as said};
    pub mod clock {
        pub use pontoon_engine::clock::ClockAnchor as Course;
        pub use pontoon_engine::clock::*;
    }
    pub mod core {
        pub use pontoon_engine::state::EngineState as Core;
        pub use pontoon_engine::state::*;
    }
}

pub mod gateway {
    pub use pontoon_admin_client::{
        Address, ObservedNode as Observed, Topology as View, Watcher as Watch, grpc as operator,
    };
    pub use pontoon_gateway::*;
    pub mod stand_in {
        pub use pontoon_gateway::loading_responder::LoadingResponder as StandIn;
        pub use pontoon_gateway::loading_responder::*;
    }
    pub mod talk {
        pub use pontoon_admin_client::resp_client::AdminSession as Talk;
        pub use pontoon_admin_client::resp_client::*;
    }
    pub mod view {
        pub use pontoon_admin_client::topology::*;
        pub use pontoon_admin_client::topology::{ObservedNode as Observed, Topology as View};
    }
    pub mod watch {
        pub use pontoon_admin_client::watcher::Watcher as Watch;
        pub use pontoon_admin_client::watcher::*;
    }
}

pub mod keyspace {
    pub use pontoon_keyspace::lazyfree as garbage;
    pub use pontoon_keyspace::*;
}

pub mod log {
    pub use pontoon_common::disk_space::{DiskSpace as SpaceNow, Space};
    pub use pontoon_wal::*;
    pub mod disk {
        pub use pontoon_wal::disk::Quota as Share;
        pub use pontoon_wal::disk::*;
    }
}

pub mod node {
    pub use pontoon_node::*;
    pub mod damage {
        pub use pontoon_common::data_dir::CORRUPT_MARKER as MARK;
        pub use pontoon_node::corruption::*;
    }
    pub mod ground {
        pub use pontoon_node::env::*;
        pub use pontoon_node::env::{Env as Ground, SystemEnv as Machine};
    }
}

pub mod psync {
    pub use pontoon_psync::*;
    pub use pontoon_psync::{ReplEvent as Told, ReplOffset as Place, SyncReply as Begun};
}

pub mod raft {
    pub use pontoon_raft::*;
    pub use pontoon_raft::{
        background_runtime as bulk, leader_transfer as handover, read_index as reads,
    };
    pub mod archive {
        pub use pontoon_raft::log_retention::*;
        pub use pontoon_raft::log_retention::{ReleasedHold as Loser, RetentionBounds as Holds};
    }
    pub mod link {
        pub use pontoon_net::transport::*;
        pub use pontoon_net::transport::{
            Accepted as Arrived, BoxFuture as Later, PeerStream as Bytes, Protocol as Carries,
        };
    }
    pub mod listener {
        pub use pontoon_net::transport::Relayed;
        pub use pontoon_raft::listener::*;
    }
    pub mod recovery {
        pub use pontoon_backup::time_of;
        pub use pontoon_common::data_dir::{NEW, claim, make_folder, make_new, take_new};
        pub use pontoon_raft::force_recover::bootstrap_single_node as found;
        pub use pontoon_raft::force_recover::*;
    }
}

pub mod resp {
    pub use pontoon_resp::ReplyBuffer as Out;
    pub use pontoon_resp::*;
}

pub mod script {
    pub use pontoon_script::ScriptFlags as Marks;
    pub use pontoon_script::*;
}

pub mod server {
    pub use pontoon_server::*;
    pub use pontoon_server::{
        ClusterView as View, PubSub as Hub, RaftStats as Facts, RuntimeConfig as Live,
        allowlist as allow, authorize as access, client_eviction as buffers,
        invalidation as caches, staleness as freshness,
    };
    pub mod acks {
        pub use pontoon_server::wait::WaitTarget as Wanted;
        pub use pontoon_server::wait::*;
    }
    pub mod dispatch {
        pub use pontoon_server::dispatch::*;
        pub use pontoon_server::dispatch::{DispatchResult as Step, suppress_reply as hush};
    }
    pub mod follow {
        pub use pontoon_server::replicaof::Upstream as Aim;
        pub use pontoon_server::replicaof::*;
    }
    pub mod handed {
        pub use pontoon_server::handoff::GatewayPermit as Place;
        pub use pontoon_server::handoff::*;
    }
    pub mod held {
        pub use pontoon_server::pending_replies::PendingReplies as Held;
        pub use pontoon_server::pending_replies::*;
    }
    pub mod listener {
        pub use pontoon_server::listener::ConnectionPermit as Room;
        pub use pontoon_server::listener::*;
    }
    pub mod live {
        pub use pontoon_server::runtime_config::RuntimeConfig as Live;
        pub use pontoon_server::runtime_config::*;
    }
    pub mod pubsub {
        pub use pontoon_server::pubsub::PubSub as Hub;
        pub use pontoon_server::pubsub::*;
    }
    pub mod relay {
        pub use pontoon_server::forward::StateSender as Teller;
        pub use pontoon_server::forward::*;
    }
    pub mod scripts {
        pub use pontoon_server::scripts::*;
        pub use pontoon_server::scripts::{CachedVm as Machine, worker as long};
    }
}

pub mod store {
    pub use pontoon_store::*;
    pub use pontoon_store::{Backend as Base, WriteBatch as Rows, WriteBuffer as Window};
    pub mod base {
        pub use pontoon_store::backend::Backend as Base;
        pub use pontoon_store::backend::*;
    }
}
