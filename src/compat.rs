//! The paths under `pontoon::` that release 382cf59 had, for programs written against it.
//!
//! Always: this file only re-exports, and `tests/public_paths.rs` checks that no path is missing.
//! When a public module or type is renamed, add its old name here. New code uses the crates.

pub use pontoon_common::telemetry;
pub use pontoon_keyspace::{mutation, rdb};
pub use pontoon_net::tls;
pub use pontoon_proto as proto;
pub use pontoon_psync as psync;
pub use pontoon_resp as resp;
pub use pontoon_script as script;

pub mod backup {
    pub use pontoon_backup::*;
    pub use pontoon_common::time::{millis, stamp};
    pub use pontoon_node::restore::{Restored, Target, restore};
    pub use pontoon_node::verify::prove;
}

pub mod base {
    pub use pontoon_common::*;
    pub use pontoon_common::{
        background as work, delete_scheduler as remains, fault_injection as planted, fs as durable,
        incremental_sync as gently, lock_file as lock, suggest as near, write_batch as rows,
    };
    pub use pontoon_control::colocation as together;
    pub use pontoon_net::{allowlist as allow, fd_passing as handover, http, socket};
    pub use pontoon_resp::{glob, number, slot};
    pub use pontoon_supervisor::self_exec as program;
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
}

pub mod command {
    pub use pontoon_engine::command::*;
    pub use pontoon_engine::command::{batch as turn, uncommitted as gate};
}

pub mod config {
    pub use pontoon_common::rlimit::{ensure_open_files, open_files_limit};
    pub use pontoon_config::*;
}

pub mod console {
    pub use pontoon_console::*;
    pub use pontoon_console::{
        alerts as diagnosis, db as store, metrics_history as samples, operations as desk,
        webhooks as hooks,
    };
    pub use pontoon_control::{model, planner};
}

pub mod data {
    pub use pontoon_keyspace::types::hash_table as table;
    pub use pontoon_keyspace::types::*;
}

pub mod engine {
    pub use pontoon_engine::*;
    pub use pontoon_engine::{propagate as said, state as core};
}

pub mod gateway {
    pub use pontoon_admin_client::{
        Address, Observed, View, Watch, grpc as operator, resp_client as talk, topology as view,
        watcher as watch,
    };
    pub use pontoon_gateway::loading_responder as stand_in;
    pub use pontoon_gateway::*;
}

pub mod keyspace {
    pub use pontoon_keyspace::lazyfree as garbage;
    pub use pontoon_keyspace::*;
}

pub mod log {
    pub use pontoon_common::disk_space::{Space, SpaceNow};
    pub use pontoon_wal::*;
}

pub mod node {
    pub use pontoon_node::env as ground;
    pub use pontoon_node::*;
    pub mod damage {
        pub use pontoon_common::data_dir::CORRUPT_MARKER as MARK;
        pub use pontoon_node::corruption::*;
    }
}

pub mod raft {
    pub use pontoon_net::transport as link;
    pub use pontoon_raft::*;
    pub use pontoon_raft::{
        background_runtime as bulk, leader_transfer as handover, log_retention as archive,
        read_index as reads,
    };
    pub mod listener {
        pub use pontoon_net::transport::Relayed;
        pub use pontoon_raft::listener::*;
    }
    pub mod recovery {
        pub use pontoon_backup::time_of;
        pub use pontoon_common::data_dir::{NEW, claim, make_folder, make_new, take_new};
        pub use pontoon_raft::force_recover::*;
    }
}

pub mod server {
    pub use pontoon_server::*;
    pub use pontoon_server::{
        allowlist as allow, authorize as access, client_eviction as buffers, forward as relay,
        handoff as handed, invalidation as caches, pending_replies as held, replicaof as follow,
        runtime_config as live, staleness as freshness, wait as acks,
    };
    pub mod scripts {
        pub use pontoon_server::scripts::worker as long;
        pub use pontoon_server::scripts::*;
    }
}

pub mod store {
    pub use pontoon_store::backend as base;
    pub use pontoon_store::*;
}
