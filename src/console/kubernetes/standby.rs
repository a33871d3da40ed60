//! What the monitor of a service does for its pair of regions.
//!
//! Invariants:
//! - The `Cache` of a standby names its invitation from the start, so it is never empty and writable.
//! - An invitation stays in a Secret only until the standby has its first copy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use pontoon_common::time::millis;
use pontoon_console_controller::control_loop::LoopContext;
use pontoon_console_db::resharding::Resharding;
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::pairs::Unreplicated;
use pontoon_kube::region::INVITATION_KEY;

use crate::cluster::Cluster;
use crate::manifest::Resource;
use crate::pair::{password_secret, replication};

/// How often the pair is checked while its `Cache` does not change.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The Secret with the invitation that a new standby accepts.
fn invitation_secret(id: &str) -> String {
    format!("{id}-source-invitation")
}

/// Makes the `new` cache a standby, if its service was created as one.
pub(crate) async fn prepare(
    context: &LoopContext,
    cluster: &Cluster,
    id: &str,
    new: &mut Value,
) -> anyhow::Result<()> {
    if let Some(text) = context.standby_invitation(id).await? {
        let name = invitation_secret(id);
        cluster.api.put_secret(&name, INVITATION_KEY, &text).await?;
        new["spec"]["region"] = json!({ "invitationSecret": name });
        if context.services.encryptions.requested(id)? == Some(false) {
            new["spec"]["region"]["allowUnencrypted"] = json!(true);
        }
    }
    Ok(())
}

/// Deletes the Secrets that the console may have created for a service, which no `Cache` owns.
pub(crate) async fn delete_secrets(cluster: &Cluster, id: &str) -> anyhow::Result<()> {
    for name in [invitation_secret(id), password_secret(id)] {
        cluster.api.delete_secret(&name).await?;
    }
    Ok(())
}

/// What a monitor remembers about its service's pair.
#[derive(Default)]
pub(crate) struct Tracker {
    /// The `Cache` at the last check, and the time of that.
    checked: Option<(Arc<Resource>, Instant)>,
    has_deleted_invitation: bool,
}

impl Tracker {
    /// Records the state of the pair, if that is due. Returns the shards that it has added.
    pub(crate) async fn watch(
        &mut self,
        context: &LoopContext,
        cluster: &Cluster,
        cache: &Arc<Resource>,
    ) -> anyhow::Result<Vec<String>> {
        let pairs = &context.services.pairs;
        let id = &cache.name;
        let is_involved =
            pairs.get(id)?.is_some() || pairs.is_detaching(id)? || replication(cache).is_some();
        let is_fresh = |(last, at): &(Arc<Resource>, Instant)| {
            Arc::ptr_eq(last, cache) && at.elapsed() < CHECK_INTERVAL
        };
        if !is_involved || self.checked.as_ref().is_some_and(is_fresh) {
            return Ok(Vec::new());
        }

        // The status of the pair shows why this has failed.
        if let Err(error) = context.watch_remote_pair(id).await {
            tracing::debug!(service = id, %error, "cannot check the pair of regions");
        }
        self.checked = Some((cache.clone(), Instant::now()));

        let Some(report) = cache.status.region.as_ref().filter(|r| r.generation > 0) else {
            return Ok(Vec::new());
        };
        if !self.has_deleted_invitation {
            pairs.forget_invitation(id)?;
            cluster.api.delete_secret(&invitation_secret(id)).await?;
            self.has_deleted_invitation = true;
        }

        // Otherwise the operator would invite another standby after a detachment.
        if cache.spec["region"]["invite"] == true
            && pairs.get(id)?.is_some_and(|p| p.generation > 0)
        {
            let patch = json!({ "spec": { "region": { "invite": null } } });
            cluster.api.patch_cache(id, &patch).await?;
        }

        if let Some(kept) = &report.unreplicated
            && let Some(timeline) = kept.timeline.clone().filter(|_| kept.time.is_none())
        {
            let data = Unreplicated {
                timeline,
                kept_until_ms: millis(&kept.kept_until).unwrap_or(0).cast_signed(),
            };
            if pairs.unreplicated(id)?.as_ref() != Some(&data) {
                pairs.set_unreplicated(id, &data)?;
            }
        }
        follow_shards(context, cluster, cache).await
    }
}

/// Records the shards that the operator has given a standby, and returns the new ones.
async fn follow_shards(
    context: &LoopContext,
    cluster: &Cluster,
    cache: &Resource,
) -> anyhow::Result<Vec<String>> {
    let store = &context.store;
    let id = &cache.name;
    let is_copying = replication(cache).is_some_and(|(reason, _)| reason == "Copying");
    let is_changing =
        store.resharding(id)?.is_some() || !context.services.service(id)?.restore.is_empty();
    if is_copying || is_changing || cache.is_pruned || !cache.is_observed() {
        return Ok(Vec::new());
    }

    // The operator takes only a change of `spec.shards` for a request, so that must be current.
    let count = u16::try_from(cache.status.shards.len().max(1))?;
    if cache.status.resharding_to.is_none() && cache.shard_count() != count {
        let patch = json!({ "spec": { "shards": count } });
        cluster.api.patch_cache(id, &patch).await?;
    }
    if context.services.shard_count(id)? == count {
        return Ok(Vec::new());
    }

    let change = Resharding {
        goal: count,
        ..Resharding::default()
    };
    let added = store.begin_resharding(id, change, |_| Ok(None))?;
    store.remove_shards(id, count, now_ms())?;
    if let Some(change) = store.resharding(id)? {
        context.end_resharding(id, change)?;
    }
    Ok(added)
}
