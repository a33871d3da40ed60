//! The released names under `pontoon::server`.

pub use pontoon_server::{
    Clients, ClusterView, ClusterView as View, CommandCounters, Counters, Monitors, Options, Peer,
    PubSub as Hub, PubSub, RaftStats as Facts, RaftStats, RuntimeConfig as Live, RuntimeConfig,
    Server, Session, Stats,
};
pub mod access {
    pub use pontoon_server::authorize::{Identity, log_denial as note};
    pub use pontoon_server::compat::commands::{check, fail, note_denied};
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
    pub use pontoon_server::authorize::{Identity, log_denial as note};
    pub use pontoon_server::compat::commands::{check, fail, note_denied};
}
pub mod buffers {
    pub use pontoon_server::client_eviction::{memory_limit as bound, watch};
}
pub mod caches {
    pub use pontoon_server::invalidation::{
        CHANNEL, flush_message as forget_all, key_message as forget,
    };
}
pub mod client_eviction {
    pub use pontoon_server::client_eviction::{memory_limit as bound, watch};
}
pub mod clients {
    pub use pontoon_server::clients::{
        Client, ClientInfo as About, Clients, OUTPUT_LIMITS, OutputLimits as Bounds,
    };
}
pub mod commands {
    pub use pontoon_server::compat::commands::{handler, is_local, is_of_handshake};
    pub mod acl {
        pub use pontoon_server::commands::acl::COMMANDS;
    }
    pub mod client {
        pub use pontoon_server::commands::client::{COMMANDS, check_name, line};
    }
    pub mod cluster {
        pub use pontoon_server::commands::cluster::{COMMANDS, split};
        pub use pontoon_server::compat::commands::reads_only;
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
        pub use pontoon_server::commands::debug::COMMANDS;
        pub use pontoon_server::compat::commands::falls_asleep;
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
    pub use pontoon_server::compat::commands::{
        Blocked, DispatchResult, DispatchResult as Step, execute, is_restricted, refuse,
        restricted, run, served,
    };
    pub use pontoon_server::dispatch::{
        CROSS_SLOT, Exec, Handler, begin_transaction as multi, check_disk_space as no_room,
        check_min_replicas as no_replicas, paused_until as held_back, suppress_reply as hush,
        suppress_reply, wall_us,
    };
}
pub mod follow {
    pub use pontoon_psync::{dropped, has_no_effect, rewrite};
    pub use pontoon_server::compat::commands::refusal;
    pub use pontoon_server::replicaof::{
        Follow, Link, SETTING, State, Upstream as Aim, Upstream, end, run, script_refusal, stale,
    };
    pub mod lease {
        pub use pontoon_psync::import_lease::{BUSY, LEASE_TTL};
        pub use pontoon_server::replicaof::lease::{Lease, command};
    }
}
pub mod forward {
    pub use pontoon_server::compat::carry;
    pub use pontoon_server::forward::{
        Dial, ForwardOutcome as After, Framed, Preamble, Primary, ReturnedSession as Returned,
        StateSender, accept, find_primary as primary_now, forward, serve_admin as operate,
        wait_for_primary as primary, wake_on_change,
    };
}
pub mod freshness {
    pub use pontoon_server::compat::ask;
    pub use pontoon_server::staleness::{Freshness, RequestTime as Asked, renew};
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
    pub use pontoon_server::invalidation::{
        CHANNEL, flush_message as forget_all, key_message as forget,
    };
}
pub mod limits {
    pub use pontoon_server::limits::{
        ACL_LOG_ENTRIES_MAX, ACL_LOG_OBJECT_LEN_MAX, ADMIN_SESSIONS_MAX as OPERATORS_MAX,
        CLIENT_NAME_LEN_MAX, CLIENTS_MEMORY_MIN as CLIENTS_MEMORY_LEAST, COMMANDS_PER_TURN_MAX,
        DEBUG_POPULATE_MAX, DEBUG_SLEEP_LOCKED_MAX, ERROR_KINDS_MAX, FOLLOW_BATCH_CHANGES,
        FOLLOW_EXCESS_PERCENT, FOLLOW_PAUSE, FOLLOW_PAUSE_MAX, FOLLOW_PIECE_LEN,
        FOLLOWER_THREADS_MAX, FORWARD_FRAME_LEN_MAX as RELAY_FRAME_LEN_MAX, HANDSHAKES_MAX,
        LATENCY_SAMPLES_MAX, LIBRARIES_BYTES_MAX, LIBRARIES_MAX,
        LIBRARY_RELOAD_TIMEOUT as LIBRARY_AGAIN_MAX, LOGIN_TIMEOUT as LOGIN_MAX,
        METRICS_CONNECTIONS_MAX, MIGRATIONS_MAX, MONITORS_MAX,
        PRIMARY_CONNECT_TIMEOUT as RELAY_TRY_MAX,
        PRIMARY_WAIT_SECONDS_MAX as RELAY_WAIT_SECONDS_MAX, QUEUED_COMMANDS_MAX,
        REPLICA_BACKLOG_MAX, REPLICA_COPIES_MAX, REPLICA_DATA_MAX, REPLICA_HELD_MAX,
        REPLICA_SORT_MAX, REPLICA_SPILL_MAX, REPLICAS_MAX, REPLY_BACKLOG_MAX,
        SCRIPT_CALL_REPLY_MAX, SCRIPT_GAP, SCRIPT_INLINE_MAX, SCRIPT_RUN_MAX, SCRIPTS_BYTES_MAX,
        SCRIPTS_MAX, SESSION_STATE_LEN_MAX as RELAY_NOTE_LEN_MAX, SIZE_LOG_ENTRIES_MAX,
        SUBSCRIBER_BACKLOG_MAX, TRACKING_PREFIXES_LEN_MAX, UNANSWERED_BYTES_MAX as RELAY_TAIL_MAX,
        UNAUTHENTICATED_BACKLOG_MAX, USER_NAME_LEN_MAX, USERS_MAX,
    };
}
pub mod listener {
    pub use pontoon_server::listener::{
        ConnectionPermit, ConnectionPermit as Room, Job, MAX_CLIENTS_ERROR as TOO_MANY, Pool,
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
        Dial, ForwardOutcome as After, Framed, Preamble, Primary, ReturnedSession as Returned,
        StateSender, StateSender as Teller, accept, find_primary as primary_now, forward,
        serve_admin as operate, wait_for_primary as primary, wake_on_change,
    };
}
pub mod replicaof {
    pub use pontoon_psync::{dropped, has_no_effect, rewrite};
    pub use pontoon_server::compat::commands::refusal;
    pub use pontoon_server::replicaof::{
        Follow, Link, SETTING, State, Upstream, end, run, script_refusal, stale,
    };
    pub mod lease {
        pub use pontoon_psync::import_lease::{BUSY, LEASE_TTL};
        pub use pontoon_server::replicaof::lease::{Lease, command};
    }
}
pub mod replicas {
    pub use pontoon_server::replicas::{
        Checkpoint, Checkpoints, Cursor, ReplicaSummary as Shown, Replicas, copy, ping,
    };
}
pub mod runtime_config {
    pub use pontoon_server::runtime_config::{Restricted, RuntimeConfig};
}
pub mod scripts {
    pub use pontoon_server::compat::commands::flags_of;
    pub use pontoon_server::scripts::{
        CachedVm, CachedVm as Machine, Library, Running, Scripts, shebang,
    };
    pub mod busy {
        pub use pontoon_server::scripts::busy::{answer, starts_at as since};
    }
    pub mod caller {
        pub use pontoon_server::scripts::caller::{
            Plan, feed_monitors as announce, number_of_keys, run,
        };
    }
    pub mod long {
        pub use pontoon_server::scripts::worker::{
            Job, JobResult as Done, Reply, run, submit as hand,
        };
    }
    pub mod worker {
        pub use pontoon_server::scripts::worker::{
            Job, JobResult as Done, Reply, run, submit as hand,
        };
    }
}
pub mod session {
    pub use pontoon_server::session::{
        Memory, Multi, Progress, ReplyMode, Session, TrackingFlags as Tracks, Watch,
    };
}
pub mod staleness {
    pub use pontoon_server::compat::ask;
    pub use pontoon_server::staleness::{Freshness, RequestTime as Asked, renew};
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
