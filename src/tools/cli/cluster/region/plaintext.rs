//! Keeps an operator from copying an encrypted source to unencrypted disks without noticing.

use anyhow::ensure;

/// The warning in the status of both services, for as long as it applies.
pub(super) const STATUS_WARNING: &str = "the source's disks are encrypted, but the standby stores \
    the same data unencrypted; run `pontoon dev encrypt` on the standby";

/// Checks the creation of a standby without a disk key, from the invitation of an encrypted source.
pub(super) fn check_creation(is_allowed: bool) -> anyhow::Result<()> {
    ensure!(
        is_allowed,
        "nothing was created: the source's disks are encrypted, but this standby has no disk key, \
         and so would store the same data unencrypted; pass --disk-key FILE, or confirm with \
         --allow-unencrypted"
    );
    Ok(())
}
