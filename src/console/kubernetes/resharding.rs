//! Passes a change of the number of shards on to the operator, and follows its progress.
//!
//! Invariant: the console forgets a shard only after the operator has.

use serde_json::json;

use pontoon_console_controller::control_loop::LoopContext;
use pontoon_console_db::resharding::Resharding;
use pontoon_console_provisioning::now_ms;

use crate::cluster::Cluster;
use crate::manifest::Resource;

pub(crate) async fn advance(
    context: &LoopContext,
    cluster: &Cluster,
    id: &str,
    change: Resharding,
    cache: &Resource,
) -> anyhow::Result<()> {
    let accepts_eviction = change.may_evict && cache.spec["resharding"]["evict"] != true;
    if cache.shard_count() != change.goal || accepts_eviction {
        // The console has observed the requests already.
        let options = json!({ "force": true, "evict": change.may_evict });
        let patch = json!({ "spec": { "shards": change.goal, "resharding": options } });
        cluster.api.patch_cache(id, &patch).await?;
        return Ok(());
    }

    let count = cache.status.shards.len().max(1);
    // An older definition may hide the shards that still exist.
    let are_hidden = cache.is_pruned && cache.status.shards.is_empty();
    if are_hidden || !cache.is_observed() || count != usize::from(change.goal) {
        return Ok(());
    }
    // The operator retains the archives.
    context.store.remove_shards(id, change.goal, now_ms())?;
    match cache.status.resharding_to {
        Some(_) => Ok(()),
        None => context.end_resharding(id, change),
    }
}
