//! Divides a node's disk space among the log, the store, and a reserve that lets clients delete
//! keys when the disk is nearly full.
//!
//! Invariant: the log and the store measure free space on the same disk, with the same quota.

use std::sync::Arc;

use pontoon_common::limits::{LOG_CAP, STORE_WINDOW_FACTOR_MAX};
use pontoon_config as config;
use pontoon_store::{Backend, Reserve, RocksWithReserve};
use pontoon_wal::disk::{self, FreeEstimate, Quota};
use pontoon_wal::{self as wal, SpaceFloors};

use crate::env::{Env, SYSTEM_BACKEND};

/// The default sizes of the log and the reserve suit a disk of at least this many MiB.
const DEFAULT_DISK_MIB: u64 = 4096;
/// They are scaled down no further than for this disk, so that a segment holds the largest entry.
const SCALED_DISK_MIB_MIN: u64 = 1024;
/// The store's write buffer grows to at most the log's cap divided by this, because the log cannot
/// be purged of buffered changes.
const BUFFER_LOG_SHARE: u64 = 16;
/// The buffer grows by at most the disk and the plan's memory divided by these, which keeps the
/// ballast file of a small node small.
const GROWTH_DISK_SHARE: u64 = 128;
const GROWTH_MEMORY_SHARE: u64 = 16;

/// Scales the default sizes down to the small disk of a node that is tiered or has the disk for it.
/// They would otherwise leave the store no room for a compaction.
pub(crate) fn fit_to_disk(config: &config::Node) -> config::Node {
    let mut fitted = config.clone();
    let disk_mib = capacity(config).unwrap_or(u64::MAX) >> 20;
    let may_be_tiered = config.tiered || disk_mib >= config.memory_mib * config::TIERED_DISK_FACTOR;
    if disk_mib >= DEFAULT_DISK_MIB || !may_be_tiered || config.role == config::Role::Witness {
        return fitted;
    }

    let defaults = config::Node::default();
    let scale = |mib: u64| mib * disk_mib.max(SCALED_DISK_MIB_MIN) / DEFAULT_DISK_MIB;
    if config.disk_low_mib == defaults.disk_low_mib {
        fitted.disk_low_mib = scale(config.disk_low_mib);
    }
    if config.log_segment_bytes == defaults.log_segment_bytes {
        fitted.log_segment_bytes = scale(config.log_segment_bytes >> 20) << 20;
        let quarter = scale(DEFAULT_DISK_MIB / 4) << 20;
        fitted.log_disk_cap_bytes = config.log_disk_cap_bytes.min(quarter);
    }
    fitted
}

pub(crate) fn log_options(config: &config::Node, env: &dyn Env) -> (wal::Options, FreeEstimate) {
    let mut disk = env.disk();
    let mut estimate = disk::exact_estimate(disk.clone());
    if config.disk_mib > 0 {
        let dir = config.data_dir.clone();
        let quota = Arc::new(Quota::new(disk, dir, config.disk_mib << 20));
        estimate = disk::quota_estimate(quota.clone());
        disk = quota;
    }

    let options = wal::Options {
        segment_len: config.log_segment_bytes as u32,
        space_low: config.disk_low_mib << 20,
        ballast_len: ballast_bytes(config),
        disk,
        pace: env.simulated_latency(),
        ..Default::default()
    };
    (options, estimate)
}

/// The size of the ballast file. It includes the store's largest backlog, with two enlarged write
/// buffers, because those changes must be written before any later delete can free space.
fn ballast_bytes(config: &config::Node) -> u64 {
    match config.disk_ballast_mib {
        0 => 0,
        mib => (mib << 20) + config.store_backlog_bytes + 2 * write_buffer_growth(config),
    }
}

/// The size of the store's write buffer. It varies with the node id, so that nodes which share a
/// machine and write the same rows do not flush and compact at the same time.
pub(crate) fn write_buffer_bytes(config: &config::Node) -> u64 {
    let eighths = 8 - config.node_id % 3;
    config.store_window_bytes * eighths / 8
}

/// The bytes by which the store's write buffer may grow.
pub(crate) fn write_buffer_growth(config: &config::Node) -> u64 {
    let bytes = write_buffer_bytes(config);
    let growth = (bytes * STORE_WINDOW_FACTOR_MAX as u64)
        .min(config.log_disk_cap_bytes / BUFFER_LOG_SHARE)
        .saturating_sub(bytes)
        .min(capacity(config).unwrap_or(u64::MAX) / GROWTH_DISK_SHARE)
        .min((config.memory_mib << 20) / GROWTH_MEMORY_SHARE);

    let is_worthwhile = growth >= bytes && config.role != config::Role::Witness;
    if is_worthwhile { growth } else { 0 }
}

/// Returns the store's backend. On a real machine, its compactions leave enough free disk space for
/// deletes.
pub(crate) fn store_backend(
    config: &config::Node,
    env: &dyn Env,
    log: &wal::Options,
    estimate: FreeEstimate,
) -> Arc<dyn Backend> {
    let backend = env.backend();
    if !Arc::ptr_eq(&backend, &SYSTEM_BACKEND) {
        return backend;
    }

    let floors = SpaceFloors::of(log);
    let dir = config.data_dir.clone();
    let reserve = Reserve {
        // Ignore errors here, because the log already warns if the disk cannot be measured.
        free: Arc::new(move || estimate(&dir).unwrap_or(u64::MAX)),
        automatic: floors.background,
        requested: floors.reclaim,
    };
    Arc::new(RocksWithReserve(reserve))
}

/// The size of the log above which nothing is retained for the archive or for lagging members.
pub(crate) fn log_cap(config: &config::Node) -> u64 {
    // Treat the default value as "not configured", because generated configuration files, including
    // those written by earlier releases, state the default explicitly.
    if config.log_disk_cap_bytes != LOG_CAP {
        return config.log_disk_cap_bytes;
    }

    LOG_CAP.max(capacity(config).unwrap_or(0) / 4)
}

/// The node's disk quota in bytes, or else the size of its file system if that is known.
pub(crate) fn capacity(config: &config::Node) -> Option<u64> {
    match config.disk_mib {
        0 => disk::capacity(&config.data_dir).ok(),
        mib => Some(mib << 20),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ballast_covers_the_growth_of_two_write_buffers() {
        let sizes_mib = |memory_mib: u64, disk_mib: u64| {
            let config = config::Node {
                node_id: 3,
                memory_mib,
                disk_mib,
                ..Default::default()
            };
            [write_buffer_growth(&config), ballast_bytes(&config)].map(|bytes| bytes >> 20)
        };
        assert_eq!(sizes_mib(1024, 16384), [48, 208]);
        assert_eq!(sizes_mib(1024, 4096), [32, 176]);
        assert_eq!(sizes_mib(256, 16384), [16, 144]);
        assert_eq!(sizes_mib(64, 16384), [0, 112]);
        assert_eq!(sizes_mib(256, 1024), [0, 112]);
    }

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
