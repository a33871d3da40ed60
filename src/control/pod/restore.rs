//! Creates a cluster's first node from a backup, a surviving volume or another region, and answers
//! clients with `LOADING` in the meantime.
//!
//! Invariant: a restore or recovery can be interrupted at any point and repeated. A restore is
//! built in a staging directory, which is then renamed. A recovery counts as complete only once
//! `restored.json` has been written to the volume.

use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use pontoon_backup::rules::{self, Installed, Replacement, Report, SavedRules};
use pontoon_backup::{Error, Repository, events};
use pontoon_common::{background, data_dir, fs, memory};
use pontoon_config as config;
use pontoon_gateway::loading_responder::{LoadingResponder, PROGRESS};
use pontoon_kube::launch::{Origin, RegionCopy, Restore, Restored, path};
use pontoon_net::allowlist::Allow;
use pontoon_net::region_link::FILE_NAME;
use pontoon_net::tls::files::Pair;
use pontoon_node::restore::{Capacity, NewNode, Request, restore_shard};
use pontoon_raft::force_recover::Survivor;
use pontoon_region::connector::LinkFile;
use pontoon_region::restored;

use crate::copy;
use crate::pod::Pod;
use crate::slices::{HELD_PROGRESS, Slices};
use crate::termination::Failure;
use crate::volume::{self, Preparation};

/// The directory on the volume in which a restore is built.
const STAGING: &str = "restoring";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(3);
/// How long a restore is retried after the object store first failed.
const STORE_RETRY_TIME: Duration = Duration::from_secs(120);
const STORE_RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of checks that the client port is free again after a restore. The responder that
/// replies `LOADING` during the restore closes the port asynchronously.
const PORT_CHECKS_MAX: u32 = 100;
const PORT_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The latest progress message of a restore, recovery or copy.
pub(crate) type Progress = Mutex<String>;

/// Carries out a restore, a recovery or a copy, if the volume needs one.
pub(crate) async fn prepare(
    pod: &Pod,
    config: &config::Node,
    slices: &Slices,
    preparation: Preparation<'_>,
) -> anyhow::Result<()> {
    let (operation, old_cluster) = match preparation {
        Preparation::Nothing => return Ok(()),
        Preparation::Restore(restore) => ("restore", restore.source.timeline.as_str()),
        Preparation::Recover { from } => ("recovery", from),
        Preparation::Copy(request) => return take_copy(pod, config, slices, request).await,
    };
    let failed = |error| Failure::RestoreFailed(format!("the {operation} failed: {error:#}"));

    let rules = saved_rules(pod, old_cluster).map_err(failed)?;
    let progress_file = pod.file(path::SCRATCH, PROGRESS);
    let responder = start_responder(config, &rules, &progress_file).await?;

    tracing::info!(from = old_cluster, "{operation} started");
    let progress = Progress::new(format!("starting the {operation}"));
    let work = async {
        match preparation {
            Preparation::Restore(restore) => {
                restore_backup(pod, restore, rules, Capacity::of(config), &progress).await
            }
            _ => {
                let config = config.clone();
                let from = old_cluster.to_string();
                *progress.lock() = "reading the surviving volume".into();
                background::blocking(move || recover(&config, &from, &rules)).await?
            }
        }
    };

    let done = publishing(&progress, &progress_file, slices, work).await;
    let (restored, installed) = done.map_err(failed)?;

    let report = Report::of(&installed).with_configured_allow_list(&config.allow_list);
    let rules = report.text("the restored data");
    tracing::info!(index = restored.index, rules, "{operation} complete");
    // Release the memory that the restore used, because the node is about to load the data again.
    let _ = memory::purge();

    stop_responder(responder, config).await;
    Ok(())
}

async fn take_copy(
    pod: &Pod,
    config: &config::Node,
    slices: &Slices,
    request: &RegionCopy,
) -> anyhow::Result<()> {
    let progress_file = pod.file(path::SCRATCH, PROGRESS);
    let responder = start_responder(config, &Replacement::default(), &progress_file).await?;

    tracing::info!("copy of the other region started");
    let progress = Progress::new("connecting to the source".into());
    let work = copy::take(pod, request, &progress);
    let done = publishing(&progress, &progress_file, slices, work).await;
    done.map_err(|error| Failure::RestoreFailed(format!("{error:#}")))?;
    tracing::info!("copy of the other region complete");

    stop_responder(responder, config).await;
    Ok(())
}

/// Awaits `work`, and meanwhile shows its `progress` to clients and to the operator.
async fn publishing<T>(
    progress: &Progress,
    file: &Path,
    slices: &Slices,
    work: impl Future<Output = T>,
) -> T {
    let publish = async {
        loop {
            let text = progress.lock().clone();
            // Ignore a failure: clients then get the `LOADING` error without the progress text.
            let _ = fs::replace_unsynced(file, text.as_bytes(), 0o644);
            slices.claim_for_restore(text);
            sleep(PROGRESS_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        done = work => done,
        never = publish => never,
    }
}

/// Reports that the volume is ready, and answers `LOADING` until the operator has accepted the
/// restore or copy of all shards. Until then, a rollback would discard what clients write.
pub(crate) async fn hold(
    pod: &Pod,
    config: &config::Node,
    slices: &Slices,
    restored: Option<Restored>,
) -> anyhow::Result<()> {
    let rules = match &pod.launch.origin {
        Origin::Restore(restore) => saved_rules(pod, &restore.source.timeline)?,
        _ => Replacement::default(),
    };
    let progress_file = pod.file(path::SCRATCH, PROGRESS);
    // Ignore a failure, which affects only the text of the `LOADING` error.
    let _ = fs::replace_unsynced(&progress_file, HELD_PROGRESS.as_bytes(), 0o644);
    let responder = start_responder(config, &rules, &progress_file).await?;

    tracing::info!("{HELD_PROGRESS}");
    slices.wait_while_held(restored).await?;

    slices.claim_for_restore("loading the data".into());
    stop_responder(responder, config).await;
    Ok(())
}

fn saved_rules(pod: &Pod, old_cluster: &str) -> anyhow::Result<Replacement> {
    let saved = SavedRules::read(&pod.file(path::RULES, rules::FILE))?;
    Ok(saved.map_or_else(Replacement::default, |saved| saved.replacement(old_cluster)))
}

async fn stop_responder(responder: LoadingResponder, config: &config::Node) {
    drop(responder);
    for _ in 0..PORT_CHECKS_MAX {
        if TcpListener::bind(config.client_addr).await.is_ok() {
            break;
        }
        sleep(PORT_CHECK_INTERVAL).await;
    }
}

async fn start_responder(
    config: &config::Node,
    rules: &Replacement,
    progress: &Path,
) -> anyhow::Result<LoadingResponder> {
    let list = rules.current.as_ref().map(|rules| rules.allow_list());
    let allow: Allow = list.unwrap_or_default().parse()?;
    let pair = Pair {
        cert: config.tls_cert.clone(),
        key: config.tls_key.clone(),
    };
    let started = LoadingResponder::start_for(allow, config.client_addr, pair, progress.into());
    let context = || format!("cannot serve clients on {}", config.client_addr);
    started.await.with_context(context)
}

/// Whether another attempt may succeed.
fn is_transient(error: &Error) -> bool {
    matches!(error, Error::Store(object_store::Error::Generic { .. }))
}

async fn restore_backup(
    pod: &Pod,
    restore: &Restore,
    mut rules: Replacement,
    capacity: Capacity,
    progress: &Progress,
) -> anyhow::Result<(Restored, Installed)> {
    rules.new_password = true;
    let staging = pod.file(path::VOLUME, STAGING);
    let mut give_up_at = None;
    let (restored, installed) = loop {
        let attempt = async {
            let repository = crate::archive::open(&restore.source).await?;
            let follow = async {
                loop {
                    sleep(PROGRESS_INTERVAL / 3).await;
                    if let Some(text) = Some(repository.progress()).filter(|t| !t.is_empty()) {
                        *progress.lock() = text;
                    }
                }
            };
            tokio::select! {
                done = stage(pod, &repository, restore, &rules, capacity, &staging) => done,
                never = follow => never,
            }
        };
        let error = match attempt.await {
            Ok(done) => break done,
            Err(error) => error,
        };

        let give_up_at = *give_up_at.get_or_insert(Instant::now() + STORE_RETRY_TIME);
        if !is_transient(&error) || Instant::now() >= give_up_at {
            return Err(anyhow!(error.redacted()));
        }
        tracing::warn!(error = error.redacted(), "restore failed; retrying");
        *progress.lock() = "waiting for the backup store".into();
        sleep(STORE_RETRY_DELAY).await;
    };

    volume::record(&staging, &pod.launch.cluster, restored.clone())?;
    let dir = pod.data_dir();
    fs::put(&staging, &dir).with_context(|| format!("cannot create {}", dir.display()))?;
    Ok((restored, installed))
}

/// Restores the backup into `staging`, after deleting what an earlier attempt left there.
async fn stage(
    pod: &Pod,
    repository: &Repository,
    restore: &Restore,
    rules: &Replacement,
    capacity: Capacity,
    staging: &Path,
) -> Result<(Restored, Installed), Error> {
    match tokio::fs::remove_dir_all(staging).await {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(Error::Io(staging.display().to_string(), error));
        }
        _ => {}
    }
    let unlocked = pontoon_disk_key::unlock(staging, pod.disk_keys().as_ref());
    let _unlocked = unlocked
        .map_err(|error| Error::Io(staging.display().to_string(), std::io::Error::other(error)))?;

    let mut pair = None;
    if let Some(last) = &restore.pair {
        let link = LinkFile(pod.file(path::PEER, FILE_NAME));
        let prepared = restored::prepare(&link, &last.peer, Some(last.peer_generation())).await;
        pair = prepared.map_err(|error| Error::Content(format!("{error:#}")))?;
    }

    let node = NewNode {
        id: pod.launch.id,
        member: pod.member(),
        cluster: pod.launch.cluster.clone(),
        rules: rules.clone(),
        keeps_earlier_rules: false,
        capacity: Some(capacity),
        pair,
        reader: None,
    };

    let request = Request {
        target: restore.target,
        shift_expiry: restore.shift_expiry,
        seen: restore.source.seen,
    };
    let ((done, installed, inventory), slots) =
        restore_shard(repository, request, staging, &node).await?;
    if let Some(damage) = inventory.damage() {
        tracing::warn!("{}", events::damaged(&restore.source.timeline, &damage));
    }

    let shard = slots.summary(&done);
    let restored = Restored {
        index: done.index,
        time_ms: done.time_ms,
        damaged_files: inventory.problems().len(),
        slots: (pod.launch.is_shard || shard.own.is_some()).then(|| shard.encode()),
        source: None,
    };
    Ok((restored, installed))
}

/// Makes the node the only voter of its new cluster. Blocks.
fn recover(
    config: &config::Node,
    from: &str,
    rules: &Replacement,
) -> anyhow::Result<(Restored, Installed)> {
    let dir = &config.data_dir;
    let cluster = &config.cluster_id;
    let owner = std::fs::read_to_string(dir.join(data_dir::CLUSTER))
        .with_context(|| format!("the volume has no data of node {}", config.node_id))?;
    let owner = owner.trim();
    // An interrupted recovery has already marked the directory as the new cluster's.
    ensure!(
        owner == from || owner == cluster,
        "the volume belongs to cluster {owner}, not to cluster {from}"
    );

    let mut survivor = Survivor::open(dir, config.node_id, config.log_segment_bytes.try_into()?)?;
    // Set this node's addresses. A volume that was copied from another namespace still records the
    // addresses in that namespace.
    if let Some(own) = config
        .members
        .iter()
        .find(|m| m.id == config.node_id)
        .cloned()
    {
        pontoon_raft::force_recover::relocate(
            &mut survivor,
            own.peer_addr,
            own.client_addr,
            own.announced,
        );
    }

    let (_, installed) =
        survivor.recover_with(dir, cluster, config.databases.try_into()?, rules)?;
    let restored = Restored {
        index: survivor.last.index,
        time_ms: survivor.time_ms,
        damaged_files: 0,
        slots: None,
        source: None,
    };
    volume::record(dir, cluster, restored.clone())?;
    Ok((restored, installed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pod::testing::example;

    #[test]
    fn only_the_named_clusters_volume_is_recovered() {
        let (pod, _root) = example(Origin::Join);
        let config = pod.config(false).unwrap();
        let error = || {
            let recovered = recover(&config, "c-0", &Replacement::default());
            recovered.err().unwrap().to_string()
        };
        assert_eq!(error(), "the volume has no data of node 1");

        std::fs::create_dir(pod.data_dir()).unwrap();
        data_dir::mark(&pod.data_dir(), "c-7").unwrap();
        assert_eq!(
            error(),
            "the volume belongs to cluster c-7, not to cluster c-0"
        );
        data_dir::claim(&pod.data_dir(), "c-7").unwrap();
    }
}
