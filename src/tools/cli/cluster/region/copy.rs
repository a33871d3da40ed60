//! Downloads a copy of the source's shards, builds a standby's nodes from it, and switches to them.
//!
//! Invariant: a service never starts with only some of its shards replaced.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use pontoon_common::transfer::Meter;
use pontoon_config::MAXMEMORY_PERCENT;
use pontoon_console_provisioning::provider::ShardPorts;
use pontoon_disk_key::unlock_scratch;
use pontoon_proto::{RegionCopyHeader, RegionStatus};
use pontoon_raft::force_recover::seed::{Disk, NewCluster};
use pontoon_raft::types::Member;
use pontoon_region::connector::LinkFile;
use pontoon_region::copy::{self, Download, Wanted};
use pontoon_supervisor::encryption::unlock_new;
use pontoon_supervisor::region::{self, Replacement};
use pontoon_supervisor::shards::{self, SHARDS_MAX, dir_of, resize};
use pontoon_supervisor::{ClusterDir, Spec, hold, managed};

/// How long a copy waits for a source that is starting or failing over.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The nodes that will replace all of a service's.
pub(crate) struct ServiceCopy {
    first: Replacement,
    /// Those of the shards from 1 on.
    others: Vec<Replacement>,
    is_resharding: bool,
    peer: String,
}

impl ServiceCopy {
    /// Copies every shard of the source for the service in `root`, which has this `status`.
    pub(super) async fn build(
        root: &Path,
        status: &RegionStatus,
        meter: &Meter,
    ) -> anyhow::Result<ServiceCopy> {
        let (first, header) = build_shard(root, status, Wanted::First, meter).await?;
        let count = create_shards(root, header.shards).await?;

        let mut others = Vec::new();
        for number in 1..count {
            let generation = header.generation;
            let wanted = Wanted::Other { number, generation };
            let built = build_shard(&dir_of(root, number), status, wanted, meter).await;
            others.push(built.with_context(|| format!("shard {number}"))?.0);
        }

        Ok(ServiceCopy {
            first,
            others,
            is_resharding: header.is_resharding,
            peer: status.peer.clone(),
        })
    }

    /// Switches the service to the copy. `first` is its stopped shard 0.
    pub(super) async fn install(self, first: ClusterDir) -> anyhow::Result<()> {
        let root = &first.dir.clone();
        let count = u16::try_from(self.others.len() + 1)?;
        if count == 1 && shards::root_of(root).is_none() {
            self.first.install(first)?;
            return region::end_switch(root);
        }

        region::begin_switch(root, &self.peer)?;
        shards::stop_others(root).await?;
        for (number, replacement) in (1..).zip(self.others) {
            replacement.install(hold(&dir_of(root, number))?)?;
        }
        resize::follow(root, count)?;
        resize::retire(root).await?;
        self.first.install(first)?;

        if !self.is_resharding {
            resize::end(root, None)?;
        }
        region::end_switch(root)
    }
}

/// Creates and copies the shards that the source has added. They do not count yet.
pub(super) async fn add_shards(
    root: &Path,
    status: &RegionStatus,
    meter: &Meter,
) -> anyhow::Result<()> {
    let count = create_shards(root, status.wanted_shards).await?;
    for number in shards::count(root)?..count {
        let dir = dir_of(root, number);
        let generation = status.generation;
        let built = build_shard(&dir, status, Wanted::Added { number, generation }, meter).await;
        let (replacement, _) = built.with_context(|| format!("shard {number}"))?;
        replacement.install(hold(&dir)?)?;
    }
    Ok(())
}

/// Creates the directories that the service lacks for the source's `count` shards.
async fn create_shards(root: &Path, count: u32) -> anyhow::Result<u16> {
    let count = u16::try_from(count)?;
    ensure!(
        (1..=SHARDS_MAX).contains(&count),
        "the source has {count} shards; upgrade the standby"
    );

    let existing = shards::count(root)?;
    if count <= existing {
        return Ok(count);
    }

    // An earlier attempt may have left some.
    resize::retire(root).await?;

    let is_managed = managed::refuse(root, "").is_err();
    let claimed = is_managed.then(|| ShardPorts::claim(root, count - existing));
    let ports = claimed.transpose()?.flatten();
    let port_of = |number: u16| ports.as_ref()?.get(number - existing);
    resize::create(root, count, is_managed, port_of)?;
    Ok(count)
}

/// Downloads a shard, and builds a node from it for each of those in `dir`.
async fn build_shard(
    dir: &Path,
    status: &RegionStatus,
    wanted: Wanted,
    meter: &Meter,
) -> anyhow::Result<(Replacement, RegionCopyHeader)> {
    let replacement = Replacement::plan(dir)?;
    let download = start_download(dir, status, wanted).await?;
    let header = download.sizes;
    check_memory(&header, replacement.spec.memory_mib)?;
    let is_encrypted = replacement.spec.disk_key.is_some();
    if header.is_encrypted && !is_encrypted {
        tracing::warn!("{}", super::plaintext::STATUS_WARNING);
    }

    let scratch = unlock_scratch(&replacement.download_dir(), is_encrypted);
    let checkpoint = download.finish(replacement.download_dir(), meter).await?;

    let seeding = tokio::task::spawn_blocking(move || {
        let _scratch = scratch;
        let mut unlocked = Vec::new();
        for node in &replacement.spec.nodes {
            unlocked.push(unlock_new(&replacement.data_dir(node.id), node)?);
        }

        let cluster = new_cluster(&replacement.spec);
        let ids = cluster.members.keys();
        let dirs: Vec<PathBuf> = ids.map(|id| replacement.data_dir(*id)).collect();
        checkpoint.seed(&cluster, dirs.iter().map(|dir| Disk::at(dir)).collect())?;
        Ok((replacement, header))
    });
    seeding.await?
}

async fn start_download(
    dir: &Path,
    status: &RegionStatus,
    wanted: Wanted,
) -> anyhow::Result<Download> {
    let link = LinkFile(region::link_path(dir));
    let deadline = Instant::now() + SOURCE_TIMEOUT;
    loop {
        match Download::start_shard(&link, status, wanted).await {
            Err(copy::Error::Interrupted(_)) if Instant::now() < deadline => {}
            started => {
                let peer = region::link(dir)?.map(|link| link.peer);
                let peer = peer.filter(|peer| !peer.is_empty());
                return started.context(peer.unwrap_or_else(|| status.peer.clone()));
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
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
            "the source's {data_mib} MiB of data do not fit in the standby's {memory_mib} MiB; add \
             memory until the standby has {source_mib} MiB"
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
