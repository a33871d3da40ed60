//! The released names under `pontoon::backup`.

pub use pontoon_backup::{
    CONSOLE, Client, Error, MASTER_KEY, ManifestCache as Known, ManifestCache, Repository,
    Repository as Vault, StoreCredentials, archive, base, check_restore_time, generation, now_ms,
    time_of,
};
pub use pontoon_common::time::{millis, stamp};
pub use pontoon_node::compat::{Target, restore};
pub use pontoon_node::restore::Restored;
pub use pontoon_node::verify::verify as prove;
pub mod format {
    pub use pontoon_backup::format::{entry, file_head, read_entry, unpack};
}
pub mod key {
    pub use pontoon_backup::key::{DataKey, MasterKey};
}
pub mod manifest {
    pub use pontoon_backup::compat::first_kept;
    pub use pontoon_backup::manifest::{
        Coverage, Hasher, Kind, Link, LogPosition as LogPlace, LogPosition, Manifest, Part,
        check_stored, checked, hash,
    };
}
pub mod object {
    pub use pontoon_backup::object::{open, seal};
}
pub mod rules {
    pub use pontoon_backup::rules::{
        Entries, FILE, Installed, Replacement, Report, Rules, SavedRules, entries_in,
    };
}
pub mod schedule {
    pub use pontoon_backup::schedule::{
        DAY_MS, LOG_INTERVAL_MS, SOURCE_LAG_MAX, VERIFY_TIMEOUT, gist, is_base_due, ranked_sources,
        retry_delay, verify_retry_delay,
    };
}
pub mod scratch {
    pub use pontoon_backup::compat::below;
    pub use pontoon_backup::scratch::{MEMORY, home};
}
