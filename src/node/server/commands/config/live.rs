//! The getters and setters that connect CONFIG parameters to the state of the server and engine.
//!
//! A parameter that has no getter is stored as text in `Settings::shown`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_common::limits::REQUEST_LEN_MAX;
use pontoon_common::telemetry;
use pontoon_engine::EngineState;
use pontoon_engine::durability::{self, Durability};
use pontoon_engine::tiering::{self, Forced};
use pontoon_keyspace::evict;
use pontoon_net::allowlist::Allow;

use super::{kinds, security};
use crate::Server;
use crate::clients::OUTPUT_LIMITS;
use crate::replicaof;

/// The getter and setter of a parameter. The setter gets a value that `Kind::parse` has validated.
pub(super) struct Row {
    pub name: &'static str,
    pub get: fn(&ReadContext<'_>) -> String,
    /// `None` for a read-only parameter.
    pub set: Option<fn(&mut WriteContext<'_>, &str)>,
}

/// The state that a getter reads.
pub(super) struct ReadContext<'a> {
    pub core: &'a EngineState,
    pub server: &'a Server,
}

/// The state that a setter changes.
pub(super) struct WriteContext<'a> {
    pub core: &'a mut EngineState,
    pub server: &'a Server,
}

pub(super) const fn row(
    name: &'static str,
    get: fn(&ReadContext<'_>) -> String,
    set: fn(&mut WriteContext<'_>, &str),
) -> Row {
    Row {
        name,
        get,
        set: Some(set),
    }
}

pub(super) const fn fixed(name: &'static str, get: fn(&ReadContext<'_>) -> String) -> Row {
    Row {
        name,
        get,
        set: None,
    }
}

/// Parses an already validated number, saturating at the type's maximum.
fn to_u64(text: &str) -> u64 {
    text.parse().unwrap_or(u64::MAX)
}

fn to_usize(text: &str) -> usize {
    usize::try_from(to_u64(text)).unwrap_or(usize::MAX)
}

fn to_u32(text: &str) -> u32 {
    u32::try_from(to_u64(text)).unwrap_or(u32::MAX)
}

/// The row of a number that is stored in a field of the engine's state, and converted by `$parse`.
macro_rules! number {
    ($name:literal, $($field:ident).+, $parse:ident) => {
        row(
            $name,
            |ctx| ctx.core.$($field).+.to_string(),
            |ctx, value| ctx.core.$($field).+ = $parse(value),
        )
    };
}

fn allowed_subcommands(core: &EngineState) -> &str {
    let stored = core.settings.shown.get("allowed-subcommands");
    stored.map_or("", String::as_str)
}

/// Restricts the named commands, apart from the allowed subcommands.
fn restrict(ctx: &WriteContext<'_>, names: impl IntoIterator<Item = String>) {
    let allowed: Vec<_> = allowed_subcommands(ctx.core).split_whitespace().collect();
    let restricted = &ctx.server.live.restricted;
    restricted.set_except(names.into_iter().collect(), &allowed);
}

pub(super) fn yes_no(yes: bool) -> String {
    if yes { "yes" } else { "no" }.into()
}

/// The getters and setters of CONFIG parameters. Those for security parameters are in `security`.
pub(super) static ROWS: &[Row] = &[
    number! { "maxmemory", settings.maxmemory, to_u64 },
    row(
        "maxmemory-policy",
        |ctx| evict::policy_name(&ctx.core.ks, &ctx.core.settings.eviction).into(),
        |ctx, value| evict::select(&mut ctx.core.ks, &mut ctx.core.settings.eviction, value),
    ),
    number! { "maxmemory-samples", settings.eviction.samples, to_usize },
    number! { "lfu-log-factor", settings.eviction.lfu_log_factor, to_u32 },
    number! { "lfu-decay-time", settings.eviction.lfu_decay_minutes, to_u32 },
    number! { "min-replicas-to-write", settings.replicas_to_write, to_usize },
    row(
        "notify-keyspace-events",
        |ctx| kinds::events_text(ctx.core.settings.notify),
        |ctx, value| {
            let flags = kinds::events(value.as_bytes()).unwrap_or(0);
            ctx.core.settings.notify = flags;
            ctx.server.hub.set_notify(flags);
        },
    ),
    row(
        "slowlog-log-slower-than",
        |ctx| ctx.core.settings.slowlog_slower_than_us.to_string(),
        |ctx, value| ctx.core.settings.slowlog_slower_than_us = value.parse().unwrap_or(i64::MAX),
    ),
    row(
        "slowlog-max-len",
        |ctx| ctx.core.settings.slowlog_len_max.to_string(),
        |ctx, value| {
            ctx.core.settings.slowlog_len_max = to_usize(value);
            ctx.server.slowlog.lock().keep(to_usize(value));
        },
    ),
    row(
        "commandlog-request-larger-than",
        |ctx| ctx.server.stats.large_requests.threshold().to_string(),
        |ctx, value| {
            ctx.server
                .stats
                .large_requests
                .set_threshold(value.parse().unwrap_or(-1))
        },
    ),
    row(
        "commandlog-large-request-max-len",
        |ctx| ctx.server.stats.large_requests.len_max().to_string(),
        |ctx, value| ctx.server.stats.large_requests.set_len_max(to_usize(value)),
    ),
    row(
        "commandlog-reply-larger-than",
        |ctx| ctx.server.stats.large_replies.threshold().to_string(),
        |ctx, value| {
            ctx.server
                .stats
                .large_replies
                .set_threshold(value.parse().unwrap_or(-1))
        },
    ),
    row(
        "commandlog-large-reply-max-len",
        |ctx| ctx.server.stats.large_replies.len_max().to_string(),
        |ctx, value| ctx.server.stats.large_replies.set_len_max(to_usize(value)),
    ),
    row(
        "busy-reply-threshold",
        |ctx| ctx.server.live.busy_after_ms.load(Relaxed).to_string(),
        |ctx, value| ctx.server.live.busy_after_ms.store(to_u64(value), Relaxed),
    ),
    number! { "latency-monitor-threshold", settings.latency_monitor_ms, to_u64 },
    row(
        "latency-tracking",
        |ctx| yes_no(ctx.server.stats.tracking.load(Relaxed)),
        |ctx, value| ctx.server.stats.tracking.store(value == "yes", Relaxed),
    ),
    row(
        "proto-max-bulk-len",
        |ctx| ctx.core.settings.bulk_len_max.to_string(),
        |ctx, value| {
            ctx.core.settings.bulk_len_max = to_u64(value);
            let max = to_usize(value).min(REQUEST_LEN_MAX);
            ctx.server.live.bulk_len_max.store(max, Relaxed);
        },
    ),
    row(
        "client-query-buffer-limit",
        |ctx| ctx.server.live.request_len_max.load(Relaxed).to_string(),
        |ctx, value| {
            // Offsets into a request are 32 bits wide, which caps this limit.
            let max = to_usize(value).min(REQUEST_LEN_MAX);
            ctx.server.live.request_len_max.store(max, Relaxed);
        },
    ),
    row(
        "timeout",
        |ctx| ctx.server.live.timeout_s.load(Relaxed).to_string(),
        |ctx, value| {
            ctx.server.live.timeout_s.store(to_u64(value), Relaxed);
            ctx.server.clients.wake_all();
        },
    ),
    row(
        "tcp-keepalive",
        |ctx| ctx.server.live.keepalive_s.load(Relaxed).to_string(),
        |ctx, value| ctx.server.live.keepalive_s.store(to_u64(value), Relaxed),
    ),
    row(
        "maxclients",
        |ctx| ctx.server.live.maxclients.load(Relaxed).to_string(),
        |ctx, value| ctx.server.live.maxclients.store(to_usize(value), Relaxed),
    ),
    number! { "hash-max-listpack-entries", ks.limits.hash_max_listpack_entries, to_usize },
    number! { "hash-max-listpack-value", ks.limits.hash_max_listpack_value, to_usize },
    number! { "set-max-intset-entries", ks.limits.set_max_intset_entries, to_usize },
    number! { "set-max-listpack-entries", ks.limits.set_max_listpack_entries, to_usize },
    number! { "set-max-listpack-value", ks.limits.set_max_listpack_value, to_usize },
    number! { "zset-max-listpack-entries", ks.limits.zset_max_listpack_entries, to_usize },
    number! { "zset-max-listpack-value", ks.limits.zset_max_listpack_value, to_usize },
    number! { "hll-sparse-max-bytes", settings.hll_sparse_bytes_max, to_usize },
    row(
        "list-max-listpack-size",
        |ctx| ctx.core.ks.limits.list_max_listpack_size.to_string(),
        |ctx, value| ctx.core.ks.limits.list_max_listpack_size = value.parse().unwrap_or(-2),
    ),
    row(
        "tracking-table-max-keys",
        |ctx| ctx.core.tracking.keys_max.to_string(),
        |ctx, value| {
            ctx.core.tracking.keys_max = to_usize(value);
            ctx.core.tracking.bound(&mut ctx.core.rng);
        },
    ),
    number! { "stream-node-max-entries", ks.limits.stream_node_max_entries, to_usize },
    number! { "stream-node-max-bytes", ks.limits.stream_node_max_bytes, to_usize },
    // No setter is needed: the keyspace reads this setting from the system table.
    row(
        "databases",
        |ctx| ctx.core.ks.selectable().to_string(),
        |_, _| (),
    ),
    fixed("cluster-enabled", |ctx| yes_no(ctx.server.live.redirects())),
    row(
        "allow-list",
        |ctx| ctx.server.live.allow.load().to_string(),
        |ctx, value| {
            ctx.server
                .live
                .allow
                .store(Arc::new(value.parse::<Allow>().unwrap_or_default()));
            ctx.server.disconnect_disallowed();
        },
    ),
    row(
        "client-output-buffer-limit",
        |ctx| {
            let shown = ctx.core.settings.shown.get("client-output-buffer-limit");
            shown.cloned().unwrap_or_else(|| OUTPUT_LIMITS.into())
        },
        |ctx, value| {
            let shown = &mut ctx.core.settings.shown;
            shown.insert("client-output-buffer-limit".into(), value.into());
            // Only the limits for the client class `pubsub` take effect. Normal clients and
            // replicas have built-in limits instead.
            ctx.server.clients.bounds.set(value);
        },
    ),
    row(
        "loglevel",
        |ctx| {
            let shown = ctx.core.settings.shown.get("loglevel");
            shown.map_or_else(|| telemetry::own_level().into(), String::clone)
        },
        |ctx, value| {
            let shown = &mut ctx.core.settings.shown;
            shown.insert("loglevel".into(), value.into());
            telemetry::set_level(value);
        },
    ),
    row(
        "close-subscribers-on-failover",
        |ctx| yes_no(ctx.server.live.closes_subscribers()),
        |ctx, value| {
            ctx.server
                .live
                .close_subscribers
                .store(value == "yes", Relaxed)
        },
    ),
    row(
        "functions",
        |ctx| yes_no(ctx.server.live.functions.load(Relaxed)),
        |ctx, value| ctx.server.live.functions.store(value == "yes", Relaxed),
    ),
    row(
        "lua-scripting",
        |ctx| yes_no(ctx.server.live.scripting.load(Relaxed)),
        |ctx, value| ctx.server.live.scripting.store(value == "yes", Relaxed),
    ),
    row(
        "redirect",
        |ctx| yes_no(ctx.server.live.redirects()),
        |ctx, value| ctx.server.live.redirect.store(value == "yes", Relaxed),
    ),
    row(
        "http",
        |ctx| yes_no(ctx.server.live.serves_http()),
        |ctx, value| {
            ctx.server.live.http.store(value == "yes", Relaxed);
            ctx.server.clients.wake_all();
        },
    ),
    row(
        "sentinel",
        |ctx| yes_no(ctx.server.live.acts_as_sentinel()),
        |ctx, value| ctx.server.live.sentinel.store(value == "yes", Relaxed),
    ),
    row(
        "restricted-commands",
        |ctx| ctx.server.live.restricted.names().join(" "),
        |ctx, value| restrict(ctx, value.split_whitespace().map(str::to_string)),
    ),
    row(
        "allowed-subcommands",
        |ctx| allowed_subcommands(ctx.core).into(),
        |ctx, value| {
            let shown = &mut ctx.core.settings.shown;
            shown.insert("allowed-subcommands".into(), value.into());
            restrict(ctx, ctx.server.live.restricted.names());
        },
    ),
    // This parameter is changed by the REPLICAOF command, not by CONFIG SET.
    row(
        replicaof::SETTING,
        |ctx| {
            let source = ctx.server.follow.source();
            source.map_or_else(String::new, |(host, port)| format!("{host} {port}"))
        },
        |ctx, value| {
            ctx.core.settings.follows = !value.is_empty();
            ctx.server.follow.set(value);
        },
    ),
    row(
        "durability",
        |ctx| durability::mode(ctx.core).name().into(),
        |ctx, value| {
            durability::set_mode(ctx.core, Durability::parse(value).unwrap_or_default());
            ctx.server.live.policy_version.fetch_add(1, Relaxed);
        },
    ),
    row(
        "ordered-writes",
        |ctx| yes_no(ctx.server.live.orders_writes()),
        |ctx, value| {
            ctx.server
                .live
                .ordered_writes
                .store(value == "yes", Relaxed)
        },
    ),
    row(
        "async-lag-ms",
        |ctx| durability::status(ctx.core).lag_limit_ms.to_string(),
        |ctx, value| durability::set_lag_limit_ms(ctx.core, to_u64(value)),
    ),
    row(
        tiering::SETTING,
        |ctx| yes_no(tiering::options(ctx.core).is_enabled),
        |ctx, value| tiering::options_mut(ctx.core).is_enabled = value == "yes",
    ),
    row(
        "maxdata",
        |ctx| tiering::options(ctx.core).maxdata.to_string(),
        |ctx, value| tiering::options_mut(ctx.core).maxdata = to_u64(value),
    ),
    row(
        "debug-cool-values",
        |ctx| match tiering::options(ctx.core).forced {
            Forced::No => "no".into(),
            Forced::Idle => "idle".into(),
            Forced::Always => "always".into(),
        },
        |ctx, value| {
            tiering::options_mut(ctx.core).forced = match value {
                "idle" => Forced::Idle,
                "always" => Forced::Always,
                _ => Forced::No,
            };
        },
    ),
    // Tools read `appendonly` and `appendfsync` to learn whether a write is on disk before it is
    // acknowledged, so both show the Redis mode that is closest to the service's durability.
    fixed("appendonly", |_| "yes".into()),
    fixed("appendfsync", |ctx| match durability::mode(ctx.core) {
        Durability::Sync => "always".into(),
        Durability::Async => "everysec".into(),
    }),
];

/// Returns the getter and setter of the parameter with this canonical name, or `None` if the
/// parameter has none.
pub(super) fn of(name: &str) -> Option<&'static Row> {
    let mut all = ROWS.iter().chain(security::ROWS);
    all.find(|row| row.name == name)
}
