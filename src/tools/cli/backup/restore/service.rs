//! Performs the steps of [`pontoon_control::restore`] in cluster directories: those of a new
//! service, or of a stopped one. There is one job for each shard that has a backup.
//!
//! Invariant: an interrupted restore is repeated from its start. If it has replaced only some
//! shards, the service does not start until then.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use pontoon_backup::chain;
use pontoon_backup::rules::{Report, SavedRules};
use pontoon_backup::shards::coverage::{self, Layout, RestoredShard, Tear};
use pontoon_backup::target::Target;
use pontoon_common::time::stamp;
use pontoon_control::restore::{self, Observed, Stage, Step, Task, Verdict};
use pontoon_keyspace::shard::SlotMap;
use pontoon_node::stopped::StoppedNode;
use pontoon_supervisor::encryption;
use pontoon_supervisor::shards::{self, resize};
use pontoon_supervisor::{self as supervisor, ClusterDir, NodeSpec, SpecOverrides, replaced};

use super::super::shards::Printout;
use super::super::{discard, rules};
use super::{Job, NodeRestored, Outcome, RESTORE_GAP_MAX_MS, is_unused, pair, remove_leftovers};

/// What a restore writes to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    NewService,
    AllShards,
    OneShard,
}

struct Shard {
    dir: PathBuf,
    /// Holds the directory's lock until the shard has ended.
    cluster: Option<ClusterDir>,
    stage: Stage,
    loaded: Option<Loaded>,
}

/// A restored node that is ready to replace the nodes of its cluster.
struct Loaded {
    node: NodeSpec,
    cluster_id: String,
    restored: NodeRestored,
    /// See [`Outcome::is_unchanged`].
    is_unchanged: Option<bool>,
}

struct Restore<'a> {
    jobs: &'a mut [Job],
    root: &'a Path,
    scope: Scope,
    /// The ports that a console has assigned to the shards.
    ports: &'a [u16],
    shards: Vec<Shard>,
    outcomes: Vec<Outcome>,
}

impl Shard {
    fn new((dir, cluster): (PathBuf, ClusterDir)) -> Shard {
        Shard {
            dir,
            cluster: Some(cluster),
            stage: Stage::Pending,
            loaded: None,
        }
    }

    fn hold(dir: &Path) -> anyhow::Result<Shard> {
        Ok(Shard::new((dir.into(), supervisor::hold(dir)?)))
    }
}

/// The number of shards of the service that was backed up.
fn shard_count(jobs: &[Job]) -> u16 {
    jobs[0].archive.shard.map_or(1, |shard| shard.count)
}

/// Creates a service in `root`. It has its own CA and cluster IDs, so it cannot reach the original.
pub(super) async fn create(
    jobs: &mut [Job],
    root: &Path,
    overrides: &SpecOverrides,
) -> anyhow::Result<Vec<Outcome>> {
    let count = shard_count(jobs);
    ensure!(
        jobs.len() == usize::from(count),
        "a new service needs all shards; omit --shard"
    );
    ensure!(
        is_unused(root)?,
        "{} is not empty; choose a new directory",
        root.display()
    );

    let clusters = shards::open(root, Some(count), overrides)?;
    if count > 1 {
        shards::begin_restore(root)?;
    }
    let held = shards::dirs(root)?.into_iter().zip(clusters);
    let restore = Restore {
        jobs,
        root,
        scope: Scope::NewService,
        ports: &[],
        shards: held.map(Shard::new).collect(),
        outcomes: Vec::new(),
    };
    restore.run().await.inspect_err(|_| discard(root))
}

/// Restores in place, replacing the nodes of each stopped cluster with one restored node.
pub(super) async fn replace(
    jobs: &mut [Job],
    root: &Path,
    ports: &[u16],
) -> anyhow::Result<Vec<Outcome>> {
    shards::refuse_shard(root, "--shard and --in-place")?;
    let count = shard_count(jobs);
    let mut dirs = shards::dirs(root)?;
    let is_whole = jobs.len() == usize::from(count);
    // A console must know the shards of its services.
    let can_change = !ports.is_empty() || shards::has_had_shards(root) && !shards::is_managed(root);
    ensure!(
        dirs.len() == usize::from(count) || is_whole && can_change,
        "the backup has --shards {count}, but the service in {} has --shards {}; restore into a \
         new directory with --to",
        root.display(),
        dirs.len()
    );

    let mut scope = Scope::AllShards;
    if !is_whole {
        scope = Scope::OneShard;
        dirs = vec![dirs.swap_remove(jobs[0].shard_number())];
    }
    let held = dirs.iter().map(|dir| Shard::hold(dir));
    let held = held.collect::<anyhow::Result<_>>()?;

    let keeps_first_shard = jobs[0].shard_number() != 0;
    let pair = pair::of_service(root, keeps_first_shard).await?;
    jobs.iter_mut().for_each(|job| job.pair.clone_from(&pair));

    let restore = Restore {
        jobs,
        root,
        scope,
        ports,
        shards: held,
        outcomes: Vec::new(),
    };
    restore.run().await
}

/// Restores in place again, after the archives have grown since the `first` restore.
pub(super) async fn repeat(
    jobs: &mut [Job],
    root: &Path,
    ports: &[u16],
    first: Vec<Outcome>,
) -> anyhow::Result<Vec<Outcome>> {
    let mut outcomes = replace(jobs, root, ports).await?;
    for (outcome, first) in outcomes.iter_mut().zip(first) {
        // The first restore's node has never run, so it must not become a timeline.
        let unused = std::mem::replace(&mut outcome.replaced, first.replaced);
        for old in replaced::list(&outcome.dir)? {
            if unused.as_ref() == Some(&old.spec.cluster_id) {
                std::fs::remove_dir_all(&old.dir)?;
            }
        }
        outcome.is_unchanged = None;
    }
    Ok(outcomes)
}

impl Restore<'_> {
    async fn run(mut self) -> anyhow::Result<Vec<Outcome>> {
        let mut layout = Layout {
            count: shards::count(self.root)?,
            goal: resize::goal(self.root),
        };
        let mut verdict = None;
        let mut result: anyhow::Result<()> = Ok(());

        loop {
            let observed = Observed {
                sources: self.jobs.len().try_into()?,
                stages: self.shards.iter().map(|shard| shard.stage).collect(),
                has_failed: result.is_err(),
                verdict,
            };
            match restore::next(&observed) {
                Step::AddShards => result = self.add_shards(observed.sources).await,
                Step::Tasks(tasks) if verdict.is_some() => self.perform(&tasks).await?,
                Step::Tasks(tasks) => result = self.perform(&tasks).await,
                Step::Check => {
                    let reloaded = self.avoid_torn_transactions().await;
                    result = reloaded.and_then(|()| self.check()).map(|restored| {
                        layout = restored;
                        verdict = Some(Verdict::Accepted {
                            count: layout.count,
                        });
                    });
                }
                Step::Reject => verdict = Some(Verdict::Rejected),
                Step::Finish => return self.finish(&layout).await.map(|()| self.outcomes),
                Step::Abort => {
                    let removed = self.remove_added_shards(&layout).await;
                    return result.and(removed).map(|()| Vec::new());
                }
            }
        }
    }

    async fn add_shards(&mut self, count: u16) -> anyhow::Result<()> {
        // An interrupted restore may have left the directories of removed shards.
        resize::retire(self.root).await?;
        let port_of = |number: u16| self.ports.get(usize::from(number)).copied();
        resize::begin(self.root, count, !self.ports.is_empty(), port_of)?;

        for dir in shards::dirs(self.root)?.split_off(self.shards.len()) {
            self.shards.push(Shard::hold(&dir)?);
        }
        Ok(())
    }

    async fn remove_added_shards(&self, before: &Layout) -> anyhow::Result<()> {
        if self.jobs.len() <= usize::from(before.count) {
            return Ok(());
        }

        resize::shrink(self.root, before.count)?;
        resize::retire(self.root).await?;
        match before.goal {
            Some(goal) => resize::begin(self.root, goal, false, |_| None),
            None => resize::end(self.root, None),
        }
    }

    async fn perform(&mut self, tasks: &[(u16, Task)]) -> anyhow::Result<()> {
        for &(number, task) in tasks {
            let at = usize::from(number);
            let stage = match task {
                Task::Prepare => self.prepare(at).await.map(|()| Stage::Prepared),
                Task::Load => self.load(at).await.map(|()| Stage::Loaded),
                Task::Switch | Task::Retire | Task::Discard => {
                    self.end(at, task).map(|()| Stage::Ended)
                }
            };
            self.shards[at].stage = stage?;
        }
        Ok(())
    }

    async fn prepare(&mut self, at: usize) -> anyhow::Result<()> {
        if at >= self.jobs.len() || self.scope == Scope::NewService {
            return Ok(());
        }

        let held = Vec::from_iter(self.shards.iter().filter_map(|s| s.cluster.as_ref()));
        match &self.jobs[at].rules {
            Some(given) => rules::check_revocations(held[at], given).await?,
            None => self.jobs[at].rules = current_rules(self.root, held[at], &held).await?,
        }
        Ok(())
    }

    async fn load(&mut self, at: usize) -> anyhow::Result<()> {
        let shard = &mut self.shards[at];
        if let Some((job, cluster)) = self.jobs.get_mut(at).zip(shard.cluster.as_mut()) {
            shard.loaded = Some(match self.scope {
                Scope::NewService => load_first_node(job, cluster).await?,
                Scope::AllShards | Scope::OneShard => load_further_node(job, cluster).await?,
            });
        }
        Ok(())
    }

    /// Loads the shards again, up to an earlier time, if they have only a part of a transaction.
    async fn avoid_torn_transactions(&mut self) -> anyhow::Result<()> {
        let loaded = self.shards.iter().filter_map(|shard| shard.loaded.as_ref());
        let loaded = Vec::from_iter(loaded.map(|loaded| &loaded.restored));
        let summaries = Vec::from_iter(loaded.iter().copied().map(summary));
        let Some(tear) = Tear::find(&summaries).filter(|_| self.scope != Scope::OneShard) else {
            return Ok(());
        };

        let target = Target::Time(tear.consistent_ms);
        let later = (0..loaded.len()).filter(|at| summaries[*at].time_ms > tear.consistent_ms);
        let later = Vec::from_iter(later);
        let can_go_back = later.iter().all(|at| {
            let ((_, _, inventory), _) = loaded[*at];
            chain::choose(inventory, target).is_ok()
        });
        if !can_go_back {
            return Ok(());
        }

        eprintln!("warning: {}", tear.notice());
        for at in later {
            let shard = &mut self.shards[at];
            if let Some((cluster, loaded)) = shard.cluster.as_ref().zip(shard.loaded.take()) {
                let dir = cluster.node_dir(loaded.node.id);
                match self.scope {
                    Scope::NewService => remove_leftovers(&dir.join("data"))?,
                    Scope::AllShards | Scope::OneShard => discard(&dir),
                }
            }

            // A repeated restore may find longer archives, so the job keeps its target.
            let requested = std::mem::replace(&mut self.jobs[at].request.target, target);
            self.load(at).await?;
            self.jobs[at].request.target = requested;
        }
        Ok(())
    }

    /// Whether the restore decides which shards the service has.
    fn sets_layout(&self) -> bool {
        match self.scope {
            Scope::NewService => true,
            Scope::AllShards => self.shards.len() > 1 || shards::has_had_shards(self.root),
            Scope::OneShard => false,
        }
    }

    fn check(&self) -> anyhow::Result<Layout> {
        let loaded = Vec::from_iter(self.shards.iter().filter_map(|s| s.loaded.as_ref()));
        let layout = if self.scope == Scope::OneShard {
            let count = shards::count(self.root)?;
            warn_if_outdated(&loaded[0].restored, count);
            eprintln!("warning: {}", coverage::SINGLE_SHARD_WARNING);
            Layout { count, goal: None }
        } else {
            check_slots(loaded.iter().map(|shard| &shard.restored))?
        };

        if self.sets_layout() {
            shards::begin_restore(self.root)?;
        }
        Ok(layout)
    }

    fn end(&mut self, at: usize, task: Task) -> anyhow::Result<()> {
        let shard = &mut self.shards[at];
        let Some((cluster, loaded)) = shard.cluster.take().zip(shard.loaded.take()) else {
            return Ok(());
        };
        if task != Task::Switch {
            discard(&cluster.node_dir(loaded.node.id));
            return Ok(());
        }

        let mut replaced = None;
        if self.scope != Scope::NewService {
            replaced = Some(cluster.spec.cluster_id.clone());
            cluster.become_restored(loaded.node, &loaded.cluster_id)?;
        }

        let ((restored, installed, inventory), _) = loaded.restored;
        let saved = SavedRules::installed(
            &loaded.cluster_id,
            restored.term,
            restored.index,
            &installed,
        );
        rules::save(&shard.dir, &saved);

        let command = format!("pontoon cluster start --dir {}", self.root.display());
        self.outcomes.push(Outcome {
            restored,
            installed,
            inventory,
            dir: shard.dir.clone(),
            next_step: format!("start the cluster with: {command}"),
            replaced,
            is_unchanged: loaded.is_unchanged,
        });
        Ok(())
    }

    async fn finish(&self, layout: &Layout) -> anyhow::Result<()> {
        if !self.sets_layout() {
            return Ok(());
        }

        resize::shrink(self.root, layout.count)?;
        resize::retire(self.root).await?;
        resize::end(self.root, layout.goal)?;
        if let Some(goal) = layout.goal {
            eprintln!(
                "warning: the service was being changed to {goal} shards at that time; start it, and \
                 finish with `pontoon cluster reshard {goal} --dir {}`",
                self.root.display()
            );
        }
        shards::end_restore(self.root)
    }
}

/// Returns the layout of a service whose shards, by number, are the `restored` ones.
pub(super) fn check_slots<'a>(
    restored: impl IntoIterator<Item = &'a NodeRestored>,
) -> anyhow::Result<Layout> {
    let shards = Vec::from_iter(restored.into_iter().map(summary));
    let layout = coverage::check(&shards)?;

    if let Some(warning) = coverage::stale_copy_warning(&shards) {
        eprintln!("warning: {warning}");
    }
    if let Some(tear) = Tear::find(&shards) {
        eprintln!("warning: {}", tear.warning());
    }
    Ok(layout)
}

fn summary(((point, ..), slots): &NodeRestored) -> RestoredShard {
    RestoredShard {
        own: slots.own.clone(),
        has_keys: slots.has_keys,
        time_ms: point.time_ms,
        index: point.index,
        dependencies: slots.dependencies.clone(),
    }
}

/// Warns if one shard, which is restored alone, lacks slots that it has among `count` shards.
fn warn_if_outdated((_, slots): &NodeRestored, count: u16) {
    let current = SlotMap::even(count, 0);
    if let Some(missing @ 1..) = slots.own.as_ref().map(|own| own.missing_slots(&current)) {
        eprintln!(
            "warning: {missing} slots moved to this shard after the restored time, and will be empty; \
             to get their keys back, restore all shards to one time"
        );
    }
}

/// Returns the current users and settings for `own`, one of the `held` clusters. If its disks are
/// lost, another shard has a copy. Shard 0 would otherwise give outdated ones to the whole service.
async fn current_rules(
    root: &Path,
    own: &ClusterDir,
    held: &[&ClusterDir],
) -> anyhow::Result<Option<SavedRules>> {
    // A shard that the restore has added has no disks yet.
    let mut found = if own.spec.formed {
        rules::on_disks(own).await
    } else {
        Vec::new()
    };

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

async fn load_first_node(job: &Job, cluster: &mut ClusterDir) -> anyhow::Result<Loaded> {
    let node = cluster.spec.nodes.first().cloned();
    let node = node.context("the cluster directory lists no node")?;
    // After an interrupted restore, the node then counts as having lost its disk, instead of
    // starting a new, empty cluster.
    cluster.set_formed(&[node.id])?;

    let cluster_id = cluster.spec.cluster_id.clone();
    let restored = job.restore_supervised(cluster, &node, &cluster_id).await?;
    Ok(Loaded {
        node,
        cluster_id,
        restored,
        is_unchanged: None,
    })
}

async fn load_further_node(job: &mut Job, cluster: &mut ClusterDir) -> anyhow::Result<Loaded> {
    let is_newest = job.request.target == Target::Newest;
    let is_own = job.archive.repository.service() == cluster.spec.cluster_id;
    if is_newest && is_own {
        job.source_memory_mib.get_or_insert(cluster.spec.memory_mib);
    }

    let node = cluster.prepare_node()?;
    let node_dir = cluster.node_dir(node.id);
    remove_leftovers(&node_dir.join("data"))?;
    let cluster_id = supervisor::new_cluster_id();
    let result = job.restore_supervised(cluster, &node, &cluster_id).await;
    let restored = result.inspect_err(|_| discard(&node_dir))?;

    let has_same_data = || has_same_data(cluster, &node, &cluster_id);
    let is_same = is_newest
        .then(|| tokio::task::block_in_place(has_same_data))
        .flatten();
    Ok(Loaded {
        is_unchanged: is_same,
        node,
        cluster_id,
        restored,
    })
}

/// Whether a restored node has the same data as the nodes that it replaces, judging by the disks on
/// this machine; `None` if none can be read. Performs blocking I/O.
fn has_same_data(cluster: &ClusterDir, node: &NodeSpec, new_id: &str) -> Option<bool> {
    let read = |node: u64, cluster_id: &str| {
        let disk = StoppedNode::open(&cluster.node_dir(node).join("data"), cluster_id).ok()?;
        Some((disk.last(), disk.digest().ok()??))
    };

    let spec = &cluster.spec;
    let old_nodes = spec.nodes.iter().filter(|old| !spec.is_witness(old));
    let (_, old) = old_nodes
        .filter_map(|old| {
            let _unlocked = encryption::unlock_stopped(&cluster.dir, old.id).ok()?;
            read(old.id, &spec.cluster_id)
        })
        .max()?;

    let data = cluster.node_dir(node.id).join("data");
    let _unlocked = encryption::unlock_new(&data, node).ok()?;
    read(node.id, new_id).map(|(_, new)| new == old)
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
