//! Archives the last writes from the volumes of a cache whose nodes have been stopped. The
//! volumes are on different machines, so one pod for each reports where its log ends, and another
//! archives the log that is furthest.
//!
//! Invariant: this succeeds only if it has read every data node's volume that still exists.
//! Otherwise it archives what it can, and fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource, ResourceExt};

use pontoon_backup::inventory::Inventory;
use pontoon_backup::manifest::LogPosition;
use pontoon_backup::now_ms;
use pontoon_kube::Cache;
use pontoon_kube::launch::{ArchiveSource, VolumeLaunch};
use pontoon_kube::names::{label, reason, slice};

use super::job::Opener;
use super::ledger::{self, Stored};
use super::task::TaskContext;
use super::{Backups, verify};
use crate::context::{Context, names};
use crate::nodes::labelled;
use crate::owned::Kind;
use crate::pods;
use crate::state::{NAMESPACE, State};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a pod may take to mount a volume and report the end of its log.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long archiving may delay a restore, during which the cache is offline.
const RESTORE_DELAY_MAX: Duration = Duration::from_secs(300);

/// The backup Secret, as the owner of objects that must outlast a foreground deletion.
pub(crate) fn keeper(ctx: &Context, cache: &Cache) -> Option<OwnerReference> {
    ledger::watched(ctx, cache).ok()??.secret.owner_ref(&())
}

/// Archives `claims`, of the cluster `current` and of those that it replaced. `stuck` are the pods
/// that could not be stopped.
pub(crate) async fn archive(
    ctx: &Arc<Context>,
    cache: Arc<Cache>,
    current: &str,
    claims: &[PersistentVolumeClaim],
    stuck: &[Pod],
) -> anyhow::Result<()> {
    // The current cluster is last, so that its timeline is the newest.
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for volume in claims.iter().filter_map(volume_of) {
        let key = (volume.cluster == current, volume.cluster.clone());
        clusters.entry(key).or_default().push(volume);
    }

    let mut archiver = Archiver {
        task: TaskContext {
            ctx: ctx.clone(),
            cache,
            shared: Arc::default(),
        },
        stuck,
        may_open: true,
        failures: Vec::new(),
    };
    let mut has_data = false;
    for ((is_current, id), volumes) in clusters {
        match archiver.archive_cluster(&id, is_current, &volumes).await {
            Ok(is_archived) => has_data |= is_archived,
            Err(error) => archiver.failures.push(format!("{error:#}")),
        }
    }

    archiver.check_failures()?;
    if !has_data {
        let text = "the cache has no volume left, so its backups may lack its last writes";
        archiver.task.warn(reason::PROBLEM, text.into()).await;
    }
    Ok(())
}

impl Backups {
    /// Starts to archive the volumes of these `nodes`, whose cluster a restore is replacing.
    pub(crate) fn archive_replaced(
        &mut self,
        ctx: &Arc<Context>,
        cache: &Arc<Cache>,
        nodes: &[u64],
        stuck: Vec<Pod>,
    ) {
        let task = self.task_context(ctx, cache);
        let claims = labelled(&ctx.stores.claims, cache);
        let mut volumes = Vec::from_iter(claims.iter().filter_map(|claim| volume_of(claim)));
        volumes.retain(|volume| nodes.contains(&volume.id));

        self.last_writes.spawn(async move {
            let id = &volumes.first().context("no volume can be mounted")?.cluster;
            let mut archiver = Archiver {
                task,
                stuck: &stuck,
                may_open: false,
                failures: Vec::new(),
            };
            let archiving = archiver.archive_cluster(id, true, &volumes);
            let is_archived = tokio::time::timeout(RESTORE_DELAY_MAX, archiving).await??;

            archiver.check_failures()?;
            ensure!(
                is_archived,
                "the cluster has no log, or no archive of its own"
            );
            Ok(())
        });
    }
}

/// Returns `None` if no pod can mount the claim, or if it is a copy from another namespace.
fn volume_of(claim: &PersistentVolumeClaim) -> Option<VolumeLaunch> {
    let is_bound = claim.status.as_ref()?.phase.as_deref() == Some("Bound");
    let origin = claim.annotations().get(NAMESPACE);
    let is_copy = origin.is_some() && origin != claim.metadata.namespace.as_ref();
    if !is_bound || is_copy || claim.metadata.deletion_timestamp.is_some() {
        return None;
    }

    Some(VolumeLaunch {
        cluster: claim.annotations().get(slice::CLUSTER)?.clone(),
        id: claim.labels().get(label::NODE)?.parse().ok()?,
        witness: claim.labels().get(label::COMPONENT)? == "witness",
        archive: None,
    })
}

struct Archiver<'a> {
    task: TaskContext,
    stuck: &'a [Pod],
    /// Whether to start an archive if needed, and to update its list of shards.
    may_open: bool,
    failures: Vec<String>,
}

impl Archiver<'_> {
    /// Fails with all the failures so far, if there are any.
    fn check_failures(&self) -> anyhow::Result<()> {
        ensure!(self.failures.is_empty(), "{}", self.failures.join("; "));
        Ok(())
    }

    /// Returns whether there was anything to archive.
    async fn archive_cluster(
        &mut self,
        id: &str,
        is_current: bool,
        volumes: &[VolumeLaunch],
    ) -> anyhow::Result<bool> {
        let chosen = self.choose(volumes).await;
        if chosen.is_empty() {
            return Ok(false);
        }
        let Some(source) = self.destination(id, is_current).await? else {
            return Ok(false);
        };

        for mut volume in chosen {
            volume.archive = Some(source.clone());
            self.run_pod(&volume).await?;
        }

        let stored = self.task.update(|_| ()).await?;
        let repository = self.task.access(&stored).open(&source).await?;
        let inventory = Inventory::read(&repository, source.seen).await;
        let chain = inventory.map_err(super::Error::from)?.manifests;

        let now = now_ms();
        let is_complete = is_current && self.failures.is_empty();
        let change = |stored: &mut Stored| {
            stored.record.change(&source, |timeline| {
                timeline.update_from(&chain, now);
                if is_complete {
                    timeline.archived_ms = now;
                }
            });
        };
        self.task.update(change).await?;
        Ok(true)
    }

    /// Returns the furthest data node's volume, and then a witness's if that is further still.
    async fn choose(&mut self, volumes: &[VolumeLaunch]) -> Vec<VolumeLaunch> {
        let mut data = self.survey(volumes, false).await;
        // Read the witnesses only if at most one data node has a log. Otherwise every committed
        // write is on a data node.
        let mut witnesses = match data.len() {
            0 | 1 => self.survey(volumes, true).await,
            _ => Vec::new(),
        };

        let furthest = data.pop();
        let last = furthest.as_ref().map(|(last, _)| *last);
        let witness = witnesses.pop().filter(|(end, _)| Some(*end) > last);
        furthest
            .into_iter()
            .chain(witness)
            .map(|(_, volume)| volume)
            .collect()
    }

    /// Returns the volumes of one kind that have a log, in the order of the logs' ends.
    async fn survey(
        &mut self,
        volumes: &[VolumeLaunch],
        witness: bool,
    ) -> Vec<(LogPosition, VolumeLaunch)> {
        let mut wanted = volumes.to_vec();
        wanted.retain(|volume| volume.witness == witness);
        let pods: Vec<_> = wanted.iter().map(|volume| self.run_pod(volume)).collect();
        let results = futures_util::future::join_all(pods).await;

        let mut ends = Vec::new();
        for (volume, result) in wanted.into_iter().zip(results) {
            let id = volume.id;
            match result {
                Ok(last) => ends.extend(last.map(|last| (last, volume))),
                Err(error) => {
                    let text = format!("cannot read the volume of node {id}: {error:#}");
                    self.failures.push(text);
                }
            }
        }
        ends.sort_by_key(|(last, _)| *last);
        ends
    }

    /// The archive of the cluster `id`; `None` for a replaced one that this cache has not backed up.
    async fn destination(
        &self,
        id: &str,
        is_current: bool,
    ) -> anyhow::Result<Option<ArchiveSource>> {
        let task = &self.task;
        let stored = task.update(|s| s.follow(&task.cache, None)).await?;
        if self.may_open && (is_current || stored.record.cluster == id) {
            let opener = Opener {
                task,
                id,
                job: None,
            };
            return Ok(Some(opener.open_or_branch().await?.source));
        }

        let own = stored
            .record
            .furthest(id)
            .filter(|(timeline, _)| !timeline.is_inherited);
        Ok(own.map(|(timeline, _)| timeline.source.clone()))
    }

    /// Returns the end of the volume's log.
    async fn run_pod(&self, volume: &VolumeLaunch) -> anyhow::Result<Option<LogPosition>> {
        let TaskContext { ctx, cache, .. } = &self.task;
        let claim = names(cache).node(volume.id);
        if self.stuck.iter().any(|pod| pod.name_any() == claim) {
            bail!("its pod does not stop; check that its machine is reachable");
        }

        let name = format!("{claim}-archive-{}", now_ms());
        // Fall back on the spec for the disk key, because a deletion may have removed the state
        // already.
        let recorded = State::watched(ctx, cache).and_then(|state| state.encryption.secret);
        let disk_key = recorded.as_ref().or(cache.spec.disk_encryption.as_ref());
        let owner = keeper(ctx, cache);
        let pod = pods::archiving(&ctx.options, cache, &name, volume, disk_key, owner);
        ctx.create(cache, Kind::Pod, pod).await?;

        let api = ctx.api::<Pod>(cache);
        let started = Instant::now();
        let result = loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let pod = api.get_opt(&name).await?.context("the pod was deleted")?;
            if let Some(result) = verify::outcome(Some(&pod), started.elapsed(), 0) {
                break result.map_err(anyhow::Error::msg);
            }
            if volume.archive.is_none() && started.elapsed() > SURVEY_TIMEOUT {
                break Err(anyhow!("timed out; see the events of the pod {name}"));
            }
        };
        verify::delete_pod(&self.task, &name).await?;
        result
    }
}
