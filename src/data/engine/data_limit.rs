//! Computes the data size above which keys are evicted or writes are refused. It is `maxmemory`,
//! except around an upgrade or under memory pressure.
//!
//! Releases before cluster version 3 account for memory differently: they need more for small keys,
//! and undercount a few kinds of value, such as small streams.
//!
//! Invariants: while the cluster may still contain a node of an older release, the primary accepts
//! only as much data as that node would. After the upgrade, no key is evicted merely because the
//! accounting has changed.

use pontoon_common::memory::pressure;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::mutation::version::COMPACT_LAYOUT;

use crate::EngineState;

/// How far the data is above maxmemory for the time being.
pub(crate) struct Overage {
    /// Whether an eviction is left for the sweeper to finish.
    pub is_evicting: bool,
    /// The size of the data after it was last compared with its limit.
    pub checked_size: u64,
    /// The bytes by which the data may exceed maxmemory because an upgrade changed the memory
    /// accounting, or `u64::MAX` if that is not yet computed.
    upgrade_allowance: u64,
}

impl Overage {
    /// The state after a role change.
    pub(crate) const UNKNOWN: Overage = Overage {
        is_evicting: false,
        checked_size: u64::MAX,
        upgrade_allowance: u64::MAX,
    };
}

impl EngineState {
    /// Returns the data size in bytes above which keys are evicted or writes are refused. It is
    /// normally maxmemory, but lower while the node is close to its cgroup's memory limit.
    #[inline]
    pub(crate) fn data_limit(&mut self) -> u64 {
        pressure::data_limit(match self.overage.upgrade_allowance {
            0 => self.settings.maxmemory,
            _ => self.limit_around_upgrade(),
        })
    }

    /// Whether a read must call [`Self::make_room`] first. Reads add no data, so they leave an
    /// eviction that is already running to the sweeper and the writers.
    #[inline]
    pub(crate) fn must_start_eviction(&self) -> bool {
        let evicts = self.may_evict() && self.settings.eviction.policy != Policy::NoEviction;
        if !evicts || self.overage.is_evicting {
            return false;
        }

        let max = pressure::data_limit(self.settings.maxmemory);
        self.charged(max) > max
    }

    #[cold]
    fn limit_around_upgrade(&mut self) -> u64 {
        let maxmemory = self.settings.maxmemory;
        let used = self.memory();
        let used_by_old_count = used - self.ks.bytes() + self.ks.classic_bytes();

        if self.ks.system.cluster_version() < COMPACT_LAYOUT {
            let scaled = u128::from(maxmemory) * u128::from(used) / u128::from(used_by_old_count);
            return u64::try_from(scaled).unwrap_or(u64::MAX);
        }

        // Allow the data to keep the size that it had when this node became primary, until it fits
        // in maxmemory under the new accounting.
        let newly_counted = used.saturating_sub(used_by_old_count);
        if maxmemory == 0 || used <= maxmemory {
            self.overage.upgrade_allowance = 0;
        } else if self.overage.upgrade_allowance == u64::MAX {
            self.overage.upgrade_allowance = used - maxmemory;
        }
        maxmemory.saturating_add(self.overage.upgrade_allowance.min(newly_counted))
    }
}

#[cfg(test)]
mod tests {
    use pontoon_common::clock::Clock;
    use pontoon_keyspace::mutation::Mutation;
    use pontoon_keyspace::types::Seed;
    use pontoon_keyspace::{Effects, Keyspace};

    use super::*;
    use crate::command::Settings;

    /// Writes strings or streams until the data exceeds its limit. Returns the number of keys.
    fn fill(state: &mut EngineState, streams: bool) -> usize {
        while state.memory() <= state.data_limit() {
            let key = &state.ks.len().to_le_bytes();
            let mutation = if streams {
                Mutation::StreamAdd {
                    db: 0,
                    key,
                    id: 1,
                    fields: key,
                }
            } else {
                Mutation::StrSet {
                    db: 0,
                    key,
                    value: key,
                    expire_at: 1,
                }
            };
            state.ks.mutate(&mutation, &mut Effects::default()).unwrap();
        }
        state.ks.len()
    }

    fn before_upgrade() -> EngineState {
        let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
        keyspace.set_cluster_version(COMPACT_LAYOUT - 1);
        let mut state = EngineState::new(keyspace, Settings::default(), Clock::system());
        state.settings.maxmemory = state.memory() + 100_000;
        state
    }

    #[test]
    fn more_keys_are_admitted_only_when_no_old_node_must_hold_them() {
        // An old node counts 64 bytes for the entry of a short string, and 14 for its table slot.
        let old_capacity = 100_000 / (64 + 14) + 1;
        let mut state = before_upgrade();
        assert_eq!(fill(&mut state, false), old_capacity);

        state.ks.set_cluster_version(COMPACT_LAYOUT);
        assert!(fill(&mut state, false) > old_capacity * 3 / 2);
    }

    #[test]
    fn data_that_fit_by_the_old_count_stays_but_cannot_grow() {
        let mut state = before_upgrade();
        let keys = fill(&mut state, true);
        state.settings.maxmemory += 1000;

        state.ks.set_cluster_version(COMPACT_LAYOUT);
        assert!(state.memory() > state.settings.maxmemory + 100_000);
        assert_eq!(state.data_limit(), state.memory());
        assert_eq!(fill(&mut state, true), keys + 1);

        for number in keys - 10..=keys {
            let delete = Mutation::Del {
                db: 0,
                key: &number.to_le_bytes(),
            };
            state.ks.mutate(&delete, &mut Effects::default()).unwrap();
        }
        assert_eq!(fill(&mut state, true), keys + 1, "deletions make room");

        let flush = Mutation::FlushDb { db: 0 };
        state.ks.mutate(&flush, &mut Effects::default()).unwrap();
        assert_eq!(state.data_limit(), state.settings.maxmemory);
    }
}
