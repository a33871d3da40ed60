//! Opens the archive that a pod restores or verifies, with the Secrets that are mounted for it.
//!
//! Invariant: errors of the object store are redacted, because they may quote credentials.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail};

use pontoon_backup::key::MasterKey;
use pontoon_backup::stall::stalled;
use pontoon_backup::{Error, MASTER_KEY, Repository, StoreCredentials, WorkloadIdentity};
use pontoon_kube::launch::{ArchiveSource, Verified, path};

use crate::{pod, termination};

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
    let verification = async {
        let repository = open(&source).await?;
        let scratch = Path::new(path::SCRATCH).join("verify");
        pontoon_node::verify::verify(&repository, source.seen, None, &scratch).await
    };

    let runtime = pontoon_term::runtime(1)?;
    let verified = runtime.block_on(async {
        tokio::select! {
            verified = verification => verified.map_err(|error| anyhow!(error.redacted())),
            why = stalled(std::process::id()) => bail!("the verification {why}"),
            _ = pontoon_term::shutdown_signal() => bail!("the verification was interrupted"),
        }
    });
    runtime.shutdown_background();

    let (backup, keys) = verified?;
    let index = backup.part.last.index;
    tracing::info!(index, keys, "full backup verified");
    let message = serde_json::to_string(&Verified { index, keys })?;
    termination::report(&message).context("cannot write the termination message")
}
