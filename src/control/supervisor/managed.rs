//! The record in a service's directory that a console runs the service.
//!
//! Invariant: whether a console runs a service is determined from the files in its directory, never
//! from the directory's location.

use std::path::Path;

use anyhow::{Context, ensure};

use crate::shards;

const FILE: &str = "managed-by-console";
/// The file in which consoles of all releases keep a service's display name.
pub const NAME_FILE: &str = "service-name";

/// Records that a console runs the service in `root`.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn record(root: &Path) -> anyhow::Result<()> {
    let path = root.join(FILE);
    if path.exists() {
        return Ok(());
    }
    std::fs::write(&path, "").with_context(|| path.display().to_string())
}

/// Keeps a command from changing a service that a console manages.
///
/// # Errors
/// Fails with the `advice` if a console runs the service in `root`.
pub fn refuse(root: &Path, advice: &str) -> anyhow::Result<()> {
    let refusal = format!("a console runs the service in {}; {advice}", root.display());
    ensure!(!shards::is_managed(root), refusal);

    // Up to release 0.4.0, a console wrote only the name file, so that file counts as a record too.
    // The exception is a cluster's bundled console, which also writes the name but does not run the
    // cluster.
    let has_old_record = root.join(NAME_FILE).exists() && !root.join("console").exists();
    let has_record = has_old_record || root.join(FILE).exists();
    ensure!(
        !has_record,
        "{refusal}. If the service has left its console, delete the files {FILE} and {NAME_FILE}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_record_in_the_directory_shows_a_console() {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("services/mine");
        std::fs::create_dir_all(&root).unwrap();
        std::fs::write(top.path().join("console.db"), "").unwrap();
        assert!(refuse(&root, "").is_ok());

        std::fs::write(root.join(NAME_FILE), "old").unwrap();
        assert!(refuse(&root, "").is_err());
        std::fs::create_dir(root.join("console")).unwrap();
        assert!(refuse(&root, "").is_ok());

        record(&root).unwrap();
        assert!(refuse(&root, "").is_err());
    }
}
