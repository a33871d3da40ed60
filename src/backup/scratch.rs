//! Scratch directories for unencrypted data, such as a copy of the console's database. They are in
//! memory by default, so that the data never reaches a disk.
//!
//! The directory is private to the current user and is removed when its owner drops it. If the
//! owner is killed, the next one removes what it left.

use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::Error;

/// Where Linux has files in memory.
pub const MEMORY: &str = "/dev/shm";
/// How the kernel calls such file systems (statfs(2)).
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;
/// A base is compressed again for the archive: it needs this many times its part's length, at least, and its load some more.
const UNPACKED_SIZE_FACTOR: u64 = 3;

/// The folder of whoever is called `owner`, in a folder that others may use too.
///
/// # Errors
/// When it cannot be made, or is another's.
pub fn home(shared: &Path, owner: &str) -> io::Result<PathBuf> {
    let dir = shared.join(format!("pontoon-{owner}"));
    let made = std::fs::DirBuilder::new().mode(0o700).create(&dir);
    if let Err(e) = made
        && e.kind() != io::ErrorKind::AlreadyExists
    {
        return Err(e);
    }
    // Everybody may make files there: one of this name may be another's.
    let found = std::fs::symlink_metadata(&dir)?;
    let ours = found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    if ours && found.mode() & 0o077 == 0 {
        Ok(dir)
    } else {
        Err(io::Error::other(
            "the directory must be owned by the current user and inaccessible to others",
        ))
    }
}

/// A folder below `dir` for a part of so many bytes; it goes when it is dropped.
///
/// # Errors
/// When it cannot be made, or is in memory that has too little room.
pub fn below(dir: &Path, len: u64) -> Result<TempDir, Error> {
    let io = |e: io::Error| Error::Io(dir.display().to_string(), e);
    std::fs::create_dir_all(dir).map_err(io)?;
    let of = rustix::fs::statfs(dir).map_err(|e| io(e.into()))?;
    let free = u64::try_from(of.f_bsize).unwrap_or(0) * of.f_bavail;
    let need = len.saturating_mul(UNPACKED_SIZE_FACTOR);
    if is_memory(of.f_type as i64) && free < need {
        return Err(Error::Reach(format!(
            "verification needs {} MiB in {}, which has {} MiB free; enlarge it, or pass \
             --scratch with a directory on an encrypted disk",
            need.div_ceil(1 << 20),
            dir.display(),
            free >> 20
        )));
    }
    tempfile::tempdir_in(dir).map_err(io)
}

/// Checks that a file of `len` bytes fits into `dir`, before it fills a disk that nodes may share.
pub(super) fn check_room(dir: &Path, len: u64) -> io::Result<()> {
    let of = rustix::fs::statvfs(dir)?;
    let free = of.f_bavail.saturating_mul(of.f_frsize);
    // Some file systems, such as ramfs, report no size at all.
    if len <= free || of.f_blocks == 0 {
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

fn is_memory(kind: i64) -> bool {
    matches!(kind, TMPFS | RAMFS)
}

#[cfg(test)]
mod tests {
    use super::*;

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

    #[test]
    fn it_is_in_memory_for_this_user_alone_and_gone_afterwards() {
        let owner = format!("test-{}", std::process::id());
        let memory = Path::new(MEMORY);
        let dir = home(memory, &owner).unwrap();
        let kind = rustix::fs::statfs(&dir).unwrap().f_type;
        assert!(is_memory(kind as i64), "{kind:x}");
        assert_eq!(std::fs::metadata(&dir).unwrap().mode() & 0o777, 0o700);
        let scratch = below(&dir, 1000).unwrap();
        let inside = scratch.path().to_path_buf();
        std::fs::write(inside.join("a"), "b").unwrap();
        drop(scratch);
        assert!(!inside.exists());
        let Err(full) = below(&dir, 1 << 60) else {
            panic!("an exbibyte had room");
        };
        assert!(full.to_string().contains("--scratch"), "{full}");
        std::fs::remove_dir(&dir).unwrap();
        std::os::unix::fs::symlink("/tmp", &dir).unwrap();
        assert!(home(memory, &owner).is_err(), "another's folder");
        std::fs::remove_file(&dir).unwrap();
    }
}
