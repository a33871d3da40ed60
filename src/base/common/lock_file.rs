//! Lock files, held by one process at a time. The kernel releases the lock when that process exits,
//! for whatever reason.
//!
//! Invariants: a lock that cannot be tested is never reported as free. A process that only tests a
//! lock is not mistaken for its holder.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::fs::proves_absence;

/// How long [`take`] waits for processes that test the lock. An overloaded host can suspend such a
/// process in the middle of its test.
const TEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Acquires the lock, or returns `None` if another process holds it. Closing the file releases it.
///
/// # Errors
/// Fails if the file cannot be created or opened, or if `flock` reports an unexpected error.
pub fn take(path: &Path) -> io::Result<Option<File>> {
    let file = open(path)?;
    let started = Instant::now();
    loop {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(Some(file)),
            Err(Errno::WOULDBLOCK) => {}
            Err(error) => return Err(error.into()),
        }

        if has_holder(&file)? || started.elapsed() >= TEST_TIMEOUT {
            return Ok(None);
        }
        std::thread::sleep(RETRY_INTERVAL);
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

/// Whether a process holds the lock.
///
/// # Errors
/// Fails if the answer is unknown, because an existing file cannot be opened or tested.
pub fn try_held(path: &Path) -> io::Result<bool> {
    match File::open(path) {
        Ok(file) => has_holder(&file),
        Err(error) if proves_absence(&error) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Like [`try_held`], for a caller that cannot fail: true unless the lock is known to be free.
pub fn held(path: &Path) -> bool {
    try_held(path).unwrap_or(true)
}

/// Tests for an exclusive lock by briefly acquiring a shared one.
fn has_holder(file: &File) -> io::Result<bool> {
    match flock(file, FlockOperation::NonBlockingLockShared) {
        Ok(()) => {
            // A forked child shares the descriptor until its exec, so closing it is not enough.
            flock(file, FlockOperation::Unlock)?;
            Ok(false)
        }
        Err(Errno::WOULDBLOCK) => Ok(true),
        Err(error) => Err(error.into()),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_or_unlocked_file_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        assert!(!held(&path));

        let lock = take(&path).unwrap().unwrap();
        assert!(try_held(&path).unwrap());
        assert!(take(&path).unwrap().is_none());
        lock.unlock().unwrap();
        assert!(!held(&path));

        // Unlike missing permissions, a loop of links also fails for root.
        let unreadable = dir.path().join("loop");
        std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
        assert!(try_held(&unreadable).is_err());
        assert!(held(&unreadable));
    }

    #[test]
    fn a_slow_test_of_the_lock_is_not_a_holder() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let tester = open(&path).unwrap();
        tester.lock_shared().unwrap();

        std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(Duration::from_millis(100));
                tester.unlock().unwrap();
            });
            assert!(take(&path).unwrap().is_some());
        });
    }
}
