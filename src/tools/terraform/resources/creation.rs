//! Chooses the idempotency key of a new service, so that the next run can resume a killed one.
//!
//! Terraform tells a provider neither a resource's address nor which state it uses, so equal
//! requests may stand for different services. Each key is therefore random. While the creation
//! lasts, a locked file in Terraform's data directory stands for the key.
//!
//! Invariant: Terraform receives the ID of a new service at most once, so no two resources share
//! it. The file is removed before that, and only an unlocked file is resumed.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value as Json, json};
use sha2::{Digest, Sha256};

use crate::api::Api;

const DIR: &str = "pontoon-creations";

/// A creation whose service Terraform does not know yet.
pub(super) struct Creation {
    pub key: String,
    /// Whether an earlier run has started this creation.
    pub is_resumed: bool,
    file: Option<(PathBuf, File)>,
}

impl Creation {
    /// Resumes an abandoned creation of this workspace with an equal request, or starts a new one.
    pub(super) fn start(request: &Json) -> Creation {
        // In a read-only directory, a creation works but cannot be resumed.
        Creation::with_file(request).unwrap_or_else(|_| Creation {
            key: random_name(),
            is_resumed: false,
            file: None,
        })
    }

    fn with_file(request: &Json) -> io::Result<Creation> {
        let prefix = hash(&json!([workspace(), request]));
        let dir = data_dir().join(DIR);
        fs::create_dir_all(&dir)?;
        for entry in fs::read_dir(&dir)?.flatten() {
            if entry.file_name().to_string_lossy().starts_with(&prefix)
                && let Ok(creation) = Creation::lock(entry.path(), true)
            {
                return Ok(creation);
            }
        }

        let path = dir.join(format!("{prefix}-{}", random_name()));
        File::create_new(&path)?;
        Creation::lock(path, false)
    }

    fn lock(path: PathBuf, is_resumed: bool) -> io::Result<Creation> {
        let file = File::options().write(true).open(&path)?;
        file.try_lock()?;
        // This fails if the previous holder of the lock has just removed the file.
        let metadata = fs::metadata(&path)?;

        // A copy of the file has a lock of its own, so it must stand for another key.
        let identity = (metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let key = hash(&json!([name, identity]));
        Ok(Creation {
            key,
            is_resumed,
            file: Some((path, file)),
        })
    }

    /// Ensures that no later run resumes the creation.
    pub(super) fn finish(self) -> anyhow::Result<()> {
        let Some((path, _lock)) = &self.file else {
            return Ok(());
        };
        remove_durably(path).with_context(|| format!("cannot remove {}", path.display()))
    }
}

/// Ensures that no run resumes the creation of this service, from whichever directory.
pub(super) async fn release_key(api: &Api, id: &str) -> anyhow::Result<()> {
    api.delete(&["services", id, "idempotency-key"]).await
}

/// The path of a file that exists from a service's creation until a later run finds the service in
/// its state. It only leads to a warning, so it need not be reliable.
pub(super) fn unsaved_marker(id: &str) -> PathBuf {
    let name = format!("unsaved-{}", hash(&json!([workspace(), id])));
    data_dir().join(DIR).join(name)
}

fn workspace() -> String {
    let selected = || fs::read_to_string(data_dir().join("environment")).ok();
    let name = variable("TF_WORKSPACE").or_else(selected);
    name.as_deref().unwrap_or("default").trim().into()
}

pub(super) fn data_dir() -> PathBuf {
    PathBuf::from(variable("TF_DATA_DIR").unwrap_or(".terraform".into()))
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn remove_durably(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Ok(()) => path.parent().map_or(Ok(()), pontoon_common::fs::sync_dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

pub(super) fn hash(value: &Json) -> String {
    hex::encode(Sha256::digest(value.to_string()))
}

fn random_name() -> String {
    hex::encode(rand::random::<[u8; 16]>())
}
