//! The CONFIG command. Parameters that apply to Pontoon take effect; the others are only stored and
//! shown, with Redis 7.2's defaults.
//!
//! Invariants: CONFIG SET changes all the named parameters or none. A setting belongs to the
//! service: it goes through the log, every node adopts it when it applies the entry (`take`), and
//! it survives restarts and failovers. A parameter that was never set, or whose change was rolled
//! back, has the value from the node's configuration.

pub(crate) mod dropin;
mod kinds;
mod live;
pub(crate) mod revocations;
mod security;
mod table;
pub(crate) mod tls_files;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_common::rlimit::client_files;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_engine::{EngineState, evictor, tiering};
use pontoon_keyspace::evict;
use pontoon_keyspace::indexing;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::version::{ASYNC_WRITES, CLIENT_PROTOCOLS, S3FIFO, TIERING};
use pontoon_keyspace::system::Table;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::{glob, number};

use crate::dispatch::{Exec, Handler};
use crate::stats::tally;
use crate::{Server, authorize};
use live::{ReadContext, WriteContext};
use table::{HIDDEN, IMMUTABLE, PARAMETERS, PROTECTED, Parameter};

pub(crate) use kinds::memory;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("config|get", get),
    ("config|set", set),
    ("config|resetstat", resetstat),
    ("config|rewrite", rewrite),
    ("config|help", help),
];

fn row_of(server: &Server, parameter: &Parameter) -> Option<&'static live::Row> {
    dropin::row_of(server, parameter.name).or_else(|| live::of(parameter.name))
}

/// Returns the current value of a parameter.
fn value(exec: &Exec<'_>, parameter: &Parameter) -> String {
    let reader = ReadContext {
        core: exec.core,
        server: exec.server,
    };
    read_parameter(&reader, parameter)
}

fn read_parameter(reader: &ReadContext<'_>, parameter: &Parameter) -> String {
    if let Some(row) = row_of(reader.server, parameter) {
        return (row.get)(reader);
    }
    let stored = reader.core.settings.shown.get(parameter.name);
    stored.map_or(parameter.default, |v| v).to_string()
}

fn apply_parameter(writer: &mut WriteContext<'_>, parameter: &Parameter, value: &str) {
    match row_of(writer.server, parameter) {
        Some(row) => {
            if let Some(set) = row.set {
                set(writer, value);
            }
        }
        None => {
            let shown = &mut writer.core.settings.shown;
            shown.insert(parameter.name.into(), value.into());
        }
    }
}

/// The values from this node's configuration that service settings have overridden. They are
/// restored if those settings are rolled back.
#[derive(Default)]
pub(crate) struct Own(BTreeMap<String, String>);

/// Applies the service's current settings from the system table to this node.
pub(crate) fn take(node_values: &mut Own, core: &mut EngineState, server: &Server) {
    let settings: BTreeMap<String, String> = core
        .ks
        .system
        .table(Table::Settings)
        .iter()
        .map(|(name, value)| {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            (text(name), text(value))
        })
        .collect();
    server.live.logins.adopt(server, &settings);
    let mut writer = WriteContext { core, server };

    let removed: Vec<String> = node_values
        .0
        .keys()
        .filter(|n| !settings.contains_key(*n))
        .cloned()
        .collect();
    for name in removed {
        if let (Some(value), Some(parameter)) =
            (node_values.0.remove(&name), table::by_name(name.as_bytes()))
        {
            apply_parameter(&mut writer, parameter, &value);
        }
    }

    for (name, value) in &settings {
        // Skip parameters that only a newer version knows.
        let Some(parameter) = table::by_name(name.as_bytes()) else {
            continue;
        };

        let reader = ReadContext {
            core: writer.core,
            server,
        };
        let before = read_parameter(&reader, parameter);
        let own = node_values.0.entry(name.clone());
        own.or_insert_with(|| before.clone());
        if before != *value {
            apply_parameter(&mut writer, parameter, value);
        }
    }
    crate::dropin::apply_settings(server, core, &settings);

    let len_max = authorize::log_len_max(core);
    server.live.acl_log_len_max.store(len_max, Relaxed);
}

/// Returns the current value of the named parameter, or an empty string if it does not exist.
pub fn shown(server: &Server, core: &EngineState, name: &str) -> String {
    let reader = ReadContext { core, server };
    table::by_name(name.as_bytes()).map_or_else(String::new, |p| read_parameter(&reader, p))
}

fn get(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut found: Vec<(String, &Parameter)> = Vec::new();
    let mut add = |name: &str, parameter: &'static Parameter| {
        if !found
            .iter()
            .any(|(known, _)| known.eq_ignore_ascii_case(name))
        {
            found.push((name.into(), parameter));
        }
    };

    for pattern in &args[2..] {
        if !pattern.iter().any(|b| matches!(b, b'[' | b'*' | b'?')) {
            if let Some(parameter) = table::by_name(pattern) {
                // Reply with the name as the client spelled it.
                add(&String::from_utf8_lossy(pattern), parameter);
            }
            continue;
        }
        for parameter in PARAMETERS.iter().filter(|p| p.traits & HIDDEN == 0) {
            for name in [parameter.name, parameter.alias] {
                if !name.is_empty() && glob::matches_nocase(pattern, name.as_bytes()) {
                    add(name, parameter);
                }
            }
        }
    }

    out.map(found.len());
    for (name, parameter) in found {
        out.bulk(name.as_bytes());
        out.bulk(kinds::shown(parameter.kind, value(exec, parameter)).as_bytes());
    }
    Ok(())
}

/// Checks the syntax and range of a parameter's value, without a server.
///
/// # Errors
/// Returns the reason for which CONFIG SET would refuse the value.
pub fn check_value(name: &str, value: &str) -> Result<(), String> {
    let parameter = table::by_name(name.as_bytes()).ok_or("unknown setting")?;
    let parsed = kinds::parse(parameter.kind, value.as_bytes(), parameter.default);
    parsed.map(drop).map_err(String::from)
}

fn set_error(name: &str, reason: &str) -> CommandError {
    CommandError::text(format!(
        "ERR CONFIG SET failed (possibly related to argument '{name}') - {reason}"
    ))
}

/// Checks that CONFIG SET with these arguments would succeed, and changes nothing.
pub(crate) fn check_set(exec: &mut Exec<'_>, args: Args<'_>) -> Result<(), CommandError> {
    parse_set(exec, args).map(drop)
}

/// Returns a CONFIG SET without the read-only parameters that it sets to their current values. Such
/// a value, like a certificate's path, is this node's own, so another shard would refuse it.
pub(crate) fn without_node_values<'a>(exec: &Exec<'_>, args: Args<'a>) -> Vec<&'a [u8]> {
    let mut kept = args[..2].to_vec();
    for pair in args[2..].chunks(2) {
        let is_node_value = table::by_name(pair[0]).is_some_and(|parameter| {
            pair.len() == 2
                && parameter.traits & (PROTECTED | IMMUTABLE) == 0
                && live::of(parameter.name).is_some_and(|row| row.set.is_none())
                && is_current(exec, parameter, pair[1])
        });
        if !is_node_value {
            kept.extend_from_slice(pair);
        }
    }
    kept
}

/// Returns the parameters that a CONFIG SET names, with their validated values.
fn parse_set(
    exec: &mut Exec<'_>,
    args: Args<'_>,
) -> Result<Vec<(&'static Parameter, String)>, CommandError> {
    if !args.len().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }

    let mut chosen: Vec<(&'static Parameter, &str, &[u8])> = Vec::new();
    for pair in args[2..].as_chunks::<2>().0 {
        let given = quoted(pair[0]);
        let Some(parameter) = table::by_name(pair[0]) else {
            return Err(CommandError::text(format!(
                "ERR Unknown option or number of arguments for CONFIG SET - '{given}'"
            )));
        };

        let settable = row_of(exec.server, parameter).is_none_or(|row| row.set.is_some());
        if parameter.traits & PROTECTED != 0 {
            return Err(set_error(&given, "can't set protected config"));
        }
        if parameter.traits & IMMUTABLE != 0 {
            return Err(set_error(&given, "can't set immutable config"));
        }
        // A read-only parameter accepts its current value. Any other value is refused, unless the
        // parameter is one that CONFIG SET ignores.
        if !settable && !is_current(exec, parameter, pair[1]) && !is_ignored(parameter.name) {
            return Err(set_error(&given, security::refusal(parameter.name)));
        }
        if chosen.iter().any(|(p, ..)| p.name == parameter.name) {
            return Err(set_error(&given, "duplicate parameter"));
        }

        let name = if parameter.alias.eq_ignore_ascii_case(&given) {
            parameter.alias
        } else {
            parameter.name
        };
        chosen.push((parameter, name, pair[1]));
    }

    let mut parsed = Vec::new();
    for (parameter, name, text) in chosen {
        let current = value(exec, parameter);
        let kind = match crate::dropin::process_of(exec.server) {
            Some(_) => dropin::kind_of(parameter),
            None => parameter.kind,
        };
        let value =
            kinds::parse(kind, text, &current).map_err(|reason| set_error(name, &reason))?;
        if parameter.name == "maxclients" {
            check_file_limit(&value).map_err(|reason| set_error(name, &reason))?;
        }
        if parameter.name == "appendonly" && value == "yes" {
            let reason = |error| format!("Unable to turn on AOF: cannot write to dir: {error}");
            let checked = crate::dropin::check_appendonly(exec.server);
            checked.map_err(|error| set_error(name, &reason(error)))?;
        }
        if parameter.name == "databases" {
            check_databases_empty(exec, &value).map_err(|reason| set_error(name, &reason))?;
        }
        if parameter.name == "durability" && value == "async" && exec.leading() {
            exec.core.ctx(0).require_cluster_version(ASYNC_WRITES)?;
        }
        if parameter.name == "maxmemory-policy" && evict::is_s3fifo(&value) && exec.leading() {
            exec.core.ctx(0).require_cluster_version(S3FIFO)?;
        }
        if parameter.name == tiering::SETTING && value == "yes" && exec.leading() {
            exec.core.ctx(0).require_cluster_version(TIERING)?;
        }
        if matches!(parameter.name, "http" | "sentinel") && value == "yes" && exec.leading() {
            exec.core.ctx(0).require_cluster_version(CLIENT_PROTOCOLS)?;
        }
        parsed.push((parameter, value));
    }
    tls_files::derive_authorities(exec, &mut parsed)?;
    revocations::accumulate(exec.core, &mut parsed)?;
    security::check_logins(exec, &mut parsed)?;
    check_data_fits(exec, &parsed).map_err(|reason| set_error(tiering::SETTING, &reason))?;
    Ok(parsed)
}

fn set(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let parsed = parse_set(exec, args)?;

    // Only the primary can store settings. A standby forwards or redirects CONFIG SET, so a node
    // that is not the primary reaches this line only while it is loading its data.
    if !exec.leading() {
        return Err(CommandError::LOADING);
    }
    tls_files::apply(exec, args, &parsed)?;
    for (parameter, value) in parsed {
        if tls_files::is_local(exec.server, parameter.name) {
            continue;
        }
        if parameter.name == "requirepass" && crate::dropin::process_of(exec.server).is_some() {
            dropin::set_password(exec, value.as_bytes())?;
            continue;
        }
        exec.mutate_system(Mutation::SystemPut {
            table: Table::Settings as u8,
            name: parameter.name.as_bytes(),
            value: value.as_bytes(),
        })?;
    }

    adopt_changes(exec.core);
    // Apply a lower maxmemory at once, except in a transaction, whose keys must not be evicted
    // midway.
    if !exec.session.execution.is_nested {
        exec.core.make_room();
    }
    out.ok();
    Ok(())
}

/// Makes the primary act on the settings that it has just stored.
pub(crate) fn adopt_changes(core: &mut EngineState) {
    core.refresh_settings();
    tiering::adopt(core);
    evictor::maintain(core);
}

/// Whether `text` equals the parameter's current value after parsing, so that `YES` matches `yes`.
fn is_current(exec: &Exec<'_>, parameter: &Parameter, text: &[u8]) -> bool {
    let current = value(exec, parameter);
    kinds::parse(parameter.kind, text, &current).as_ref() == Ok(&current)
}

/// Checks that the databases numbered `count` and above are empty.
fn check_databases_empty(exec: &Exec<'_>, count: &str) -> Result<(), String> {
    let ks = &exec.core.ks;
    let first = number::parse_u64(count.as_bytes()).unwrap_or(0);
    let mut beyond = (0..ks.databases()).filter(|db| u64::from(*db) >= first);
    match beyond.find(|db| indexing::is_in_use(ks, *db)) {
        Some(db) => Err(format!(
            "database {db} is not empty; run FLUSHDB on it first"
        )),
        None => Ok(()),
    }
}

/// If the new values turn tiering off, checks that all data fits in memory.
fn check_data_fits(exec: &Exec<'_>, values: &[(&Parameter, String)]) -> Result<(), String> {
    let new_value = |name| {
        values
            .iter()
            .find(|(p, _)| p.name == name)
            .map(|(_, value)| value)
    };
    if !tiering::is_active(exec.core) || new_value(tiering::SETTING).is_none_or(|v| v == "yes") {
        return Ok(());
    }

    let maxmemory = new_value("maxmemory").and_then(|value| value.parse().ok());
    let maxmemory = maxmemory.unwrap_or(exec.core.settings.maxmemory);
    let data_bytes = tiering::data_bytes(exec.core);
    if maxmemory == 0 || data_bytes <= maxmemory {
        return Ok(());
    }
    Err(format!(
        "the data takes {} MiB, but only {} MiB fit in memory; delete keys or choose a larger size",
        data_bytes.div_ceil(1 << 20),
        maxmemory >> 20
    ))
}

/// Whether `name` is one of Redis's persistence parameters that tools often set. CONFIG SET accepts
/// and ignores them, because the log is always synced.
fn is_ignored(name: &str) -> bool {
    matches!(name, "appendonly" | "appendfsync")
}

/// Checks that the open file limit is high enough for `maxclients`.
fn check_file_limit(maxclients: &str) -> Result<(), String> {
    let requested: u64 = maxclients.parse().unwrap_or(u64::MAX);
    let available = client_files();
    if requested <= available {
        return Ok(());
    }
    Err(format!(
        "The operating system is not able to handle the specified number of clients, try with {available}"
    ))
}

fn resetstat(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    tally::publish_all(exec.server);
    exec.server.counters.reset();
    exec.server.http_clients.reset_counters();
    exec.server.stats.reset();
    exec.server.follow.refused.store(0, Relaxed);
    exec.core.reset_stats();
    exec.core.freed.reset();
    if let Some(shards) = exec.server.shards() {
        shards.coordinator.crossing.store(0, Relaxed);
    }
    out.ok();
    Ok(())
}

fn rewrite(_: &mut Exec<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<(), CommandError> {
    Err(CommandError::new(
        "ERR The server is running without a config file",
    ))
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "CONFIG",
        &[
            (
                "GET <pattern>",
                "Show the parameters that match the pattern, with their values.",
            ),
            (
                "SET <directive> <value>",
                "Change parameters on all nodes of the service.",
            ),
            ("RESETSTAT", "Reset the counters that INFO reports."),
            (
                "REWRITE",
                "Not supported: settings are stored with the data, not in a file.",
            ),
        ],
    );
    Ok(())
}
