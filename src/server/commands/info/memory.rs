//! The memory figures of INFO and MEMORY STATS: the data set as maxmemory counts it, and the
//! process as the allocator and the kernel report it.

use pontoon_common::limits::MEMORY_BASE;
use pontoon_common::memory::pressure;
use pontoon_engine::command::tracking;
use pontoon_keyspace::evict;
use pontoon_keyspace::system::Table;

use super::{field, human};
use crate::clients::footprint::CONNECTION_BYTES;
use crate::commands::scripting;
use crate::dispatch::Exec;

/// Bytes that an entry of a system table takes apart from its value.
const SYSTEM_ENTRY_OVERHEAD: usize = 160;

/// Bytes, measured at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct Memory {
    /// Keys and values: what maxmemory is held against.
    pub data: u64,
    /// The most that `used_memory` was.
    pub peak: u64,
    /// Given out by the allocator, to everything in the process.
    pub allocated: u64,
    /// In pages that hold something, and in pages that the kernel has given.
    pub active: u64,
    pub resident: u64,
    /// The process's resident set.
    pub rss: u64,
    /// Of the machine.
    pub total: u64,
}

impl Memory {
    /// Measures.
    pub fn now(x: &Exec<'_>) -> Memory {
        use tikv_jemalloc_ctl::{epoch, stats};
        let _ = epoch::advance();
        let data = x.core.memory();
        Memory {
            data,
            peak: x.server.stats.peak(data),
            allocated: stats::allocated::read().unwrap_or(0) as u64,
            active: stats::active::read().unwrap_or(0) as u64,
            resident: stats::resident::read().unwrap_or(0) as u64,
            rss: rss().unwrap_or(0),
            total: total().unwrap_or(0),
        }
    }

    /// Allocated, but not for data: buffers, caches of the log and the store, code's own tables.
    pub fn overhead(&self) -> u64 {
        self.allocated.saturating_sub(self.data)
    }
}

/// a / b, and 1 where b is zero.
pub fn ratio(a: u64, b: u64) -> f64 {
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

/// Bytes of the logs, and of the scripts, libraries and users that are stored beside the data.
fn logs_and_tables(x: &Exec<'_>) -> usize {
    let stats = &x.server.stats;
    let logs = x.server.slowlog.lock().bytes
        + x.server.acl_log.lock().bytes
        + stats.large_requests.bytes()
        + stats.large_replies.bytes();

    let tables = [Table::Scripts, Table::Libraries, Table::Users].map(|table| {
        let (entries, bytes) = x.core.ks.system.size(table);
        bytes + entries * SYSTEM_ENTRY_OVERHEAD
    });
    logs + tables.iter().sum::<usize>()
}

/// INFO memory.
pub fn section(x: &Exec<'_>, text: &mut String) {
    let m = Memory::now(x);
    let settings = &x.core.settings;

    let clients = x.server.clients.list();
    let clients: usize = clients
        .iter()
        .map(|c| CONNECTION_BYTES + c.held_bytes())
        .sum();
    let tracked = tracking::table_bytes(&x.core.tracking);
    // The data's base already pays for the first clients.
    let beside_data = ((clients + tracked + logs_and_tables(x)) as u64).saturating_sub(MEMORY_BASE);
    let used = m.data + beside_data;
    let peak = x.server.stats.peak(used);

    field(text, "used_memory", used);
    field(text, "used_memory_human", human(used));
    field(text, "used_memory_rss", m.rss);
    field(text, "used_memory_rss_human", human(m.rss));
    field(text, "used_memory_peak", peak);
    field(text, "used_memory_peak_human", human(peak));
    let percent = 100.0 * ratio(used, peak);
    field(text, "used_memory_peak_perc", format!("{percent:.2}%"));
    field(text, "used_memory_overhead", m.overhead());
    field(text, "used_memory_startup", MEMORY_BASE);
    field(text, "used_memory_dataset", m.data - MEMORY_BASE);
    let percent = 100.0 * ratio(m.data - MEMORY_BASE, used - MEMORY_BASE);
    field(text, "used_memory_dataset_perc", format!("{percent:.2}%"));
    field(text, "allocator_allocated", m.allocated);
    field(text, "allocator_active", m.active);
    field(text, "allocator_resident", m.resident);
    field(text, "total_system_memory", m.total);
    field(text, "total_system_memory_human", human(m.total));
    let [cached, scripts, vm, libraries, functions] = scripting::stats(x);
    // One machine runs scripts and functions alike.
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
    let policy = evict::policy_name(&x.core.ks, &settings.eviction);
    field(text, "maxmemory_policy", policy);
    for (name, a, b) in [
        ("allocator_frag", m.active, m.allocated),
        ("allocator_rss", m.resident, m.active),
        ("rss_overhead", m.rss, m.resident),
        ("mem_fragmentation", m.rss, m.allocated),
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
    field(text, "mem_eviction_ghosts", evict::ghost_bytes(&x.core.ks));
    field(text, "mem_replication_backlog", 0);
    field(text, "mem_total_replication_buffers", 0);
    field(text, "mem_clients_slaves", 0);
    field(text, "mem_clients_normal", clients);
    field(text, "mem_cluster_links", 0);
    field(text, "mem_aof_buffer", 0);
    field(text, "mem_allocator", "jemalloc");
    field(
        text,
        "active_defrag_running",
        u8::from(pontoon_engine::defrag::is_running()),
    );
    field(text, "lazyfree_pending_objects", x.core.freed.pending());
    field(text, "lazyfreed_objects", x.core.freed.freed());
}
