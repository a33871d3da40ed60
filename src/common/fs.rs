//! Crash-safe file operations: directory fsync and atomic replacement.
//!
//! Invariant: when [`sync_dir`] returns, the directory's entries are on disk. The contents of files
//! that [`replace`] did not write must be synced by their writer.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Makes the creation, renaming or deletion of a file in `dir` durable.
///
/// # Errors
/// When it cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    // What stands before a bare name is empty, and means the working directory.
    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };
    File::open(dir)?.sync_all()
}

/// The same for the directory `dir` and its own name: both may be new.
///
/// # Errors
/// The same.
pub fn sync_dir_and_name(dir: &Path) -> io::Result<()> {
    sync_dir(dir)?;
    sync_name(dir)
}

/// Makes the name of `path` itself durable.
///
/// # Errors
/// When the directory that it is in cannot be opened or synced.
pub fn sync_name(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), sync_dir)
}

/// Replaces a file whole: whatever happens, it has the old content or the new. The new one has these permissions.
///
/// # Errors
/// When it cannot be written.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    put(&write_beside(path, content, mode)?, path)
}

/// The same for readers alone: a power cut may leave a part of it, or nothing. Nobody waits for the disk.
///
/// # Errors
/// The same.
pub fn replace_unsynced(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    let (beside, _) = beside(path, content, mode)?;
    fs::rename(beside, path)
}

/// The first half of [`replace`]: writes what is to take a file's place, and answers where it is.
///
/// # Errors
/// The same.
pub fn write_beside(path: &Path, content: &[u8], mode: u32) -> io::Result<PathBuf> {
    let (beside, file) = beside(path, content, mode)?;
    file.sync_all()?;
    Ok(beside)
}

/// The second half: gives what was written beside a file the file's place.
///
/// # Errors
/// The same.
pub fn put(beside: &Path, path: &Path) -> io::Result<()> {
    fs::rename(beside, path)?;
    sync_name(path)
}

fn beside(path: &Path, content: &[u8], mode: u32) -> io::Result<(PathBuf, File)> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let beside = PathBuf::from(name);
    // One left by a crash would keep its permissions.
    match fs::remove_file(&beside) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => return Err(e),
        _ => {}
    }
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&beside)?;
    file.write_all(content)?;
    Ok((beside, file))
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
    fn a_file_is_replaced_with_its_permissions_whatever_a_crash_left() {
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
