//! Lets a fork, a new cache with `spec.restore.cache`, wait until its source has archived its log.
//!
//! The requests are kept in memory only, so each fork repeats its request after an operator
//! restart.
//!
//! Invariants: each fork has at most one pending request. The request fails if the source cache has
//! no primary for `PRIMARY_TIMEOUT_MS`.

use std::collections::BTreeMap;

use kube::ResourceExt;
use parking_lot::Mutex;

use pontoon_backup::now_ms;
use pontoon_backup::schedule::DAY_MS;
use pontoon_kube::Cache;

use super::task::TaskContext;
use crate::context::Context;

/// How long a fork waits for a source that has no primary.
const PRIMARY_TIMEOUT_MS: u64 = 30_000;
/// A fork's entry in `WAITS` is removed if the fork has not polled it for this long.
const FORGET_AFTER_MS: u64 = 10 * 60 * 1000;

/// The forks that are waiting for their source cache to archive its log, keyed by the fork's UID.
static WAITS: Mutex<BTreeMap<String, Wait>> = Mutex::new(BTreeMap::new());

struct Wait {
    fork: Cache,
    source_uid: Option<String>,
    since_ms: u64,
    polled_ms: u64,
    /// When the source last had a primary.
    served_ms: u64,
    outcome: Option<Result<(), String>>,
}

/// Asks `source` to archive its log for `fork`. Returns `None` until that succeeds or fails.
pub(super) fn ask(ctx: &Context, fork: &Cache, source: &Cache) -> Option<Result<(), String>> {
    let now = now_ms();
    let uid = fork.uid().unwrap_or_default();
    let mut waits = WAITS.lock();
    waits.retain(|key, wait| {
        let is_outdated = *key == uid && wait.fork.spec.restore != fork.spec.restore;
        !is_outdated && now < wait.polled_ms + FORGET_AFTER_MS
    });

    let wait = waits.entry(uid).or_insert_with(|| {
        ctx.wake(source);
        Wait {
            fork: fork.clone(),
            source_uid: source.uid(),
            since_ms: now,
            polled_ms: now,
            served_ms: now,
            outcome: None,
        }
    });

    wait.polled_ms = now;
    if wait.outcome.is_none() && now >= wait.served_ms + PRIMARY_TIMEOUT_MS {
        wait.outcome = Some(Err("it has no primary".into()));
    }
    wait.outcome.clone()
}

pub(super) fn forget(fork: &Cache) {
    WAITS.lock().remove(&fork.uid().unwrap_or_default());
}

fn for_each_waiting(source: &Cache, visit: impl FnMut(&mut Wait)) {
    let mut waits = WAITS.lock();
    let own = waits
        .values_mut()
        .filter(|w| w.source_uid == source.metadata.uid);
    own.filter(|wait| wait.outcome.is_none()).for_each(visit);
}

/// Records that `source` has a primary, which resets the timeout of the forks that are waiting for
/// it to archive its log. Returns whether there are any such forks.
pub(super) fn keep_waiting(source: &Cache, now: u64) -> bool {
    let mut is_awaited = false;
    for_each_waiting(source, |wait| (wait.served_ms, is_awaited) = (now, true));
    is_awaited
}

/// Reports the outcome of an attempt to archive the log to the waiting forks. Only forks that asked
/// by `started_ms`, the start of that attempt, get the outcome.
pub(super) fn answer(source: &TaskContext, started_ms: u64, error: Option<&str>) {
    for_each_waiting(&source.cache, |wait| {
        if wait.since_ms <= started_ms {
            wait.outcome = Some(error.map_or(Ok(()), |error| Err(error.into())));
            source.ctx.wake(&wait.fork);
        }
    });
}

/// Whether a fork may still be reading the backups of the cache `name`. A fork that is stuck delays
/// their deletion by a day at most.
pub(super) fn are_reading(ctx: &Context, namespace: Option<&str>, name: &str, now: u64) -> bool {
    let is_reading = |fork: &Cache| {
        let source = fork.spec.restore.as_ref().and_then(|r| r.cache.as_deref());
        let report = fork.status.as_ref().and_then(|s| s.restore.as_ref());
        let created = fork.metadata.creation_timestamp.as_ref();
        source == Some(name)
            && fork.metadata.namespace.as_deref() == namespace
            && report.is_none_or(|report| report.index.is_none() && report.error.is_none())
            && created.is_some_and(|at| now < at.0.as_millisecond().unsigned_abs() + DAY_MS)
    };
    ctx.stores.caches.find(is_reading).is_some()
}
