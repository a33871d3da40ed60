//! Creates the first node of a standby region, or of one of its shards, from a copy of its source.
//!
//! Invariant: a copy can be interrupted at any point and repeated. The node is built in a staging
//! directory, which is then renamed.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::{Instant, sleep};

use pontoon_common::transfer::Meter;
use pontoon_common::{background, fs};
use pontoon_config::{MAXMEMORY_PERCENT, maxmemory};
use pontoon_control::shards::SHARDS_MAX;
use pontoon_kube::launch::{CopiedPart, CopiedSource, RegionCopy, Restored, path};
use pontoon_net::region_link::FILE_NAME;
use pontoon_proto::RegionStatus;
use pontoon_raft::force_recover::seed::{Disk, NewCluster};
use pontoon_region::connector::LinkFile;
use pontoon_region::copy::{Checkpoint, Download, Error, Wanted};

use crate::pod::Pod;
use crate::restore::Progress;
use crate::volume;

/// The directory on the volume in which the copy is downloaded, and the node is built.
const STAGING: &str = "copying";
/// The directory in [`STAGING`] that receives the download.
const CHECKPOINT: &str = "checkpoint";
/// How long an interrupted copy is retried. A source's pods may get a new link only when their
/// kubelet next updates their Secrets, which takes up to 90 seconds.
const RETRY_TIME: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const METER_INTERVAL: Duration = Duration::from_secs(1);

/// Fills the pod's data directory.
pub(crate) async fn take(
    pod: &Pod,
    request: &RegionCopy,
    progress: &Progress,
) -> anyhow::Result<()> {
    let staging = pod.file(path::VOLUME, STAGING);
    let keys = pod.disk_keys();
    let _scratch = pontoon_disk_key::unlock_scratch(&staging.join(CHECKPOINT), keys.is_some());

    let mut give_up_at = None;
    let (checkpoint, source) = loop {
        let error = match download(pod, request, &staging, progress).await {
            Ok(downloaded) => break downloaded,
            Err(error) => error,
        };

        let give_up_at = *give_up_at.get_or_insert(Instant::now() + RETRY_TIME);
        let is_transient = matches!(error.downcast_ref(), Some(Error::Interrupted(_)));
        if !is_transient || Instant::now() >= give_up_at {
            return Err(error);
        }
        tracing::warn!("copy interrupted; retrying: {error:#}");
        *progress.lock() = format!("waiting for the source: {error:#}");
        sleep(RETRY_DELAY).await;
    };

    *progress.lock() = "building the node from the copy".into();
    let cluster = NewCluster {
        id: pod.launch.cluster.clone(),
        members: [(pod.launch.id, pod.member())].into(),
    };
    let restored = Restored {
        source: Some(source),
        ..Restored::default()
    };
    let dir = pod.data_dir();
    background::blocking(move || {
        let built = staging.join("node");
        let _unlocked = pontoon_disk_key::unlock(&built, keys.as_ref())?;
        checkpoint.seed(&cluster, vec![Disk::at(&built)])?;
        volume::record(&built, &cluster.id, restored)?;
        fs::put(&built, &dir).with_context(|| format!("cannot create {}", dir.display()))?;
        remove(&staging)
    })
    .await?
}

fn remove(dir: &Path) -> anyhow::Result<()> {
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot delete {}", dir.display())),
    }
}

/// Downloads the copy into `staging`, after deleting what an earlier attempt left there.
async fn download(
    pod: &Pod,
    request: &RegionCopy,
    staging: &Path,
    progress: &Progress,
) -> anyhow::Result<(Checkpoint, CopiedSource)> {
    remove(staging)?;
    std::fs::create_dir(staging).with_context(|| format!("cannot create {}", staging.display()))?;

    let link = LinkFile(pod.file(path::PEER, FILE_NAME));
    let replaced = RegionStatus {
        generation: request.generation,
        peer: request.peer.clone(),
        ..RegionStatus::default()
    };
    let wanted = match request.part {
        CopiedPart::Unsharded => Wanted::Unsharded,
        CopiedPart::First => Wanted::First,
        CopiedPart::Other { number, generation } => Wanted::Other { number, generation },
        CopiedPart::Added { number, generation } => Wanted::Added { number, generation },
    };
    let download = Download::start_shard(&link, &replaced, wanted).await?;

    let sizes = &download.sizes;
    check_memory(pod.launch.memory_mib, sizes.memory_bytes, sizes.data_bytes)?;
    ensure!(
        sizes.shards <= SHARDS_MAX.into(),
        "the source has {} shards; upgrade the standby",
        sizes.shards
    );
    let source = CopiedSource {
        shards: u16::try_from(sizes.shards.max(1))?,
        generation: sizes.generation,
    };

    let meter = Meter::default();
    let report = async {
        loop {
            sleep(METER_INTERVAL).await;
            *progress.lock() = format!("copying the source: {}", meter.describe());
        }
    };
    tokio::select! {
        done = download.finish(staging.join(CHECKPOINT), &meter) => Ok((done?, source)),
        never = report => never,
    }
}

/// Fails if the source's data does not fit. A standby with the source's memory holds whatever the
/// source does.
fn check_memory(memory_mib: u64, source_bytes: u64, data_bytes: u64) -> anyhow::Result<()> {
    let source_mib = source_bytes >> 20;
    ensure!(
        memory_mib >= source_mib || data_bytes <= maxmemory(memory_mib, MAXMEMORY_PERCENT),
        "the source's data does not fit in {memory_mib} MiB; set spec.memory to {source_mib}Mi"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_smaller_standby_needs_room_for_the_data() {
        check_memory(256, 256 << 20, 250 << 20).unwrap();
        check_memory(256, 1024 << 20, 10 << 20).unwrap();
        let error = check_memory(256, 1024 << 20, 250 << 20).unwrap_err();
        assert!(error.to_string().ends_with("set spec.memory to 1024Mi"));
    }
}
