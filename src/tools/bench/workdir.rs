//! The benchmark's work directories, which are on a real disk and are removed afterwards.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use rand::RngExt;
use rustix::fs::{statfs, syncfs};

use pontoon_term::Output;

/// The `f_type` values of tmpfs and ramfs (statfs(2)).
const MEMORY_FILE_SYSTEMS: [u64; 2] = [0x0102_1994, 0x8584_58f6];

/// A directory with a unique name. Dropping it removes the directory and its contents.
#[derive(Debug)]
pub(crate) struct Scratch {
    pub path: PathBuf,
}

/// The options for the location of temporary data and the format of the report.
#[derive(Debug, clap::Args)]
pub(crate) struct IoArgs {
    /// Directory for temporary data; it must not be on tmpfs
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub output: Output,
}

impl IoArgs {
    /// Creates a scratch directory in `--dir`. See [`Scratch::on_disk`].
    pub(crate) fn scratch(&self) -> anyhow::Result<Scratch> {
        Scratch::on_disk(&self.dir)
    }
}

impl Scratch {
    /// Syncs the file system of `parent` and creates a scratch directory there.
    ///
    /// # Errors
    /// Fails if `parent` is on an in-memory file system, where syncs would be unrealistically fast,
    /// or if the directory cannot be created.
    pub(crate) fn on_disk(parent: &Path) -> anyhow::Result<Scratch> {
        std::fs::create_dir_all(parent).with_context(|| parent.display().to_string())?;
        let kind = statfs(parent)
            .with_context(|| parent.display().to_string())?
            .f_type as u64;
        if MEMORY_FILE_SYSTEMS.contains(&kind) {
            bail!(
                "{} is on an in-memory file system (tmpfs), where fdatasync costs nothing; pass \
                 a --dir on a disk",
                parent.display()
            );
        }

        // A recent build can leave a gigabyte of dirty pages, whose writeback would otherwise delay
        // the measured syncs.
        syncfs(std::fs::File::open(parent)?).with_context(|| parent.display().to_string())?;
        Scratch::within(&parent.canonicalize()?)
    }

    /// Creates a scratch directory in the system's temporary directory, which may be in memory.
    pub(crate) fn temporary() -> anyhow::Result<Scratch> {
        Scratch::within(&std::env::temp_dir())
    }

    /// Creates a scratch directory in `parent`, on any file system.
    pub(crate) fn within(parent: &Path) -> anyhow::Result<Scratch> {
        use std::os::unix::fs::DirBuilderExt;
        let name = format!("pontoon-bench-{:016x}", rand::rng().random::<u64>());
        let path = parent.join(name);
        std::fs::DirBuilder::new()
            .mode(0o700)
            .create(&path)
            .with_context(|| path.display().to_string())?;
        Ok(Scratch { path })
    }

    /// Creates a subdirectory and returns its path.
    pub(crate) fn create_dir(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.path.join(name);
        std::fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.path) {
            eprintln!("cannot remove {}: {error}", self.path.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tmpfs_is_refused_and_directories_are_removed() {
        let shm = Path::new("/dev/shm");
        if shm.exists() {
            let error = Scratch::on_disk(shm).unwrap_err().to_string();
            assert!(error.contains("tmpfs"), "{error}");
            let allowed = Scratch::within(shm).unwrap();
            assert!(allowed.path.is_dir() && allowed.path.starts_with(shm));
        }

        let scratch = Scratch::temporary().unwrap();
        let path = scratch.path.clone();
        std::fs::write(scratch.create_dir("a").unwrap().join("b"), "c").unwrap();
        drop(scratch);
        assert!(!path.exists());
    }
}
