//! Gives all shards the generated master key of shard 0, because `spec.restore.archive` takes one.
//!
//! Release 0.6.0 generated a key for each shard. Once the spec of such a shard names the Secret of
//! shard 0, its next backup job rotates the key of its archive.

use std::sync::Arc;

use kube::ResourceExt;

use pontoon_backup::{MASTER_KEY, now_ms};
use pontoon_kube::Cache;

use super::error::Error;
use super::ledger::{all_named, destination, value_of};
use super::{Backups, forks};
use crate::context::Context;

impl Backups {
    /// Stores the generated key if the spec needs one, so that no other shard finds it missing.
    pub(crate) async fn ensure_key(
        &mut self,
        ctx: &Arc<Context>,
        cache: &Arc<Cache>,
    ) -> Result<(), Error> {
        if cache.spec.backup.is_some() {
            let task = self.task_context(ctx, cache);
            task.update(|stored| stored.follow(cache, None)).await?;
        }
        Ok(())
    }
}

/// The `masterKeySecret` for the shard `name` of `first`, whose `Cache` is `existing`. It is `None`
/// while the shard must keep a key of its own.
pub(crate) fn key_for_shard(
    ctx: &Context,
    first: &Cache,
    name: &str,
    existing: Option<&Cache>,
) -> Option<String> {
    let backup = existing.and_then(|shard| shard.spec.backup.as_ref());
    let has_own_key = backup.is_none_or(|backup| backup.master_key_secret.is_none())
        && all_named(ctx, first, name)
            .iter()
            .any(|stored| value_of(&stored.secret, MASTER_KEY).is_some());

    // Pods of an earlier release cannot open a rotated archive, and a fork's pod has the old key.
    let is_pinned = first.spec.version.iter().any(|tag| *tag != ctx.options.tag);
    let is_read = || forks::are_reading(ctx, first.namespace().as_deref(), name, now_ms());
    if has_own_key && (is_pinned || is_read()) {
        return None;
    }
    Some(destination(first, "")?.master_key_secret)
}
