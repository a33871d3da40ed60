//! Opens an archive with the Secrets that are mounted for it, and runs the pods that verify a backup
//! or archive a stopped node's volume.
//!
//! Invariant: errors of the object store are redacted, because they may quote credentials.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail};

use pontoon_backup::key::MasterKey;
use pontoon_backup::stall::stalled;
use pontoon_backup::{Error, MASTER_KEY, Repository, StoreCredentials, WorkloadIdentity};
use pontoon_disk_key::Source;
use pontoon_kube::launch::{ArchiveSource, Verified, VolumeLaunch, path};
use pontoon_node::stopped::StoppedNode;

use crate::{pod, termination, volume};

pub(crate) async fn open(source: &ArchiveSource) -> Result<Repository, Error> {
    let mut credentials = StoreCredentials::from_dir(Path::new(path::STORE_CREDENTIALS))?;
    if let Some(identity) = WorkloadIdentity::of(&credentials, &source.store) {
        let token = Path::new(path::IDENTITY).join(identity.scheme);
        identity.use_token(&mut credentials, &token);
    }

    let file = Path::new(path::MASTER_KEY).join(MASTER_KEY);
    let key = pontoon_common::input::read_text(&file);
    let key = MasterKey::parse(&key.map_err(|e| Error::Io(file.display().to_string(), e))?)?;
    Repository::open_with(&source.store, &credentials, &key, &source.timeline, false).await
}

/// Verifies the newest full backup of the archive named in the `POD_LAUNCH` environment variable,
/// and reports the result in the container's termination message.
pub fn verify() -> anyhow::Result<()> {
    let source: ArchiveSource = pod::launch()?;
    run_task("verification", async {
        let repository = open(&source).await?;
        let scratch = Path::new(path::SCRATCH).join("verify");
        let verified = pontoon_node::verify::verify(&repository, source.seen, None, &scratch);
        let (backup, keys) = verified.await?;

        let index = backup.part.last.index;
        tracing::info!(index, keys, "full backup verified");
        Ok(Verified { index, keys })
    })
}

/// Reads the volume that `POD_LAUNCH` describes, and archives it if that names an archive.
pub fn archive_volume() -> anyhow::Result<()> {
    let launch: VolumeLaunch = pod::launch()?;
    let dir = Path::new(path::VOLUME).join(format!("node-{}", launch.id));
    if let Some(failure) = volume::marked_corrupt(&dir) {
        return Err(failure.into());
    }

    run_task("archiving", async {
        if launch.archive.is_none() && !volume::has_data(&dir)? {
            return Ok(None);
        }
        let keys = Source::File(Path::new(path::DISK_KEY).join(path::DISK_KEY_FILE));
        let _unlocked = pontoon_disk_key::unlock_existing(&dir, Some(&keys))?;
        let opening = move || StoppedNode::open(&dir, &launch.cluster);
        let node = tokio::task::spawn_blocking(opening).await??;

        if let Some(source) = &launch.archive {
            let repository = open(source).await?;
            if launch.witness {
                node.archive_log(&repository).await?;
            } else {
                node.archive(&repository).await?;
            }
        }
        Ok(node.last())
    })
}

/// Runs `task` unless it stalls, and writes its result to the termination message.
fn run_task<T: serde::Serialize>(
    name: &str,
    task: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<()> {
    let redact = |error: anyhow::Error| match error.downcast_ref::<Error>() {
        Some(cause) => anyhow!(cause.redacted()),
        None => error,
    };

    let runtime = pontoon_term::runtime(1)?;
    let result = runtime.block_on(async {
        tokio::select! {
            result = task => result.map_err(redact),
            why = stalled(std::process::id()) => bail!("the {name} {why}"),
            _ = pontoon_term::shutdown_signal() => bail!("the {name} was interrupted"),
        }
    });
    runtime.shutdown_background();

    let message = serde_json::to_string(&result?)?;
    termination::report(&message).context("cannot write the termination message")
}
