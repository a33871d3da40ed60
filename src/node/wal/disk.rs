//! The interface between the log and the disk, where simulations and tests inject faults.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The disk operations that can fail, or whose effect a power failure can undo. The log either
/// survives such a fault or stops.
pub trait Disk: Send + Sync + 'static {
    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> io::Result<()>;
    /// Makes what was written to `file` durable (fdatasync).
    fn sync(&self, file: &File, path: &Path) -> io::Result<()>;
    /// Reserves `len` bytes of disk space for `file` (fallocate).
    fn allocate(&self, file: &File, path: &Path, len: u64) -> io::Result<()>;
    /// Returns the number of bytes available to non-root users on the file system that holds `dir`.
    fn free(&self, dir: &Path) -> io::Result<u64>;
}

/// A function that estimates [`Disk::free`] in constant time. It may reuse the measurement from the
/// last call of [`Disk::free`].
pub type FreeEstimate = Arc<dyn Fn(&Path) -> io::Result<u64> + Send + Sync>;

/// Returns a free-space estimator that simply calls [`Disk::free`], for a disk that is cheap to
/// measure.
pub fn exact_estimate(disk: Arc<dyn Disk>) -> FreeEstimate {
    Arc::new(move |dir| disk.free(dir))
}

/// Returns a free-space estimator for a quota. It avoids the directory walk that an exact
/// measurement needs.
pub fn quota_estimate(quota: Arc<Quota>) -> FreeEstimate {
    Arc::new(move |dir| quota.free_estimate(dir))
}

/// Time added to each sync, at most 65 ms. `pontoon bench cloud` imitates a network disk with it.
static SYNC_DELAY: LazyLock<Option<Duration>> = LazyLock::new(|| {
    let text = std::env::var("PONTOON_BENCH_SYNC_DELAY_US").ok()?;
    let delay_us = text.parse::<u16>().ok().filter(|us| *us > 0)?;
    tracing::warn!(delay_us, "PONTOON_BENCH_SYNC_DELAY_US delays log syncs");
    Some(Duration::from_micros(delay_us.into()))
});

/// The real disk, accessed through system calls.
pub struct Os;

impl Disk for Os {
    fn write_at(&self, file: &File, _: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
        file.write_all_at(bytes, offset)
    }

    fn sync(&self, file: &File, _: &Path) -> io::Result<()> {
        if let Some(delay) = *SYNC_DELAY {
            std::thread::sleep(delay);
        }
        Ok(rustix::fs::fdatasync(file)?)
    }

    fn allocate(&self, file: &File, _: &Path, len: u64) -> io::Result<()> {
        use rustix::io::Errno;
        match rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, len) {
            // On a file system without fallocate, the writes allocate the space instead.
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(()),
            other => Ok(other?),
        }
    }

    fn free(&self, dir: &Path) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(dir)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

/// The size of the file system that holds `dir`, in bytes.
pub fn capacity(dir: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(dir)?;
    Ok(stat.f_blocks.saturating_mul(stat.f_frsize))
}

/// A disk whose free space is also limited by a quota on one directory.
pub struct Quota {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    limit: u64,
    /// The number of bytes in use at the last walk of `dir`, plus the bytes written to the log
    /// since.
    used: AtomicU64,
}

impl Quota {
    /// Allows the files below `dir` to use at most `limit` bytes of `disk`.
    pub fn new(disk: Arc<dyn Disk>, dir: PathBuf, limit: u64) -> Quota {
        Quota {
            disk,
            dir,
            limit,
            used: AtomicU64::new(0),
        }
    }

    fn free_estimate(&self, dir: &Path) -> io::Result<u64> {
        let left = self.limit.saturating_sub(self.used.load(Ordering::Relaxed));
        Ok(self.disk.free(dir)?.min(left))
    }
}

impl Disk for Quota {
    fn write_at(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
        // A write to a preallocated segment uses no new space. Count it anyway, because the store
        // will soon write about the same number of bytes.
        if path.extension().is_some_and(|extension| extension == "log") {
            self.used.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        }
        self.disk.write_at(file, path, bytes, offset)
    }

    fn sync(&self, file: &File, path: &Path) -> io::Result<()> {
        self.disk.sync(file, path)
    }

    fn allocate(&self, file: &File, path: &Path, len: u64) -> io::Result<()> {
        self.disk.allocate(file, path, len)
    }

    fn free(&self, dir: &Path) -> io::Result<u64> {
        self.used.store(disk_usage(&self.dir)?, Ordering::Relaxed);
        self.free_estimate(dir)
    }
}

/// The disk space used by the files below `dir`, in bytes. A file with several hard links, as in a
/// snapshot, counts once, even if links are added or removed during the walk.
fn disk_usage(dir: &Path) -> io::Result<u64> {
    let mut pending_dirs = vec![dir.to_path_buf()];
    let mut seen_inodes = HashSet::new();
    let mut total = 0;
    // Files may be deleted during the walk.
    let is_missing = |e: &io::Error| e.kind() == io::ErrorKind::NotFound;

    while let Some(current) = pending_dirs.pop() {
        let entries = match std::fs::read_dir(&current) {
            Err(e) if is_missing(&e) => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let metadata = match entry.metadata() {
                Err(e) if is_missing(&e) => continue,
                metadata => metadata?,
            };
            if metadata.is_dir() {
                pending_dirs.push(entry.path());
            } else if seen_inodes.insert(metadata.ino()) {
                total += metadata.blocks() * 512;
            }
        }
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_estimate_counts_logged_bytes_and_walks_no_directory() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let quota = Quota::new(Arc::new(Os), dir.to_path_buf(), 1 << 20);
        let before = quota.free(dir).unwrap();

        let path = dir.join("1.log");
        let file = File::create(&path).unwrap();
        quota.write_at(&file, &path, &[1; 4096], 0).unwrap();
        std::fs::write(dir.join("other"), vec![1; 256 << 10]).unwrap();

        assert_eq!(quota.free_estimate(dir).unwrap(), before - 4096);
        assert!(quota.free(dir).unwrap() < before - (256 << 10));
    }

    #[test]
    fn free_space_is_the_quota_minus_its_files() {
        let dir = tempfile::tempdir().unwrap();
        let quota = |limit| Quota::new(Arc::new(Os), dir.path().to_path_buf(), limit);
        assert_eq!(quota(1 << 20).free(dir.path()).unwrap(), 1 << 20);

        let log_dir = dir.path().join("log");
        std::fs::create_dir(&log_dir).unwrap();
        std::fs::write(log_dir.join("a"), vec![1; 256 << 10]).unwrap();
        std::fs::hard_link(log_dir.join("a"), dir.path().join("b")).unwrap();
        let free = quota(1 << 20).free(&log_dir).unwrap();
        assert!((700 << 10..=768 << 10).contains(&free), "{free}");
        assert_eq!(quota(100).free(&log_dir).unwrap(), 0);

        // A quota never reports more free space than the disk has.
        let disk_free = Os.free(&log_dir).unwrap();
        assert!(quota(u64::MAX).free(&log_dir).unwrap() <= disk_free + (1 << 30));
    }
}
