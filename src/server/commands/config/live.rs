//! The parameters that take effect here: where each is read from and what setting it changes.
//!
//! A parameter without a row here is kept as text and shown.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_common::limits::REQUEST_LEN_MAX;
use pontoon_common::telemetry;
use pontoon_engine::EngineState;
use pontoon_engine::durability::{self, Durability};
use pontoon_keyspace::evict;
use pontoon_keyspace::types::Limits;
use pontoon_net::allowlist::Allow;

use super::{kinds, security};
use crate::Server;
use crate::clients::OUTPUT_LIMITS;
use crate::replicaof;

/// How a parameter is read and set; a value to set is one that its kind returned.
pub struct Row {
    pub name: &'static str,
    pub get: fn(&See<'_>) -> String,
    /// `None`: it cannot be set.
    pub set: Option<fn(&mut Change<'_>, &str)>,
}

/// What a parameter is read from.
pub struct See<'a> {
    pub core: &'a EngineState,
    pub server: &'a Server,
}

/// What a parameter changes.
pub struct Change<'a> {
    pub core: &'a mut EngineState,
    pub server: &'a Server,
}

pub const fn row(
    name: &'static str,
    get: fn(&See<'_>) -> String,
    set: fn(&mut Change<'_>, &str),
) -> Row {
    Row {
        name,
        get,
        set: Some(set),
    }
}

pub const fn fixed(name: &'static str, get: fn(&See<'_>) -> String) -> Row {
    Row {
        name,
        get,
        set: None,
    }
}

/// A number that its kind has checked, cut to what the type holds.
fn n(text: &str) -> u64 {
    text.parse().unwrap_or(u64::MAX)
}

fn size(text: &str) -> usize {
    usize::try_from(n(text)).unwrap_or(usize::MAX)
}

fn n32(text: &str) -> u32 {
    u32::try_from(n(text)).unwrap_or(u32::MAX)
}

fn limits<'a>(x: &'a mut Change<'_>) -> &'a mut Limits {
    &mut x.core.ks.limits
}

pub fn yes_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.into()
}

/// All of them, except those in `security`.
pub static ROWS: &[Row] = &[
    row(
        "maxmemory",
        |x| x.core.settings.maxmemory.to_string(),
        |x, v| x.core.settings.maxmemory = n(v),
    ),
    row(
        "maxmemory-policy",
        |x| evict::policy_name(&x.core.ks, &x.core.settings.eviction).into(),
        |x, v| evict::select(&mut x.core.ks, &mut x.core.settings.eviction, v),
    ),
    row(
        "maxmemory-samples",
        |x| x.core.settings.eviction.samples.to_string(),
        |x, v| x.core.settings.eviction.samples = size(v),
    ),
    row(
        "lfu-log-factor",
        |x| x.core.settings.eviction.lfu_log_factor.to_string(),
        |x, v| x.core.settings.eviction.lfu_log_factor = n32(v),
    ),
    row(
        "lfu-decay-time",
        |x| x.core.settings.eviction.lfu_decay_minutes.to_string(),
        |x, v| x.core.settings.eviction.lfu_decay_minutes = n32(v),
    ),
    row(
        "min-replicas-to-write",
        |x| x.core.settings.replicas_to_write.to_string(),
        |x, v| x.core.settings.replicas_to_write = size(v),
    ),
    row(
        "notify-keyspace-events",
        |x| kinds::events_text(x.core.settings.notify),
        |x, v| {
            let flags = kinds::events(v.as_bytes()).unwrap_or(0);
            x.core.settings.notify = flags;
            x.server.hub.set_notify(flags);
        },
    ),
    row(
        "slowlog-log-slower-than",
        |x| x.core.settings.slowlog_slower_than_us.to_string(),
        |x, v| x.core.settings.slowlog_slower_than_us = v.parse().unwrap_or(i64::MAX),
    ),
    row(
        "slowlog-max-len",
        |x| x.core.settings.slowlog_len_max.to_string(),
        |x, v| {
            x.core.settings.slowlog_len_max = size(v);
            x.server.slowlog.lock().keep(size(v));
        },
    ),
    row(
        "commandlog-request-larger-than",
        |x| x.server.stats.large_requests.threshold().to_string(),
        |x, v| {
            x.server
                .stats
                .large_requests
                .set_threshold(v.parse().unwrap_or(-1))
        },
    ),
    row(
        "commandlog-large-request-max-len",
        |x| x.server.stats.large_requests.len_max().to_string(),
        |x, v| x.server.stats.large_requests.set_len_max(size(v)),
    ),
    row(
        "commandlog-reply-larger-than",
        |x| x.server.stats.large_replies.threshold().to_string(),
        |x, v| {
            x.server
                .stats
                .large_replies
                .set_threshold(v.parse().unwrap_or(-1))
        },
    ),
    row(
        "commandlog-large-reply-max-len",
        |x| x.server.stats.large_replies.len_max().to_string(),
        |x, v| x.server.stats.large_replies.set_len_max(size(v)),
    ),
    row(
        "busy-reply-threshold",
        |x| x.server.live.busy_after_ms.load(Relaxed).to_string(),
        |x, v| x.server.live.busy_after_ms.store(n(v), Relaxed),
    ),
    row(
        "latency-monitor-threshold",
        |x| x.core.settings.latency_monitor_ms.to_string(),
        |x, v| x.core.settings.latency_monitor_ms = n(v),
    ),
    row(
        "latency-tracking",
        |x| yes_no(x.server.stats.tracking.load(Relaxed)),
        |x, v| x.server.stats.tracking.store(v == "yes", Relaxed),
    ),
    row(
        "proto-max-bulk-len",
        |x| x.core.settings.bulk_len_max.to_string(),
        |x, v| {
            x.core.settings.bulk_len_max = n(v);
            let max = size(v).min(REQUEST_LEN_MAX);
            x.server.live.bulk_len_max.store(max, Relaxed);
        },
    ),
    row(
        "client-query-buffer-limit",
        |x| x.server.live.request_len_max.load(Relaxed).to_string(),
        |x, v| {
            // Offsets into a request are 32 bits wide: this is the most there can be.
            let max = size(v).min(REQUEST_LEN_MAX);
            x.server.live.request_len_max.store(max, Relaxed);
        },
    ),
    row(
        "timeout",
        |x| x.server.live.timeout_s.load(Relaxed).to_string(),
        |x, v| {
            x.server.live.timeout_s.store(n(v), Relaxed);
            x.server.clients.wake_all();
        },
    ),
    row(
        "tcp-keepalive",
        |x| x.server.live.keepalive_s.load(Relaxed).to_string(),
        |x, v| x.server.live.keepalive_s.store(n(v), Relaxed),
    ),
    row(
        "maxclients",
        |x| x.server.live.maxclients.load(Relaxed).to_string(),
        |x, v| x.server.live.maxclients.store(size(v), Relaxed),
    ),
    row(
        "hash-max-listpack-entries",
        |x| x.core.ks.limits.hash_max_listpack_entries.to_string(),
        |x, v| limits(x).hash_max_listpack_entries = size(v),
    ),
    row(
        "hash-max-listpack-value",
        |x| x.core.ks.limits.hash_max_listpack_value.to_string(),
        |x, v| limits(x).hash_max_listpack_value = size(v),
    ),
    row(
        "set-max-intset-entries",
        |x| x.core.ks.limits.set_max_intset_entries.to_string(),
        |x, v| limits(x).set_max_intset_entries = size(v),
    ),
    row(
        "set-max-listpack-entries",
        |x| x.core.ks.limits.set_max_listpack_entries.to_string(),
        |x, v| limits(x).set_max_listpack_entries = size(v),
    ),
    row(
        "set-max-listpack-value",
        |x| x.core.ks.limits.set_max_listpack_value.to_string(),
        |x, v| limits(x).set_max_listpack_value = size(v),
    ),
    row(
        "zset-max-listpack-entries",
        |x| x.core.ks.limits.zset_max_listpack_entries.to_string(),
        |x, v| limits(x).zset_max_listpack_entries = size(v),
    ),
    row(
        "zset-max-listpack-value",
        |x| x.core.ks.limits.zset_max_listpack_value.to_string(),
        |x, v| limits(x).zset_max_listpack_value = size(v),
    ),
    row(
        "hll-sparse-max-bytes",
        |x| x.core.settings.hll_sparse_bytes_max.to_string(),
        |x, v| x.core.settings.hll_sparse_bytes_max = size(v),
    ),
    row(
        "list-max-listpack-size",
        |x| x.core.ks.limits.list_max_listpack_size.to_string(),
        |x, v| limits(x).list_max_listpack_size = v.parse().unwrap_or(-2),
    ),
    row(
        "tracking-table-max-keys",
        |x| x.core.tracking.keys_max.to_string(),
        |x, v| {
            x.core.tracking.keys_max = size(v);
            x.core.tracking.bound(&mut x.core.rng);
        },
    ),
    row(
        "stream-node-max-entries",
        |x| x.core.ks.limits.stream_node_max_entries.to_string(),
        |x, v| limits(x).stream_node_max_entries = size(v),
    ),
    row(
        "stream-node-max-bytes",
        |x| x.core.ks.limits.stream_node_max_bytes.to_string(),
        |x, v| limits(x).stream_node_max_bytes = size(v),
    ),
    // It follows from the setting itself, which is part of the data.
    row(
        "databases",
        |x| x.core.ks.selectable().to_string(),
        |_, _| (),
    ),
    fixed("cluster-enabled", |x| yes_no(x.server.live.redirects())),
    row(
        "allow-list",
        |x| x.server.live.allow.load().to_string(),
        |x, v| {
            x.server
                .live
                .allow
                .store(Arc::new(Allow::parse(v).unwrap_or_default()));
            x.server.cut_off();
        },
    ),
    row(
        "client-output-buffer-limit",
        |x| {
            let shown = x.core.settings.shown.get("client-output-buffer-limit");
            shown.cloned().unwrap_or_else(|| OUTPUT_LIMITS.into())
        },
        |x, v| {
            let shown = &mut x.core.settings.shown;
            shown.insert("client-output-buffer-limit".into(), v.into());
            // Of the classes pubsub alone has a meaning here: replies are bounded for all, and a replica has its own bound.
            x.server.clients.bounds.set(v);
        },
    ),
    row(
        "loglevel",
        |x| {
            let shown = x.core.settings.shown.get("loglevel");
            shown.map_or_else(|| telemetry::own_level().into(), String::clone)
        },
        |x, v| {
            let shown = &mut x.core.settings.shown;
            shown.insert("loglevel".into(), v.into());
            telemetry::set_level(v);
        },
    ),
    row(
        "close-subscribers-on-failover",
        |x| yes_no(x.server.live.closes_subscribers()),
        |x, v| x.server.live.close_subscribers.store(v == "yes", Relaxed),
    ),
    row(
        "functions",
        |x| yes_no(x.server.live.functions.load(Relaxed)),
        |x, v| x.server.live.functions.store(v == "yes", Relaxed),
    ),
    row(
        "lua-scripting",
        |x| yes_no(x.server.live.scripting.load(Relaxed)),
        |x, v| x.server.live.scripting.store(v == "yes", Relaxed),
    ),
    row(
        "redirect",
        |x| yes_no(x.server.live.redirects()),
        |x, v| x.server.live.redirect.store(v == "yes", Relaxed),
    ),
    row(
        "restricted-commands",
        |x| x.server.live.restricted.names().join(" "),
        |x, v| {
            let list = v.split_whitespace().map(str::to_string).collect();
            x.server.live.restricted.set(list);
        },
    ),
    // Set by REPLICAOF.
    row(
        replicaof::SETTING,
        |x| {
            let source = x.server.follow.source();
            source.map_or_else(String::new, |(host, port)| format!("{host} {port}"))
        },
        |x, v| {
            x.core.settings.follows = !v.is_empty();
            x.server.follow.set(v);
        },
    ),
    row(
        "durability",
        |x| durability::mode(x.core).name().into(),
        |x, v| durability::set_mode(x.core, Durability::parse(v).unwrap_or_default()),
    ),
    row(
        "async-lag-ms",
        |x| durability::status(x.core).lag_limit_ms.to_string(),
        |x, v| durability::set_lag_limit_ms(x.core, n(v)),
    ),
    // Tools read these to learn whether a reply follows the sync, so they show Redis's nearest mode.
    fixed("appendonly", |_| "yes".into()),
    fixed("appendfsync", |x| match durability::mode(x.core) {
        Durability::Sync => "always".into(),
        Durability::Async => "everysec".into(),
    }),
];

/// The row of a parameter, by its first name.
pub fn of(name: &str) -> Option<&'static Row> {
    let mut all = ROWS.iter().chain(security::ROWS);
    all.find(|row| row.name == name)
}
