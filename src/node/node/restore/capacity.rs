//! Decides whether restored data, with its search indexes, fits into the node that will serve it.
//!
//! A node accepts a write whenever its data is below `maxmemory`, so a full cache can end up
//! somewhat above that limit. A backup does not record the `maxmemory` of the node that it came
//! from, so the check must allow for such an excess.
//!
//! Invariant: if the data exceeds `maxmemory`, the restore either fails or reports the excess to
//! the user.

use anyhow::bail;

use pontoon_backup::rules::Installed;
use pontoon_config as config;
use pontoon_engine::{EngineState, indexes, tiering};

const MIB: u64 = 1 << 20;
/// The percentage by which a full cache may exceed `maxmemory` because of a transaction or an
/// unfinished eviction.
const OVERSHOOT_PERCENT: u64 = 3;
/// The last write may take a full cache over `maxmemory` by the size of its largest key. This is
/// the maximum allowance for that key, as a percentage of `maxmemory`. It is added to
/// [`OVERSHOOT_PERCENT`].
const LARGE_KEY_PERCENT_MAX: u64 = 25;

/// The memory size of the node that a restore creates.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    /// The node's memory, in MiB.
    pub memory_mib: u64,
    /// The percentage of the node's memory that data may use.
    pub maxmemory_percent: u64,
    /// The memory of the node that was backed up, in MiB, if the caller knows it.
    pub source_memory_mib: Option<u64>,
}

fn number_setting(installed: &Installed, name: &str) -> Option<u64> {
    let value = installed.rules.settings.get(name.as_bytes())?;
    str::from_utf8(value).ok()?.parse().ok()
}

impl Capacity {
    /// Returns the memory size of a node with this configuration.
    pub fn of(node: &config::Node) -> Capacity {
        Capacity {
            memory_mib: node.memory_mib,
            maxmemory_percent: node.maxmemory_percent,
            source_memory_mib: None,
        }
    }

    /// Fails if the restored data exceeds the node's `maxmemory` by more than a full cache
    /// plausibly could. A smaller excess is reported in `installed.notes`.
    pub(super) fn check(self, data: &EngineState, installed: &mut Installed) -> anyhow::Result<()> {
        let keyspace = &data.ks;
        let setting = number_setting(installed, "maxmemory");
        let limit = self.limit(setting);
        let tiered = installed.rules.settings.get(tiering::SETTING.as_bytes());
        let is_tiered = tiered.is_some_and(|value| **value == *b"yes");
        let data_bytes = if is_tiered {
            let maxdata = self.check_maxdata(data, number_setting(installed, "maxdata"))?;
            tiering::memory_needed_within(data, limit, maxdata)
        } else {
            tiering::data_bytes(data)
        };

        // Indexes that need more than this cannot be accepted, so their exact size does not matter.
        let index_bytes_max = limit.max(self.memory_mib * MIB);
        let index_bytes =
            indexes::measure(keyspace, limit.saturating_sub(data_bytes), index_bytes_max);
        let used = data_bytes + index_bytes;
        if used <= limit {
            return Ok(());
        }

        // Earlier releases counted less memory for some data types. Allow for the difference,
        // because the newly counted bytes do not cause eviction.
        let newly_counted = keyspace.bytes().saturating_sub(keyspace.classic_bytes());
        let keys = (0..keyspace.databases()).flat_map(|db| keyspace.keys(db));
        let largest_key = keys.map(|key| key.bytes()).max().unwrap_or(0);
        if used <= self.accepted(limit, largest_key, newly_counted) {
            installed.notes.push(format!(
                "the cache is full: its data exceeds maxmemory by {} KiB",
                (used - limit).div_ceil(1024)
            ));
            return Ok(());
        }

        let used_mib = used.div_ceil(MIB);
        let limit_mib = limit / MIB;
        let contents = match index_bytes {
            0 if is_tiered => "data that must stay in memory".into(),
            0 => "data".into(),
            bytes => format!(
                "data, including {} MiB of search indexes",
                bytes.div_ceil(MIB)
            ),
        };
        if setting == Some(limit) {
            bail!(
                "the backup holds {used_mib} MiB of {contents}, but the maxmemory setting allows \
                 only {limit_mib} MiB; raise that setting first"
            );
        }

        let was_tiered = !is_tiered && tiering::may_have_cold_keys(data);
        let alternative = if was_tiered {
            "set tiered=yes first, or "
        } else {
            ""
        };
        bail!(
            "the backup holds {used_mib} MiB of {contents}, but a node with {} MiB of memory \
             allows only {limit_mib} MiB; {alternative}choose a plan or size with at least {} MiB \
             of memory",
            self.memory_mib,
            used_mib * 100 / self.maxmemory_percent + 1
        )
    }

    /// Fails if the data of a tiered service exceeds `maxdata` by more than a full cache could.
    /// Returns that limit.
    fn check_maxdata(self, data: &EngineState, setting: Option<u64>) -> anyhow::Result<u64> {
        let default = config::maxdata(self.memory_mib, u64::MAX);
        let limit = self.within_plan(setting, default);
        let used = tiering::data_bytes(data);
        if used <= limit.saturating_add(limit / 100 * OVERSHOOT_PERCENT) {
            return Ok(limit);
        }

        let used_mib = used.div_ceil(MIB);
        let limit_mib = limit / MIB;
        if setting == Some(limit) {
            bail!(
                "the backup holds {used_mib} MiB of data, but the maxdata setting allows only \
                 {limit_mib} MiB; raise that setting first"
            );
        }
        bail!(
            "the backup holds {used_mib} MiB of data, but a tiered node with {} MiB of memory allows \
             only {limit_mib} MiB; choose a plan or size with at least {} MiB of memory",
            self.memory_mib,
            used_mib.div_ceil(config::TIERED_DATA_FACTOR)
        )
    }

    fn is_smaller_than_source(self) -> Option<bool> {
        self.source_memory_mib
            .map(|source| self.memory_mib < source)
    }

    /// The bytes that the data may use. `setting` is from `CONFIG SET maxmemory`; 0 is unlimited.
    fn limit(self, setting: Option<u64>) -> u64 {
        let default = config::maxmemory(self.memory_mib, self.maxmemory_percent);
        self.within_plan(setting, default)
    }

    /// Returns the limit that applies to this node, given the setting that overrides its `default`.
    fn within_plan(self, setting: Option<u64>, default: u64) -> u64 {
        let configured = match setting {
            None => default,
            Some(0) => u64::MAX,
            Some(bytes) => bytes,
        };

        match self.is_smaller_than_source() {
            // The setting was chosen for a larger node, so cap it at this node's default.
            Some(true) => configured.min(default),
            _ => configured,
        }
    }

    /// Returns the maximum bytes of data that a restore accepts when `maxmemory` is `limit`. This
    /// allows for the overshoot of a full cache, unless the node is smaller than the one that was
    /// backed up.
    fn accepted(self, limit: u64, largest_key: u64, newly_counted: u64) -> u64 {
        let percent = limit / 100;
        let last_write = largest_key.min(percent * LARGE_KEY_PERCENT_MAX);
        let full = limit + newly_counted + percent * OVERSHOOT_PERCENT + last_write;

        match self.is_smaller_than_source() {
            Some(true) => limit,
            Some(false) => full.max(self.memory_mib * MIB),
            None => full,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capacity(source_memory_mib: Option<u64>) -> Capacity {
        Capacity {
            memory_mib: 200,
            maxmemory_percent: 50,
            source_memory_mib,
        }
    }

    #[test]
    fn only_a_cache_that_may_be_of_this_size_can_exceed_the_limit() {
        let accepted_mib =
            |source, key_mib: u64| capacity(source).accepted(100 * MIB, key_mib * MIB, 0) / MIB;

        assert_eq!(accepted_mib(Some(400), 10), 100);
        assert_eq!(accepted_mib(Some(200), 0), 200);
        assert_eq!(accepted_mib(None, 0), 103);
        assert_eq!(accepted_mib(None, 10), 113);
        assert_eq!(accepted_mib(None, 500), 128);
    }

    #[test]
    fn the_maxmemory_setting_does_not_enlarge_a_smaller_plan() {
        assert_eq!(capacity(None).limit(None), 100 * MIB);
        assert_eq!(capacity(None).limit(Some(0)), u64::MAX);
        assert_eq!(capacity(Some(400)).limit(Some(0)), 100 * MIB);
        assert_eq!(capacity(Some(400)).limit(Some(MIB)), MIB);
    }
}
