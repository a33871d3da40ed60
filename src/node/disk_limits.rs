//! Divides a node's disk among the log, the store and the reserve for deletes.
//!
//! Invariant: the log and the store measure free space on the same disk, with the same quota.

use std::sync::Arc;

use pontoon_common::limits::LOG_CAP;
use pontoon_config as config;
use pontoon_store::{Backend, Reserve};
use pontoon_wal::disk::{self, Quota};
use pontoon_wal::{self as wal, SpaceFloors};

use crate::env::Env;

pub(crate) fn log_options(config: &config::Node, env: &impl Env) -> wal::Options {
    wal::Options {
        segment_len: config.log_segment_bytes as u32,
        space_low: config.disk_low_mib << 20,
        ballast_len: match config.disk_ballast_mib {
            0 => 0,
            // The store must write its backlog before any delete.
            mib => (mib << 20) + config.store_backlog_bytes,
        },
        disk: match config.disk_mib {
            0 => env.disk(),
            mib => Arc::new(Quota::new(env.disk(), config.data_dir.clone(), mib << 20)),
        },
        pace: env.pace(),
        ..Default::default()
    }
}

/// The store's backend, with compactions that leave room for deletes.
pub(crate) fn store_backend(
    config: &config::Node,
    env: &impl Env,
    log: &wal::Options,
) -> Arc<dyn Backend> {
    let floors = SpaceFloors::of(log);
    let disk = log.disk.clone();
    let dir = config.data_dir.clone();
    let reserve = Reserve {
        // The log reports a disk that cannot be measured.
        free: Arc::new(move || disk.free_estimate(&dir).unwrap_or(u64::MAX)),
        automatic: floors.background,
        requested: floors.reclaim,
    };

    let backend = env.base();
    backend.with_reserve(reserve).unwrap_or(backend)
}

/// The size of the log above which nothing is retained for the archive or for lagging members.
pub(crate) fn log_cap(config: &config::Node) -> u64 {
    // Printed configurations and supervisors of earlier releases spell out the default.
    if config.log_disk_cap_bytes != LOG_CAP {
        return config.log_disk_cap_bytes;
    }

    let disk_bytes = match config.disk_mib {
        0 => disk::capacity(&config.data_dir).unwrap_or(0),
        mib => mib << 20,
    };
    LOG_CAP.max(disk_bytes / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_log_cap_follows_the_disk() {
        let cap_gib = |configured_gib: u64, disk_gib: u64| {
            let config = config::Node {
                log_disk_cap_bytes: configured_gib << 30,
                disk_mib: disk_gib << 10,
                ..Default::default()
            };
            log_cap(&config) >> 30
        };
        assert_eq!(cap_gib(8, 384), 96);
        assert_eq!(cap_gib(8, 20), 8);
        assert_eq!(cap_gib(2, 384), 2);
    }
}
