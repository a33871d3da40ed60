//! Brings cold values into memory under the engine's lock, for a command that cannot wait: one in a
//! script or a transaction, one of a replication source, or that of a client that was blocked.
//!
//! The values stay in memory for later commands, and others are cooled in their place. A changed
//! value cannot be cooled before its batch is durable, so a request that changes many is refused.
//!
//! Invariant: beyond [`UNCHECKED_BYTES`], a request's reads take the data neither above the plan's
//! memory nor out of the memory budget. A standby can therefore hold all that one batch changes.

use smallvec::SmallVec;

use pontoon_common::memory::{self, STEP, pressure};
use pontoon_keyspace::Garbage;
use pontoon_keyspace::tiering as tiers;
use pontoon_keyspace::undo::retained::retained_bytes;

use super::requests::total_bytes;
use super::{NamedKey, may_have_cold_keys, named_keys};
use crate::EngineState;
use crate::command::table::{Flags, Spec};
use crate::command::{Args, CommandError};

/// The bytes of cold values that a request may read without a check. Any one value is smaller.
pub(super) const UNCHECKED_BYTES: u64 = 5 << 20;
/// How far reads may take the data above the point at which writes wait, even if `maxmemory` is
/// nearly all of the plan's memory.
const EXCESS_BYTES_MIN: u64 = 16 << 20;
/// How often room is made for one command, whose own values may be among those that are cooled.
const COOLING_PASSES: usize = 3;

/// Brings the values of a command that is about to run in database `db` into memory.
///
/// # Errors
/// Fails if they do not fit. The caller must then undo the whole request.
#[inline]
pub fn load_values(
    state: &mut EngineState,
    db: u32,
    spec: &Spec,
    args: Args<'_>,
) -> Result<(), CommandError> {
    // Each command of a script loads its own values.
    if !may_have_cold_keys(state) || spec.has(Flags::NO_MANDATORY_KEYS) {
        return Ok(());
    }

    let keys: SmallVec<NamedKey<'_>, 4> = named_keys(db, spec, args).collect();
    if spec.has(Flags::WRITE) && has_loaded_much(state) {
        state.cool_replaced(&keys);
    }
    state.load_within_budget(&keys)
}

/// Whether the running request has read so much under the lock that it should release it if it can.
pub fn has_loaded_much(state: &EngineState) -> bool {
    state.allowance.loaded_bytes > UNCHECKED_BYTES
}

impl EngineState {
    /// Cools the values that a command deletes or overwrites. The undo log would otherwise keep all
    /// that a script has first read and then deleted.
    fn cool_replaced(&mut self, keys: &[NamedKey<'_>]) {
        for key in keys.iter().filter(|key| !key.needs_value) {
            if self.ks.key(key.db, key.name).is_some_and(tiers::is_movable) {
                tiers::cool(&mut self.ks, key.db, key.name);
            }
        }
    }

    fn load_within_budget(&mut self, keys: &[NamedKey<'_>]) -> Result<(), CommandError> {
        let (mut cold, _) = self.cold_values(keys);
        if cold.is_empty() {
            return Ok(());
        }

        // Do not cool all other values for a command that cannot fit in any case.
        let limit = self.loading_limit();
        let loaded = self.allowance.loaded_bytes;
        let is_checked = loaded + total_bytes(&cold) > UNCHECKED_BYTES;
        if is_checked && total_bytes(&cold) > limit {
            return Err(CommandError::NO_MEMORY);
        }

        let level = self.loading_level();
        for _ in 0..COOLING_PASSES {
            if !self.cool_to_fit(total_bytes(&cold), level) {
                break;
            }
            cold = self.cold_values(keys).0;
        }

        let bytes = total_bytes(&cold);
        self.allowance.loaded_bytes += bytes;
        if is_checked && memory::crosses_step(loaded as usize, (loaded + bytes) as usize) {
            let held = self.held_bytes() + bytes;
            if held > limit.max(level) || !has_free_memory(bytes as usize, held > level) {
                return Err(CommandError::NO_MEMORY);
            }
        }

        for key in &cold {
            tiers::warm(&mut self.ks, key);
        }
        Ok(())
    }

    /// The memory of the data, and of the old values that the pending batch keeps for undo.
    fn held_bytes(&self) -> u64 {
        self.memory() + retained_bytes(&self.pending.effects) as u64
    }

    /// The [`Self::held_bytes`] above which a value that is read displaces others at once.
    pub(super) fn loading_level(&mut self) -> u64 {
        let wait = self.thresholds().map_or(u64::MAX, |t| t.wait);
        wait.saturating_add(UNCHECKED_BYTES).max(self.held_bytes())
    }

    /// The [`Self::held_bytes`] above which a request that reads further values is refused.
    fn loading_limit(&mut self) -> u64 {
        let wait = self.thresholds().map_or(u64::MAX, |t| t.wait);
        let plan = memory::share_of_plan(1).map_or(u64::MAX, |bytes| bytes as u64);
        plan.max(wait.saturating_add(EXCESS_BYTES_MIN))
    }

    /// Cools values until `bytes` more stay within `level`. Returns whether it has cooled any.
    pub(super) fn cool_to_fit(&mut self, bytes: u64, level: u64) -> bool {
        let excess = (self.held_bytes() + bytes).saturating_sub(level);
        let target = self.memory().saturating_sub(excess);
        self.cool_down_to(target, &mut Garbage::default())
    }
}

/// Whether the process has room for `bytes` of values. Unless the data `grows`, they only replace
/// others, and may use part of the margin. Unlike [`memory::fits`], this does not exempt commands
/// such as EXPIRE, because reading their values frees nothing.
fn has_free_memory(bytes: usize, grows: bool) -> bool {
    // Other threads have allocated the cooled values, so this one cannot reuse their pages.
    memory::relieve();
    if grows {
        memory::recently_free() >= bytes + STEP
    } else {
        pressure::headroom() >= bytes + pressure::CRITICAL
    }
}
