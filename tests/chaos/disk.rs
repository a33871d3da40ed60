//! Disks that can lose power or fill up: each node's data is on its own ext4 file system, on a loop
//! device. This needs root.
//!
//! A direct write bypasses the page cache, and waits in the disk's write cache until it is synced.
//! To give a disk such a cache, its image is put on a second file system, which loses power too.
//! The loop device turns each flush of the disk into a sync of that image.
//!
//! Invariants: a power cut discards all unsynced data, but direct writes only with flag 2 and a
//! write cache. The mounts are in this process's mount namespace (see `main.rs`), so none outlives
//! it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use crate::cluster::wait_for;

/// A Python script that simulates a power cut. It writes an unsynced marker file, and then shuts
/// the file system down with `EXT4_IOC_SHUTDOWN`. The ioctl's flag 1 flushes the ext4 journal, and
/// flag 2 does not. Flag 0 is not used, because it would sync all data. A write cache is shut down
/// first, because even aborting the journal would flush it.
const SHUTDOWN_SCRIPT: &str = "import fcntl, os, struct, sys\n\
    for path, cache in zip(sys.argv[2::2], sys.argv[3::2]):\n    \
        os.write(os.open(path + '/unsynced', os.O_CREAT | os.O_WRONLY), b'1' * 4096)\n    \
        for mount in [os.open(name, os.O_RDONLY) for name in (cache, path) if name]:\n        \
            fcntl.ioctl(mount, 0x8004587d, struct.pack('I', int(sys.argv[1])))\n";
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

/// An ext4 image and its mount point.
struct Volume {
    image: PathBuf,
    mount: PathBuf,
}

impl Volume {
    fn create(image: PathBuf, size: u64, mount: PathBuf) -> anyhow::Result<Volume> {
        std::fs::File::create(&image)?.set_len(size)?;
        // Reserve no blocks for root, because the nodes may run as root.
        run("mkfs.ext4", &["-q", "-F", "-m", "0"], &image)?;
        std::fs::create_dir_all(&mount)?;

        let volume = Volume { image, mount };
        volume.mount()?;
        Ok(volume)
    }

    fn mount(&self) -> anyhow::Result<()> {
        let image = self.image.display().to_string();
        run("mount", &["-o", "loop", &image], &self.mount)
    }

    fn unmount(&self) -> anyhow::Result<()> {
        // A killed process's last threads may hold its files for a moment after it is gone.
        wait_for("a disk that nobody uses", UNMOUNT_TIMEOUT, || {
            run("umount", &[], &self.mount).ok()
        })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = run("umount", &["-l"], &self.mount);
    }
}

struct Disk {
    data: Volume,
    /// Holds the image of `data`. Its page cache is the disk's write cache.
    cache: Option<Volume>,
}

/// The disks of one cluster.
pub(crate) struct Disks(Vec<Disk>);

impl Disks {
    /// Creates an image in `images` for each node, and mounts it at the node's data directory in
    /// `dir`.
    pub(crate) fn create(
        dir: &Path,
        images: &Path,
        nodes: u64,
        has_write_caches: bool,
    ) -> anyhow::Result<Disks> {
        let mut disks = Vec::new();
        for id in 1..=nodes {
            let mut image = images.join(format!("disk-{id}"));
            let mut cache = None;
            if has_write_caches {
                let volume = Volume::create(image, 2 * SIZE, images.join(format!("cache-{id}")))?;
                image = volume.mount.join("disk");
                cache = Some(volume);
            }

            let data = Volume::create(image, SIZE, dir.join(format!("node-{id}/data")))?;
            disks.push(Disk { data, cache });
        }
        Ok(Disks(disks))
    }

    pub(crate) fn have_write_caches(&self) -> bool {
        self.0.iter().all(|disk| disk.cache.is_some())
    }

    /// Makes everything that has been written to the disks so far survive a power cut.
    pub(crate) fn sync(&self) -> anyhow::Result<()> {
        let mut disks = self.0.iter();
        disks.try_for_each(|disk| run("sync", &["--file-system"], &disk.data.mount))
    }

    /// Cuts the power of these nodes' disks. Unsynced data is lost, and further I/O fails.
    pub(crate) fn cut(&self, nodes: &[u64], flag: u8) -> anyhow::Result<()> {
        ensure!(matches!(flag, 1 | 2), "flag {flag} is no power cut");
        let mut command = Command::new("python3");
        command.args(["-c", SHUTDOWN_SCRIPT]).arg(flag.to_string());
        for id in nodes {
            let disk = self.disk_of(*id)?;
            // With flag 1, the journal must reach the disk.
            let cache = disk.cache.as_ref().filter(|_| flag == 2);
            command.arg(&disk.data.mount);
            command.arg(cache.map_or(Path::new(""), |cache| cache.mount.as_path()));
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
        let Disk { data, cache } = self.disk_of(node)?;
        data.unmount()?;
        if let Some(cache) = cache {
            cache.unmount()?;
            cache.mount()?;
        }
        data.mount()?;

        // The ext4 journal may have preserved the marker file's directory entry, so check whether
        // the file's contents were lost.
        let unsynced = data.mount.join(UNSYNCED);
        let kept = std::fs::read(&unsynced).unwrap_or_default();
        let _ = std::fs::remove_file(unsynced);
        Ok(kept.iter().all(|b| *b == 0))
    }

    /// Fills a node's disk to the last block.
    pub(crate) fn fill(&self, node: u64) -> anyhow::Result<()> {
        let path = self.disk_of(node)?.data.mount.join(FILLER);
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
        let path = self.disk_of(node)?.data.mount.join(FILLER);
        Ok(std::fs::remove_file(path)?)
    }

    fn disk_of(&self, node: u64) -> anyhow::Result<&Disk> {
        self.0.get(node as usize - 1).context("a node with a disk")
    }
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
