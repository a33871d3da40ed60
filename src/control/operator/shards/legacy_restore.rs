//! Finishes a restore of all shards that the operator of release 0.4.0 has started. That passed the
//! request on to the `Cache` of each other shard.
//!
//! Invariant: each request names the cluster that it replaces, so none is carried out twice.

use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use pontoon_kube::Cache;
use pontoon_kube::names::reason;
use pontoon_kube::spec::RestoreInPlace;
use pontoon_kube::status::condition;

use crate::owned::Kind;
use crate::reconcile::Pass;

/// The unfinished restore of another shard.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ShardRestore {
    number: usize,
    request: RestoreInPlace,
    /// The generation of the shard's `Cache` before the request.
    after: Option<i64>,
}

impl ShardRestore {
    /// The result of the restore of `shard`; `None` until it has one.
    fn outcome(&self, shard: &Cache) -> Option<Result<(), String>> {
        let status = shard.status.as_ref()?;
        let replaced = &self.request.cluster_id;
        let is_replaced = status.cluster_id != *replaced && status.is(condition::READY);
        let report = status.restore.as_ref();

        match report.filter(|r| r.replaced_cluster_id == *replaced && r.generation > self.after) {
            Some(report) => report
                .error
                .clone()
                .map(Err)
                .or(is_replaced.then_some(Ok(()))),
            None => is_replaced.then(|| Err("its data was replaced by another restore".into())),
        }
    }
}

impl Pass<'_> {
    /// Passes the recorded requests on to the other shards, and records their results.
    pub(super) async fn advance_shard_restores(&mut self) -> anyhow::Result<()> {
        let shards = self.ctx.shards_of(self.cache);
        for restore in self.state.shard_restores.clone() {
            let shard = shards.get(restore.number).cloned().flatten();
            let outcome = match &shard {
                Some(shard) => restore.outcome(shard),
                None => Some(Err("its Cache is missing".into())),
            };

            // A finished request is removed, because a shard does not repeat one that has failed.
            let wanted = outcome.is_none().then_some(&restore.request);
            if let Some(shard) = shard.filter(|s| s.spec.restore_in_place.as_ref() != wanted) {
                let patch = json!({ "spec": { "restoreInPlace": wanted.map(with_all_fields) } });
                self.ctx
                    .patch(self.cache, Kind::Cache, &shard.name_any(), patch)
                    .await?;
            }
            if let Some(outcome) = outcome {
                self.finish_shard_restore(restore.number, outcome).await?;
            }
        }
        Ok(())
    }

    async fn finish_shard_restore(
        &mut self,
        number: usize,
        outcome: Result<(), String>,
    ) -> anyhow::Result<()> {
        self.state
            .shard_restores
            .retain(|other| other.number != number);
        let Err(why) = outcome else {
            return self.save().await;
        };

        let text = format!(
            "shard {number} was not restored, so the shards have data of different times; correct \
             the cause and repeat the restore: {why}"
        );
        self.state.shard_failure = Some(text.clone());
        self.save().await?;
        self.ctx
            .warn(self.cache, reason::RESTORE_FAILED, text)
            .await;
        Ok(())
    }
}

/// A merge patch that leaves no field of an earlier request.
fn with_all_fields(request: &RestoreInPlace) -> Value {
    let mut fields = json!(request);
    for name in ["fullBackup", "timeline", "singleShard"] {
        fields[name] = fields[name].take();
    }
    fields
}
