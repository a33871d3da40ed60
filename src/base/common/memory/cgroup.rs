//! Reads the memory limits and usage of this process's cgroup and its ancestors, under cgroup v1
//! and v2.
//!
//! Only memory that the kernel cannot reclaim counts as usage. The kernel's own totals are not used
//! because they include the page cache, which the log's and the store's I/O fills up to the limit.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// A limit of this size or more means "no limit", which cgroup v1 reports as a number just below
/// 2^63.
const UNLIMITED: usize = usize::MAX / 4;
/// The fields of `memory.stat` that count memory which the kernel cannot reclaim without swap.
const V1_FIELDS: [&str; 2] = ["total_rss", "total_shmem"];
const V2_FIELDS: [&str; 7] = [
    "anon",
    "shmem",
    "sock",
    "kernel_stack",
    "pagetables",
    "percpu",
    "slab_unreclaimable",
];
/// The limits of cgroup v2. Above `memory.high` the kernel kills nothing, but it slows the cgroup's
/// processes down until they no longer answer.
const V2_LIMITS: [&str; 2] = ["memory.max", "memory.high"];

/// The unreclaimable memory of all processes in a cgroup, in bytes.
#[derive(Default)]
pub(super) struct Usage {
    pub total: usize,
    /// The part of `total` that is in socket buffers, or `None` under cgroup v1, which does not
    /// count them.
    pub sockets: Option<usize>,
}

/// A cgroup that has a memory limit.
pub(super) struct Cgroup {
    directory: PathBuf,
    is_v1: bool,
    pub limit: usize,
}

impl Cgroup {
    /// The cgroups that limit this process.
    pub(crate) fn of_this_process() -> Vec<Cgroup> {
        let memberships = read_to_string("/proc/self/cgroup").unwrap_or_default();
        let mounts = read_to_string("/proc/self/mountinfo").unwrap_or_default();
        Cgroup::find(&memberships, &mounts).unwrap_or_default()
    }

    fn find(memberships: &str, mounts: &str) -> Option<Vec<Cgroup>> {
        let v1_path = member_path(memberships, "memory");
        let is_v1 = v1_path.is_some();
        let path = Path::new(v1_path.or_else(|| member_path(memberships, ""))?);

        let (mount_point, relative) = mounts.lines().find_map(|line| {
            let (root, mount_point) = memory_mount(line, is_v1)?;
            Some((Path::new(mount_point), path.strip_prefix(root).ok()?))
        })?;

        let limited = relative.ancestors().filter_map(|ancestor| {
            let directory = mount_point.join(ancestor);
            let limit = if is_v1 {
                // This includes the limits of ancestors that a container cannot see.
                sum_of_fields(&read_stat(&directory)?, &["hierarchical_memory_limit"])?
            } else {
                let limits = V2_LIMITS.map(|name| read_number(&directory.join(name)));
                limits.into_iter().flatten().min()?
            };
            (1..UNLIMITED).contains(&limit).then_some(Cgroup {
                directory,
                is_v1,
                limit,
            })
        });
        Some(limited.collect())
    }

    pub(super) fn usage(&self) -> Option<Usage> {
        let stat = read_stat(&self.directory)?;
        if !self.is_v1 {
            return Some(Usage {
                total: sum_of_fields(&stat, &V2_FIELDS)?,
                sockets: sum_of_fields(&stat, &["sock"]),
            });
        }

        // Cgroup v1 reports page tables and sockets together with the reclaimable dentry cache,
        // which can have any size. Cap the figure at 1/32 of the limit, a plausible size for page
        // tables and sockets alone.
        let kernel = read_number(&self.directory.join("memory.kmem.usage_in_bytes"));
        let kernel = kernel.unwrap_or(0).min(self.limit / 32);
        Some(Usage {
            total: sum_of_fields(&stat, &V1_FIELDS)? + kernel,
            sockets: None,
        })
    }
}

/// Returns the process's cgroup path for a controller, from the text of `/proc/self/cgroup`. Cgroup
/// v2 has an empty controller name.
fn member_path<'a>(memberships: &'a str, controller: &str) -> Option<&'a str> {
    memberships.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let mut controllers = controllers.split(',');
        controllers.any(|name| name == controller).then_some(path)
    })
}

/// The root and the mount point in a line of `mountinfo`, if it mounts the memory controller.
fn memory_mount(line: &str, is_v1: bool) -> Option<(&str, &str)> {
    let (mount, file_system) = line.split_once(" - ")?;
    let mut words = file_system.split([' ', ',']);
    let matches = match words.next()? {
        "cgroup" => is_v1 && words.any(|option| option == "memory"),
        "cgroup2" => !is_v1,
        _ => false,
    };

    let mut fields = mount.split(' ').skip(3);
    fields.next().zip(fields.next()).filter(|_| matches)
}

fn read_number(path: &Path) -> Option<usize> {
    read_to_string(path).ok()?.trim().parse().ok()
}

fn read_stat(directory: &Path) -> Option<String> {
    read_to_string(directory.join("memory.stat")).ok()
}

fn sum_of_fields(stat: &str, names: &[&str]) -> Option<usize> {
    let fields = stat.lines().filter_map(|line| line.split_once(' '));
    let wanted = fields.filter(|(name, _)| names.contains(name));
    wanted.map(|(_, value)| value.parse::<usize>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes `files` into a temporary directory, which replaces `MOUNT` in `mounts`. Returns the
    /// limit and the usage of each cgroup found there.
    fn limits_and_usages(
        memberships: &str,
        mounts: &str,
        files: &[(&str, &str)],
    ) -> Vec<(usize, usize)> {
        let top = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = top.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }

        let mounts = mounts.replace("MOUNT", top.path().to_str().unwrap());
        let cgroups = Cgroup::find(memberships, &mounts).unwrap_or_default();
        let limit_and_usage = |cgroup: &Cgroup| (cgroup.limit, cgroup.usage().unwrap().total);
        cgroups.iter().map(limit_and_usage).collect()
    }

    #[test]
    fn version_2_counts_ancestors_and_no_page_cache() {
        let mounts = "30 23 0:26 / MOUNT rw shared:4 - cgroup2 cgroup2 rw,nsdelegate";
        let stat = "anon 500\nfile 400\nsock 20\nshmem 3\nanon_thp 200\nslab_reclaimable 70\n";
        let files = [
            ("a/b/c/memory.max", "1000\n"),
            ("a/b/c/memory.stat", stat),
            ("a/b/memory.max", "max\n"),
            ("a/memory.max", "2000\n"),
            ("a/memory.stat", "anon 1900\n"),
        ];
        assert_eq!(
            limits_and_usages("0::/a/b/c\n", mounts, &files),
            [(1000, 523), (2000, 1900)]
        );
        assert_eq!(limits_and_usages("0::/other\n", mounts, &files), []);

        let namespace = [("memory.max", "1000\n"), ("memory.stat", stat)];
        assert_eq!(
            limits_and_usages("0::/\n", mounts, &namespace),
            [(1000, 523)]
        );
    }

    #[test]
    fn version_2_takes_the_lower_of_max_and_high_at_each_level() {
        let mounts = "30 23 0:26 / MOUNT rw - cgroup2 cgroup2 rw";
        let files = [
            ("a/b/c/memory.max", "1000\n"),
            ("a/b/c/memory.high", "900\n"),
            ("a/b/c/memory.stat", "anon 1\n"),
            ("a/b/memory.max", "2000\n"),
            ("a/b/memory.high", "2500\n"),
            ("a/b/memory.stat", "anon 2\n"),
            ("a/memory.max", "max\n"),
            ("a/memory.high", "800\n"),
            ("a/memory.stat", "anon 3\n"),
        ];
        assert_eq!(
            limits_and_usages("0::/a/b/c\n", mounts, &files),
            [(900, 1), (2000, 2), (800, 3)]
        );
    }

    #[test]
    fn version_1_is_found_in_a_container_that_mounts_only_its_own_cgroup() {
        let memberships = "5:cpu,cpuacct:/\n4:memory:/docker/1f\n0::/\n";
        let mounts = "37 36 0:33 / /cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
                      38 36 0:34 / /unified rw - cgroup2 cgroup2 rw\n\
                      40 36 0:36 /docker/1f MOUNT ro - cgroup cgroup rw,memory";
        let stat = "rss 1\nhierarchical_memory_limit 3200\ntotal_cache 900\ntotal_rss 500\n";
        let files = [
            ("memory.stat", stat),
            ("memory.kmem.usage_in_bytes", "1800\n"),
        ];
        assert_eq!(
            limits_and_usages(memberships, mounts, &files),
            [(3200, 600)]
        );

        let unlimited = [(
            "memory.stat",
            "hierarchical_memory_limit 9223372036854771712\n",
        )];
        assert_eq!(limits_and_usages(memberships, mounts, &unlimited), []);
        assert_eq!(limits_and_usages("", "", &[]), []);
    }
}
