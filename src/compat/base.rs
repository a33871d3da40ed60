//! The released names under `pontoon::base`.

pub mod allow {
    pub use pontoon_net::allowlist::Allow;
}
pub mod background {
    pub use pontoon_common::background::{
        NICENESS, SimulatedLatency, blocking, in_place, lower, lower_priority, maybe_yield,
        one_thread, step,
    };
}
pub mod backoff {
    pub use pontoon_common::backoff::doubling;
}
pub mod clock {
    pub use pontoon_common::clock::{Clock, Manual, Source, boot};
}
pub mod data_dir {
    pub use pontoon_common::data_dir::{
        CLUSTER, CORRUPT_MARKER, NEW, claim, is_claimed, make_folder, make_new, mark, take_new,
    };
}
pub mod delete_scheduler {
    pub use pontoon_common::delete_scheduler::{
        give_back, hold, is_nameless, remove_dir_all, remove_file,
    };
}
pub mod disk_space {
    pub use pontoon_common::disk_space::{DiskSpace, Space};
}
pub mod durable {
    pub use pontoon_common::fs::{
        put, replace, replace_unsynced, sync_dir, sync_dir_and_name, sync_name, write_beside,
    };
}
pub mod fault_injection {
    pub use pontoon_common::fault_injection::{any, is, staged};
}
pub mod fs {
    pub use pontoon_common::fs::{
        put, replace, replace_unsynced, sync_dir, sync_dir_and_name, sync_name, write_beside,
    };
}
pub mod gently {
    pub use pontoon_common::incremental_sync::{
        IncrementalSyncWriter as Gently, IncrementalSyncWriter,
    };
}
pub mod glob {
    pub use pontoon_resp::glob::{is_literal, matches, matches_nocase};
}
pub mod handover {
    pub use pontoon_net::fd_passing::{NUMBER_LEN, accept, connect, listen, receive, send};
}
pub mod http {
    pub use pontoon_net::http::{answer, serve};
}
pub mod ids {
    pub use pontoon_common::ids::{LogId, NodeId};
}
pub mod incremental_sync {
    pub use pontoon_common::incremental_sync::IncrementalSyncWriter;
}
pub mod input {
    pub use pontoon_common::input::{
        BYTE, DAY, GIB, HOUR, KIB, MIB, MILLISECOND, MINUTE, Moment, SECOND, WEEKDAYS, Zone,
        choice, days, decode, duration, find, hour, line_at, list, mebibytes, milliseconds, number,
        read_password, read_text, read_token, same, seconds, size, switch, time, trim, trim_path,
        weekday,
    };
}
pub mod limits {
    pub use pontoon_admin_client::limits::ADMIN_MESSAGE_LEN_MAX;
    pub use pontoon_common::limits::{
        ARGS_MAX, BATCH_LEN_MAX, BULK_LEN_MAX, CLIENTS_RESERVED, DATABASES_MAX, ENTRY_LEN_MAX,
        FILES_RESERVED, FOLLOW_BATCH_LEN, GATEWAY_CONNECTIONS_MAX, GATEWAY_FILES_RESERVED,
        HANDSHAKE_SECONDS_MAX, HTTP_IDLE_MAX, LIBRARY_LOAD_MAX, LINE_LEN_MAX, LOG_BALLAST_LEN,
        LOG_CAP, LOG_FILE_LEN_MAX, LOG_READ_LEN, LOG_SEGMENT_LEN, LOG_SPACE_LOW, MEMBERS_MAX,
        MEMORY_BASE, OPERATOR_REPLY_LEN_MAX, PEER_SILENCE_SECONDS, QUEUED_BYTES_MAX, RELAYS_MAX,
        REMAINS_MAX, REPLY_LEN_MAX, REQUEST_LEN_MAX, SCRIPT_CODE_MAX, SCRIPT_MEMORY_MAX,
        SNAPSHOT_FILES_MAX, STORE_BACKLOG_BYTES, STORE_WINDOW_BYTES, THREAD_STACK_LEN,
        TURN_LEN_MAX,
    };
    pub use pontoon_console_provisioning::limits::{
        ARCHIVES_KNOWN_MAX, BASES_TAKEN_MAX, BROWSED_LEN, BROWSED_MAX, CACHE_EVENTS_MAX,
        CACHES_MIRRORED_MAX, CONSOLE_BODY_LEN, CONSOLE_CONNECTIONS_MAX,
        CONSOLE_CONNECTIONS_OF_ONE_MAX, CONSOLE_MEMBERS_MAX, DELETED_LISTED_MAX, EVENT_LEN_MAX,
        EVENTS_MAX, FOLLOWERS_MAX, FORKS_MADE_MAX, HISTORY_DAYS_MAX, HOOKS_QUEUED_MAX,
        IMPORT_LINE_LEN_MAX, IMPORT_REPORT_LEN_MAX, IMPORTS_MAX, LOG_SHOWN_LEN, LOGS_ARCHIVED_MAX,
        LOOKS_MAX, MEMBER_ADDRESSES_MAX, ORGANIZATIONS_MAX, POD_LOG_LEN_MAX, POD_LOG_LINES_MAX,
        SAMPLES_MAX, SERVICE_USERS_MAX, SERVICES_MAX, SESSIONS_MAX, SIGN_IN_ADDRESSES_MAX,
        SIGN_IN_NAMES_MAX, SIGN_INS_NOTED_MAX, SIGN_INS_WAITING_MAX, TOKENS_MAX,
        TUNNEL_CONNECTIONS_MAX, VERIFICATIONS_MAX,
    };
    pub use pontoon_engine::limits::{
        COMMIT_WAIT_MAX as SETTLE_MAX, DIGESTS_REMEMBERED, EFFECTS_LEN_MAX, ERAS_REMEMBERED,
        EVICT_PER_COMMAND_MAX, EXPIRE_FIELDS_PER_LOOKUP_MAX, EXPIRE_FIELDS_PER_SLICE_MAX,
        EXPIRE_PER_TICK_MAX, EXPIRE_SLICES_PER_BATCH_MAX, IN_FLIGHT_BYTES_MAX,
        IN_FLIGHT_ENTRIES_MAX, RANDOM_REPLY_LEN_MAX, TRACKING_FORGET_PER_COMMAND_MAX,
        USER_RULES_LEN_MAX,
    };
    pub use pontoon_gateway::limits::{
        ACCEPT_BACKLOG, GATEWAY_CHUNK, GATEWAY_CONNECT_MAX, GATEWAY_HANDOVER,
        LOADING_CONNECTIONS_MAX as STAND_IN_CONNECTIONS_MAX,
    };
    pub use pontoon_keyspace::limits::{
        DUE_COUNT_BUCKETS_MAX, EVICT_REMEMBERED_MAX, EVICT_SAMPLES_MAX,
    };
    pub use pontoon_net::limits::{ALLOWED_MAX, PEER_WRITE_LEN};
    pub use pontoon_node::limits::RELAYS_QUEUED_MAX;
    pub use pontoon_psync::limits::{SOURCE_ARGS_MAX, SOURCE_REPLY_LEN_MAX};
    pub use pontoon_raft::limits::{
        APPEND_INFLIGHT, APPEND_INFLIGHT_BYTES, APPEND_LEN,
        ARCHIVER_TIMEOUT as ARCHIVE_SILENCE_MAX, CATCH_UP_LEN, CATCH_UP_RATE, COMMITS_WAITING_MAX,
        FULL_BACKUP_TIME as BASE_TIME, PARTS_IN_FLIGHT_MAX, PEER_CONNECTIONS_MAX,
        PEER_HANDSHAKES_MAX, PEER_MESSAGE_LEN_MAX, READ_INDEX_WAIT_MAX, SNAPSHOT_CHUNK_LEN,
        SNAPSHOT_QUEUE, SNAPSHOT_RATE_BUSY, SNAPSHOT_RATE_MAX, SNAPSHOT_RATE_MIN,
        SNAPSHOT_SYNC_LEN,
    };
    pub use pontoon_resp::limits::{
        REPLY_DEPTH_MAX, UNAUTHENTICATED_ARGS_MAX, UNAUTHENTICATED_BULK_LEN_MAX,
    };
    pub use pontoon_script::compat::SCRIPT_UNBOUNDED_MAX;
    pub use pontoon_script::limits::{
        LIBRARY_FUNCTIONS_MAX, SCRIPT_MEMORY_KEPT, SCRIPT_PATTERN_DEPTH_MAX,
        SCRIPT_REPLY_DEPTH_MAX, SCRIPT_REPLY_LEN_MAX, SCRIPT_REQUEST_MAX, SCRIPT_STRING_MAX,
    };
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
    pub use pontoon_store::limits::{
        READER_OPEN_FILES_MAX, STORE_CACHE_BYTES, STORE_OPEN_FILES_MAX, STORE_RUNS_MAX,
    };
    pub use pontoon_supervisor::limits::{
        CARRIED_CHUNKS_MAX, GATEWAY_PROCESSES_MAX, GATEWAY_SPARE, LOG_CAP_LEAST,
    };
    pub use pontoon_wal::limits::{
        LOG_CACHE_LEN, LOG_FIRST_SEGMENT_LEN, LOG_QUEUE_LEN, LOG_SPACE_CHECK_LEN as LOG_LOOK_LEN,
        LOG_VOTE_LEN, LOG_WRITE_LEN,
    };
}
pub mod lock {
    pub use pontoon_common::lock_file::{held, take, wait};
}
pub mod lock_file {
    pub use pontoon_common::lock_file::{held, take, wait};
}
pub mod memory {
    pub use pontoon_common::memory::{
        Credit, OVERHEAD_MIB, Reservation, STEP, StoreReservation, crosses_step, draw, fits,
        fits_scratch, follow_maxmemory, is_planned, pending_bytes_max as turn_len_max, purge,
        quarter_of_plan, recently_free, relieve, set_plan, store_is_busy,
    };
}
pub mod near {
    pub use pontoon_common::suggest::nearest;
}
pub mod number {
    pub use pontoon_resp::number::{
        LongDouble, Text, format_double, format_fixed, format_i64, format_significant, parse_bound,
        parse_f64, parse_i64, parse_u64,
    };
}
pub mod planted {
    pub use pontoon_common::fault_injection::{any, is, staged};
}
pub mod prefetch {
    pub use pontoon_common::prefetch::prefetch;
}
pub mod preflight {
    pub use pontoon_common::compat::{directory, listen_address, log_file};
    pub use pontoon_common::preflight::{is_in_use, overlap};
}
pub mod program {
    pub use pontoon_supervisor::self_exec::{asked, is_replaced, ours, path, report_failure};
}
pub mod remains {
    pub use pontoon_common::delete_scheduler::{
        give_back, hold, is_nameless, remove_dir_all, remove_file,
    };
}
pub mod rlimit {
    pub use pontoon_common::compat::ensure_open_files;
    pub use pontoon_common::rlimit::{gateway_capacity, open_files_limit};
}
pub mod rows {
    pub use pontoon_common::write_batch::{RESERVED, RowOp, WriteBatch as Rows, WriteBatch};
}
pub mod secret {
    pub use pontoon_common::secret::{
        make, redact, redact_uri, without_arguments, write, write_new,
    };
}
pub mod slot {
    pub use pontoon_resp::slot::{COUNT, of};
}
pub mod socket {
    pub use pontoon_net::socket::{is_metadata_address as is_clouds_own, tune};
}
pub mod suggest {
    pub use pontoon_common::suggest::nearest;
}
pub mod telemetry {
    pub use pontoon_common::telemetry::{FILTER, Format, own_level, set_level, start};
    pub mod file {
        pub use pontoon_common::telemetry::file::{Rotating, dropped_lines};
    }
}
pub mod time {
    pub use pontoon_common::time::{millis, stamp};
}
pub mod together {
    pub use pontoon_control::colocation::sharing;
}
pub mod work {
    pub use pontoon_common::background::{
        NICENESS, SimulatedLatency as Pace, SimulatedLatency, blocking, in_place, lower,
        lower_priority, lower_priority as rank_lower, maybe_yield as give_way, maybe_yield,
        one_thread, step,
    };
}
pub mod write_batch {
    pub use pontoon_common::write_batch::{RESERVED, RowOp, WriteBatch};
}
