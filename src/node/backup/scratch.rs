//! Scratch directories for unencrypted data, such as a copy of the console's database. They are in
//! memory by default, so that the data never reaches a disk.
//!
//! Each directory is private to the current user. The process that uses it removes it afterwards.
//! If that process is killed, the next process to use the directory removes the leftover files.

use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The in-memory file system on Linux.
pub const MEMORY: &str = "/dev/shm";

/// Creates or reuses the private directory `pontoon-OWNER` in a directory that other users share.
///
/// # Errors
/// Fails if the directory cannot be created, or is not private to the current user.
pub fn home(shared: &Path, owner: &str) -> io::Result<PathBuf> {
    let dir = shared.join(format!("pontoon-{owner}"));
    let created = std::fs::DirBuilder::new().mode(0o700).create(&dir);
    if let Err(e) = created
        && e.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(e);
    }

    // Another user may have created a directory or a link of this name.
    let metadata = std::fs::symlink_metadata(&dir)?;
    let is_owned = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
    if is_owned && metadata.mode() & 0o077 == 0 {
        Ok(dir)
    } else {
        Err(io::Error::other(
            "the directory must be owned by the current user and inaccessible to others",
        ))
    }
}

/// Checks that `dir` has `len` bytes free, so that writing a file does not fill a disk that nodes
/// may share.
pub(super) fn check_room(dir: &Path, len: u64) -> io::Result<()> {
    let stats = rustix::fs::statvfs(dir)?;
    let free = stats.f_bavail.saturating_mul(stats.f_frsize);
    // Some file systems, such as ramfs, report no size at all.
    if len <= free || stats.f_blocks == 0 {
        return Ok(());
    }

    let message = format!(
        "not enough space in {}: {} MiB needed, {} MiB free; free some space or use another \
         directory",
        dir.display(),
        len.div_ceil(1 << 20),
        free >> 20
    );
    Err(io::Error::new(io::ErrorKind::StorageFull, message))
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_file_that_does_not_fit_is_refused_before_it_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let mut backup = Vec::new();
        crate::format::file_head("000001.sst", 1 << 60, &mut backup).unwrap();
        let to = dir.path().join("base");
        let error = crate::format::unpack(&mut &backup[..], &to).unwrap_err();
        assert!(error.to_string().contains("not enough space in"), "{error}");
        assert_eq!(std::fs::read_dir(&to).unwrap().count(), 0);
    }
}
