//! Crash-safe file operations: directory fsync, atomic replacement, and tests for missing files.
//!
//! Invariant: when [`sync_dir`] returns, the directory's entries are on disk. It does not sync the
//! files' contents: the caller must do that, unless it wrote them with [`replace`].

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Whether `error` proves that a file does not exist. A lack of permissions or of file descriptors
/// does not, and neither does an I/O error.
pub fn proves_absence(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
    )
}

/// Whether `path` exists. Unlike [`Path::exists`], this does not report a failure as a missing
/// file, so it suits the decision to delete or create something.
///
/// # Errors
/// Fails if the answer is unknown. The message names the path.
pub fn exists(path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(_) => Ok(true),
        Err(error) if proves_absence(&error) => Ok(false),
        Err(error) => {
            let message = format!("cannot access {}: {error}", path.display());
            Err(io::Error::new(error.kind(), message))
        }
    }
}

/// Like [`exists`], for a caller that cannot fail: true unless `path` is known to be missing.
pub fn may_exist(path: &Path) -> bool {
    exists(path).unwrap_or(true)
}

/// Makes the creation, renaming or deletion of a file in `dir` durable.
///
/// # Errors
/// Fails if the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    // The parent of a bare file name is the empty path, which means the working directory.
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    File::open(dir)?.sync_all()
}

/// Syncs `dir` and its parent, for a directory that may have just been created.
///
/// # Errors
/// Fails if either directory cannot be opened or synced.
pub fn sync_dir_and_name(dir: &Path) -> io::Result<()> {
    sync_dir(dir)?;
    sync_name(dir)
}

/// Makes the directory entry of `path` durable, by syncing its parent.
///
/// # Errors
/// Fails if the parent directory cannot be opened or synced.
pub fn sync_name(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

/// Replaces a file atomically and durably. The new file has the permissions `mode`.
///
/// # Errors
/// Fails if the temporary file cannot be written or renamed to `path`, or if a sync fails.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    put(&write_beside(path, content, mode)?, path)
}

/// Like [`replace`], but without syncing. Readers see the change atomically, but a power failure
/// may leave the file incomplete or empty.
///
/// # Errors
/// Fails if the temporary file cannot be written or renamed to `path`.
pub fn replace_unsynced(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let (temp_path, _) = write_temp_file(path, content, mode)?;
    fs::rename(temp_path, path)
}

/// The first half of [`replace`]: writes and syncs a temporary file next to `path`, and returns its
/// path.
///
/// # Errors
/// Fails if the temporary file cannot be written or synced.
pub fn write_beside(path: &Path, content: &[u8], mode: u32) -> io::Result<PathBuf> {
    let (temp_path, file) = write_temp_file(path, content, mode)?;
    file.sync_all()?;
    Ok(temp_path)
}

/// The second half of [`replace`]: durably renames the temporary file to `path`.
///
/// # Errors
/// Fails if the file cannot be renamed, or its directory cannot be synced.
pub fn put(temp_path: &Path, path: &Path) -> io::Result<()> {
    fs::rename(temp_path, path)?;
    sync_name(path)
}

fn write_temp_file(path: &Path, content: &[u8], mode: u32) -> io::Result<(PathBuf, File)> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let temp_path = PathBuf::from(name);

    // Remove a file left by a crash, because reusing it would keep its permissions.
    match fs::remove_file(&temp_path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }

    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temp_path)?;
    file.write_all(content)?;
    Ok((temp_path, file))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_bare_name_is_in_the_working_directory() {
        sync_name(Path::new("no-matter-what")).unwrap();
        sync_dir_and_name(Path::new("/")).unwrap();
        let missing = Path::new("no-such-directory/file");
        assert_eq!(
            sync_name(missing).unwrap_err().kind(),
            io::ErrorKind::NotFound
        );
    }

    #[test]
    fn a_failure_is_not_a_missing_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        assert!(!may_exist(&path));

        fs::write(&path, "").unwrap();
        assert!(exists(&path).unwrap());
        assert!(!may_exist(&path.join("below")));

        // Unlike missing permissions, a loop of links also fails for root.
        let link = dir.path().join("loop");
        std::os::unix::fs::symlink(&link, &link).unwrap();
        assert!(exists(&link).unwrap_err().to_string().contains("/loop"));
        assert!(may_exist(&link));
    }

    #[test]
    fn replace_sets_permissions_despite_a_leftover_temp_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(dir.path().join("key.new"), "a part").unwrap();
        replace(&path, b"one", 0o600).unwrap();
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        replace_unsynced(&path, b"two", 0o600).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }
}
