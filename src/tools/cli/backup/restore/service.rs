//! Restores into cluster directories: a new service, or a stopped one in place. There is one job
//! for each shard, or a single one for a service without shards.
//!
//! Invariant: no shard is replaced until the data of all has been restored.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use pontoon_backup::rules::{Report, SavedRules};
use pontoon_backup::target::Target;
use pontoon_common::time::stamp;
use pontoon_node::stopped::StoppedNode;
use pontoon_supervisor::{
    self as supervisor, ClusterDir, NodeSpec, SpecOverrides, replaced, shards,
};

use super::super::shards::Printout;
use super::super::{discard, rules};
use super::slots;
use super::{Job, NodeRestored, Outcome, RESTORE_GAP_MAX_MS, is_unused, remove_leftovers};

/// The number of shards of the service that was backed up.
fn shard_count(jobs: &[Job]) -> u16 {
    jobs[0].archive.shard.map_or(1, |shard| shard.count)
}

/// Creates a service in `dir`. It has its own CA and cluster IDs, so it cannot reach the original.
pub(super) async fn create(
    jobs: &[Job],
    dir: &Path,
    overrides: &SpecOverrides,
) -> anyhow::Result<Vec<Outcome>> {
    let count = shard_count(jobs);
    ensure!(
        jobs.len() == usize::from(count),
        "a new service needs all shards; omit --shard"
    );
    ensure!(
        is_unused(dir)?,
        "{} is not empty; choose a new directory",
        dir.display()
    );

    let mut clusters = shards::open(dir, Some(count), overrides)?;
    if count > 1 {
        shards::begin_restore(dir)?;
    }
    let mut nodes = Vec::new();
    for cluster in &mut clusters {
        let node = cluster.spec.nodes.first().cloned();
        let node = node.context("the cluster directory lists no node")?;
        // Mark the cluster as initialized before restoring. After an interrupted restore, the node
        // then counts as having lost its disk, instead of starting a new, empty cluster.
        cluster.set_formed(&[node.id])?;
        nodes.push(node);
    }

    let mut all = Vec::new();
    for ((job, cluster), node) in jobs.iter().zip(&clusters).zip(&nodes) {
        let result = job
            .restore_supervised(cluster, node, &cluster.spec.cluster_id)
            .await;
        all.push(result.inspect_err(|_| discard(dir))?);
    }
    let layout = slots::check(&Vec::from_iter(&all)).inspect_err(|_| discard(dir))?;

    let mut outcomes = Vec::new();
    for ((restored, cluster), own_dir) in all.into_iter().zip(clusters).zip(shards::dirs(dir)?) {
        outcomes.push(finish(dir, &own_dir, &cluster.spec.cluster_id, restored));
    }
    outcomes.truncate(layout.count.into());
    slots::apply(&layout, dir).await?;
    shards::end_restore(dir)?;
    Ok(outcomes)
}

/// A restored node that is ready to replace the nodes of its cluster.
struct Prepared {
    cluster: ClusterDir,
    node: NodeSpec,
    new_id: String,
    restored: NodeRestored,
    /// Whether the latest state was asked for, and the cluster had it already.
    is_unchanged: bool,
}

/// Restores in place, replacing the nodes of each stopped cluster with one restored node.
pub(super) async fn replace(jobs: &mut [Job], root: &Path) -> anyhow::Result<Vec<Outcome>> {
    let is_whole = jobs.len() == usize::from(shard_count(jobs));
    let dirs = dirs_to_replace(jobs, root)?;
    let clusters = dirs.iter().map(|dir| supervisor::hold(dir));
    let clusters: Vec<ClusterDir> = clusters.collect::<anyhow::Result<_>>()?;
    // Shards that the service did not have at that time must be stopped too.
    let further = shards::dirs(root)?
        .into_iter()
        .skip(jobs.len())
        .filter(|_| is_whole);
    let further: Vec<ClusterDir> = further
        .map(|dir| supervisor::hold(&dir))
        .collect::<anyhow::Result<_>>()?;
    let has_several = dirs.len() + further.len() > 1;
    drop(further);

    for (job, cluster) in jobs.iter_mut().zip(&clusters) {
        if job.rules.is_none() {
            job.rules = current_rules(root, cluster, &clusters).await?;
        }
    }

    let mut all: Vec<Prepared> = Vec::new();
    for (job, cluster) in jobs.iter_mut().zip(clusters) {
        let discard_all = || {
            all.iter()
                .for_each(|p| discard(&p.cluster.node_dir(p.node.id)))
        };
        let prepared = prepare(job, cluster).await.inspect_err(|_| discard_all())?;
        all.push(prepared);
    }
    let discard_from = |all: &mut Vec<Prepared>, count: usize| {
        all.drain(count..)
            .for_each(|p| discard(&p.cluster.node_dir(p.node.id)));
    };
    let restored: Vec<_> = all.iter().map(|prepared| &prepared.restored).collect();
    let layout = is_whole.then(|| slots::check(&restored)).transpose();
    let layout = layout.inspect_err(|_| discard_from(&mut all, 0))?;
    match &layout {
        Some(layout) => discard_from(&mut all, layout.count.into()),
        None => slots::warn_if_outdated(&all[0].restored, shards::count(root)?),
    }

    if all.iter().all(|prepared| prepared.is_unchanged) {
        eprintln!(
            "warning: this restore changes nothing, because the archive ends with the data that \
             the cluster already had; to go back, pass --full-backup, --time or --index"
        );
    }

    // The restore of one shard neither leaves nor repairs a mixture of old and restored shards.
    if has_several {
        shards::begin_restore(root)?;
    }

    let mut outcomes = Vec::new();
    for (prepared, dir) in all.into_iter().zip(&dirs) {
        let old_id = prepared.cluster.spec.cluster_id.clone();
        prepared
            .cluster
            .become_restored(prepared.node, &prepared.new_id)?;
        outcomes.push(Outcome {
            replaced: Some(old_id),
            ..finish(root, dir, &prepared.new_id, prepared.restored)
        });
    }

    if let Some(layout) = layout.filter(|_| has_several) {
        slots::apply(&layout, root).await?;
        shards::end_restore(root)?;
    }
    Ok(outcomes)
}

/// Returns the directory that each job restores into, and adds those of shards that the service has
/// lost since the backup.
fn dirs_to_replace(jobs: &[Job], root: &Path) -> anyhow::Result<Vec<PathBuf>> {
    shards::refuse_shard(root, "--shard and --in-place")?;
    let count = shard_count(jobs);
    let current = shards::count(root)?;
    let can_change = jobs.len() == usize::from(count)
        && shards::has_had_shards(root)
        && !shards::is_managed(root);
    ensure!(
        current == count || can_change,
        "the backup has --shards {count}, but the service in {} has --shards {current}; restore into \
         a new directory with --to",
        root.display()
    );
    if current < count {
        let _stopped = supervisor::hold(root)?;
        shards::resize::begin(root, count, false, |_| None)?;
    }

    let dirs = shards::dirs(root)?;
    Ok(jobs
        .iter()
        .map(|job| dirs[job.shard_number()].clone())
        .collect())
}

/// Returns the current users and settings for `own`, one of the `held` clusters. If its disks are
/// lost, another shard has a copy. Shard 0 would otherwise give outdated ones to the whole service.
async fn current_rules(
    root: &Path,
    own: &ClusterDir,
    held: &[ClusterDir],
) -> anyhow::Result<Option<SavedRules>> {
    let mut found = rules::on_disks(own).await;

    // A console keeps a current copy, and its other shards may be running.
    let saved = rules::saved(own);
    let needs_copy = found.is_empty() && !shards::is_managed(root);
    let dirs = shards::dirs(&root.canonicalize()?)?;
    for dir in dirs.iter().filter(|dir| needs_copy && **dir != own.dir) {
        let copies = match held.iter().find(|other| other.dir == *dir) {
            Some(other) => rules::on_disks(other).await,
            None => rules::on_disks(&supervisor::hold(dir)?).await,
        };
        if !copies.is_empty() {
            return Ok(copies.into_iter().max_by_key(SavedRules::position));
        }
    }

    found.splice(..0, saved);
    Ok(found.into_iter().max_by_key(SavedRules::position))
}

async fn prepare(job: &mut Job, mut cluster: ClusterDir) -> anyhow::Result<Prepared> {
    let is_newest = job.request.target == Target::Newest;
    if is_newest && job.archive.repository.service() == cluster.spec.cluster_id {
        job.source_memory_mib.get_or_insert(cluster.spec.memory_mib);
    }

    let node = cluster.prepare_node()?;
    let node_dir = cluster.node_dir(node.id);
    remove_leftovers(&node_dir.join("data"))?;
    let new_id = supervisor::new_cluster_id();
    let result = job.restore_supervised(&cluster, &node, &new_id).await;
    let restored = result.inspect_err(|_| discard(&node_dir))?;

    let has_same_data = || has_same_data(&cluster, node.id, &new_id);
    Ok(Prepared {
        is_unchanged: is_newest && tokio::task::block_in_place(has_same_data),
        cluster,
        node,
        new_id,
        restored,
    })
}

/// Whether a restored node has the same data as the nodes that it replaces, judging by the disks on
/// this machine. Performs blocking I/O.
fn has_same_data(cluster: &ClusterDir, node: u64, new_id: &str) -> bool {
    let read = |node: u64, cluster_id: &str| {
        let disk = StoppedNode::open(&cluster.node_dir(node).join("data"), cluster_id).ok()?;
        Some((disk.last(), disk.digest().ok()??))
    };

    let spec = &cluster.spec;
    let old_nodes = spec.nodes.iter().filter(|old| !spec.is_witness(old));
    let furthest = old_nodes
        .filter_map(|old| read(old.id, &spec.cluster_id))
        .max();
    furthest.is_some_and(|(_, old)| read(node, new_id).is_some_and(|(_, new)| new == old))
}

/// Saves a restored cluster's users, allow-list and settings in its `dir`, and builds the result to
/// print.
fn finish(root: &Path, dir: &Path, cluster_id: &str, result: NodeRestored) -> Outcome {
    let ((restored, installed, inventory), _) = result;
    let saved = SavedRules::installed(cluster_id, restored.term, restored.index, &installed);
    rules::save(dir, &saved);

    let command = format!("pontoon cluster start --dir {}", root.display());
    Outcome {
        restored,
        installed,
        inventory,
        dir: dir.into(),
        next_step: format!("start the cluster with: {command}"),
        replaced: None,
    }
}

/// Describes the `outcomes` of the `jobs`.
pub(super) fn describe(jobs: &[Job], outcomes: &[Outcome]) -> Printout {
    let first = &outcomes[0];
    if jobs[0].archive.shard.is_none_or(|shard| shard.count == 1) {
        return first.describe();
    }

    let part = |(job, outcome): (&Job, &Outcome)| {
        let restored = &outcome.restored;
        let printout = Printout {
            text: format!(
                "restored to log index {} ({})",
                restored.index,
                stamp(restored.time_ms)
            ),
            ..outcome.describe()
        };
        (job.archive.shard.map_or(0, |shard| shard.number), printout)
    };
    let parts = Printout::of_shards(jobs.iter().zip(outcomes).map(part).collect());

    let mut lines = vec![parts.text];
    let times = outcomes.iter().map(|outcome| outcome.restored.time_ms);
    let earliest = times.clone().min().unwrap_or(0);
    if times.max().unwrap_or(0) - earliest > RESTORE_GAP_MAX_MS {
        let time = stamp(earliest);
        lines.push(format!(
            "the shards end at different times; --time {time} restores all to one"
        ));
    }
    lines.extend([
        first.next_step.clone(),
        "each restored shard has one node and a new cluster id; take a new full backup".into(),
        Report::of(&first.installed).text("the backup"),
    ]);

    if let Some(old_id) = &first.replaced {
        lines.push(format!(
            "the old nodes are kept for {} days; to make their last writes restorable, run: {}",
            replaced::GRACE_DAYS,
            first.archive_command(old_id)
        ));
    }
    Printout {
        text: lines.join("\n"),
        json: parts.json,
    }
}
