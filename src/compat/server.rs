//! The released names under `pontoon::server`.

pub use pontoon_server::{
    Clients, ClusterView, ClusterView as View, CommandCounters, Counters, Monitors, Options, Peer,
    PubSub as Hub, PubSub, RaftStats as Facts, RaftStats, RuntimeConfig as Live, RuntimeConfig,
    Server, Session, Stats,
};
pub mod access {
    pub use pontoon_server::authorize::{Identity, check, fail, note, note_denied};
}
pub mod acks {
    pub use pontoon_server::wait::{Acks, Target, WaitTarget, WaitTarget as Wanted};
}
pub mod acllog {
    pub use pontoon_server::acllog::{AclLog, Context, Entry, Reason};
}
pub mod allow {}
pub mod allowlist {}
pub mod authorize {
    pub use pontoon_server::authorize::{Identity, check, fail, note, note_denied};
}
pub mod buffers {
    pub use pontoon_server::client_eviction::{bound, watch};
}
pub mod caches {
    pub use pontoon_server::invalidation::{CHANNEL, forget, forget_all};
}
pub mod client_eviction {
    pub use pontoon_server::client_eviction::{bound, watch};
}
pub mod clients {
    pub use pontoon_server::clients::{About, Bounds, Client, Clients, OUTPUT_LIMITS};
}
pub mod commands {
    pub use pontoon_server::commands::{handler, is_local, is_of_handshake};
    pub mod acl {
        pub use pontoon_server::commands::acl::COMMANDS;
    }
    pub mod client {
        pub use pontoon_server::commands::client::{COMMANDS, check_name, line};
    }
    pub mod cluster {
        pub use pontoon_server::commands::cluster::{COMMANDS, reads_only, split};
    }
    pub mod commandinfo {
        pub use pontoon_server::commands::commandinfo::COMMANDS;
    }
    pub mod config {
        pub use pontoon_server::commands::config::{COMMANDS, Own, memory, shown, take};
    }
    pub mod connection {
        pub use pontoon_server::commands::connection::{COMMANDS, credentials};
    }
    pub mod debug {
        pub use pontoon_server::commands::debug::{COMMANDS, falls_asleep};
    }
    pub mod functions {
        pub use pontoon_server::commands::functions::{COMMANDS, write_stats};
    }
    pub mod help {
        pub use pontoon_engine::command::help::reply;
    }
    pub mod info {
        pub use pontoon_server::commands::info::{
            COMMANDS, Memory, REDIS_VERSION, human, replication_id,
        };
    }
    pub mod latency {
        pub use pontoon_server::commands::latency::COMMANDS;
    }
    pub mod memory {
        pub use pontoon_server::commands::memory::COMMANDS;
    }
    pub mod migrate {
        pub use pontoon_server::commands::migrate::COMMANDS;
    }
    pub mod pubsub {
        pub use pontoon_server::commands::pubsub::COMMANDS;
    }
    pub mod replication {
        pub use pontoon_server::commands::replication::COMMANDS;
    }
    pub mod scripting {
        pub use pontoon_server::commands::scripting::{COMMANDS, stats};
    }
    pub mod server {
        pub use pontoon_server::commands::server::COMMANDS;
    }
    pub mod slowlog {
        pub use pontoon_server::commands::slowlog::{COMMANDS, Entry, Slowlog};
    }
    pub mod tracking {
        pub use pontoon_server::commands::tracking::COMMANDS;
    }
    pub mod transaction {
        pub use pontoon_server::commands::transaction::COMMANDS;
    }
}
pub mod conn {
    pub use pontoon_server::conn::Conn;
}
pub mod dispatch {
    pub use pontoon_server::dispatch::{
        Blocked, CROSS_SLOT, DispatchResult, DispatchResult as Step, Exec, Handler, execute,
        held_back, is_restricted, multi, no_replicas, no_room, refuse, restricted, run, served,
        suppress_reply as hush, suppress_reply, wall_us,
    };
}
pub mod follow {
    pub use pontoon_server::replicaof::{
        Follow, Link, SETTING, State, Upstream as Aim, Upstream, dropped, end, has_no_effect,
        refusal, rewrite, run, script_refusal, stale,
    };
    pub mod lease {
        pub use pontoon_server::replicaof::lease::{BUSY, LEASE_TTL, Lease, command};
    }
}
pub mod forward {
    pub use pontoon_server::compat::carry;
    pub use pontoon_server::forward::{
        After, Dial, Framed, Preamble, Primary, Returned, StateSender, accept, forward, operate,
        primary, primary_now, wake_on_change,
    };
}
pub mod freshness {
    pub use pontoon_server::compat::ask;
    pub use pontoon_server::staleness::{Asked, Freshness, renew};
}
pub mod handed {
    pub use pontoon_server::handoff::{GatewayPermit, GatewayPermit as Place, accept};
}
pub mod handoff {
    pub use pontoon_server::handoff::{GatewayPermit, accept};
}
pub mod held {
    pub use pontoon_server::pending_replies::{PendingReplies as Held, PendingReplies};
}
pub mod invalidation {
    pub use pontoon_server::invalidation::{CHANNEL, forget, forget_all};
}
pub mod limits {
    pub use pontoon_server::limits::{
        ACL_LOG_ENTRIES_MAX, ACL_LOG_OBJECT_LEN_MAX, CLIENT_NAME_LEN_MAX, CLIENTS_MEMORY_LEAST,
        COMMANDS_PER_TURN_MAX, DEBUG_POPULATE_MAX, DEBUG_SLEEP_LOCKED_MAX, ERROR_KINDS_MAX,
        FOLLOW_BATCH_CHANGES, FOLLOW_EXCESS_PERCENT, FOLLOW_PAUSE, FOLLOW_PAUSE_MAX,
        FOLLOW_PIECE_LEN, FOLLOWER_THREADS_MAX, HANDSHAKES_MAX, LATENCY_SAMPLES_MAX,
        LIBRARIES_BYTES_MAX, LIBRARIES_MAX, LIBRARY_AGAIN_MAX, LOGIN_MAX, METRICS_CONNECTIONS_MAX,
        MIGRATIONS_MAX, MONITORS_MAX, OPERATORS_MAX, QUEUED_COMMANDS_MAX, RELAY_FRAME_LEN_MAX,
        RELAY_NOTE_LEN_MAX, RELAY_TAIL_MAX, RELAY_TRY_MAX, RELAY_WAIT_SECONDS_MAX,
        REPLICA_BACKLOG_MAX, REPLICA_COPIES_MAX, REPLICA_DATA_MAX, REPLICA_HELD_MAX,
        REPLICA_SORT_MAX, REPLICA_SPILL_MAX, REPLICAS_MAX, REPLY_BACKLOG_MAX,
        SCRIPT_CALL_REPLY_MAX, SCRIPT_GAP, SCRIPT_INLINE_MAX, SCRIPT_RUN_MAX, SCRIPTS_BYTES_MAX,
        SCRIPTS_MAX, SIZE_LOG_ENTRIES_MAX, SUBSCRIBER_BACKLOG_MAX, TRACKING_PREFIXES_LEN_MAX,
        UNAUTHENTICATED_BACKLOG_MAX, USER_NAME_LEN_MAX, USERS_MAX,
    };
}
pub mod listener {
    pub use pontoon_server::listener::{
        ConnectionPermit, ConnectionPermit as Room, Job, Pool, TOO_MANY,
    };
}
pub mod live {
    pub use pontoon_server::runtime_config::{Restricted, RuntimeConfig as Live, RuntimeConfig};
}
pub mod metrics {
    pub use pontoon_server::metrics::listen;
}
pub mod monitor {
    pub use pontoon_server::monitor::{Monitors, quote, redacted};
}
pub mod pending_replies {
    pub use pontoon_server::pending_replies::PendingReplies;
}
pub mod pubsub {
    pub use pontoon_server::pubsub::{Kind, PubSub as Hub, PubSub};
}
pub mod relay {
    pub use pontoon_server::compat::carry;
    pub use pontoon_server::forward::{
        After, Dial, Framed, Preamble, Primary, Returned, StateSender, StateSender as Teller,
        accept, forward, operate, primary, primary_now, wake_on_change,
    };
}
pub mod replicaof {
    pub use pontoon_server::replicaof::{
        Follow, Link, SETTING, State, Upstream, dropped, end, has_no_effect, refusal, rewrite, run,
        script_refusal, stale,
    };
    pub mod lease {
        pub use pontoon_server::replicaof::lease::{BUSY, LEASE_TTL, Lease, command};
    }
}
pub mod replicas {
    pub use pontoon_server::replicas::{
        Checkpoint, Checkpoints, Cursor, Replicas, Shown, copy, ping,
    };
}
pub mod runtime_config {
    pub use pontoon_server::runtime_config::{Restricted, RuntimeConfig};
}
pub mod scripts {
    pub use pontoon_server::scripts::{
        CachedVm, CachedVm as Machine, Library, Running, Scripts, flags_of, shebang,
    };
    pub mod busy {
        pub use pontoon_server::scripts::busy::{answer, since};
    }
    pub mod caller {
        pub use pontoon_server::scripts::caller::{Plan, announce, number_of_keys, run};
    }
    pub mod long {
        pub use pontoon_server::scripts::worker::{Done, Job, Reply, hand, run};
    }
    pub mod worker {
        pub use pontoon_server::scripts::worker::{Done, Job, Reply, hand, run};
    }
}
pub mod session {
    pub use pontoon_server::session::{Memory, Multi, Progress, ReplyMode, Session, Tracks, Watch};
}
pub mod staleness {
    pub use pontoon_server::compat::ask;
    pub use pontoon_server::staleness::{Asked, Freshness, renew};
}
pub mod stats {
    pub use pontoon_server::stats::{Rates, Series, Stats};
}
pub mod tls_policy {
    pub use pontoon_server::tls_policy::{Listener, TlsPolicy, Versions};
}
pub mod wait {
    pub use pontoon_server::wait::{Acks, Target, WaitTarget};
}
