//! Prepares a restore: archives the latest log, chooses the timeline, and checks in the object
//! store that the requested point can be restored. The restore itself runs in a node's pod.
//!
//! Invariants: a fork never adds or deletes a backup in its source's archive. Every wait in this
//! module has a timeout.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, ResourceExt};
use tokio::time::timeout;

use pontoon_backup::encryption::has_encrypted_disks;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::restore::check_end;
use pontoon_backup::schedule::Base;
use pontoon_backup::{self as backup, chain, check_restore_time, data_size, now_ms};
use pontoon_common::time::{millis, stamp};
use pontoon_control::shards::{SHARDS_MAX, id_of};
use pontoon_kube::Cache;
use pontoon_kube::launch::{ArchiveSource, Restore, Target};
use pontoon_kube::names::reason;
use pontoon_kube::shards::count_refusal;
use pontoon_kube::spec::{Point, RestoreFrom};

use super::access::Access;
use super::choose::{check_offered, choose, needs_log};
use super::error::RestoreError::{Refused, Retry};
use super::error::{Error, RestoreError};
use super::forks;
use super::job::{Job, Requests};
use super::ledger::{self, BACKUPS_OF, Stored, destination};
use super::record::RestorePoint;
use super::rules::RulesCopy;
use super::task::TaskContext;
use crate::context::Context;
use crate::encryption::is_decryption_confirmed;
use crate::observe::Cluster;

/// How long archiving the log may delay a restore in place.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long reading an archive's manifests may take.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses the target of a restore. A time slightly in the future yields a `Retry` error, and a
/// later one is refused.
pub(super) fn target_of(point: &Point) -> Result<Target, RestoreError> {
    let target = point.target().map_err(Refused)?;
    match target {
        Target::Time(ms) if check_restore_time(ms).map_err(Refused)? > now_ms() => {
            Err(Retry(format!("waiting until {}", stamp(ms))))
        }
        _ => Ok(target),
    }
}

/// Validates a restore request without accessing the object store. This runs before backup jobs are
/// stopped, so that an invalid request does not interrupt a backup.
pub(super) fn check_request(task: &TaskContext, point: &Point) -> Result<(), RestoreError> {
    let target = target_of(point)?;
    let Some(stored) = task.shared.ledger.get(&task.ctx, &task.cache)? else {
        return Err(no_backups(&task.cache.name_any()));
    };
    if matches!(target, Target::Index(_)) {
        // Every plan offers the last index before damage, which only the archive shows.
        return Ok(());
    }

    let mut record = stored.record.clone();
    record.follow(&task.cache.spec, None);
    check_offered(&record, target).map_err(Refused)
}

/// Whether the backups in `stored` cover the time `ms`.
fn covers(stored: &Stored, ms: u64) -> bool {
    let mut windows = stored.record.restorable();
    windows.any(|(_, window)| (window.from_ms..=window.to_ms).contains(&ms))
}

/// The number of shards of `cache` that have backups of the time `ms`, or will have once they have
/// archived. A shard has its first backup before its first slots.
pub(crate) fn shards_at(ctx: &Context, cache: &Cache, ms: u64) -> u16 {
    let has_backup = |number: &u16| {
        let name = id_of(&cache.name_any(), *number);
        let live = live_cache(ctx, cache, &name).and_then(|live| live.uid());
        ledger::all_named(ctx, cache, &name).iter().any(|stored| {
            let record = &stored.record;
            let current = record.furthest(&record.cluster);
            let has_begun = current.is_some_and(|(_, window)| window.has_time(ms));
            covers(stored, ms) || has_begun && live.as_ref() == Some(&record.uid)
        })
    };
    (1..SHARDS_MAX)
        .find(|number| !has_backup(number))
        .unwrap_or(SHARDS_MAX)
}

/// The record of the removed shard that had the name of `shard` at the time of `target`.
pub(super) fn former_shard(ctx: &Context, shard: &Cache, target: Target) -> Option<Stored> {
    let is_own = |stored: &Stored| Some(&stored.record.uid) == shard.metadata.uid.as_ref();
    let mut records = ledger::all_named(ctx, shard, &shard.name_any());
    records.retain(|stored| matches!(target, Target::Time(ms) if covers(stored, ms)));
    records
        .into_iter()
        .max_by_key(is_own)
        .filter(|stored| !is_own(stored))
}

/// Returns the timeline for `cache` among those that were backed up together with `source`. Refuses
/// the backups of a service with another number of shards.
async fn own_timeline(
    access: &Access<'_>,
    source: &ArchiveSource,
    cache: &Cache,
) -> Result<String, RestoreError> {
    let point = cache
        .spec
        .restore
        .as_ref()
        .and_then(|from| from.point.time.as_ref());
    let time = point.and_then(|text| millis(text).ok());
    let read = async {
        let repository = access.open(source).await?;
        let names = backup::shards::listed_at(&repository, time.unwrap_or(u64::MAX)).await;
        names.map_err(|error| Error::Other(format!("{error:#}")))
    };
    let mut names = with_timeout(source, read).await?;

    let (number, count) = cache
        .shard()
        .map_or((0, 1), |shard| (shard.number, shard.count));
    if names.len() != usize::from(count) {
        return Err(Refused(count_refusal(names.len())));
    }
    Ok(names.swap_remove(number.into()))
}

/// Refuses to restore the backups of an encrypted service into a new `cache` without encryption.
async fn check_encryption(
    access: &Access<'_>,
    source: &ArchiveSource,
    cache: &Cache,
) -> Result<(), RestoreError> {
    if cache.spec.disk_encryption.is_some() || is_decryption_confirmed(cache) {
        return Ok(());
    }

    let read = async { Ok(has_encrypted_disks(&access.open(source).await?).await?) };
    if with_timeout(source, read).await? {
        return Err(Refused(
            "the service that was backed up has encrypted disks, but this cache would store its \
             data unencrypted; set spec.diskEncryption, or confirm with the annotation \
             pontoon.dev/decrypt=true"
                .into(),
        ));
    }
    Ok(())
}

fn access<'a>(ctx: &Context, cache: &'a Cache, stored: Option<&'a Stored>) -> Access<'a> {
    Access {
        secrets: ctx.api(cache),
        own: stored.map(|stored| &stored.secret),
        account: cache.spec.service_account_name.as_deref(),
    }
}

fn no_backups(name: &str) -> RestoreError {
    Refused(format!(
        "cache {name} has no backups; they are taken only with spec.backup, and kept for seven \
         days after a cache is deleted"
    ))
}

/// Archives the log of `cluster` if it can, and returns whether it has.
pub(super) async fn archive_latest(task: &TaskContext, cluster: &Cluster) -> bool {
    if cluster.topology.primary.is_none() || task.cache.spec.backup.is_none() {
        return false;
    }

    let job = Job {
        task: task.clone(),
        cluster: cluster.clone(),
        base: Base::Never,
        requests: Requests::default(),
    };
    let result = timeout(ARCHIVE_TIMEOUT, job.run()).await;
    let Err(error) = result.unwrap_or_else(|_| Err(Error::Other("timed out".into()))) else {
        return true;
    };
    let text = format!("cannot archive the latest log before the restore: {error}");
    task.warn(reason::BACKUP_FAILED, text).await;
    false
}

/// Prepares an in-place restore of `cluster`, from its own backups or those of a `former` shard. No
/// other backup job of the cache may be running.
pub(super) async fn in_place(
    task: &TaskContext,
    cluster: &Cluster,
    point: &Point,
    former: Option<&Stored>,
) -> Result<Restore, RestoreError> {
    let target = target_of(point)?;
    let is_archived = archive_latest(task, cluster).await;
    if is_archived
        && target == Target::Newest
        && point.full_backup != Some(true)
        && point.timeline.is_none()
    {
        let text = format!(
            "this restore changes nothing, because the newest state is the current one; to go \
             back, restore with {{timeline: {}, fullBackup: true}}",
            cluster.id
        );
        task.warn(reason::PROBLEM, text).await;
    }

    let rules = RulesCopy::read(cluster).await.ok().flatten();
    let refresh = |stored: &mut Stored| {
        stored.follow(&task.cache, Some(&cluster.id));
        if let Some(rules) = &rules {
            rules.store(stored);
        }
    };
    let stored = task.update(refresh).await?;

    let source = former.unwrap_or(stored.as_ref());
    let restore = from_record(&task.ctx, &task.cache, source, target, point).await?;
    if is_archived {
        check_fits(task, &stored, &restore).await?;
    }

    let prepared = RestorePoint {
        cluster: restore.source.timeline.clone(),
        target: restore.target,
        shift_expiry: restore.shift_expiry,
    };
    let prepare = |stored: &mut Stored| stored.record.prepared = Some(prepared.clone());
    task.update(prepare).await?;
    Ok(restore)
}

/// Refuses data that is known to be too large for the cache, whose log was just archived.
async fn check_fits(task: &TaskContext, stored: &Stored, restore: &Restore) -> Result<(), Error> {
    let Ok(newest) = choose(&stored.record, Target::Newest, false) else {
        return Ok(());
    };
    let access = access(&task.ctx, &task.cache, Some(stored));

    let check = async {
        let current = access.open(&newest.source).await?;
        let source = access.open(&restore.source).await?;
        Ok(data_size::check(&current, &source, restore.target).await?)
    };
    // The restore checks the size itself, so a store that does not answer need not fail it here.
    timeout(READ_TIMEOUT, check).await.unwrap_or(Ok(()))
}

/// Finds the backup that `spec.restore` selects for a new cache. If the source is a running cache,
/// it is first asked to archive its log.
pub(crate) async fn source_of(
    ctx: &Arc<Context>,
    cache: &Cache,
    from: &RestoreFrom,
) -> Result<Restore, RestoreError> {
    let target = target_of(&from.point)?;
    match (&from.cache, &from.archive) {
        (Some(name), None) => fork(ctx, cache, name, target, &from.point).await,
        (None, Some(archive)) => {
            let mut source = ArchiveSource {
                store: archive.store.clone(),
                credentials_secret: archive.credentials_secret.clone(),
                master_key_secret: archive.master_key_secret.clone(),
                timeline: archive.timeline.clone(),
                seen: 0,
            };
            let access = access(ctx, cache, None);

            source.timeline = own_timeline(&access, &source, cache).await?;
            let inventory = read_inventory(&access, &source).await?;
            let target = resolve(&inventory, target, &from.point)?;
            // Nothing here remembers how far this archive once reached.
            let end = async { Ok(check_end(&access.open(&source).await?, target).await?) };
            with_timeout(&source, end).await?;
            check_encryption(&access, &source, cache).await?;

            let seen = inventory.newest;
            Ok(Restore {
                source: ArchiveSource { seen, ..source },
                target,
                shift_expiry: from.point.shift_expiry == Some(true),
                rules_secret: None,
                pair: None,
            })
        }
        _ => Err(Refused(
            "set either cache or archive in spec.restore".into(),
        )),
    }
}

async fn fork(
    ctx: &Context,
    cache: &Cache,
    name: &str,
    target: Target,
    point: &Point,
) -> Result<Restore, RestoreError> {
    let live = live_cache(ctx, cache, name).filter(|live| live.uid() != cache.uid());
    if live
        .iter()
        .any(|live| live.metadata.deletion_timestamp.is_some())
    {
        // Its last writes are still being archived.
        return Err(Retry(format!("waiting for the deletion of cache {name}")));
    }

    let mut failure = None;
    if let Some(live) = &live
        && live.spec.backup.is_some()
        && live.spec.stopped != Some(true)
        && ledger::watched(ctx, live)?.is_none_or(|stored| needs_log(&stored.record, target))
    {
        let waiting = || Retry(format!("waiting for cache {name} to archive its log"));
        failure = forks::ask(ctx, cache, live).ok_or_else(waiting)?.err();
    }

    // List the backup Secrets from the API server, because the watch may lack the latest update.
    let api: Api<Secret> = ctx.api(cache);
    let selector = kube::api::ListParams::default().labels(&format!("{BACKUPS_OF}={name}"));
    let listed = api.list(&selector).await;
    let listed = listed.map_err(|error| Error::api("list the backup records", &error))?;
    let records: Result<Vec<Stored>, Error> = listed.into_iter().map(Stored::decode).collect();
    let mut records = records?;
    records.retain(|stored| Some(&stored.record.uid) != cache.metadata.uid.as_ref());

    let live_uid = live.as_ref().and_then(|live| live.uid());
    let stored = source_record(records, live_uid.as_deref(), target);
    let stored = stored.ok_or_else(|| no_backups(name))?;

    let restore = from_record(ctx, cache, &stored, target, point).await;
    if let Ok(restore) = &restore {
        let access = access(ctx, cache, Some(&stored));
        own_timeline(&access, &restore.source, cache).await?;
        check_encryption(&access, &restore.source, cache).await?;
    }
    match (restore, failure) {
        (Err(Refused(why)), Some(failure)) => {
            // The requested point may be in the log that could not be archived, so ask again.
            forks::forget(cache);
            Err(Retry(format!(
                "{why}; the latest log could not be archived: {failure}"
            )))
        }
        (Ok(restore), Some(failure)) => {
            let text = format!(
                "restoring what cache {name} archived earlier, because its latest log could not be \
                 archived: {failure}"
            );
            ctx.warn(cache, reason::PROBLEM, text).await;
            Ok(restore)
        }
        (restore, _) => restore,
    }
}

fn live_cache(ctx: &Context, neighbor: &Cache, name: &str) -> Option<Arc<Cache>> {
    let key = ObjectRef::new(name).within(&neighbor.namespace().unwrap_or_default());
    ctx.stores.caches.get(&key)
}

/// Chooses a fork's source among the backup records of all caches, existing or deleted, with the
/// same name. Prefers the record that covers the requested time, then that of the existing cache.
/// If no such cache exists, falls back on the newest record that has backups.
pub(super) fn source_record(
    mut records: Vec<Stored>,
    live_uid: Option<&str>,
    target: Target,
) -> Option<Stored> {
    records.sort_by_key(|stored| Reverse(stored.secret.creation_timestamp()));
    let has_time = |stored: &Stored| {
        matches!(target, Target::Time(_)) && choose(&stored.record, target, false).is_ok()
    };
    let is_default = |stored: &Stored| match live_uid {
        Some(uid) => stored.record.uid == uid,
        None => stored.record.has_backups(),
    };

    let at = records.iter().position(has_time);
    let at = at.or_else(|| records.iter().position(is_default))?;
    Some(records.swap_remove(at))
}

/// Chooses the timeline in `stored` from which `cache` restores `target`, and checks in the object
/// store that the target can be reached.
async fn from_record(
    ctx: &Context,
    cache: &Cache,
    stored: &Stored,
    target: Target,
    point: &Point,
) -> Result<Restore, RestoreError> {
    let access = access(ctx, cache, Some(stored));

    let mut record = stored.record.clone();
    // An operator may have been killed after storing the first full backup but before recording it.
    if let Some(last) = record.timelines.last_mut().filter(|t| t.coverage.is_none())
        && let Ok(inventory) = read_inventory(&access, &last.source).await
    {
        last.update_from(&inventory.manifests, now_ms());
    }

    if let Some(timeline) = &point.timeline {
        record.timelines.retain(|t| t.source.timeline == *timeline);
        record.cluster.clone_from(timeline);
        if !record.has_backups() {
            return Err(Refused(format!(
                "there are no backups of the timeline {timeline}; see status.backup.files"
            )));
        }
    }

    // Every plan offers the last point before damage.
    if let Target::Index(index) = target
        && check_offered(&record, target).is_err()
        && let Ok(newest) = choose(&record, Target::Newest, false)
        && chain::is_offered(&read_inventory(&access, &newest.source).await?, index)
    {
        record.timelines.retain(|t| t.is(&newest.source));
        record.retention_days = 1;
    }

    let shift_expiry = point.shift_expiry == Some(true);
    let mut restore = choose(&record, target, shift_expiry).map_err(Refused)?;
    let mut inventory = read_inventory(&access, &restore.source).await;

    // An operator may have been killed after rotating the master key but before recording that.
    if matches!(inventory, Err(Error::Archive(backup::Error::WrongKey(_))))
        && let Some(owner) = live_cache(ctx, cache, &record.cache)
        && let Some(wanted) = destination(&owner, &record.cluster)
        && wanted.master_key_secret != restore.source.master_key_secret
    {
        restore.source.master_key_secret = wanted.master_key_secret;
        inventory = read_inventory(&access, &restore.source).await.or(inventory);
    }

    let inventory = inventory?;
    restore.target = resolve(&inventory, restore.target, point)?;
    // After a rollback, only a point that does not depend on the missing manifests gets here.
    restore.source.seen = inventory.newest;
    restore.rules_secret = Some(stored.secret.name_any());
    Ok(restore)
}

/// Returns the point at which a restore stops. Fails if the archive's manifests do not reach it.
fn resolve(inventory: &Inventory, mut target: Target, point: &Point) -> Result<Target, Error> {
    if point.full_backup == Some(true) {
        target = chain::full_backup(inventory, target)?;
    }
    chain::check(inventory, target)?;
    Ok(target)
}

async fn read_inventory(access: &Access<'_>, source: &ArchiveSource) -> Result<Inventory, Error> {
    let read = async {
        let repository = access.open(source).await?;
        Ok(Inventory::read_remains(&repository, source.seen).await?)
    };
    with_timeout(source, read).await
}

async fn with_timeout<T>(
    source: &ArchiveSource,
    read: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let timed_out = |_| Error::Other(format!("the store {} did not answer in time", source.store));
    timeout(READ_TIMEOUT, read).await.map_err(timed_out)?
}
