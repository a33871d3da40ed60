//! Disks that can lose power or fill up: each node's data is on its own ext4 file system, on a loop
//! device. This needs root.
//!
//! Invariants: a power cut discards all unsynced data in the page cache. The log's direct writes
//! survive it, so only the simulation and the log's own tests check that they are synced. The
//! mounts are in this process's mount namespace (see `main.rs`), so none outlives it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use crate::cluster::wait_for;

/// A Python script that simulates a power cut. It writes an unsynced marker file, and then shuts
/// the file system down with `EXT4_IOC_SHUTDOWN`. The ioctl's flag 1 flushes the ext4 journal, and
/// flag 2 does not. Flag 0 is not used, because it would sync all data.
const SHUTDOWN_SCRIPT: &str = "import fcntl, os, struct, sys\n\
    for path, flag in zip(sys.argv[1::2], sys.argv[2::2]):\n    \
        os.write(os.open(path + '/unsynced', os.O_CREAT | os.O_WRONLY), b'1' * 4096)\n    \
        fcntl.ioctl(os.open(path, os.O_RDONLY), 0x8004587d, struct.pack('I', int(flag)))\n";
/// The size of a sparse disk image. It is generous, because nodes refuse writes on a nearly full
/// disk.
const SIZE: u64 = 3 << 30;
/// The block size of the file system, in bytes.
const BLOCK: u64 = 4096;
/// The name of the file that [`Disks::fill`] creates to use up all free space.
const FILLER: &str = "filler";
/// The name of the marker file that [`SHUTDOWN_SCRIPT`] writes.
const UNSYNCED: &str = "unsynced";
/// How long a killed node may keep its file system busy.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// Whether this process may mount file systems, which requires root.
pub(crate) fn can_mount() -> bool {
    rustix::process::geteuid().is_root()
}

/// The disks of one cluster, each as an image and its mount point.
pub(crate) struct Disks {
    mounts: Vec<(PathBuf, PathBuf)>,
}

impl Disks {
    /// Creates an image in `images` for each node, and mounts it at the node's data directory in
    /// `dir`.
    pub(crate) fn create(dir: &Path, images: &Path, nodes: u64) -> anyhow::Result<Disks> {
        let mut disks = Disks { mounts: Vec::new() };
        for id in 1..=nodes {
            let image = images.join(format!("disk-{id}"));
            std::fs::File::create(&image)?.set_len(SIZE)?;
            // Reserve no blocks for root, because the nodes may run as root.
            run("mkfs.ext4", &["-q", "-F", "-m", "0"], &image)?;
            let mount = dir.join(format!("node-{id}/data"));
            std::fs::create_dir_all(&mount)?;
            mount_at(&image, &mount)?;
            disks.mounts.push((image, mount));
        }
        Ok(disks)
    }

    /// Makes everything that has been written to the disks so far survive a power cut.
    pub(crate) fn sync(&self) -> anyhow::Result<()> {
        let mut mounts = self.mounts.iter();
        mounts.try_for_each(|(_, mount)| run("sync", &["--file-system"], mount))
    }

    /// Cuts the power of these nodes' disks. Unsynced data is lost, and further I/O fails.
    pub(crate) fn cut(&self, nodes: &[u64], flag: u8) -> anyhow::Result<()> {
        ensure!(matches!(flag, 1 | 2), "flag {flag} is no power cut");
        let mut command = Command::new("python3");
        command.args(["-c", SHUTDOWN_SCRIPT]);
        for id in nodes {
            command.arg(&self.disk_of(*id)?.1).arg(flag.to_string());
        }

        let output = command.output().context("python3")?;
        ensure!(
            output.status.success(),
            "the disk was not shut down: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Remounts a node's disk after a power cut. The node must have exited. Returns whether the
    /// unsynced marker was lost, which proves that the cut worked.
    pub(crate) fn restore(&self, node: u64) -> anyhow::Result<bool> {
        let (image, mount) = self.disk_of(node)?;
        // A killed process's last threads may hold its files for a moment after it is gone.
        wait_for("a disk that nobody uses", UNMOUNT_TIMEOUT, || {
            run("umount", &[], mount).ok()
        })?;
        mount_at(image, mount)?;

        // The ext4 journal may have preserved the marker file's directory entry, so check whether
        // the file's contents were lost.
        let unsynced = mount.join(UNSYNCED);
        let kept = std::fs::read(&unsynced).unwrap_or_default();
        let _ = std::fs::remove_file(unsynced);
        Ok(kept.iter().all(|b| *b == 0))
    }

    /// Fills a node's disk to the last block.
    pub(crate) fn fill(&self, node: u64) -> anyhow::Result<()> {
        let path = self.disk_of(node)?.1.join(FILLER);
        let file = std::fs::File::options()
            .create(true)
            .append(true)
            .open(path)?;
        let mut offset = file.metadata()?.len();
        let mut step = 256 << 20;
        // Allocate only the space that is free now, and not the space that the node may free
        // meanwhile by deleting its ballast file.
        let disk = rustix::fs::fstatvfs(&file)?;
        let end = offset + disk.f_bfree * disk.f_frsize;

        while step >= BLOCK && offset < end {
            step = step.min(end - offset);
            match rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), offset, step) {
                Ok(()) => offset += step,
                Err(rustix::io::Errno::NOSPC) => step /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Frees the space that [`Disks::fill`] took.
    pub(crate) fn empty(&self, node: u64) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.disk_of(node)?.1.join(FILLER))?)
    }

    fn disk_of(&self, node: u64) -> anyhow::Result<&(PathBuf, PathBuf)> {
        self.mounts
            .get(node as usize - 1)
            .context("a node with a disk")
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for (_, mount) in &self.mounts {
            let _ = run("umount", &["-l"], mount);
        }
    }
}

fn mount_at(image: &Path, mount: &Path) -> anyhow::Result<()> {
    let image = image.display().to_string();
    run("mount", &["-o", "loop", &image], mount)
}

fn run(program: &str, args: &[&str], path: &Path) -> anyhow::Result<()> {
    let output = Command::new(program)
        .args(args)
        .arg(path)
        .output()
        .with_context(|| program.to_string())?;
    if !output.status.success() {
        bail!(
            "{program} {}: {}",
            path.display(),
            String::from_utf8_lossy(&output.stderr).trim()
        );
    }
    Ok(())
}
