//! Tells whether the service of an archive has encrypted disks, so that a restore does not write
//! its data unencrypted by mistake.
//!
//! Invariant: the newest manifest decides for every restore point, because turning encryption on
//! also covers the data that was written before.

use crate::{Error, Repository};

/// Whether the newest backup file was read from an encrypted disk. Releases up to 0.6.0 did not
/// record that.
///
/// # Errors
/// Fails if the store fails.
pub async fn has_encrypted_disks(repository: &Repository) -> Result<bool, Error> {
    match repository.read_manifests(0).await?.readable.last() {
        Some(newest) => Ok(repository.notes_of(newest).await?.has_encrypted_disks),
        None => Ok(false),
    }
}
