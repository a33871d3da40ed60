//! Lock files, held by one process at a time. The kernel releases the lock when that process exits,
//! for whatever reason.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

/// Acquires the lock, or returns `None` if another process holds it. Closing the file releases it.
///
/// # Errors
/// Fails if the file cannot be created or opened, or if `flock` reports an unexpected error.
pub fn take(path: &Path) -> io::Result<Option<File>> {
    let file = open(path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(Some(file)),
        Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
        Err(e) => Err(e.into()),
    }
}

/// Blocks until the lock is acquired.
///
/// # Errors
/// Fails if the file cannot be created, opened or locked.
pub fn wait(path: &Path) -> io::Result<File> {
    let file = open(path)?;
    flock(&file, FlockOperation::LockExclusive)?;
    Ok(file)
}

/// Whether a process holds the lock. This check briefly acquires a shared lock, which can make a
/// concurrent [`take`] return `None`.
pub fn held(path: &Path) -> bool {
    let Ok(file) = File::open(path) else {
        return false;
    };
    flock(&file, FlockOperation::NonBlockingLockShared) == Err(rustix::io::Errno::WOULDBLOCK)
}

fn open(path: &Path) -> io::Result<File> {
    File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .read(true)
        .mode(0o600)
        .open(path)
}
