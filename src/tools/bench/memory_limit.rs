//! Runs a server under a cgroup's memory limit, which also covers its page cache.
//!
//! Invariant: a process joins its cgroup before it executes the server, because memory that it has
//! already used would stay outside the limit.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

/// A cgroup with a memory limit and no swap. Dropping it removes the cgroup, so its processes must
/// have exited by then.
pub(crate) struct MemoryLimit {
    dir: PathBuf,
}

/// Returns the directory of this process's cgroup, in the hierarchy that controls memory.
pub(crate) fn own_cgroup() -> anyhow::Result<PathBuf> {
    let text = std::fs::read_to_string("/proc/self/cgroup").context("/proc/self/cgroup")?;
    let path_in = |controllers: &str| {
        let mut lines = text.lines().filter_map(|line| line.split_once(':'));
        lines.find_map(|(_, rest)| rest.strip_prefix(controllers)?.strip_prefix(":/"))
    };

    let root = Path::new("/sys/fs/cgroup");
    match path_in("memory") {
        Some(path) => Ok(root.join("memory").join(path)),
        None => Ok(root.join(path_in("").context("this process is in no cgroup")?)),
    }
}

fn quoted(path: &Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', r"'\''"))
}

impl MemoryLimit {
    pub(crate) fn create(parent: &Path, mib: u64) -> anyhow::Result<MemoryLimit> {
        let advice = || {
            format!(
                "cannot create a memory limit in {}; run as root, and pass --cgroup with a cgroup \
                 whose children can use the memory controller",
                parent.display()
            )
        };
        let dir = parent.join(format!("pontoon-bench-{:08x}", rand::random::<u32>()));
        std::fs::create_dir(&dir).with_context(advice)?;
        let limit = MemoryLimit { dir };

        let bytes = mib << 20;
        let [memory, swap] = if limit.dir.join("memory.limit_in_bytes").exists() {
            [
                ("memory.limit_in_bytes", bytes),
                ("memory.memsw.limit_in_bytes", bytes),
            ]
        } else {
            [("memory.max", bytes), ("memory.swap.max", 0)]
        };
        let write =
            |(file, value): (&str, u64)| std::fs::write(limit.dir.join(file), value.to_string());
        write(memory).with_context(advice)?;
        // A kernel without swap has no such file.
        let _ = write(swap);
        Ok(limit)
    }

    /// Writes a script at `path` that runs `program` under the limit.
    pub(crate) fn launcher(&self, path: &Path, program: &Path) -> anyhow::Result<PathBuf> {
        let procs = quoted(&self.dir.join("cgroup.procs"));
        write_script(
            path,
            &format!("echo $$ >{procs}\nexec {} \"$@\"", quoted(program)),
        )
    }

    /// Writes a script at `path` that runs this binary. As `pontoon dev`, it starts only its nodes
    /// under the limit.
    pub(crate) fn node_launcher(&self, path: &Path) -> anyhow::Result<PathBuf> {
        let procs = quoted(&self.dir.join("cgroup.procs"));
        let program = quoted(&super::node_binary()?);
        let cases = format!("dev) set -- \"$@\" --program=\"$0\" ;;\nnode) echo $$ >{procs} ;;");
        write_script(
            path,
            &format!("case $1 in\n{cases}\nesac\nexec {program} \"$@\""),
        )
    }
}

fn write_script(path: &Path, body: &str) -> anyhow::Result<PathBuf> {
    std::fs::write(path, format!("#!/bin/sh -e\n{body}\n"))?;
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path.into())
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir(&self.dir) {
            eprintln!("cannot remove the cgroup {}: {error}", self.dir.display());
        }
    }
}
