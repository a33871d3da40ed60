//! The memory statistics of INFO and MEMORY STATS. They cover the size of the data set, which
//! maxmemory limits, and the process's memory use as reported by the allocator and the kernel.

use pontoon_common::limits::MEMORY_BASE;
use pontoon_common::memory::{pressure, sockets};
use pontoon_engine::EngineState;
use pontoon_engine::command::tracking;
use pontoon_keyspace::evict;
use pontoon_keyspace::system::Table;

use super::{field, human};
use crate::Server;
use crate::clients::footprint::CONNECTION_BYTES;
use crate::dispatch::Exec;
use crate::scripts;

/// Bytes that an entry of a system table takes apart from its value.
const SYSTEM_ENTRY_OVERHEAD: usize = 160;

/// A snapshot of memory use, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Memory {
    /// The size that is compared with maxmemory: keys, values, the eviction policy's record of
    /// evicted keys, and the fixed `MEMORY_BASE`.
    pub data: u64,
    /// The peak of `used_memory`.
    pub peak: u64,
    /// All allocations of the process.
    pub allocated: u64,
    /// The allocator's pages that hold allocations.
    pub active: u64,
    /// The allocator's pages in physical memory.
    pub resident: u64,
    /// The process's resident set.
    pub rss: u64,
    /// The machine's total memory.
    pub total: u64,
}

impl Memory {
    /// Measures the current memory use.
    pub(crate) fn measure(server: &Server, core: &EngineState) -> Memory {
        use tikv_jemalloc_ctl::{epoch, stats};
        let _ = epoch::advance();
        let data = core.memory();
        Memory {
            data,
            peak: server.stats.peak(data),
            allocated: stats::allocated::read().unwrap_or(0) as u64,
            active: stats::active::read().unwrap_or(0) as u64,
            resident: stats::resident::read().unwrap_or(0) as u64,
            rss: rss().unwrap_or(0),
            total: total().unwrap_or(0),
        }
    }

    /// Memory allocated for anything but data, such as buffers and the caches of the log and store.
    pub(crate) fn overhead(&self) -> u64 {
        self.allocated.saturating_sub(self.data)
    }
}

/// Returns `a / b`, or 1 if `b` is zero.
pub(super) fn ratio(a: u64, b: u64) -> f64 {
    if b == 0 { 1.0 } else { a as f64 / b as f64 }
}

fn rss() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").ok()?;
    let pages: u64 = text.split_whitespace().nth(1)?.parse().ok()?;
    Some(pages * rustix::param::page_size() as u64)
}

fn total() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    let line = text.lines().find(|l| l.starts_with("MemTotal:"))?;
    let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kib * 1024)
}

/// Returns the bytes used by the slow log, ACL LOG and the command logs, and by the stored scripts,
/// function libraries and users.
fn logs_and_tables(exec: &Exec<'_>) -> usize {
    let stats = &exec.server.stats;
    let logs = exec.server.slowlog.lock().bytes
        + exec.server.acl_log.lock().bytes
        + stats.large_requests.bytes()
        + stats.large_replies.bytes();

    let tables = [Table::Scripts, Table::Libraries, Table::Users].map(|table| {
        let (entries, bytes) = exec.core.ks.system.table(table).size();
        bytes + entries * SYSTEM_ENTRY_OVERHEAD
    });
    logs + tables.iter().sum::<usize>()
}

/// Writes the `memory` section of INFO.
pub(super) fn section(exec: &Exec<'_>, text: &mut String) {
    let memory = Memory::measure(exec.server, exec.core);
    let settings = &exec.core.settings;

    let clients = exec.server.clients.list();
    let clients: usize = clients
        .iter()
        .map(|c| CONNECTION_BYTES + c.held_bytes())
        .sum();
    let tracked = tracking::table_bytes(&exec.core.tracking);
    // `memory.data` already includes the fixed allowance `MEMORY_BASE`, so add only the part of the
    // clients, tables and logs that exceeds it.
    let beside_data =
        ((clients + tracked + logs_and_tables(exec)) as u64).saturating_sub(MEMORY_BASE);
    let used = memory.data + beside_data;
    let peak = exec.server.stats.peak(used);

    field(text, "used_memory", used);
    field(text, "used_memory_human", human(used));
    field(text, "used_memory_rss", memory.rss);
    field(text, "used_memory_rss_human", human(memory.rss));
    field(text, "used_memory_peak", peak);
    field(text, "used_memory_peak_human", human(peak));
    let percent = 100.0 * ratio(used, peak);
    field(text, "used_memory_peak_perc", format!("{percent:.2}%"));
    field(text, "used_memory_overhead", memory.overhead());
    field(text, "used_memory_startup", MEMORY_BASE);
    field(text, "used_memory_dataset", memory.data - MEMORY_BASE);
    let percent = 100.0 * ratio(memory.data - MEMORY_BASE, used - MEMORY_BASE);
    field(text, "used_memory_dataset_perc", format!("{percent:.2}%"));

    field(text, "allocator_allocated", memory.allocated);
    field(text, "allocator_active", memory.active);
    field(text, "allocator_resident", memory.resident);
    field(text, "total_system_memory", memory.total);
    field(text, "total_system_memory_human", human(memory.total));

    let [cached, scripts, vm, libraries, functions] =
        scripts::commands::stats(exec.server, exec.core);
    // Redis has separate Lua VMs for scripts and functions. Pontoon has one, which is reported in
    // the fields for scripts.
    for (name, value) in [
        ("used_memory_lua", vm),
        ("used_memory_vm_eval", vm),
        ("used_memory_scripts_eval", scripts),
        ("number_of_cached_scripts", cached),
        ("number_of_functions", functions),
        ("number_of_libraries", libraries),
        ("used_memory_vm_functions", 0),
        ("used_memory_vm_total", vm),
        ("used_memory_functions", 0),
        ("used_memory_scripts", scripts),
    ] {
        field(text, name, value);
    }
    field(text, "used_memory_lua_human", human(vm));
    field(text, "used_memory_vm_total_human", human(vm));
    field(text, "used_memory_scripts_human", human(scripts));

    field(text, "maxmemory", settings.maxmemory);
    field(text, "maxmemory_human", human(settings.maxmemory));
    field(
        text,
        "maxmemory_effective",
        pressure::data_limit(settings.maxmemory),
    );
    let policy = evict::policy_name(&exec.core.ks, &settings.eviction);
    field(text, "maxmemory_policy", policy);

    for (name, a, b) in [
        ("allocator_frag", memory.active, memory.allocated),
        ("allocator_rss", memory.resident, memory.active),
        ("rss_overhead", memory.rss, memory.resident),
        ("mem_fragmentation", memory.rss, memory.allocated),
    ] {
        field(
            text,
            &format!("{name}_ratio"),
            format!("{:.2}", ratio(a, b)),
        );
        field(text, &format!("{name}_bytes"), a as i64 - b as i64);
    }

    field(text, "mem_not_counted_for_evict", beside_data);
    field(text, "mem_tracking_table", tracked);
    field(
        text,
        "mem_eviction_ghosts",
        evict::ghost_bytes(&exec.core.ks),
    );
    field(text, "mem_replication_backlog", 0);
    field(text, "mem_total_replication_buffers", 0);
    field(text, "mem_clients_slaves", 0);
    field(text, "mem_clients_normal", clients);
    field(text, "mem_socket_buffers", sockets::queued());
    field(text, "mem_cluster_links", 0);
    field(text, "mem_aof_buffer", 0);
    field(text, "mem_allocator", "jemalloc");
    field(
        text,
        "active_defrag_running",
        u8::from(pontoon_engine::defrag::is_running()),
    );
    field(text, "lazyfree_pending_objects", exec.core.freed.pending());
    field(text, "lazyfreed_objects", exec.core.freed.freed());
}
