//! Items that exist only because past releases exported them. Product code does not use them.

use std::io;
use std::path::Path;

use tempfile::TempDir;

use crate::inventory::Inventory;
use crate::manifest::{Kind, Manifest, Part};
use crate::retention::{self, Period};
use crate::scratch::check_room;
use crate::{Error, Repository};

/// The types that statfs(2) reports for in-memory file systems.
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;
/// The space that an unpacked full backup needs, as a multiple of its stored size.
const UNPACKED_SIZE_FACTOR: u64 = 3;

/// Creates a temporary directory in `dir` for unpacking a backup file of `len` bytes.
///
/// # Errors
/// Fails if the directory cannot be created, or if `dir` is on an in-memory file system that has
/// too little free space.
pub fn below(dir: &Path, len: u64) -> Result<TempDir, Error> {
    let io = |e: io::Error| Error::Io(dir.display().to_string(), e);
    std::fs::create_dir_all(dir).map_err(io)?;

    let stats = rustix::fs::statfs(dir).map_err(|e| io(e.into()))?;
    let free = u64::try_from(stats.f_bsize).unwrap_or(0) * stats.f_bavail;
    let need = len.saturating_mul(UNPACKED_SIZE_FACTOR);
    if is_memory(stats.f_type as i64) && free < need {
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

fn is_memory(kind: i64) -> bool {
    matches!(kind, TMPFS | RAMFS)
}

/// Returns the number of the oldest manifest that is needed to restore to `from_ms` or later.
///
/// This is the manifest of the newest full backup up to `from_ms`, unless a log file with a lower
/// number contains entries after that backup. `chain` must be valid.
pub fn first_kept(chain: &[Manifest], from_ms: u64) -> Option<u64> {
    let bases = chain.iter().filter(|m| m.part.kind == Kind::Base);
    let base = bases
        .filter(|m| m.part.last_time_ms <= from_ms)
        .max_by_key(|m| (m.part.last, m.number))?;
    let logs = chain.iter().filter(|m| m.part.kind == Kind::Log);
    let log = logs.filter(|m| m.part.last > base.part.last);
    log.map(|m| m.number).chain([base.number]).min()
}

impl Repository {
    /// Removes the files that are not needed to restore `from_ms` (Unix milliseconds) or later, and
    /// unfinished files that are a day old. Returns the number of files removed. The full backup
    /// that remains for `from_ms` is read first, and an older one stays if it is damaged.
    ///
    /// # Errors
    /// Fails if the store fails, or the archive was rolled back, in which case nothing is removed.
    pub async fn prune(&self, seen: u64, from_ms: u64) -> Result<usize, Error> {
        let inventory = Inventory::read(self, seen).await?;
        // Callers of this function do not have to verify their backups.
        let numbers = inventory.manifests.iter().map(|file| file.number);
        let mut trusted = Inventory {
            verified: numbers.collect(),
            ..inventory.clone()
        };

        let now_ms = crate::now_ms();
        let period = Period::since(from_ms, now_ms);
        let anchor = retention::find_anchor(self, &mut trusted, period).await?;
        retention::prune(self, &inventory, anchor).await
    }

    /// Decides whether a read of the archive that failed with `error` can be retried. If a needed
    /// file was pruned during the read, returns the current chain to start over with; otherwise
    /// returns the error. `attempts` is the number of attempts so far, starting at 1.
    pub async fn after_pruning(
        &self,
        error: Error,
        seen: u64,
        attempts: &mut u32,
    ) -> Result<Vec<Manifest>, Error> {
        if crate::restore::is_pruned(self, &error, seen, attempts).await? {
            return self.chain(seen).await;
        }
        Err(error)
    }

    /// Downloads a backup file to `file` without decrypting it, and checks it against its manifest.
    ///
    /// # Errors
    /// Fails if the file is missing or has been tampered with.
    pub async fn fetch(&self, part: &Part, chain: &[Manifest], file: &Path) -> Result<(), Error> {
        let out = tokio::fs::File::create(file).await;
        let out = out.map_err(|e| Error::Io(file.display().to_string(), e))?;
        check_room(file.parent().unwrap_or(file), part.len)
            .map_err(|e| Error::Io(part.name.clone(), e))?;
        let side = self.intact_side(part, chain).await?;
        self.download(part, side, chain, out).await
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::scratch::{MEMORY, home};

    #[test]
    fn a_scratch_directory_is_in_memory_private_and_temporary() {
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
        assert!(home(memory, &owner).is_err(), "a symbolic link");
        std::fs::remove_file(&dir).unwrap();
    }
}
