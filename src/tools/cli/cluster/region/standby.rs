//! The supervisor's part in a pair of regions: it gives a standby its first copy, a new one whenever
//! the nodes ask for it, and as many shards as its source.
//!
//! Invariants: the old nodes serve until the new ones are complete on disk. Data that may hold
//! writes of its own is archived before it is replaced.

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use pontoon_common::transfer::Meter;
use pontoon_proto::{RegionRole, RegionStatus};
use pontoon_reconciler::pair;
use pontoon_region::connector::LinkFile;
use pontoon_region::restored::ask;
use pontoon_supervisor::region::{
    self, Invitation, PROGRESS_FILE, STARTING_COPY, last_role, resync,
};
use pontoon_supervisor::region::{UNREPLICATED_ID, UNREPLICATED_KEY, UNREPLICATED_STORE};
use pontoon_supervisor::shards::{self, resize};
use pontoon_supervisor::{Cluster, ClusterDir, SpecOverrides, archive_key, read_spec};
use pontoon_term::progress::reported;

use super::copy::{self, ServiceCopy};
use super::rebuild::Rebuild;
use super::{check_can_invite, connect, query};
use crate::backup::destination::Destination;

/// How often the primary is asked whether it needs a copy.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the nodes may take to notice a new list of shards.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The first and the longest delay after a failed copy. That of a new shard stays the first,
/// because the shard is empty, and the source's resharding waits for it.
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
        allows_unencrypted: bool,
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
            ensure!(
                read_spec(source)?.is_some(),
                "{} is not a cluster directory; pass the source's directory or an invitation \
                 file to --standby-of",
                source.display()
            );
            check_can_invite(source).await?;
            let spec = Cluster::at(source).spec()?;
            // A copy of encrypted data must not end up unencrypted by default.
            overrides.disk_key = overrides.disk_key.take().or(spec.disk_key);
            (Source::Dir(source.into()), spec.plan, spec.memory_mib)
        } else {
            let invitation = Invitation::read(source)?;
            let saved_key = existing.as_ref().and_then(|spec| spec.disk_key.as_ref());
            if invitation.encrypted_disks && overrides.disk_key.is_none() && saved_key.is_none() {
                super::plaintext::check_creation(allows_unencrypted)?;
            }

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

/// Whether the service, of which this is shard 0, must not start without [`take_copy`].
pub(crate) fn lacks_copy(cluster: &ClusterDir) -> anyhow::Result<bool> {
    Ok(region::lacks_first_copy(cluster)? || region::interrupted_switch(&cluster.dir)?.is_some())
}

/// Gives a stopped standby its data.
pub(crate) async fn take_copy(cluster: ClusterDir) -> anyhow::Result<()> {
    let meter = Meter::default();
    let status = RegionStatus {
        generation: last_role::read(&cluster.dir).map_or(0, |last| last.generation),
        peer: region::interrupted_switch(&cluster.dir)?.unwrap_or_default(),
        ..RegionStatus::default()
    };
    let copying = ServiceCopy::build(&cluster.dir, &status, &meter);
    let copying = with_progress(&cluster.dir, &meter, copying);
    let built = reported("standby", || meter.describe(), copying).await;
    let context = "cannot copy the source's data";
    built.context(context)?.install(cluster).await
}

/// A copy for which the nodes must stop.
pub(crate) struct ReadyCopy {
    pub stage: Stage,
    /// Keeps a forced promotion from starting, and a console from starting the stopped shards.
    pub lock: File,
}

/// How much of a [`ReadyCopy`] exists.
pub(crate) enum Stage {
    /// The new nodes are complete.
    Built(Box<ServiceCopy>),
    /// The service has no primary, and is copied once it has stopped.
    Rebuild(Box<Rebuild>),
}

impl Stage {
    /// Switches the stopped `cluster` to the copy. After a failure its old nodes ask for another.
    pub(crate) async fn install(self, cluster: ClusterDir) {
        match self {
            Stage::Built(copy) => match copy.install(cluster).await {
                Ok(()) => tracing::info!("{STARTING_COPY}"),
                Err(error) => {
                    tracing::warn!("cannot switch to the new copy (will retry): {error:#}");
                }
            },
            Stage::Rebuild(rebuild) => rebuild.complete(cluster).await,
        }
    }

    /// Whether [`Stage::install`] has yet to download the data, and can be cancelled.
    pub(crate) fn needs_download(&self) -> bool {
        matches!(self, Stage::Rebuild(_))
    }
}

/// Completes when the nodes of the cluster in `dir` must stop for a new copy.
pub(crate) async fn next_copy(dir: &Path) -> ReadyCopy {
    tokio::select! {
        copy = next_built_copy(dir) => copy,
        copy = next_rebuild(dir) => copy,
    }
}

/// Completes when another process has asked for a copy without the primary, and that can start.
async fn next_rebuild(dir: &Path) -> ReadyCopy {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match Rebuild::answer(dir).await {
            Ok(Some((rebuild, lock))) => {
                let stage = Stage::Rebuild(Box::new(rebuild));
                return ReadyCopy { stage, lock };
            }
            Ok(None) => {}
            Err(error) => tracing::warn!("cannot answer a request for a new copy: {error:#}"),
        }
    }
}

/// Completes when the primary has asked for a new copy, and that is ready.
async fn next_built_copy(dir: &Path) -> ReadyCopy {
    let mut retry_delay = RETRY_DELAY_MIN;
    if progress(dir) != STARTING_COPY {
        set_progress(dir, "");
    }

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
                if !error.is::<FollowingShards>() {
                    retry_delay = RETRY_DELAY_MAX.min(2 * retry_delay);
                }
                set_progress(dir, "");
            }
        }
    }
}

/// The context of a failure to add or remove shards.
#[derive(Debug)]
struct FollowingShards;

impl fmt::Display for FollowingShards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("cannot follow the source's shards")
    }
}

async fn copy_if_needed(dir: &Path) -> anyhow::Result<Option<ReadyCopy>> {
    if !region::link_path(dir).exists() || shards::refuse_shard(dir, "--dir").is_err() {
        return Ok(None);
    }
    let Ok(status) = query(dir).await else {
        return Ok(None);
    };
    if progress(dir) == STARTING_COPY {
        set_progress(dir, "");
    }
    if let Err(error) = last_role::record(dir, &status) {
        tracing::debug!("cannot record the service's role: {error:#}");
    }
    if status.link_up {
        resync::clear_failure(dir)?;
    }
    if status.role == "none" && status.generation == 0 {
        return give_way_if_outranked(dir).await.map(|()| None);
    }
    if !status.needs_copy {
        let followed = follow_shards(dir, &status).await;
        return followed.context(FollowingShards).map(|()| None);
    }

    pair::prepare_copy(&mut Standby { root: dir }, &status).await
}

/// The running service whose nodes have asked for a new copy.
struct Standby<'a> {
    root: &'a Path,
}

impl pair::Platform for Standby<'_> {
    type Copy = ReadyCopy;

    async fn save_own_writes(&mut self) -> anyhow::Result<bool> {
        set_progress(self.root, "archiving the data that will be replaced");
        let archived = archive_unreplicated(self.root).await;
        archived.context("cannot archive the data that would be replaced")?;
        Ok(true)
    }

    async fn load_copy(&mut self, status: &RegionStatus) -> anyhow::Result<ReadyCopy> {
        tracing::info!("taking a new copy from the other region");
        let meter = Meter::default();
        let copying = ServiceCopy::build(self.root, status, &meter);
        let copy = with_progress(self.root, &meter, copying).await?;

        let lock = region::try_lock(self.root)?.context("the service is being promoted")?;
        set_progress(self.root, STARTING_COPY);
        let stage = Stage::Built(Box::new(copy));
        Ok(ReadyCopy { stage, lock })
    }

    async fn status(&mut self) -> anyhow::Result<RegionStatus> {
        query(self.root).await
    }
}

/// Stops the writes of a service that has lost its record of the pair, if the other region is the
/// source. That happens in a forced recovery from a disk that is older than the pair.
async fn give_way_if_outranked(dir: &Path) -> anyhow::Result<()> {
    let Some(last) = last_role::read(dir).filter(|last| !last.is_link_unused()) else {
        return Ok(());
    };

    let theirs = ask(&LinkFile(region::link_path(dir)), &last.peer).await;
    if theirs.is_ok_and(|theirs| theirs.role() == RegionRole::Source) {
        connect(dir).await?.resync().await?;
    }
    Ok(())
}

/// Gives the running standby in `root` as many shards as its source has.
async fn follow_shards(root: &Path, status: &RegionStatus) -> anyhow::Result<()> {
    let count = shards::count(root)?;
    let wanted = u16::try_from(status.wanted_shards)?;
    if wanted == 0 {
        return Ok(());
    }

    if wanted > count {
        tracing::info!(
            shards = wanted,
            "adding the shards that the source has added"
        );
        copy::add_shards(root, status, &Meter::default()).await?;
    }
    if wanted != count {
        return change_count(root, wanted).await;
    }

    if status.settled_shards != status.wanted_shards {
        return resize::follow(root, count);
    }
    if resize::goal(root).is_some() {
        resize::retire(root).await?;
        resize::end(root, None)?;
    }
    Ok(())
}

/// Lists `count` shards. A forced promotion must see either the old list or the new one.
async fn change_count(root: &Path, count: u16) -> anyhow::Result<()> {
    let lock = region::try_lock(root)?.context("the service is being promoted")?;
    if query(root).await?.wanted_shards != u32::from(count) {
        return Ok(());
    }
    resize::follow(root, count)?;
    shards::start_others(root).await;

    let deadline = Instant::now() + LIST_TIMEOUT;
    let is_listed = |status: RegionStatus| status.listed_shards == u32::from(count);
    while Instant::now() < deadline && !query(root).await.is_ok_and(is_listed) {
        tokio::time::sleep(POLL_INTERVAL / 5).await;
    }
    drop(lock);

    resize::retire(root).await.map(drop)
}

/// Backs up the running cluster in `dir` to a store in that directory, which needs no other
/// machine.
async fn archive_unreplicated(dir: &Path) -> anyhow::Result<()> {
    let owner = dir.to_path_buf();
    tokio::task::spawn_blocking(move || archive_key::create(&owner)).await??;

    let store = dir.join(UNREPLICATED_STORE);
    let destination = Destination::local(&store, dir.join(UNREPLICATED_KEY))?;
    // The archive of shard 0 lists the others, so they must exist first.
    for shard in shards::dirs(dir)?.iter().rev() {
        destination.archive(shard).await?;
    }

    let cluster_id = Cluster::at(dir).spec()?.cluster_id;
    pontoon_supervisor::replace(&dir.join(UNREPLICATED_ID), cluster_id.as_bytes(), true)?;
    tracing::warn!(
        "this service may have writes that the new source lacks; they are archived, and can be \
         forked with: {}",
        fork_command(dir).unwrap_or_default()
    );
    Ok(())
}

/// The command that forks the data which the last copy has replaced in the cluster in `dir`.
pub(super) fn fork_command(dir: &Path) -> Option<String> {
    let cluster_id = std::fs::read_to_string(dir.join(UNREPLICATED_ID)).ok()?;
    let has_store = dir.join(UNREPLICATED_STORE).exists();
    has_store.then(|| fork_command_for(dir, &cluster_id))
}

/// The commands that fork the other archives in `dir`, in the order of their IDs.
pub(super) async fn earlier_fork_commands(dir: &Path) -> Vec<String> {
    let newest = std::fs::read_to_string(dir.join(UNREPLICATED_ID)).unwrap_or_default();
    let store = dir.join(UNREPLICATED_STORE);
    let listing = async {
        let destination = Destination::local(&store, dir.join(UNREPLICATED_KEY))?;
        destination.services().await
    };
    let mut ids = listing.await.unwrap_or_else(|error| {
        eprintln!("warning: cannot list {}: {error:#}", store.display());
        Vec::new()
    });

    ids.retain(|id| *id != newest);
    ids.sort();
    ids.iter().map(|id| fork_command_for(dir, id)).collect()
}

fn fork_command_for(dir: &Path, cluster_id: &str) -> String {
    format!(
        "pontoon backup restore --store {} --master-key {} --service {cluster_id} --to DIR --port \
         PORT",
        dir.join(UNREPLICATED_STORE).display(),
        dir.join(UNREPLICATED_KEY).display()
    )
}

/// What the supervisor of the cluster in `dir` is doing about a copy; empty if nothing.
pub(super) fn progress(dir: &Path) -> String {
    std::fs::read_to_string(dir.join(PROGRESS_FILE)).unwrap_or_default()
}

/// The file is only informational, so errors are ignored.
pub(super) fn set_progress(dir: &Path, text: &str) {
    let path = dir.join(PROGRESS_FILE);
    let _ = match text {
        "" => std::fs::remove_file(path),
        _ => std::fs::write(path, text),
    };
}

/// Awaits `copying`, and meanwhile describes its progress for other processes.
pub(super) async fn with_progress<T>(
    dir: &Path,
    meter: &Meter,
    copying: impl Future<Output = T>,
) -> T {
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
