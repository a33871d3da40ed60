//! The archive's copy of the configuration keys that `--set` has saved in a service's directory.
//! They are not part of the data, but a fork needs them to be as protected as the original.

use crate::{Error, Repository};

/// The name of the object in the archive. It exists only if the service has had such keys.
pub(crate) const NAME: &str = "settings";

/// Returns the keys and their values as of the last backup.
///
/// # Errors
/// Fails if the store fails, or the object is corrupt.
pub async fn read(repository: &Repository) -> Result<Vec<(String, String)>, Error> {
    match repository.kept(NAME).await {
        Err(Error::Store(object_store::Error::NotFound { .. })) => Ok(Vec::new()),
        text => serde_json::from_slice(&text?).map_err(|e| Error::Io(NAME.into(), e.into())),
    }
}

/// Stores the keys and their values, unless the archive already has them.
///
/// # Errors
/// Fails if the store fails.
pub async fn record(repository: &Repository, settings: &[(String, String)]) -> Result<(), Error> {
    if read(repository).await.is_ok_and(|old| old == settings) {
        return Ok(());
    }
    let text = serde_json::json!(settings).to_string();
    repository.keep(NAME, text.as_bytes()).await
}
