//! What the primary of a tiered service reports about its data, read from `INFO tiering`.
//!
//! Invariant: a node whose release predates tiering is reported as not tiered.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The name of the setting that makes a service tiered.
pub const SETTING: &str = "tiered";

/// How full a tiered service is, and how often its requests wait for the disk.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct TieringStatus {
    /// The size of all data, in memory and on disk, in bytes.
    pub data_bytes: u64,
    /// The limit on `data_bytes`; 0 if there is none.
    pub max_data_bytes: u64,
    /// The memory in use, in bytes.
    pub memory_bytes: u64,
    /// The limit on `memory_bytes`; 0 if there is none.
    pub max_memory_bytes: u64,
    /// How close the service is to the nearer of its limits. At 100 it evicts keys or refuses
    /// writes.
    pub capacity_percent: f64,
    /// Number of keys whose value is only on disk.
    pub keys_on_disk: u64,
    /// The share of the values that requests needed and that were read from disk, since the primary
    /// started.
    pub disk_read_percent: f64,
    /// The 99th percentile of the time that these reads took, in microseconds.
    pub disk_read_p99_us: u64,
}

impl TieringStatus {
    /// Reads INFO output. Returns `None` if the service is not tiered.
    pub fn from_info(info: &str) -> Option<TieringStatus> {
        let field = |name: &str| {
            let mut lines = info.lines();
            lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
        };
        let number = |name: &str| field(name)?.parse().ok();
        let percent = |name: &str| field(name)?.strip_suffix('%')?.parse().ok();

        field("tiered").filter(|value| *value == "1")?;
        Some(TieringStatus {
            data_bytes: number("used_data")?,
            max_data_bytes: number("maxdata")?,
            memory_bytes: number("used_memory")?,
            max_memory_bytes: number("maxmemory")?,
            capacity_percent: percent("used_capacity_perc")?,
            keys_on_disk: number("keys_on_disk")?,
            disk_read_percent: percent("disk_reads_perc")?,
            disk_read_p99_us: number("disk_read_p99_us")?,
        })
    }

    /// Formats the share of reads from disk and their latency for display.
    pub fn reads_text(&self) -> String {
        if self.disk_read_p99_us == 0 {
            return "none".into();
        }
        let p99_ms = self.disk_read_p99_us as f64 / 1000.0;
        format!(
            "{:.1}% of lookups, p99 {p99_ms:.1} ms",
            self.disk_read_percent
        )
    }
}

impl fmt::Display for TieringStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} MiB of {} MiB; {:.0}% full; reads from disk: {}",
            self.data_bytes >> 20,
            self.max_data_bytes >> 20,
            self.capacity_percent,
            self.reads_text()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INFO: &str = "used_memory:512\r\nmaxmemory:1024\r\ntiered:1\r\nused_data:2097152\r\n\
        maxdata:4194304\r\nused_capacity_perc:50.00%\r\nkeys_on_disk:7\r\ndisk_reads_perc:12.50%\r\n\
        disk_read_p99_us:1500\r\n";

    #[test]
    fn only_a_tiered_service_has_a_status() {
        let status = TieringStatus::from_info(INFO).unwrap();
        assert_eq!(
            status.to_string(),
            "2 MiB of 4 MiB; 50% full; reads from disk: 12.5% of lookups, p99 1.5 ms"
        );

        assert_eq!(
            TieringStatus::from_info(&INFO.replace("tiered:1", "tiered:0")),
            None
        );
        assert_eq!(TieringStatus::from_info("used_memory:512\r\n"), None);
    }
}
