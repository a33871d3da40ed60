//! Combines the INFO of all shards.
//!
//! Amounts are added up, ratios are computed from those sums, and latencies are the worst shard's.
//! The service's identity is that of shard 0, so that it is the same on every connection.
//!
//! Invariant: a reply that lacks the figures of some shards ends with a section that names them.

use std::collections::{BTreeSet, HashMap};

use super::Request;
use super::merge::text;
use super::part::Part;
use crate::commands::info::human;

const INCOMPLETE: &str = "Incomplete";

/// The amounts in the sections that otherwise describe the connected node.
const AMOUNTS: &[&str] = &[
    "cluster_crossing_requests",
    "cluster_lock_timeouts",
    "cluster_lock_wait_usec",
    "cluster_lock_waits",
    "cluster_locked_keys",
    "cluster_messages_dropped",
    "data_bytes",
    "data_keys",
    "import_unapplied_changes",
    "log_bytes",
    "log_syncs",
    "store_backlog_bytes",
    "store_disk_bytes",
];

/// The fields that are not added up: flags, peaks, times, and what every shard has a copy of.
const MAXIMA: &[&str] = &[
    "active_defrag_running",
    "aof_enabled",
    "async_lag_limit_ms",
    "async_lag_ms",
    "async_lag_peak_ms",
    "async_loss_after_ms",
    "async_loss_term",
    "client_recent_max_input_buffer",
    "client_recent_max_output_buffer",
    "disk_read_p50_us",
    "disk_read_p99_us",
    "expired_stale_perc",
    "loading",
    "max_usec",
    "maxclients",
    "number_of_cached_scripts",
    "number_of_functions",
    "number_of_libraries",
    "pubsub_channels",
    "pubsub_patterns",
    "pubsubshard_channels",
    "rdb_last_save_time",
    "search_build_paused",
    "search_indexes_building",
    "search_number_of_indexes",
    "tiered",
    "tracking_total_prefixes",
    "used_capacity_perc",
];

/// Each ratio, with the fields that it divides.
const RATIOS: &[[&str; 3]] = &[
    [
        "allocator_frag_ratio",
        "allocator_active",
        "allocator_allocated",
    ],
    [
        "allocator_rss_ratio",
        "allocator_resident",
        "allocator_active",
    ],
    ["disk_reads_perc", "disk_reads", "value_lookups"],
    [
        "mem_fragmentation_ratio",
        "used_memory_rss",
        "allocator_allocated",
    ],
    [
        "rss_overhead_ratio",
        "used_memory_rss",
        "allocator_resident",
    ],
    ["usec_per_call", "usec", "calls"],
    ["used_memory_peak_perc", "used_memory", "used_memory_peak"],
];

/// Appends the section that names the `shards` whose figures are missing, if there are any.
pub(crate) fn note_missing(text: &mut String, shards: &[u16]) {
    if !shards.is_empty() && !text.is_empty() {
        let numbers: Vec<String> = shards.iter().map(u16::to_string).collect();
        let numbers = numbers.join(" ");
        *text += &format!("\r\n# {INCOMPLETE}\r\ncluster_missing_shards:{numbers}\r\n");
    }
}

pub(super) fn merge(request: &Request, parts: &[Part]) -> String {
    let answered = parts.iter().filter(|part| part.reply.as_error().is_none());
    let texts: Vec<(&Part, String)> = answered.map(|part| (part, text(&part.reply))).collect();
    let own = texts.iter().find(|(part, _)| part.shard == request.origin);
    let own = own.map_or("", |(_, text)| text.as_str());

    let mut merged = Vec::new();
    for (title, own) in sections(own).filter(|(title, _)| *title != INCOMPLETE) {
        let all = texts.iter().flat_map(|(_, text)| sections(text));
        let bodies: Vec<&str> = all.filter(|s| s.0 == title).map(|s| s.1).collect();
        let mut lines = match title {
            "Replication" if !request.sees_replica => replication(&bodies),
            "Replication" | "Modules" => fields(own).map(owned).collect(),
            _ => section(title, own, &bodies),
        };

        if let Some(line) = lines.iter_mut().find(|line| line.0 == "blocked_clients") {
            line.1 = blocked_clients(&texts).to_string();
        }
        let mut written = format!("# {title}\r\n");
        for (name, value) in lines {
            written += &format!("{name}:{value}\r\n");
        }
        merged.push(written);
    }

    let mut merged = merged.join("\r\n");
    let mut missing = request.others.clone();
    missing.retain(|shard| texts.iter().all(|(part, _)| part.shard != *shard));
    note_missing(&mut merged, &missing);
    merged
}

/// The title and the lines of each section.
fn sections(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let sections = text.trim_start_matches("# ").split("\r\n# ");
    sections.filter_map(|section| section.split_once("\r\n"))
}

fn fields(text: &str) -> impl Iterator<Item = (&str, &str)> {
    text.lines().filter_map(|line| line.split_once(':'))
}

fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    fields(text).find_map(|(known, value)| (known == name).then_some(value))
}

fn owned<'a>((name, value): (&'a str, &str)) -> (&'a str, String) {
    (name, value.to_owned())
}

fn number(value: &str) -> Option<f64> {
    value.trim_end_matches('%').parse().ok()
}

fn count(text: &str, name: &str) -> usize {
    field(text, name).and_then(|n| n.parse().ok()).unwrap_or(0)
}

fn blocked_clients(texts: &[(&Part, String)]) -> usize {
    let mut clients = BTreeSet::<u64>::new();
    let mut unnamed = 0;
    for (part, text) in texts {
        match &part.notes.blocked {
            Some(blocked) => clients.extend(blocked),
            None => unnamed += count(text, "blocked_clients"),
        }
    }
    clients.len() + unnamed
}

/// Describes the first of the shards with the fewest standbys, because alerts watch that number.
fn replication<'a>(bodies: &[&'a str]) -> Vec<(&'a str, String)> {
    let all = bodies.iter().copied();
    let weakest = all.min_by_key(|body| count(body, "connected_slaves"));
    let lines = fields(weakest.unwrap_or_default()).map(|(name, value)| match name {
        "master_replid" => (name, field(bodies[0], name).unwrap_or(value).to_owned()),
        _ => (name, value.to_owned()),
    });
    lines.collect()
}

fn section<'a>(title: &str, own: &'a str, bodies: &[&'a str]) -> Vec<(&'a str, String)> {
    let table = Table::of(bodies.iter().copied().flat_map(fields));
    let value_of = |name: &str| {
        let values = table.values(name);
        let of_node = || field(own, name).unwrap_or(values[0]).to_owned();
        match title {
            // The counters of one shard have started again since then.
            "Server" if name.starts_with("uptime_") => table.reduce(name, f64::min),
            "Server" if name == "redis_mode" => of_node(),
            "Server" => values[0].to_owned(),
            "Cluster" | "Pontoon" if !AMOUNTS.contains(&name) => of_node(),
            _ if values[0].contains('=') => items(values, title == "Latencystats"),
            _ => table.combine(name),
        }
    };
    table
        .names
        .iter()
        .map(|name| (*name, value_of(name)))
        .collect()
}

/// Combines values such as `keys=2,expires=1`.
fn items(values: &[&str], are_latencies: bool) -> String {
    let all = values.iter().flat_map(|value| value.split(','));
    let table = Table::of(all.filter_map(|item| item.split_once('=')));
    let items = table.names.iter().map(|name| {
        if are_latencies {
            format!("{name}={}", table.reduce(name, f64::max))
        } else {
            format!("{name}={}", table.combine(name))
        }
    });
    items.collect::<Vec<_>>().join(",")
}

/// The values that the shards have for each name.
#[derive(Default)]
struct Table<'a> {
    /// In the order of their first appearance.
    names: Vec<&'a str>,
    values: HashMap<&'a str, Vec<&'a str>>,
}

impl<'a> Table<'a> {
    fn of(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Table<'a> {
        let mut table = Table::default();
        for (name, value) in pairs {
            let values = table.values.entry(name).or_default();
            if values.is_empty() {
                table.names.push(name);
            }
            values.push(value);
        }
        table
    }

    fn values(&self, name: &str) -> &[&'a str] {
        self.values.get(name).map(Vec::as_slice).unwrap_or_default()
    }

    fn numbers(&self, name: &str) -> Vec<f64> {
        self.values(name)
            .iter()
            .copied()
            .filter_map(number)
            .collect()
    }

    fn sum(&self, name: &str) -> f64 {
        self.numbers(name).iter().sum()
    }

    /// Formats `value` with the decimals and the unit that the shards use for `name`.
    fn format(&self, name: &str, value: f64) -> String {
        let model = self.values(name)[0];
        let digits = model.trim_end_matches('%');
        let decimals = digits.split_once('.').map_or(0, |(_, rest)| rest.len());
        format!("{value:.decimals$}{}", &model[digits.len()..])
    }

    /// Reduces the numbers of `name` to one. A text is that of the first shard.
    fn reduce(&self, name: &str, combine: fn(f64, f64) -> f64) -> String {
        match self.numbers(name).into_iter().reduce(combine) {
            Some(value) => self.format(name, value),
            None => self.values(name)[0].to_owned(),
        }
    }

    fn quotient(&self, name: &str, part: f64, whole: f64) -> String {
        let scale = if name.ends_with("_perc") { 100.0 } else { 1.0 };
        self.format(name, scale * part / whole.max(1.0))
    }

    fn combine(&self, name: &str) -> String {
        if let Some(bytes) = name.strip_suffix("_human") {
            return human(self.sum(bytes) as u64);
        }
        if let Some([_, part, whole]) = RATIOS.iter().find(|ratio| ratio[0] == name) {
            return self.quotient(name, self.sum(part), self.sum(whole));
        }

        match name {
            "avg_ttl" => {
                let pairs = self.numbers(name).into_iter().zip(self.numbers("expires"));
                let total = pairs.map(|(ttl, keys)| ttl * keys).sum();
                self.quotient(name, total, self.sum("expires"))
            }
            "used_memory_dataset_perc" => {
                let whole = self.sum("used_memory") - self.sum("used_memory_startup");
                self.quotient(name, self.sum("used_memory_dataset"), whole)
            }
            _ if name.starts_with("estimated_hit_ratio") => {
                self.quotient(name, self.sum(name), self.values(name).len() as f64)
            }
            _ if MAXIMA.contains(&name) || name.ends_with("_time_sec") => {
                self.reduce(name, f64::max)
            }
            _ => self.reduce(name, |a, b| a + b),
        }
    }
}
