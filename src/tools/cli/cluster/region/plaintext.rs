//! Keeps an operator from copying an encrypted source to unencrypted disks without noticing.
//!
//! Invariant: only a person at a terminal is refused. A script that was written for release 0.5.0
//! keeps working, and gets a warning.

use std::io::IsTerminal;

use anyhow::ensure;

/// The warning in the status of both services, for as long as it applies.
pub(super) const STATUS_WARNING: &str = "the source's disks are encrypted, but the standby stores \
    the same data unencrypted; run `pontoon dev encrypt` on the standby";

/// Checks the creation of a standby without a disk key, from the invitation of an encrypted source.
pub(super) fn check_creation(is_allowed: bool) -> anyhow::Result<()> {
    if is_allowed {
        return Ok(());
    }

    let problem = "the source's disks are encrypted, but this standby has no disk key, and so \
        stores the same data unencrypted; pass --disk-key FILE, or confirm with --allow-unencrypted";
    let is_watched = std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    ensure!(!is_watched, "nothing was created: {problem}");

    eprintln!("warning: {problem}");
    Ok(())
}
