//! `pontoon cluster encrypt` and `decrypt`, and the supervisor's task that carries them out.
//!
//! Invariant: the commands only record the desired key, and then wait. The supervisor does the
//! work, and continues it after any interruption.

pub(super) mod replace;

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::json;

use pontoon_control::encryption::EncryptionStatus;
use pontoon_supervisor::replaced::ReplacedCluster;
use pontoon_supervisor::{Cluster, DiskKey, Spec, archive_key, encryption, managed, shards};
use pontoon_term::progress::reported;

use self::replace::Replacer;
use super::Target;
use crate::backup::destination::Destination;
use crate::disk_key::DiskKeyArgs;

/// The pause between the supervisor's passes, while nodes are replaced and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The file in which the supervisor describes its current step or problem for other processes.
const PROGRESS_FILE: &str = "encryption-progress";

/// Turn on encrypted disks, or move the key
///
/// The nodes are replaced one at a time, and the service stays available. It ends with the nodes
/// of its plan. Unencrypted data that a restore has left is then archived and deleted. If the
/// cluster is stopped, this happens after its next start.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  pontoon cluster encrypt --dir ./cluster --disk-key /mnt/keys/disk.key")]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    #[command(flatten)]
    key: DiskKeyArgs,
}

pub(super) async fn encrypt(args: &Args) -> anyhow::Result<()> {
    let saved = args.target.cluster()?.spec()?.disk_key;
    let key = args.key.key().or(saved).context(
        "pass --disk-key FILE or --disk-key-command COMMAND; `pontoon disk-key generate FILE` \
         creates a key",
    )?;
    change(&args.target, Some(&key)).await
}

/// Sets the key of all shards, and waits until their disks match.
pub(super) async fn change(target: &Target, key: Option<&DiskKey>) -> anyhow::Result<()> {
    let root = &target.dir()?;
    shards::refuse_shard(root, "--dir")?;
    managed::refuse(root, "use `pontoon service encrypt`")?;
    if key.is_some() && Cluster::at(root).spec()?.console_port != 0 {
        crate::console::check::bundled_master_key(root)?;
    }
    for dir in shards::dirs(root)? {
        encryption::set_key(&dir, key)?;
    }

    let key_id = key.map(current_id).transpose()?;
    let was_running = Cluster::at(root).is_locked();
    let doing = RefCell::new(String::new());
    let waiting = async {
        loop {
            let status = status_with(root, key_id.clone())?;
            let is_running = Cluster::at(root).is_locked();
            if !status.is_changing() || !is_running {
                return Ok(status);
            }
            if let Some(error) = status.error() {
                bail!("{error}; the change continues once that is corrected");
            }
            for dir in shards::dirs(root)? {
                encryption::check_abandoned(&dir, &Cluster::at(&dir).spec()?)?;
            }

            *doing.borrow_mut() = describe(root, &status);
            tokio::time::sleep(BUSY_INTERVAL).await;
        }
    };
    let status = reported("disks", || doing.borrow().clone(), waiting).await?;

    ensure!(
        !was_running || !status.is_changing(),
        "the cluster has stopped ({status}); the change continues after its next start"
    );

    let mut lines = vec![format!("disks: {status}")];
    if status.is_changing() {
        lines.push("the cluster is stopped; the nodes are replaced after its next start".into());
    }
    let specs = shards::specs(root)?;
    if specs.iter().any(|s| !encryption::outdated(s).is_empty()) {
        lines.push("each node reads the key from its previous place until it restarts".into());
    }
    target.print(lines.join("\n"), json!(status));
    Ok(())
}

fn current_id(key: &DiskKey) -> anyhow::Result<String> {
    Ok(key.source().read()?.current().id())
}

/// The status of the disks of the service in `root`, unless it has nothing to do with a key.
pub(super) fn status(root: &Path) -> anyhow::Result<Option<EncryptionStatus>> {
    let specs = shards::specs(root)?;
    if !specs.iter().any(uses_key) {
        return Ok(None);
    }

    let key_id = specs[0].disk_key.as_ref().and_then(|key| {
        let read = current_id(key);
        read.inspect_err(|error| eprintln!("warning: {error:#}"))
            .ok()
    });
    status_with(root, key_id).map(Some)
}

fn uses_key(spec: &Spec) -> bool {
    spec.disk_key.is_some() || spec.nodes.iter().any(|node| node.disk_key.is_some())
}

fn status_with(root: &Path, key_id: Option<String>) -> anyhow::Result<EncryptionStatus> {
    let mut disks = Vec::new();
    for (number, dir) in (0..).zip(shards::dirs(root)?) {
        let spec = Cluster::at(&dir).spec()?;
        disks.extend(encryption::list_disks(&dir, &spec, number)?);
    }

    let is_wanted = Cluster::at(root).spec()?.disk_key.is_some();
    Ok(EncryptionStatus::new(is_wanted, key_id, disks))
}

/// Describes `status`, with the supervisor's current step or problem.
pub(super) fn describe(root: &Path, status: &EncryptionStatus) -> String {
    let progress = std::fs::read_to_string(root.join(PROGRESS_FILE)).ok();
    match progress.filter(|_| Cluster::at(root).is_locked()) {
        Some(progress) => format!("{status} ({progress})"),
        None => status.to_string(),
    }
}

/// Keeps the disks of the service in `root` in line with its key, for as long as it is supervised.
/// With `is_single`, that is only the shard in `root`.
pub(super) async fn maintain(root: &Path, is_single: bool) -> std::convert::Infallible {
    let mut replacer = Replacer::default();
    let mut shown = None;
    let mut pause = IDLE_INTERVAL;

    loop {
        tokio::time::sleep(pause).await;
        let result = pass(root, is_single, &mut replacer).await;
        pause = match &result {
            Ok(None) => IDLE_INTERVAL,
            Ok(Some(_)) => BUSY_INTERVAL,
            Err(_) => RETRY_DELAY,
        };

        let has_failed = result.is_err();
        let progress = result.unwrap_or_else(|error| Some(format!("will retry: {error:#}")));
        if shown.as_ref() == Some(&progress) {
            continue;
        }
        match &progress {
            Some(text) if has_failed => tracing::warn!("encrypted disks: {text}"),
            Some(text) => tracing::info!("encrypted disks: {text}"),
            None => {}
        }

        // The file is only informational, so errors are ignored.
        let path = root.join(PROGRESS_FILE);
        let _ = match &progress {
            Some(text) => std::fs::write(path, text),
            None => std::fs::remove_file(path),
        };
        shown = Some(progress);
    }
}

/// Takes at most one step, and describes it.
async fn pass(
    root: &Path,
    is_single: bool,
    replacer: &mut Replacer,
) -> anyhow::Result<Option<String>> {
    let dirs = if is_single {
        Some(vec![root.into()])
    } else {
        shards::dirs(root).ok()
    };
    // The supervisor's main loop reports a directory that cannot be read.
    let with_spec = |dir| Some((Cluster::at(&dir).spec().ok()?, dir));
    let shards = dirs.into_iter().flatten().filter_map(with_spec);

    let mut idle_result = Ok(None);
    let owner = root.to_path_buf();
    if let Err(error) = tokio::task::spawn_blocking(move || archive_key::follow(&owner)).await? {
        idle_result = Err(error.context("cannot unlock the archive of unreplicated writes"));
    }

    for (number, (spec, dir)) in (0..).zip(shards).filter(|(_, (spec, _))| uses_key(spec)) {
        // This comes first, because only the nodes name the key while encryption is turned off.
        if archive_key::is_mismatched(&dir, &spec) {
            let dir = dir.clone();
            let key = spec.disk_key.clone();
            let convert = move || archive_key::convert(&dir, key.as_ref());
            if let Err(error) = tokio::task::spawn_blocking(convert).await? {
                idle_result = Err(error);
            }
        }

        // A node that has not found its key at the previous place is down, so this costs nothing.
        let locked = encryption::disk_status(&dir, &spec).locked;
        if let Some(id) = encryption::outdated(&spec).intersection(&locked).next() {
            Cluster::at(&dir).restart_node(*id).await?;
            return Ok(Some(format!("restarted node {id} with the moved key")));
        }

        // A console replaces the nodes of its services, and archives their replaced clusters.
        let is_managed = is_single || managed::refuse(root, "").is_err();
        let has_console = is_managed || Cluster::at(root).spec()?.console_port != 0;
        if !has_console && !encryption::mismatched(&spec).is_empty() {
            let step = replacer.step(root, number, &spec).await?;
            let has_shards = shards::root_of(root).is_some();
            let shard = has_shards.then(|| format!("shard {number}: "));
            return Ok(Some(shard.unwrap_or_default() + &step));
        }

        if let Err(error) = encryption::check_abandoned(&dir, &spec) {
            idle_result = Err(error);
        }

        let (unarchived, rewrapped) = tokio::task::spawn_blocking(move || {
            let unarchived = encryption::delete_unencrypted(&dir, &spec)?;
            let keys = spec.disk_key.as_ref().and_then(|key| key.latest()?.ok());
            let rewrapped = keys.map(|keys| encryption::rewrap_idle(&dir, &spec, &keys));
            anyhow::Ok((unarchived, rewrapped))
        })
        .await??;
        if let Some(Err(error)) = rewrapped {
            idle_result = Err(anyhow!(
                "cannot change the key of a retired node's disk: {error:#}; if that key is lost, \
                 you can delete the data that needs it, such as the old nodes in replaced/"
            ));
        }
        if let Some(old) = unarchived.into_iter().next().filter(|_| !has_console) {
            return delete_replaced(root, old).await.map(Some);
        }
    }

    *replacer = Replacer::default();
    idle_result
}

/// Deletes the data of a replaced cluster, once its last writes are archived. A removed shard needs
/// no archive, because the other shards have its keys.
async fn delete_replaced(root: &Path, old: ReplacedCluster) -> anyhow::Result<String> {
    let cluster_id = old.spec.cluster_id.clone();
    if let Some(destination) = Destination::of(root)? {
        destination.archive_replaced(root, &old).await?;
    } else if !pontoon_supervisor::replaced::is_removed_shard(&old.dir) {
        bail!(
            "the replaced cluster {cluster_id} keeps its unencrypted data, because no backup store \
             is known for its last writes; run `pontoon backup create --dir` once"
        );
    }

    tokio::task::spawn_blocking(move || old.delete_data()).await??;
    Ok(format!(
        "deleted the unencrypted data of the replaced cluster {cluster_id}"
    ))
}
