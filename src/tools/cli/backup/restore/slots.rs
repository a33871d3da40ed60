//! Checks that restored shards fit together, and gives their service the right number of shards.
//!
//! Invariant: a restore of a whole service succeeds only if each slot's owner, by the newest of the
//! restored maps, has the slot's keys. The shards then finish or repeat an interrupted move.

use std::path::Path;

use anyhow::ensure;

use pontoon_common::time::stamp;
use pontoon_keyspace::shard::{FIRST_EPOCH, SlotMap};
use pontoon_supervisor::shards::resize;

use super::NodeRestored;

/// The shards that a restored service needs.
pub(super) struct Layout {
    pub count: u16,
    /// The number of shards that the slots were being moved to.
    goal: Option<u16>,
}

/// Returns the layout of a service whose shards, by number, are the `restored` ones.
pub(super) fn check(restored: &[&NodeRestored]) -> anyhow::Result<Layout> {
    let owners = || restored.iter().map(|(_, slots)| slots.own.as_deref());
    let Some(newest) = owners()
        .flatten()
        .map(|own| &own.map)
        .max_by_key(|map| map.epoch)
    else {
        // These shards had no slot map yet.
        let has_keys = restored[0].1.has_keys;
        let count = if has_keys {
            1
        } else {
            restored.len().try_into()?
        };
        return Ok(Layout { count, goal: None });
    };

    let counts = newest.slot_counts();
    let last_owner = counts.iter().rposition(|slots| *slots > 0).unwrap_or(0);
    ensure!(
        last_owner < restored.len(),
        "shard {} had slots at that time, but has no backup that reaches it; choose a time before \
         the shard was added, or after its first full backup",
        restored.len()
    );

    let earliest = restored
        .iter()
        .map(|((point, ..), _)| point.time_ms)
        .min()
        .unwrap_or(0);
    for (number, own) in owners().enumerate() {
        let slots = counts.get(number).copied().unwrap_or(0);
        let is_whole = match own {
            Some(own) => own.missing_slots(newest) == 0,
            None => newest.version == FIRST_EPOCH || number > 0 && slots == 0,
        };
        ensure!(
            is_whole,
            "the archive of shard {number} ends before slots moved to it; archive it, or restore all \
             shards to one time with --time {}",
            stamp(earliest)
        );
    }

    Ok(Layout {
        count: counts.len().min(restored.len()).try_into()?,
        goal: (!newest.is_settled()).then_some(newest.goal),
    })
}

impl Layout {
    /// Removes the further shards of the stopped service in `root`.
    pub(super) async fn apply(&self, root: &Path) -> anyhow::Result<()> {
        resize::shrink(root, self.count)?;
        resize::retire(root).await?;
        resize::end(root, self.goal)?;

        if let Some(goal) = self.goal {
            eprintln!(
                "warning: the service was being changed to {goal} shards at that time; start it, and \
                 finish with `pontoon cluster reshard {goal}`"
            );
        }
        Ok(())
    }
}

/// Warns if one shard, which is restored alone, lacks slots that it has among `count` shards.
pub(super) fn warn_if_outdated((_, slots): &NodeRestored, count: u16) {
    let missing = slots
        .own
        .as_ref()
        .map(|own| own.missing_slots(&SlotMap::even(count, 0)));
    if let Some(missing @ 1..) = missing {
        eprintln!(
            "warning: {missing} slots moved to this shard after the restored time, and will be empty; \
             to get their keys back, restore all shards to one time"
        );
    }
}
