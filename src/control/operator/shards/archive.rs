//! Has all shards archive their logs, through the annotation that they inherit from shard 0.
//!
//! Invariant: a user's pending request is never overwritten.

use std::time::{Duration, Instant};

use kube::ResourceExt;
use serde_json::json;

use pontoon_backup::now_ms;
use pontoon_kube::names::request;

use crate::context::names;
use crate::owned::Kind;
use crate::reconcile::Pass;

const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The value of the operator's last request to archive, and when it was made.
pub(crate) struct ArchiveRequest {
    value: String,
    at: Instant,
}

impl Pass<'_> {
    /// Requests that all shards archive their logs, and returns whether they have done so since the
    /// first call with this `last` request. `purpose` names the job in the annotation and in errors.
    pub(crate) async fn have_shards_archived(
        &mut self,
        last: &mut Option<ArchiveRequest>,
        purpose: &str,
    ) -> anyhow::Result<bool> {
        let written = self.memory.status.as_ref();
        let reported = written.and_then(|(status, _)| status.backup.clone()?.archive_request);
        if let Some(ArchiveRequest { value, at }) = last {
            if let Some(result) = reported.as_ref().filter(|result| result.value == *value) {
                let Some(why) = &result.error else {
                    return Ok(true);
                };
                self.problems
                    .push(format!("the {purpose} cannot archive: {why}"));
            }
            if at.elapsed() < RETRY_DELAY {
                return Ok(false);
            }
        }

        // A pending request may be a user's, who awaits its result. A report truncates the value.
        let newest = self.cache.annotations().get(request::ARCHIVE);
        if newest.is_some_and(|newest| reported.is_none_or(|r| !newest.starts_with(&r.value))) {
            return Ok(false);
        }

        let value = format!("{purpose}-{}", now_ms());
        let patch = json!({ "metadata": { "annotations": { request::ARCHIVE: value } } });
        self.ctx
            .patch(self.cache, Kind::Cache, names(self.cache).cache, patch)
            .await?;
        *last = Some(ArchiveRequest {
            value,
            at: Instant::now(),
        });
        Ok(false)
    }
}
