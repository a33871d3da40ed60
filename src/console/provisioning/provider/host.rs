//! The capacity of the console's machine, and whether a plan fits it.
//!
//! Invariant: a plan is checked without regard to the machine's other services, because its memory
//! and disk are limits and not reservations. A capacity that cannot be read counts as unlimited.

use std::path::Path;

use pontoon_common::memory::cgroup_limit;
use pontoon_common::rlimit::ensure_open_files;
use pontoon_config::open_files::OWN_FILES;

use crate::catalog::{Plan, mib_text};

/// The largest node memory among the built-in plans that have no size suffix in their IDs
/// (`startup`, as opposed to `startup-4`).
const ORIGINAL_MEMORY_MIB: u64 = 1024;

/// The machine's capacity, in MiB.
#[derive(Debug, Clone, Copy)]
pub(super) struct Host {
    /// The physical memory, or the limit of this process's control group if that is lower.
    memory_mib: u64,
    disk_mib: u64,
    free_disk_mib: u64,
}

impl Host {
    /// Reads this machine's memory size, and the total and free space of the file system of `dir`.
    pub(super) fn measure(dir: &Path) -> Host {
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        let memory = physical_memory(&meminfo)
            .into_iter()
            .chain(cgroup_limit())
            .min();
        // Some network and FUSE file systems report no size.
        let disk = rustix::fs::statvfs(dir).ok().filter(|d| d.f_blocks > 0);
        let disk = disk.map(|d| [d.f_blocks, d.f_bavail].map(|n| n.saturating_mul(d.f_frsize)));
        let [total, free] = disk.unwrap_or([u64::MAX; 2]);
        Host {
            memory_mib: memory.unwrap_or(u64::MAX) >> 20,
            disk_mib: total >> 20,
            free_disk_mib: free >> 20,
        }
    }

    /// Fails, with a reason for the user, if the machine lacks the memory or disk space for the
    /// data nodes of `plan`.
    pub(super) fn check(self, plan: &Plan) -> Result<(), String> {
        let memory_mib = u64::from(plan.memory_mib);
        // Earlier releases accepted a plan without a size suffix on any machine, and it worked
        // while it held little data. Such a plan is refused only if not even one node fits.
        let has_size = plan.id != plan.tier().name();
        if !has_size && memory_mib <= ORIGINAL_MEMORY_MIB {
            return Ok(());
        }

        let nodes = if has_size { plan.tier().shape().0 } else { 1 };
        let require = |what: &str, each_mib: u64, available_mib: u64| {
            let needed_mib = each_mib.saturating_mul(nodes as u64);
            if needed_mib <= available_mib {
                return Ok(());
            }
            let detail = match nodes {
                1 => String::new(),
                _ => format!(" ({nodes} nodes of {})", mib_text(each_mib)),
            };
            Err(format!(
                "it needs {} of {what}{detail}, but this machine has {:.1} GiB; choose a smaller \
                 size",
                mib_text(needed_mib),
                available_mib as f64 / 1024.0
            ))
        };

        require("memory", memory_mib, self.memory_mib)?;
        if has_size {
            require("disk space", plan.disk_mib, self.disk_mib)?;
            // Each node keeps a copy of its data on disk.
            require("free disk space", memory_mib, self.free_disk_mib)?;
        }
        Ok(())
    }
}

/// Fails if the open file limit cannot be raised enough for the maximum number of clients of
/// `plan`. Testing this process is enough: nodes inherit its limit, in containers too, and raise it
/// in the same way.
pub(super) fn check_open_files(plan: &Plan) -> Result<(), String> {
    let clients = plan.max_connections();
    let files = clients + OWN_FILES;
    let raised = ensure_open_files(files, &format!("{clients} connections"));
    raised.map_err(|why| format!("the console's open file limit is too low: {why}"))
}

/// Parses `MemTotal` from the text of `/proc/meminfo`, and returns it in bytes.
fn physical_memory(meminfo: &str) -> Option<u64> {
    let total = meminfo.lines().find_map(|l| l.strip_prefix("MemTotal:"))?;
    let kib: u64 = total.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::Catalog;

    fn plan(id: &str) -> Plan {
        let catalog = Catalog::open(Path::new("no such file"), None).unwrap();
        catalog.plan(id).unwrap().clone()
    }

    fn host(memory_gib: u64, disk_gib: u64, free_gib: u64) -> Host {
        Host {
            memory_mib: memory_gib << 10,
            disk_mib: disk_gib << 10,
            free_disk_mib: free_gib << 10,
        }
    }

    #[test]
    fn a_size_needs_room_for_all_its_data_nodes() {
        assert_eq!(host(8, 48, 8).check(&plan("business-4")), Ok(()));
        for (host, expected) in [
            (host(8, 99, 99), "12 GiB of memory (3 nodes of 4 GiB)"),
            (host(12, 71, 71), "72 GiB of disk space"),
            (host(12, 72, 11), "12 GiB of free disk space"),
        ] {
            let why = host.check(&plan("premium-4")).unwrap_err();
            assert!(why.contains(expected), "{why}");
        }
    }

    #[test]
    fn a_plan_without_a_size_is_refused_only_if_one_node_cannot_fit() {
        assert_eq!(host(0, 0, 0).check(&plan("premium")), Ok(()));
        let own = Plan {
            memory_mib: 4096,
            ..plan("premium")
        };
        assert_eq!(host(4, 1, 1).check(&own), Ok(()));
        assert!(host(3, 99, 99).check(&own).is_err());
    }

    #[test]
    fn the_physical_memory_is_read_in_bytes() {
        assert_eq!(physical_memory("MemTotal:   16 kB\n"), Some(16_384));
    }
}
