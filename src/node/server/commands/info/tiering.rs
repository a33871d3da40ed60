//! The `tiering` section of INFO: both limits of a tiered service, and its reads from disk.

use pontoon_engine::tiering;

use super::{field, human};
use crate::dispatch::Exec;

pub(super) fn section(exec: &Exec<'_>, text: &mut String) {
    let status = tiering::status(exec.core);
    let maxmemory = exec.core.settings.maxmemory;
    field(text, "tiered", u8::from(status.is_active));
    field(text, "used_data", status.data_bytes);
    field(text, "used_data_human", human(status.data_bytes));
    field(text, "maxdata", status.maxdata);
    field(text, "maxdata_human", human(status.maxdata));
    field(
        text,
        "used_capacity_perc",
        percent(status.charged_bytes, maxmemory),
    );
    field(text, "keys_on_disk", status.sizes.cold_keys);
    field(text, "bytes_on_disk", status.sizes.cold_bytes);

    let counters = &status.counters;
    field(text, "value_lookups", counters.lookups);
    field(text, "disk_reads", counters.disk_reads);
    field(
        text,
        "disk_reads_perc",
        percent(counters.disk_reads, counters.lookups),
    );
    field(text, "disk_reads_blocking", counters.blocking_reads);
    field(text, "disk_reads_repeated", counters.failed_reads);
    field(text, "disk_read_usec", counters.disk_read_time.as_micros());
    field(
        text,
        "disk_read_p50_us",
        counters.read_times.value_at_quantile(0.5),
    );
    field(
        text,
        "disk_read_p99_us",
        counters.read_times.value_at_quantile(0.99),
    );
    field(text, "values_moved_to_disk", counters.cooled);
    field(text, "values_preloaded", counters.warmed);
}

fn percent(part: u64, whole: u64) -> String {
    let share = if whole == 0 {
        0.0
    } else {
        part as f64 / whole as f64
    };
    format!("{:.2}%", 100.0 * share)
}
