//! Adds the other shards to the status of shard 0.
//!
//! Invariant: the cache is ready only if all shards are, and a request or a restore is reported as
//! finished only once all shards have finished it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;

use pontoon_common::time::millis;
use pontoon_kube::shards::Shard;
use pontoon_kube::status::{BackupReport, RequestReport, ShardReport, condition};
use pontoon_kube::{Cache, CacheStatus};
use pontoon_resp::slot;

use super::{SlotCheck, is_derived};
use crate::reconcile::Pass;

/// The phases in which one shard can put its cache, from the least to the most important.
const PRECEDENCE: [&str; 7] = [
    "Running",
    "Changing",
    "Degraded",
    "Stopped",
    "Starting",
    "Down",
    "Restoring",
];

fn rank(phase: &str) -> Option<usize> {
    PRECEDENCE.iter().position(|other| *other == phase)
}

impl Pass<'_> {
    /// At shard 0, makes `status` cover all shards. `old` is the status that was last written.
    pub(crate) fn add_shards(&self, old: &CacheStatus, status: &mut CacheStatus) {
        status.resharding_to = self.state.layout.goal();
        let own = self.cache.shard().filter(|_| !is_derived(self.cache));
        if let Some(own) = own {
            self.merge_shards(own, status);
        }

        if self.state.joint_copy().is_some() {
            if self.should_run() {
                status.phase = "Restoring".into();
            }
        } else if self.state.joint_restore.is_some() {
            status.phase = "Restoring".into();
            let restore = status.restore.get_or_insert_default();
            restore.index = None;
            restore.error = None;
        } else if let Some(SlotCheck::Failed(why)) = &self.state.slot_check {
            let restore = status.restore.get_or_insert_default();
            restore.index = None;
            restore.error.get_or_insert_with(|| why.clone());
            if self.should_run() {
                status.phase = "Down".into();
                status.message.clone_from(why);
            }
        } else if own.is_none() {
            return;
        }
        self.update_conditions(old, status);
    }

    fn merge_shards(&self, own: Shard<'_>, status: &mut CacheStatus) {
        let planned = status.resharding_to.map(slot::layout);
        let observed = self.memory.resharding.owners.as_deref();
        let owners = observed.unwrap_or(slot::layout(self.state.layout.serving()));

        let shards = self.ctx.shards_of(self.cache);
        let others = shards
            .iter()
            .skip(1)
            .map(|shard| self.status_of(shard.as_deref()));
        let mut others: Vec<CacheStatus> = others.collect();
        for (shard, other) in shards.iter().skip(1).zip(&mut others) {
            let created = shard
                .as_ref()
                .and_then(|shard| shard.metadata.creation_timestamp.as_ref());
            if let Some(Time(created)) = created {
                extend_window(other, created.as_millisecond().cast_unsigned(), status);
            }
        }

        let report = |((number, cache), shard): ((u16, String), &CacheStatus)| {
            let count = |owners: &[u8]| {
                slot::ranges_of(owners, number)
                    .into_iter()
                    .flatten()
                    .count() as u16
            };
            ShardReport {
                cache,
                slots: count(owners),
                planned_slots: planned.map(count),
                phase: shard.phase.clone(),
                message: shard.message.clone(),
                primary: shard.primary.clone(),
            }
        };
        let all = [&*status].into_iter().chain(&others);
        status.shards = (0..).zip(own.caches()).zip(all).map(report).collect();

        for (number, shard) in (1..).zip(&others) {
            // A shard that is being added does not keep the cache from serving.
            let is_starting = shard.phase == "Starting"
                || shard.phase == "Restoring" && self.state.joint_restore.is_none();
            if !self.state.layout.is_added(number) || !is_starting {
                merge(status, number, shard);
            }
        }
        let is_unchecked = self.state.slot_check == Some(SlotCheck::Due);
        if let Some(restore) = &mut status.restore {
            restore.index = restore.index.filter(|_| !is_unchecked);
            restore.error = restore.error.take().or(self.state.shard_failure.clone());
            if !self.state.shard_restores.is_empty() {
                restore.index = None;
                restore.error = None;
            }
        }

        let is_complete = status.shards.iter().all(|shard| shard.phase == "Running");
        if is_complete && (is_unchecked || !self.state.shard_restores.is_empty()) {
            status.phase = "Restoring".into();
        }
    }

    fn update_conditions(&self, old: &CacheStatus, status: &mut CacheStatus) {
        for condition in &mut status.conditions {
            follow_phase(condition, &status.phase, &status.message);
            condition.observed_generation = self.cache.metadata.generation;

            let mut earlier = old.conditions.iter();
            let same = earlier.find(|c| c.type_ == condition.type_ && c.status == condition.status);
            condition.last_transition_time = same.map_or_else(
                || Time(Timestamp::now()),
                |c| c.last_transition_time.clone(),
            );
        }
    }

    /// The status of another shard. Its phase allows for a change that it has not seen yet.
    fn status_of(&self, shard: Option<&Cache>) -> CacheStatus {
        let mut status = shard
            .and_then(|shard| shard.status.clone())
            .unwrap_or_default();
        let generation = shard.and_then(|shard| shard.metadata.generation);
        let is_outdated = self.has_changed_shards || status.observed_generation < generation;

        let phase = match status.phase.as_str() {
            "" if shard.is_none()
                && self.state.has_served
                && self.state.layout.goal().is_none() =>
            {
                "Down"
            }
            "" => "Starting",
            "Running" if is_outdated => "Changing",
            "Stopped" if is_outdated && self.should_run() => "Starting",
            _ => return status,
        };
        status.phase = phase.into();
        status
    }
}

/// If a `shard` was added within the recovery window of shard 0, makes its window start with that
/// one, because a fork to an earlier time does not need the shard.
fn extend_window(shard: &mut CacheStatus, created_ms: u64, first: &CacheStatus) {
    let window = first
        .backup
        .as_ref()
        .and_then(|b| b.recovery_window.as_ref());
    if let Some(window) = window.filter(|w| millis(&w.from).is_ok_and(|from| from < created_ms)) {
        let own = &mut shard.backup.get_or_insert_default().recovery_window;
        own.get_or_insert_with(|| window.clone())
            .from
            .clone_from(&window.from);
    }
}

/// Adds the status of the shard `number` to that of its cache.
fn merge(status: &mut CacheStatus, number: u16, shard: &CacheStatus) {
    let named = |text: &str| format!("shard {number}: {text}");
    // A cache has stopped only once all of its shards have.
    let is_stopping = status.phase == "Stopped" && shard.phase != "Stopped";
    if is_stopping {
        status.phase = "Changing".into();
    } else if rank(&shard.phase) > rank(&status.phase) {
        status.phase.clone_from(&shard.phase);
    }
    if status.message.is_empty() && !shard.message.is_empty() {
        status.message = named(&shard.message);
    }

    for own in &mut status.conditions {
        let is_wanted = [condition::READY, condition::ARCHIVING, condition::ENCRYPTED]
            .contains(&own.type_.as_str());
        let is_bad = |c: &Condition| (c.status == "True") != is_wanted;
        let mut all = shard.conditions.iter();
        if let Some(other) = all.find(|c| c.type_ == own.type_ && is_bad(c) && !is_bad(own)) {
            *own = Condition {
                message: named(&other.message),
                ..other.clone()
            };
        }
    }

    // Shard 0 has no such condition once its own volumes are unencrypted.
    if status
        .conditions
        .iter()
        .all(|c| c.type_ != condition::ENCRYPTED)
    {
        let mut all = shard.conditions.iter();
        let unfinished = all.find(|c| c.type_ == condition::ENCRYPTED && c.status != "True");
        status.conditions.extend(unfinished.cloned());
    }
    status.disk_key_ids.extend_from_slice(&shard.disk_key_ids);
    status.disk_key_ids.sort();
    status.disk_key_ids.dedup();

    if let Some(backup) = &mut status.backup {
        merge_backups(backup, number, &shard.backup.clone().unwrap_or_default());
    }

    // The cache is being created from backups.
    if let Some(own) = status
        .restore
        .as_mut()
        .filter(|r| r.replaced_cluster_id.is_empty())
    {
        let other = shard.restore.clone().unwrap_or_default();
        if other.replaced_cluster_id.is_empty() {
            own.index = other.index.and(own.index);
            own.error = own.error.take().or(other.error.as_deref().map(named));
        }
    }
}

fn merge_backups(own: &mut BackupReport, number: u16, other: &BackupReport) {
    let both = own
        .recovery_window
        .take()
        .zip(other.recovery_window.clone());
    own.recovery_window = both.map(|(mut own, other)| {
        let time = |text: &String| millis(text).ok();
        own.from = std::cmp::max_by_key(own.from, other.from, time);
        own.to = std::cmp::min_by_key(own.to, other.to, time);
        own
    });

    let requests = [
        (&mut own.backup_request, &other.backup_request),
        (&mut own.archive_request, &other.archive_request),
    ];
    for (own, other) in requests {
        let both = own.take().zip(other.as_ref());
        *own = both
            .filter(|(own, other)| own.value == other.value)
            .map(|(own, other)| {
                let error = other
                    .error
                    .as_ref()
                    .map(|why| format!("shard {number}: {why}"));
                RequestReport {
                    error: own.error.or(error),
                    value: own.value,
                }
            });
    }
}

/// Corrects a condition for a `phase` that no shard's conditions show yet.
fn follow_phase(condition: &mut Condition, phase: &str, message: &str) {
    let wanted = match (condition.type_.as_str(), phase) {
        (condition::READY, "Starting" | "Restoring" | "Down") => "False",
        (condition::PROGRESSING, "Starting" | "Restoring" | "Changing") => "True",
        _ => return,
    };
    if condition.status != wanted {
        condition.status = wanted.into();
        condition.reason = phase.into();
        condition.message = message.into();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn status(phase: &str, from: &str, request: &str, index: Option<u64>) -> CacheStatus {
        let window = json!({ "from": format!("2026-01-01T{from}Z"), "to": "2026-01-02T00:00:00Z" });
        let status = json!({
            "phase": phase,
            "backup": { "recoveryWindow": window, "archiveRequest": { "value": request } },
            "restore": { "index": index },
        });
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn a_cache_reports_only_what_holds_for_all_shards() {
        let mut own = status("Running", "10:00:00", "b", Some(7));
        merge(
            &mut own,
            1,
            &status("Degraded", "10:00:00.500", "b", Some(9)),
        );
        assert_eq!(own, status("Degraded", "10:00:00.500", "b", Some(7)));

        merge(&mut own, 2, &status("Changing", "09:00:00", "a", None));
        assert_eq!(own.phase, "Degraded");
        assert_eq!(own.backup.unwrap().archive_request, None);
        assert_eq!(own.restore.unwrap().index, None);
    }
}
