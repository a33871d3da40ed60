//! Asks the memory budget before a command's changes grow large.
//!
//! A small request can change a lot (SETRANGE far beyond the end, COPY, SUNIONSTORE, a script), so
//! the check is made where data changes, once per `memory::STEP` bytes.
//!
//! Invariant: a refused mutation has changed nothing. The caller undoes the rest of the request.

use rand::Rng;

use pontoon_common::memory::{self, STEP};
use pontoon_keyspace::Entry;
use pontoon_keyspace::mutation::Mutation;

use super::Ctx;
use crate::command::CommandError;

/// The length of what a mutation carries, where that can be long.
#[inline]
fn payload_len(m: &Mutation<'_>) -> usize {
    use Mutation::*;
    match *m {
        StrSet { key, value, .. }
        | ListPush { key, value, .. }
        | ListSet { key, value, .. }
        | ListInsert { key, value, .. } => key.len() + value.len(),
        StrRange { key, bytes, .. } => key.len() + bytes.len(),
        HashSet {
            key, field, value, ..
        } => key.len() + field.len() + value.len(),
        HashExpire { key, field, .. } => key.len() + field.len(),
        SetAdd { key, member, .. } | ZSetAdd { key, member, .. } => key.len() + member.len(),
        StreamAdd { key, fields, .. } => key.len() + fields.len(),
        Rename { to, .. } | Copy { to, .. } => to.len(),
        SystemPut { value, .. } => value.len(),
        _ => 0,
    }
}

impl Ctx<'_> {
    /// Fails if applying `m` would take more memory than is free.
    #[inline]
    pub(super) fn afford(&mut self, m: &Mutation<'_>) -> Result<(), CommandError> {
        let Some(check_at) = self.turn.mutations.check_at else {
            return Ok(());
        };
        let held = self.turn.bytes();
        let cost = self.cost_of(m);
        if held.saturating_add(cost) > check_at {
            self.ask_budget(m, held, cost)
        } else {
            Ok(())
        }
    }

    /// Roughly the bytes that `m` allocates: in the keyspace, the log entry and the store's rows.
    #[inline]
    fn cost_of(&self, m: &Mutation<'_>) -> usize {
        let len = payload_len(m);
        let size = |db, key| self.ks.entry(db, key).map_or(0, Entry::bytes) as usize;
        match *m {
            // The rows of a large string share its bytes.
            Mutation::StrSet { .. } => 2 * len,
            Mutation::StrRange {
                db, key, offset, ..
            } => {
                let end = (offset as usize).saturating_add(len);
                let moves = end >= STEP && end > size(db, key);
                (3 * len).saturating_add(if moves { end } else { 0 })
            }
            Mutation::Copy { db, key, .. } => 3 * len + 2 * size(db, key),
            _ => 3 * len,
        }
    }

    #[cold]
    fn ask_budget(
        &mut self,
        m: &Mutation<'_>,
        held: usize,
        cost: usize,
    ) -> Result<(), CommandError> {
        // With a fixed distance, every check in a loop of writes and removals could meet a removal.
        let next_check = Some(held + self.rng.random_range(STEP * 7 / 8..=STEP));

        // Deleting a key and expiry always run. Other removals ask under `memory::Freeing`.
        let frees = self.expires || matches!(m, Mutation::Del { .. } | Mutation::FlushDb { .. });
        if frees {
            // A small write that follows is not refused for what the deletions took.
            self.turn.mutations.check_at = next_check;
            return Ok(());
        }
        let log = &mut self.turn.mutations;
        let room = payload_len(m) + STEP;
        // A buffer that grows is copied, one at a time.
        let copied = log.copied_by(room).max(self.turn.effects.weight());
        // A mutation that is smaller than a step got here because many like it came before.
        if !memory::draw(cost.max(3 * STEP)) && !memory::fits(cost.saturating_add(copied + STEP)) {
            return Err(CommandError::NO_MEMORY);
        }
        if log.copied_by(room) > 0 || log.is_empty() {
            log.reserve(room + STEP);
        }
        log.check_at = next_check;
        Ok(())
    }
}
