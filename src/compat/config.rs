//! The released names under `pontoon::config`.

pub use pontoon_common::compat::ensure_open_files;
pub use pontoon_common::rlimit::open_files_limit;
pub use pontoon_config::{
    Error, Eviction, KEYS, Key, Kind, MAXMEMORY_PERCENT, Member, Node, Problem, RESTRICTED, Role,
    Secret, Source, StandbyReads, check_cluster_id, documented, is_host_port, maxclients,
    maxmemory, parse_cluster_id,
};
