//! The supervisor's part in a pair of regions: it gives a standby its first copy, and a new one
//! whenever the nodes ask for it.
//!
//! Invariants: the old nodes serve until the new ones are complete on disk. Data that may hold
//! writes of its own is archived before it is replaced.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use pontoon_common::transfer::Meter;
use pontoon_config::MAXMEMORY_PERCENT;
use pontoon_proto::{RegionCopyHeader, RegionStatus};
use pontoon_raft::force_recover::seed::{Disk, NewCluster};
use pontoon_raft::types::Member;
use pontoon_region::connector::LinkFile;
use pontoon_region::copy::{self, Download};
use pontoon_supervisor::region::{self, Invitation, PROGRESS_FILE, Replacement};
use pontoon_supervisor::region::{UNREPLICATED_ID, UNREPLICATED_KEY, UNREPLICATED_STORE};
use pontoon_supervisor::{Cluster, ClusterDir, Spec, SpecOverrides, read_spec};
use pontoon_term::progress::reported;

use super::{check_can_invite, query};
use crate::backup::destination::Destination;

/// How often the primary is asked whether it needs a copy.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a copy waits for a source that is starting or failing over.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The first and the longest delay after a failed copy.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// The value of --standby-of, for a standby that has no link yet.
pub(crate) enum Source {
    Dir(PathBuf),
    Invited(Box<Invitation>),
}

impl Source {
    /// Checks --standby-of before anything is created, and makes the source's plan and memory the
    /// defaults. Returns `None` if the cluster in `dir` already has its link.
    pub(crate) async fn find(
        source: &Path,
        dir: &Path,
        overrides: &mut SpecOverrides,
    ) -> anyhow::Result<Option<Source>> {
        let existing = read_spec(dir)?;
        let has_run = existing.as_ref().is_some_and(|spec| spec.formed);
        let own = region::link(dir)?.map(|link| link.id);
        let theirs = if source.is_dir() {
            region::link(source).ok().flatten().map(|link| link.id)
        } else {
            Invitation::read(source).ok().map(|found| found.link.id)
        };

        // A standby must also start when its source, or the invitation, is gone.
        if own.is_some() && (own == theirs || has_run && theirs.is_none()) {
            return Ok(None);
        }
        ensure!(
            !has_run,
            "the service in {} has data, and is not paired with {}; omit --standby-of, or choose \
             a new --dir",
            dir.display(),
            source.display()
        );

        let (found, plan, memory_mib) = if source.is_dir() {
            check_can_invite(source).await?;
            let spec = Cluster::at(source).spec()?;
            (Source::Dir(source.into()), spec.plan, spec.memory_mib)
        } else {
            let invitation = Invitation::read(source)?;
            let plan = invitation.plan;
            let memory_mib = invitation.memory_mib;
            (Source::Invited(Box::new(invitation)), plan, memory_mib)
        };

        if existing.is_none() {
            overrides.plan.get_or_insert(plan);
            overrides.memory_mib.get_or_insert(memory_mib);
        }
        Ok(Some(found))
    }

    /// Links the new `cluster` to this source.
    pub(crate) fn link(self, cluster: &ClusterDir) -> anyhow::Result<()> {
        region::check_supported(&cluster.dir, &cluster.spec)?;
        match self {
            Source::Dir(dir) => Invitation::create(&dir, None)?.accept(cluster),
            Source::Invited(invitation) => invitation.accept(cluster),
        }
    }
}

/// Gives a new standby its data.
pub(crate) async fn take_first_copy(cluster: ClusterDir) -> anyhow::Result<()> {
    let meter = Meter::default();
    let status = RegionStatus::default();
    let copying = build_nodes(&cluster.dir, &status, &meter);
    let copying = with_progress(&cluster.dir, &meter, copying);
    let built = reported("standby", || meter.describe(), copying).await;
    let context = "cannot copy the source's data; repeat this command to try again";
    built.context(context)?.install(cluster)
}

/// A copy whose nodes are complete. No forced promotion can start while this exists.
pub(crate) struct ReadyCopy {
    replacement: Replacement,
    _lock: File,
}

impl ReadyCopy {
    /// Switches the stopped `cluster` to the copy. After a failure its old nodes ask for another.
    pub(crate) fn install(self, cluster: ClusterDir) {
        match self.replacement.install(cluster) {
            Ok(()) => tracing::info!("starting the nodes of the new copy"),
            Err(error) => tracing::warn!("cannot switch to the new copy (will retry): {error:#}"),
        }
    }
}

/// Completes when the cluster in `dir` has asked for a new copy, and that is ready.
pub(crate) async fn next_copy(dir: &Path) -> ReadyCopy {
    let mut retry_delay = RETRY_DELAY_MIN;
    set_progress(dir, "");

    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match copy_if_needed(dir).await {
            Ok(Some(copy)) => return copy,
            Ok(None) => retry_delay = RETRY_DELAY_MIN,
            Err(error) => {
                let seconds = retry_delay.as_secs();
                let text = format!("the copy failed, and is repeated in {seconds} s: {error:#}");
                tracing::warn!("{text}");
                set_progress(dir, &text);

                tokio::time::sleep(retry_delay).await;
                retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
                set_progress(dir, "");
            }
        }
    }
}

async fn copy_if_needed(dir: &Path) -> anyhow::Result<Option<ReadyCopy>> {
    if !region::link_path(dir).exists() {
        return Ok(None);
    }
    let Some(status) = query(dir).await.ok().filter(|status| status.needs_copy) else {
        return Ok(None);
    };

    if status.superseded {
        set_progress(dir, "archiving the data that will be replaced");
        let archived = archive_unreplicated(dir).await;
        archived.context("cannot archive the data that would be replaced")?;
    }

    tracing::info!("taking a new copy from the other region");
    let meter = Meter::default();
    let copying = build_nodes(dir, &status, &meter);
    let replacement = with_progress(dir, &meter, copying).await?;

    // A forced promotion during the copy has made the old data the one to keep.
    let lock = region::try_lock(dir)?.context("the service is being promoted")?;
    let now = query(dir).await?;
    let is_unchanged = now.needs_copy
        && now.generation == status.generation
        && now.superseded == status.superseded;
    Ok(is_unchanged.then_some(ReadyCopy {
        replacement,
        _lock: lock,
    }))
}

/// Backs up the running cluster in `dir` to a store in that directory, which needs no other
/// machine.
async fn archive_unreplicated(dir: &Path) -> anyhow::Result<()> {
    let store = dir.join(UNREPLICATED_STORE);
    let destination = Destination::local(&store, dir.join(UNREPLICATED_KEY))?;
    destination.archive(dir).await?;

    let cluster_id = Cluster::at(dir).spec()?.cluster_id;
    pontoon_supervisor::replace(&dir.join(UNREPLICATED_ID), cluster_id.as_bytes(), true)?;
    tracing::warn!(
        "this service may have writes that the new source lacks; they are archived, and can be \
         forked with: {}",
        fork_command(dir).unwrap_or_default()
    );
    Ok(())
}

/// The command that forks the data which the cluster in `dir` had when it last gave way.
pub(super) fn fork_command(dir: &Path) -> Option<String> {
    let cluster_id = std::fs::read_to_string(dir.join(UNREPLICATED_ID)).ok()?;
    let store = Some(dir.join(UNREPLICATED_STORE)).filter(|store| store.exists())?;
    Some(format!(
        "pontoon backup restore --store {} --master-key {} --service {cluster_id} --to DIR --port \
         PORT",
        store.display(),
        dir.join(UNREPLICATED_KEY).display()
    ))
}

/// What the supervisor of the cluster in `dir` is doing about a copy; empty if nothing.
pub(super) fn progress(dir: &Path) -> String {
    std::fs::read_to_string(dir.join(PROGRESS_FILE)).unwrap_or_default()
}

/// The file is only informational, so errors are ignored.
fn set_progress(dir: &Path, text: &str) {
    let path = dir.join(PROGRESS_FILE);
    let _ = match text {
        "" => std::fs::remove_file(path),
        _ => std::fs::write(path, text),
    };
}

/// Awaits `copying`, and meanwhile describes its progress for other processes.
async fn with_progress<T>(dir: &Path, meter: &Meter, copying: impl Future<Output = T>) -> T {
    let mut copying = std::pin::pin!(copying);
    let result = loop {
        match tokio::time::timeout(POLL_INTERVAL, &mut copying).await {
            Ok(result) => break result,
            Err(_) => set_progress(dir, &meter.describe()),
        }
    };
    set_progress(dir, "");
    result
}

/// Downloads a copy, and builds a node from it for each of those in `dir`.
async fn build_nodes(
    dir: &Path,
    status: &RegionStatus,
    meter: &Meter,
) -> anyhow::Result<Replacement> {
    let replacement = Replacement::plan(dir)?;
    let download = start_download(dir, status).await?;
    check_memory(&download.sizes, replacement.spec.memory_mib)?;
    let checkpoint = download.finish(replacement.download_dir(), meter).await?;

    let seeding = tokio::task::spawn_blocking(move || {
        let cluster = new_cluster(&replacement.spec);
        let ids = cluster.members.keys();
        let dirs: Vec<PathBuf> = ids.map(|id| replacement.data_dir(*id)).collect();
        checkpoint.seed(&cluster, dirs.iter().map(|dir| Disk::at(dir)).collect())?;
        Ok(replacement)
    });
    seeding.await?
}

async fn start_download(dir: &Path, status: &RegionStatus) -> anyhow::Result<Download> {
    let link = LinkFile(region::link_path(dir));
    let deadline = Instant::now() + SOURCE_TIMEOUT;
    loop {
        match Download::start(&link, status).await {
            Err(copy::Error::Interrupted(_)) if Instant::now() < deadline => {}
            started => {
                let peer = region::link(dir)?.map(|link| link.peer);
                let peer = peer.filter(|peer| !peer.is_empty());
                return started.context(peer.unwrap_or_else(|| status.peer.clone()));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if the source's data does not fit, and warns if it may outgrow the standby.
fn check_memory(source: &RegionCopyHeader, memory_mib: u64) -> anyhow::Result<()> {
    let source_mib = source.memory_bytes >> 20;
    if memory_mib >= source_mib {
        return Ok(());
    }

    let data_mib = source.data_bytes >> 20;
    if data_mib > memory_mib * MAXMEMORY_PERCENT / 100 {
        bail!(
            "the source's {data_mib} MiB of data do not fit in --memory {memory_mib}; start the \
             standby with --memory {source_mib}"
        );
    }
    tracing::warn!(
        "the standby has {memory_mib} MiB of memory and its source {source_mib}; it stops \
         following if the data outgrows it"
    );
    Ok(())
}

fn new_cluster(spec: &Spec) -> NewCluster {
    let members = spec.nodes.iter().map(|node| {
        let member = Member {
            peer_addr: spec.peer_addr(node),
            client_addr: spec.client_addr(node),
            announced: spec.announced(node),
            data: !spec.is_witness(node),
        };
        (node.id, member)
    });
    NewCluster {
        id: spec.cluster_id.clone(),
        members: members.collect(),
    }
}
