//! Passes the warnings of a restore, such as that of an incomplete transaction, to the console that
//! has asked for it. The restore is a process of its own, which may outlive that console.
//!
//! Invariant: every restore replaces the file before it takes effect.

use std::path::Path;

use crate::replaced::unless_missing;
use crate::spec::replace;

const FILE: &str = "restore-warnings.json";

/// Records the `warnings` of a restore whose first shard is in `dir`.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write(dir: &Path, warnings: &[String]) -> anyhow::Result<()> {
    let path = dir.join(FILE);
    if warnings.is_empty() {
        return unless_missing(std::fs::remove_file(&path), &path);
    }
    replace(&path, &serde_json::to_vec(warnings)?, true)
}

/// The warnings of the last restore whose first shard is in `dir`.
pub fn read(dir: &Path) -> Vec<String> {
    let text = std::fs::read(dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&text).unwrap_or_default()
}
