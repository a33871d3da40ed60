//! A node's Prometheus metrics, in the text format:
//! <https://prometheus.io/docs/instrumenting/exposition_formats/>
//!
//! A scrape always succeeds. It takes the engine's lock for a moment; while a script or a long
//! command holds that lock, the metrics of the data set repeat those of the previous scrape.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use axum::Router;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, MetricEncoder, NoLabelSet,
    prometheus_text,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use pontoon_common::telemetry;
use pontoon_engine::clock::ClusterClock;
use pontoon_engine::command::table;
use pontoon_engine::durability::{self, Durability};
use pontoon_engine::lock_times::{self, Holds};
use pontoon_engine::{EngineState, Guard, Role, indexes, region, tiering, transactions};
use pontoon_keyspace::evict::{self, Estimate};
use pontoon_keyspace::shard::visible_keys;
use pontoon_net::{http, tls};

use super::{RaftStats, Server, stats};
use crate::dropin::{BackupStatus, process_of};
use crate::limits::METRICS_CONNECTIONS_MAX;

/// The upper bounds of the histogram buckets in microseconds, from 50 µs to 5 s.
const BOUNDS_US: [u64; 15] = [
    50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 5_000_000,
];

/// Serves `/metrics` in a background task.
///
/// # Errors
/// Fails if `addr` cannot be bound.
pub async fn listen(addr: SocketAddr, server: Arc<Server>) -> std::io::Result<()> {
    let listener = TcpListener::bind(addr).await?;
    let scraper = Arc::new(Scraper::default());
    let scrape = move || async move { scraper.scrape(&server).await };
    let app = Router::new().route("/metrics", get(scrape));
    tokio::spawn(http::serve(listener, app, METRICS_CONNECTIONS_MAX));
    Ok(())
}

/// Answers scrapes, and remembers the last metrics of the data set.
#[derive(Default)]
pub struct Scraper(Mutex<Option<DataSet>>);

impl Scraper {
    pub async fn scrape(&self, server: &Arc<Server>) -> Response {
        let core = server.engine.lock_with_timeout().await;
        let text = text(server, core, &self.0);
        let headers = [(header::CONTENT_TYPE, prometheus_text::CONTENT_TYPE)];
        (headers, text).into_response()
    }
}

/// Encodes all metrics. `core` is `None` if the engine lock was unavailable; the data set's metrics
/// are then repeated from the `previous` scrape.
fn text(
    server: &Arc<Server>,
    core: Option<Guard<'_>>,
    previous: &Mutex<Option<DataSet>>,
) -> String {
    let busy = core.is_none();
    let role = match core.as_ref().map(|core| &core.role) {
        _ if process_of(server).is_some_and(|process| process.is_witness) => "witness",
        Some(Role::Loading) => "loading",
        Some(Role::Standby) => "standby",
        Some(Role::Opening { .. } | Role::Leading { .. }) => "primary",
        None if server.engine.leading() => "primary",
        None if server.engine.loading() => "loading",
        None => "standby",
    };

    // The lock is released here, before the certificate files are read: their disk may be slow.
    if let Some(core) = core.filter(|_| role != "witness") {
        *previous.lock() = Some(DataSet::of(&core));
    }

    let mut registry = Registry::default();
    if let Some(data_set) = previous.lock().clone() {
        registry.register_collector(Box::new(data_set));
    }
    let server = server.clone();
    registry.register_collector(Box::new(Node { server, role, busy }));

    let mut text = String::new();
    prometheus_text::encode(&mut text, &registry).expect("writing to a string cannot fail");
    // The library writes the lowest bucket bound as `5e-05`. Keep the released spelling: label
    // values are compared as text, so a different spelling would start a new time series.
    text.replace("le=\"5e-05\"", "le=\"0.00005\"")
}

/// A wrapper around the Prometheus encoder. Each of its methods encodes one metric family.
struct Families<'a>(DescriptorEncoder<'a>);

impl Families<'_> {
    fn start<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
        kind: MetricType,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        self.0.encode_descriptor(name, help, None, kind)
    }

    fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.start(name, help, MetricType::Gauge)?
            .encode_gauge(&value)
    }

    /// Encodes a gauge family with one sample for each value of `label`.
    fn gauges<'v, V: EncodeGaugeValue>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        samples: impl IntoIterator<Item = (&'v str, V)>,
    ) -> fmt::Result {
        let mut family = self.start(name, help, MetricType::Gauge)?;
        for (label_value, value) in samples {
            family
                .encode_family(&[(label, label_value)])?
                .encode_gauge(&value)?;
        }
        Ok(())
    }

    /// Encodes a counter. `name` is the exported name, including the `_total` that the library
    /// appends.
    fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) -> fmt::Result {
        self.start(name.trim_end_matches("_total"), help, MetricType::Counter)?
            .encode_counter::<NoLabelSet, _, u64>(&value, None)
    }

    fn histogram(&mut self, name: &str, help: &str, buckets: Option<&Buckets>) -> fmt::Result {
        let family = self.start(name, help, MetricType::Histogram)?;
        buckets.map_or(Ok(()), |buckets| buckets.encode(family))
    }
}

/// An HDR histogram reduced to the buckets of [`BOUNDS_US`].
#[derive(Debug, Clone)]
struct Buckets {
    sum_seconds: f64,
    /// The number of values in each bucket, not cumulative. The last bucket counts the values above
    /// all bounds.
    counts: [u64; BOUNDS_US.len() + 1],
}

impl Buckets {
    fn of(histogram: &Histogram<u64>, units_per_us: u64) -> Buckets {
        let mut sum = 0.0;
        let mut counts = [0; BOUNDS_US.len() + 1];
        for recorded in histogram.iter_recorded() {
            let value = recorded.value_iterated_to();
            let count = recorded.count_since_last_iteration();
            counts[BOUNDS_US.partition_point(|bound| bound * units_per_us < value)] += count;
            sum += value as f64 * count as f64;
        }
        let sum_seconds = sum / (units_per_us as f64 * 1e6);
        Buckets {
            sum_seconds,
            counts,
        }
    }

    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = BOUNDS_US
            .iter()
            .map(|us| *us as f64 / 1e6)
            .chain([f64::INFINITY]);
        let buckets: Vec<_> = bounds.zip(self.counts).collect();
        let count = self.counts.iter().sum();
        encoder.encode_histogram::<NoLabelSet>(self.sum_seconds, count, &buckets, None)
    }
}

/// A snapshot of the metrics that need the engine lock.
#[derive(Debug, Clone)]
struct DataSet {
    keys: u64,
    bytes: u64,
    maxmemory: u64,
    expired: u64,
    expired_fields: u64,
    evicted: u64,
    hits: u64,
    misses: u64,
    estimate: Estimate,
    staleness_ms: u64,
    commits: Buckets,
    durability: durability::Status,
    indexes: indexes::Status,
    tiering: tiering::Status,
    transactions: transactions::Statistics,
    lock_holds: Vec<(&'static str, Holds)>,
    /// Only the primary of a paired service has this.
    region: Option<region::Status>,
}

impl DataSet {
    fn of(core: &EngineState) -> DataSet {
        let indexes = indexes::status(core);
        DataSet {
            keys: visible_keys(&core.ks),
            bytes: core.ks.bytes() + indexes.bytes,
            maxmemory: core.settings.maxmemory,
            expired: core.stats.expired,
            expired_fields: core.expired_fields(),
            evicted: core.stats.evicted,
            hits: core.stats.hits,
            misses: core.stats.misses,
            estimate: evict::estimate(&core.ks),
            staleness_ms: core.staleness_ms(),
            commits: Buckets::of(core.commits(), 1),
            durability: durability::status(core),
            indexes,
            tiering: tiering::status(core),
            transactions: transactions::statistics(core),
            lock_holds: lock_times::by_cause(core),
            region: Some(region::status(core)).filter(|status| {
                status.role != region::Role::Unpaired && matches!(core.role, Role::Leading { .. })
            }),
        }
    }
}

fn encode_region(out: &mut Families<'_>, status: &region::Status) -> fmt::Result {
    let roles = ["source", "standby"].map(|role| (role, u64::from(role == status.role.name())));
    out.gauges(
        "pontoon_region_role",
        "The service's role in its pair of regions; 1 for the current role.",
        "role",
        roles,
    )?;
    out.gauge(
        "pontoon_region_link_up",
        "Whether the standby region is following its source.",
        u64::from(status.link.is_up),
    )?;

    // An alert on the lag must fire if the standby has another history.
    let lag_seconds = if status.is_lag_known {
        status.lag_ms as f64 / 1000.0
    } else {
        f64::INFINITY
    };
    out.gauge(
        "pontoon_region_lag_seconds",
        "Age of the oldest change that the standby region may lack; infinite if the histories differ.",
        lag_seconds,
    )?;
    if !status.is_lag_known {
        return Ok(());
    }
    out.gauge(
        "pontoon_region_lag_bytes",
        "Size of the log that the standby region lacked when it last reported.",
        status.link.lag_bytes,
    )
}

impl Collector for DataSet {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Families(encoder);
        out.gauge(
            "pontoon_keys",
            "Number of keys in all databases.",
            self.keys,
        )?;
        out.gauge(
            "pontoon_memory_used_bytes",
            "Memory used by the data set.",
            self.bytes,
        )?;
        out.gauge(
            "pontoon_memory_max_bytes",
            "Memory limit of the data set (maxmemory); 0 = unlimited.",
            self.maxmemory,
        )?;
        if let Some(status) = &self.region {
            encode_region(&mut out, status)?;
        }

        out.counter(
            "pontoon_keys_expired_total",
            "Keys that expired.",
            self.expired,
        )?;
        out.counter(
            "pontoon_hash_fields_expired_total",
            "Hash fields that expired.",
            self.expired_fields,
        )?;
        out.counter(
            "pontoon_keys_evicted_total",
            "Keys that were evicted.",
            self.evicted,
        )?;

        out.counter(
            "pontoon_keyspace_hits_total",
            "Lookups that found their key.",
            self.hits,
        )?;
        out.counter(
            "pontoon_keyspace_misses_total",
            "Lookups that did not find their key.",
            self.misses,
        )?;

        out.gauge(
            "pontoon_staleness_seconds",
            "How far a standby's data may be behind the primary's.",
            self.staleness_ms as f64 / 1000.0,
        )?;
        hit_estimate(&mut out, &self.estimate)?;
        async_writes(&mut out, &self.durability)?;
        search_indexes(&mut out, &self.indexes)?;
        data_tiering(&mut out, &self.tiering)?;
        key_locks(&mut out, &self.transactions)?;
        lock_holds(&mut out, &self.lock_holds)?;
        out.histogram(
            "pontoon_commit_seconds",
            "Time from proposing a batch of writes to its commit, on the primary.",
            Some(&self.commits),
        )
    }
}

fn data_tiering(out: &mut Families<'_>, status: &tiering::Status) -> fmt::Result {
    for (name, help, value) in [
        (
            "pontoon_tiered",
            "1 if the service keeps rarely used values only on disk.",
            status.is_active.into(),
        ),
        (
            "pontoon_data_used_bytes",
            "Size of the data set, including the values that are only on disk.",
            status.data_bytes,
        ),
        (
            "pontoon_data_max_bytes",
            "Limit of the data set if the service is tiered (maxdata); 0 = unlimited.",
            status.maxdata,
        ),
        (
            "pontoon_memory_charged_bytes",
            "The service is full when this reaches pontoon_memory_max_bytes, tiered or not.",
            status.charged_bytes,
        ),
        (
            "pontoon_keys_on_disk",
            "Keys whose value is only on disk.",
            status.sizes.cold_keys,
        ),
    ] {
        out.gauge(name, help, value)?;
    }

    let counters = &status.counters;
    for (name, help, value) in [
        (
            "pontoon_value_lookups_total",
            "Values that the requests of a tiered service have needed.",
            counters.lookups,
        ),
        (
            "pontoon_disk_reads_total",
            "Values that were read from disk for a request.",
            counters.disk_reads,
        ),
        (
            "pontoon_disk_reads_blocking_total",
            "Reads from disk for which all other commands had to wait.",
            counters.blocking_reads,
        ),
    ] {
        out.counter(name, help, value)?;
    }
    out.histogram(
        "pontoon_disk_read_seconds",
        "Time to read a value from disk for a request.",
        Some(&Buckets::of(&counters.read_times, 1)),
    )
}

fn lock_holds(out: &mut Families<'_>, by_cause: &[(&'static str, Holds)]) -> fmt::Result {
    let mut family = out.start(
        "pontoon_engine_lock_held_seconds",
        "Time for which the engine's lock was held, so that other commands had to wait.",
        MetricType::Histogram,
    )?;
    for (cause, holds) in by_cause {
        let bounds = lock_times::BOUNDS.iter().map(|bound| bound.as_secs_f64());
        let buckets: Vec<_> = bounds.chain([f64::INFINITY]).zip(holds.buckets).collect();
        let sum = holds.total.as_secs_f64();
        family
            .encode_family(&[("cause", *cause)])?
            .encode_histogram::<NoLabelSet>(sum, holds.count(), &buckets, None)?;
    }

    let longest = by_cause
        .iter()
        .map(|(cause, h)| (*cause, h.longest.as_secs_f64()));
    out.gauges(
        "pontoon_engine_lock_held_max_seconds",
        "Longest hold of the engine's lock since the start or CONFIG RESETSTAT.",
        "cause",
        longest,
    )
}

fn search_indexes(out: &mut Families<'_>, status: &indexes::Status) -> fmt::Result {
    for (name, help, value) in [
        (
            "pontoon_search_indexes",
            "Number of search indexes.",
            status.indexes,
        ),
        (
            "pontoon_search_indexes_building",
            "Indexes that are still scanning the existing keys.",
            status.building,
        ),
        (
            "pontoon_search_documents",
            "Documents in all indexes.",
            status.documents,
        ),
        (
            "pontoon_search_indexing_failures",
            "Documents that the current indexes refused, such as for a field of the wrong type.",
            status.failures,
        ),
        (
            "pontoon_search_unlinked_vectors",
            "Vectors that are not yet in their HNSW graph, and are compared one by one.",
            status.unlinked_vectors,
        ),
        (
            "pontoon_search_memory_bytes",
            "Memory used by all indexes.",
            status.bytes,
        ),
        (
            "pontoon_search_query_memory_bytes",
            "Memory of cursors, and of the documents that are preserved for running queries.",
            status.query_bytes,
        ),
        (
            "pontoon_search_backlog_keys",
            "Changed keys that wait to be indexed.",
            status.backlog,
        ),
        (
            "pontoon_search_running_queries",
            "Slow queries that are running on their own threads.",
            status.running_queries,
        ),
        (
            "pontoon_search_waiting_requests",
            "Requests that wait for an index or for a thread.",
            status.waiting_requests,
        ),
        ("pontoon_search_cursors", "Open cursors.", status.cursors),
    ] {
        out.gauge(name, help, value)?;
    }
    Ok(())
}

fn hit_estimate(out: &mut Families<'_>, estimate: &Estimate) -> fmt::Result {
    out.counter(
        "pontoon_hit_estimate_lookups_total",
        "Lookups that the hit-ratio estimate covers.",
        estimate.lookups,
    )?;
    out.counter(
        "pontoon_hit_estimate_hits_half_total",
        "Estimated hits with half of maxmemory.",
        estimate.hits_half,
    )?;
    out.counter(
        "pontoon_hit_estimate_hits_current_total",
        "Real hits among the lookups that the estimate covers.",
        estimate.hits_current,
    )?;
    out.counter(
        "pontoon_hit_estimate_hits_double_total",
        "Estimated hits with twice maxmemory.",
        estimate.hits_double,
    )?;

    let Some([half, double]) = estimate.recent else {
        return Ok(());
    };
    out.gauge(
        "pontoon_estimated_hit_ratio_half",
        "Estimated recent hit ratio with half of maxmemory.",
        half,
    )?;
    out.gauge(
        "pontoon_estimated_hit_ratio_double",
        "Estimated recent hit ratio with twice maxmemory.",
        double,
    )
}

fn async_writes(out: &mut Families<'_>, status: &durability::Status) -> fmt::Result {
    out.gauge(
        "pontoon_durability_async",
        "1 if connections are asynchronous by default.",
        u64::from(status.mode == Durability::Async),
    )?;
    out.gauge(
        "pontoon_async_lag_seconds",
        "Age of the oldest write that is acknowledged and not committed.",
        status.lag_ms as f64 / 1000.0,
    )?;
    out.gauge(
        "pontoon_async_lag_bytes",
        "Size of the uncommitted batches, while one of them has an acknowledged write.",
        status.lag_bytes,
    )?;
    out.counter(
        "pontoon_async_replies_total",
        "Replies that were sent before their commit.",
        status.replies,
    )?;
    out.counter(
        "pontoon_async_waits_total",
        "Replies to asynchronous connections that had to wait for their commit.",
        status.waits,
    )
}

/// The metrics that do not need the engine's lock.
struct Node {
    server: Arc<Server>,
    role: &'static str,
    busy: bool,
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").finish_non_exhaustive()
    }
}

impl Collector for Node {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Families(encoder);
        let witness = Some(self.role).filter(|role| *role == "witness");
        let roles = ["loading", "standby", "primary"].into_iter().chain(witness);
        let roles = roles.map(|role| (role, u64::from(role == self.role)));
        out.gauges(
            "pontoon_role",
            "1 for the node's current role.",
            "role",
            roles,
        )?;

        out.gauge(
            "pontoon_engine_busy",
            "1 while a script or a long command blocks other clients.",
            u64::from(self.busy),
        )?;
        out.counter(
            "pontoon_logging_dropped_lines_total",
            "Lines that could not be written to the log file.",
            telemetry::file::dropped_lines(),
        )?;

        certificates(&mut out, &self.server)?;
        clocks(&mut out, &self.server)?;
        clients(&mut out, &self.server)?;
        let process = process_of(&self.server);
        let disk_free = if process.is_some_and(|process| process.is_alone) {
            // Like Redis, a single server works in its `dir`.
            rustix::fs::statvfs(".").map_or(0, |disk| disk.f_bavail.saturating_mul(disk.f_frsize))
        } else {
            let stats = (self.server.facts)();
            raft(&mut out, &stats)?;
            stats.disk_free
        };
        out.gauge(
            "pontoon_disk_free_bytes",
            "Free disk space for the data directory.",
            disk_free,
        )?;
        if let Some(status) = process.and_then(|process| process.backups.lock().clone()) {
            backups(&mut out, &status)?;
        }
        command_latencies(&mut out, &self.server)?;
        out.gauges(
            "pontoon_build_info",
            "Always 1; the label is the running version.",
            "version",
            [(env!("CARGO_PKG_VERSION"), 1u64)],
        )
    }
}

fn backups(out: &mut Families<'_>, status: &BackupStatus) -> fmt::Result {
    out.gauge(
        "pontoon_backup_failing",
        "1 if the backups of a group, or their verification, are failing.",
        u64::from(status.error.is_some()),
    )?;

    for (name, help, ms) in [
        (
            "pontoon_backup_archived_timestamp_seconds",
            "Unix time up to which the log of a group is archived.",
            status.archived_ms,
        ),
        (
            "pontoon_backup_full_timestamp_seconds",
            "Unix time at which the last full backup of a group started.",
            status.full_ms,
        ),
        (
            "pontoon_backup_verified_timestamp_seconds",
            "Unix time at which a full backup of a group was last verified.",
            status.verified_ms,
        ),
    ] {
        if ms > 0 {
            out.gauge(name, help, ms / 1000)?;
        }
    }
    Ok(())
}

fn key_locks(out: &mut Families<'_>, statistics: &transactions::Statistics) -> fmt::Result {
    out.gauge(
        "pontoon_shard_locked_keys",
        "Keys that transactions across shards have locked.",
        statistics.locked_keys,
    )?;
    out.counter(
        "pontoon_shard_lock_waits_total",
        "Requests that waited for a locked key.",
        statistics.lock_waits,
    )?;
    out.counter(
        "pontoon_shard_lock_wait_seconds_total",
        "Time for which requests waited for locked keys.",
        statistics.lock_wait_us as f64 / 1e6,
    )?;
    out.counter(
        "pontoon_shard_lock_timeouts_total",
        "Waits for a locked key that timed out.",
        statistics.lock_timeouts,
    )
}

fn certificates(out: &mut Families<'_>, server: &Server) -> fmt::Result {
    let now_s = (stats::wall_us() / 1_000_000).cast_signed();
    let files = || server.options.certificates.iter();
    out.gauges(
        "pontoon_certificate_ends_seconds",
        "Expiry of the certificate as a Unix time.",
        "of",
        files().filter_map(|(name, path)| Some((*name, tls::files::earliest_expiry(path)?))),
    )?;

    let overdue = |path| u64::from(tls::files::overdue(path, now_s).is_some());
    out.gauges(
        "pontoon_certificate_overdue",
        "1 if renewal is overdue: less than 14 days and at most a sixth of the lifetime remain.",
        "of",
        files().map(|(name, path)| (*name, overdue(path))),
    )
}

fn clocks(out: &mut Families<'_>, server: &Server) -> fmt::Result {
    let report = ClusterClock::of(&server.engine).report();
    out.gauge(
        "pontoon_clock_skew_seconds",
        "How far this node's wall clock is ahead of cluster time.",
        report.skew_ms as f64 / 1000.0,
    )?;
    out.gauge(
        "pontoon_cluster_time_error_seconds",
        "How far cluster time is ahead of a majority of the voters' wall clocks.",
        report.error_ms as f64 / 1000.0,
    )
}

fn clients(out: &mut Families<'_>, server: &Server) -> fmt::Result {
    out.gauge(
        "pontoon_clients",
        "Connected clients.",
        server.clients.select(|c| !c.is_internal()).len() as u64,
    )?;
    out.gauge(
        "pontoon_clients_max",
        "Maximum number of clients (maxclients), minus the plain clients of other shards.",
        crate::memory_guard::share_of_maxclients(server) as u64,
    )?;

    let shards = server.sharding.get();
    out.counter(
        "pontoon_shard_crossing_requests_total",
        "Requests of this node's clients that were atomic across shards.",
        shards.map_or(0, |shards| shards.coordinator.crossing.load(Relaxed)),
    )?;

    crate::stats::tally::publish_all(server);
    let counters = &server.counters;
    for (name, help, value) in [
        (
            "pontoon_connections_total",
            "Connections accepted.",
            &counters.connections,
        ),
        (
            "pontoon_connections_rejected_total",
            "Connections refused because of the client limit.",
            &counters.rejected,
        ),
        (
            "pontoon_commands_total",
            "Commands executed.",
            &counters.commands,
        ),
        (
            "pontoon_errors_total",
            "Error replies sent.",
            &counters.errors,
        ),
        (
            "pontoon_received_bytes_total",
            "Bytes received from clients.",
            &counters.bytes_in,
        ),
        (
            "pontoon_sent_bytes_total",
            "Bytes sent to clients.",
            &counters.bytes_out,
        ),
        (
            "pontoon_http_requests_total",
            "HTTP requests received.",
            &server.http_clients.requests,
        ),
        (
            "pontoon_http_refusals_total",
            "HTTP requests refused before any command ran.",
            &server.http_clients.refusals,
        ),
        (
            "pontoon_http_unknown_outcomes_total",
            "HTTP requests that failed and may have taken effect.",
            &server.http_clients.unknown_outcomes,
        ),
    ] {
        out.counter(name, help, value.load(Relaxed))?;
    }
    Ok(())
}

fn command_latencies(out: &mut Families<'_>, server: &Server) -> fmt::Result {
    let help = "Execution time on this node by command, excluding commit time.";
    let mut family = out.start("pontoon_command_seconds", help, MetricType::Histogram)?;
    for spec in table::all() {
        if let Some(nanoseconds) = server.stats.histogram(spec.id) {
            let labels = [("command", spec.full_name)];
            Buckets::of(&nanoseconds, 1000).encode(family.encode_family(&labels)?)?;
        }
    }
    Ok(())
}

fn raft(out: &mut Families<'_>, stats: &RaftStats) -> fmt::Result {
    for (name, help, value) in [
        ("pontoon_term", "Current Raft term.", stats.term),
        (
            "pontoon_log_last_index",
            "Index of the last log entry.",
            stats.last_log,
        ),
        (
            "pontoon_log_committed_index",
            "Index of the last entry known to be committed.",
            stats.committed,
        ),
        (
            "pontoon_log_applied_index",
            "Index of the last entry applied in memory.",
            stats.applied,
        ),
        (
            "pontoon_log_durable_index",
            "Index of the last entry flushed to the store.",
            stats.durable,
        ),
        (
            "pontoon_log_bytes",
            "Size of the log on disk.",
            stats.log_bytes,
        ),
        (
            "pontoon_store_backlog_bytes",
            "Size of the changes not yet written to the store.",
            stats.store_backlog_bytes,
        ),
        (
            "pontoon_store_bytes",
            "Size of the store on disk.",
            stats.store_disk_bytes,
        ),
    ] {
        out.gauge(name, help, value)?;
    }

    let syncs = stats.sync_us.as_ref().map(|us| Buckets::of(us, 1));
    out.histogram(
        "pontoon_log_sync_seconds",
        "Duration of each sync of the log, including its writes.",
        syncs.as_ref(),
    )?;

    let standbys = || stats.followers.iter();
    out.gauges(
        "pontoon_standby_lag_entries",
        "Log entries that the standby is behind, as seen by the primary.",
        "standby",
        standbys()
            .map(|(addr, matched, _)| (addr.as_str(), stats.last_log.saturating_sub(*matched))),
    )?;
    out.gauges(
        "pontoon_standby_up",
        "1 if the primary can reach the standby.",
        "standby",
        standbys().map(|(addr, _, up)| (addr.as_str(), u64::from(*up))),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Shell, server};

    #[test]
    fn a_scrape_reports_commands_under_the_released_names_and_buckets() {
        let server = server(|_| {});
        let mut shell = Shell::of(&server);
        shell.check(&[("set k v", "OK"), ("get k", "\"v\""), ("get none", "nil")]);

        let text = text(&server, Some(server.engine.lock()), &Mutex::default());
        for line in [
            "pontoon_role{role=\"primary\"} 1",
            "pontoon_keys 1",
            "# TYPE pontoon_keyspace_hits_total counter",
            "pontoon_keyspace_hits_total 1",
            "pontoon_keyspace_misses_total 1",
            "pontoon_command_seconds_count{command=\"get\"} 2",
            "pontoon_command_seconds_bucket{command=\"get\",le=\"+Inf\"} 2",
            "pontoon_commit_seconds_count 1",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }

        let bounds: Vec<_> = text
            .lines()
            .filter_map(|l| {
                l.strip_prefix("pontoon_commit_seconds_bucket{le=\"")?
                    .split('"')
                    .next()
            })
            .collect();
        assert_eq!(
            bounds.join(" "),
            "0.00005 0.0001 0.00025 0.0005 0.001 0.0025 0.005 0.01 0.025 0.05 0.1 0.25 0.5 1 5 +Inf"
        );
    }

    #[test]
    fn each_value_falls_into_the_first_bucket_that_holds_it() {
        let mut histogram = Histogram::<u64>::new_with_bounds(1, 60_000_000, 3).unwrap();
        for us in [40, 90, 90, 100, 3_000, 9_000_000] {
            histogram.record(us).unwrap();
        }
        let buckets = Buckets::of(&histogram, 1);
        assert_eq!(
            buckets.counts,
            [1, 3, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1]
        );
        assert!((buckets.sum_seconds - 9.0).abs() < 0.02, "{buckets:?}");
    }
}
