//! Applies the node's memory budget in the engine: exempts commands that free memory, and frees
//! memory on a standby for a large batch, which a standby cannot refuse.

pub mod transactions;

use bytes::Bytes;

use pontoon_common::memory::{self, Freeing, STEP, pressure};

use crate::Engine;
use crate::command::table::{Flags, Properties, Spec};

/// Whether a command is exempt from the memory budget, because it only removes data or changes
/// expiry times.
#[inline]
pub fn frees_memory(spec: &Spec) -> bool {
    let only_removes = spec.has(Flags::WRITE)
        && !spec.has(Flags::DENYOOM)
        && !spec.has_property(Properties::KEEPS_MEMORY);
    only_removes || spec.has_property(Properties::FREES_MEMORY)
}

/// Exempts a command that frees memory from the memory budget, until the returned guard is dropped.
#[inline]
pub fn exempt(spec: &Spec) -> Option<Freeing> {
    frees_memory(spec).then(Freeing::begin)
}

/// On a standby, reclaims memory from clients so that a log entry of `len` bytes can be applied.
/// The primary checked only its own free memory when it accepted the write.
pub async fn make_room_for_entry(engine: &Engine, len: usize) {
    if len < STEP / 2 || !memory::is_planned() || engine.leading() {
        return;
    }

    let earlier_parts: usize = engine
        .locked()
        .await
        .applied_log
        .parts
        .iter()
        .map(Bytes::len)
        .sum();
    // The batch is copied into the keyspace and into the store's rows.
    pressure::make_room(2 * (earlier_parts + len)).await;
}
