//! Checks that restored shards cover all slots, and gives their service the right number of shards.

use std::path::Path;

use pontoon_backup::shards::coverage::{self, Layout, RestoredShard};
use pontoon_keyspace::shard::SlotMap;
use pontoon_supervisor::shards::resize;

use super::NodeRestored;

/// Returns the layout of a service whose shards, by number, are the `restored` ones.
pub(super) fn check(restored: &[&NodeRestored]) -> anyhow::Result<Layout> {
    let shards = restored.iter().map(|((point, ..), slots)| RestoredShard {
        own: slots.own.clone(),
        has_keys: slots.has_keys,
        time_ms: point.time_ms,
    });
    let shards = Vec::from_iter(shards);
    let layout = coverage::check(&shards)?;

    if let Some(warning) = coverage::stale_copy_warning(&shards) {
        eprintln!("warning: {warning}");
    }
    Ok(layout)
}

/// Removes the further shards of the stopped service in `root`.
pub(super) async fn apply(layout: &Layout, root: &Path) -> anyhow::Result<()> {
    resize::shrink(root, layout.count)?;
    resize::retire(root).await?;
    resize::end(root, layout.goal)?;

    if let Some(goal) = layout.goal {
        eprintln!(
            "warning: the service was being changed to {goal} shards at that time; start it, and \
             finish with `pontoon cluster reshard {goal}`"
        );
    }
    Ok(())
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
