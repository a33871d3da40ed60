//! The released names under `pontoon::server`.

pub use pontoon_server::compat::session::Session;
pub use pontoon_server::{
    Clients, ClusterView, ClusterView as View, CommandCounters, Counters, Monitors, Options, Peer,
    PubSub as Hub, PubSub, RaftStats as Facts, RaftStats, RuntimeConfig as Live, RuntimeConfig,
    Server, Stats,
};
pub mod access {
    pub use pontoon_server::authorize::Identity;
    pub use pontoon_server::compat::commands::{check, fail, note_denied};
    pub use pontoon_server::compat::session::note;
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
    pub use pontoon_server::authorize::Identity;
    pub use pontoon_server::compat::commands::{check, fail, note_denied};
    pub use pontoon_server::compat::session::note;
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
    pub use pontoon_server::compat::commands::{is_local, is_of_handshake};
    pub use pontoon_server::compat::handlers::handler;
    pub mod acl {
        pub use pontoon_server::compat::handlers::ACL as COMMANDS;
    }
    pub mod client {
        pub use pontoon_server::commands::client::{check_name, line};
        pub use pontoon_server::compat::handlers::CLIENT as COMMANDS;
    }
    pub mod cluster {
        pub use pontoon_server::commands::cluster::split;
        pub use pontoon_server::compat::commands::reads_only;
        pub use pontoon_server::compat::handlers::CLUSTER as COMMANDS;
    }
    pub mod commandinfo {
        pub use pontoon_server::compat::handlers::COMMANDINFO as COMMANDS;
    }
    pub mod config {
        pub use pontoon_server::commands::config::{Own, memory, take};
        pub use pontoon_server::compat::handlers::{CONFIG as COMMANDS, shown};
    }
    pub mod connection {
        pub use pontoon_server::commands::connection::credentials;
        pub use pontoon_server::compat::handlers::CONNECTION as COMMANDS;
    }
    pub mod debug {
        pub use pontoon_server::compat::commands::falls_asleep;
        pub use pontoon_server::compat::handlers::DEBUG as COMMANDS;
    }
    pub mod functions {
        pub use pontoon_server::commands::functions::write_stats;
        pub use pontoon_server::compat::handlers::FUNCTIONS as COMMANDS;
    }
    pub mod help {
        pub use pontoon_engine::command::help::reply;
    }
    pub mod info {
        pub use pontoon_server::commands::info::{Memory, REDIS_VERSION, human, replication_id};
        pub use pontoon_server::compat::handlers::INFO as COMMANDS;
    }
    pub mod latency {
        pub use pontoon_server::compat::handlers::LATENCY as COMMANDS;
    }
    pub mod memory {
        pub use pontoon_server::compat::handlers::MEMORY as COMMANDS;
    }
    pub mod migrate {
        pub use pontoon_server::compat::handlers::MIGRATE as COMMANDS;
    }
    pub mod pubsub {
        pub use pontoon_server::compat::handlers::PUBSUB as COMMANDS;
    }
    pub mod replication {
        pub use pontoon_server::compat::handlers::REPLICATION as COMMANDS;
    }
    pub mod scripting {
        pub use pontoon_server::compat::handlers::{SCRIPTING as COMMANDS, stats};
    }
    pub mod server {
        pub use pontoon_server::compat::handlers::SERVER as COMMANDS;
    }
    pub mod slowlog {
        pub use pontoon_server::commands::slowlog::{Entry, Slowlog};
        pub use pontoon_server::compat::handlers::SLOWLOG as COMMANDS;
    }
    pub mod tracking {
        pub use pontoon_server::compat::handlers::TRACKING as COMMANDS;
    }
    pub mod transaction {
        pub use pontoon_server::compat::handlers::TRANSACTION as COMMANDS;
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
    pub use pontoon_server::compat::handlers::{Exec, Handler};
    pub use pontoon_server::compat::session::{multi, suppress_reply as hush, suppress_reply};
    pub use pontoon_server::dispatch::{
        CROSS_SLOT, check_disk_space as no_room, check_min_replicas as no_replicas,
        paused_until as held_back, wall_us,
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
        pub use pontoon_server::compat::handlers::import_lease as command;
        pub use pontoon_server::replicaof::lease::Lease;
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
        pub use pontoon_server::compat::handlers::import_lease as command;
        pub use pontoon_server::replicaof::lease::Lease;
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
        pub use pontoon_server::compat::session::answer;
        pub use pontoon_server::scripts::busy::starts_at as since;
    }
    pub mod caller {
        pub use pontoon_server::compat::handlers::{announce, run_script as run};
        pub use pontoon_server::scripts::caller::{Plan, number_of_keys};
    }
    pub mod long {
        pub use pontoon_server::compat::session::{Done, hand, run_slow_script as run};
        pub use pontoon_server::scripts::worker::{Job, Reply};
    }
    pub mod worker {
        pub use pontoon_server::compat::session::{Done, hand, run_slow_script as run};
        pub use pontoon_server::scripts::worker::{Job, Reply};
    }
}
pub mod session {
    pub use pontoon_server::compat::session::{Progress, Session, Tracks};
    pub use pontoon_server::session::{BufferSizes as Memory, Multi, ReplyMode, Watch};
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
