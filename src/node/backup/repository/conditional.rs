//! Conditional writes: creating an object only if none of that name exists.
//!
//! The data key and the manifests are written this way, so that of two writers only one succeeds.
//! Some S3-compatible stores accept the condition and ignore it. Backups to such a store continue
//! with a warning, because an archive with one writer is still correct, and is better than none.

use object_store::path::Path;
use object_store::{ObjectStore, PutMode, PutPayload};

use crate::{Error, Repository};

/// The name of the empty object that tests the store. It stays until the archive is deleted, so
/// that later probes take one request.
const PROBE: &str = "conditional-write-probe";
/// How the store's client reports a store that rejects the condition's header.
const STATUS_NOT_IMPLEMENTED: &str = "status code: 501";

/// Stores an object unless one of that name exists.
pub(super) async fn create(
    store: &dyn ObjectStore,
    location: &Path,
    content: PutPayload,
) -> Result<(), Error> {
    let result = store.put_opts(location, content, PutMode::Create.into());
    let Err(error) = result.await else {
        return Ok(());
    };

    let is_unsupported = matches!(error, object_store::Error::NotImplemented { .. })
        || error.to_string().contains(STATUS_NOT_IMPLEMENTED);
    if !is_unsupported {
        return Err(error.into());
    }
    Err(Error::Content(format!(
        "cannot create {location}: the backup store does not support conditional writes \
         (If-None-Match), or they are disabled in its configuration; use a store that supports them"
    )))
}

/// Tests whether the archive's store enforces conditional writes, and returns a warning if it does
/// not.
///
/// # Errors
/// Fails if the store fails, or rejects conditional writes.
pub async fn probe_store(repository: &Repository) -> Result<Option<String>, Error> {
    // In a directory, the file system enforces the condition.
    if repository.directory().is_some() {
        return Ok(None);
    }

    // The first attempt may create the object. The second must then be refused.
    let location = repository.path_of(PROBE);
    for _ in 0..2 {
        match create(&*repository.store, &location, PutPayload::new()).await {
            Err(Error::Store(object_store::Error::AlreadyExists { .. })) => return Ok(None),
            created => created?,
        }
    }

    Ok(Some(
        "the backup store ignores conditional writes (If-None-Match), so two writers could \
         overwrite each other's backups; upgrade or replace the store, and until then let only one \
         console, operator or backup command write to this archive"
            .into(),
    ))
}
