//! The CONFIG command. Parameters that apply to Pontoon take effect; the others are only stored and
//! shown, with Redis 7.2's defaults.
//!
//! Invariants: CONFIG SET changes all the named parameters or none. A setting belongs to the
//! service: it goes through the log, every node adopts it when it applies the entry (`take`), and
//! it survives restarts and failovers. A parameter that was never set, or whose change was rolled
//! back, has the value from the node's configuration.

mod kinds;
mod live;
mod security;
mod table;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_common::limits::FILES_RESERVED;
use pontoon_common::rlimit::open_files_limit;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_engine::{EngineState, evictor};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::version::{ASYNC_WRITES, S3FIFO};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Keys, evict};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::{glob, number};

use crate::Server;
use crate::dispatch::{Exec, Handler};
use live::{Change, See};
use table::{HIDDEN, IMMUTABLE, PARAMETERS, PROTECTED, Parameter};

pub use kinds::memory;

pub const COMMANDS: &[(&str, Handler)] = &[
    ("config|get", get),
    ("config|set", set),
    ("config|resetstat", resetstat),
    ("config|rewrite", rewrite),
    ("config|help", help),
];

/// What a parameter shows.
fn value(x: &Exec<'_>, parameter: &Parameter) -> String {
    let see = See {
        core: x.core,
        server: x.server,
    };
    seen(&see, parameter)
}

fn seen(see: &See<'_>, parameter: &Parameter) -> String {
    if let Some(row) = live::of(parameter.name) {
        return (row.get)(see);
    }
    let kept = see.core.settings.shown.get(parameter.name);
    kept.map_or(parameter.default, |v| v).to_string()
}

fn put(change: &mut Change<'_>, parameter: &Parameter, value: &str) {
    match live::of(parameter.name) {
        Some(row) => {
            if let Some(set) = row.set {
                set(change, value);
            }
        }
        None => {
            let shown = &mut change.core.settings.shown;
            shown.insert(parameter.name.into(), value.into());
        }
    }
}

/// What this node's configuration has of parameters that the service has set.
#[derive(Default)]
pub struct Own(BTreeMap<String, String>);

/// Takes the service's settings as they are in the data set now.
pub fn take(own: &mut Own, core: &mut EngineState, server: &Server) {
    let set: BTreeMap<String, String> = core
        .ks
        .system
        .iter(Table::Settings)
        .map(|(name, value)| {
            let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
            (text(name), text(value))
        })
        .collect();
    let mut change = Change { core, server };
    let gone: Vec<String> = own
        .0
        .keys()
        .filter(|n| !set.contains_key(*n))
        .cloned()
        .collect();
    for name in gone {
        if let (Some(value), Some(parameter)) =
            (own.0.remove(&name), table::by_name(name.as_bytes()))
        {
            put(&mut change, parameter, &value);
        }
    }
    for (name, value) in set {
        // One of a newer version is its nodes' to know.
        let Some(parameter) = table::by_name(name.as_bytes()) else {
            continue;
        };
        let see = See {
            core: change.core,
            server,
        };
        let before = seen(&see, parameter);
        own.0.entry(name).or_insert_with(|| before.clone());
        if before != value {
            put(&mut change, parameter, &value);
        }
    }
}

/// What a parameter shows, by its name; empty where there is none of that name.
pub fn shown(x: &Exec<'_>, name: &str) -> String {
    table::by_name(name.as_bytes()).map_or_else(String::new, |p| value(x, p))
}

fn get(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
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
                // Under the name that was asked for.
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
        out.bulk(parameter.kind.shown(value(x, parameter)).as_bytes());
    }
    Ok(())
}

fn refused(name: &str, why: &str) -> CommandError {
    CommandError::text(format!(
        "ERR CONFIG SET failed (possibly related to argument '{name}') - {why}"
    ))
}

fn set(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if !args.len().is_multiple_of(2) {
        return Err(CommandError::SYNTAX);
    }
    let mut chosen: Vec<(&Parameter, &str, &[u8])> = Vec::new();
    for pair in args[2..].chunks_exact(2) {
        let given = quoted(pair[0]);
        let Some(parameter) = table::by_name(pair[0]) else {
            return Err(CommandError::text(format!(
                "ERR Unknown option or number of arguments for CONFIG SET - '{given}'"
            )));
        };
        let settable = live::of(parameter.name).is_none_or(|row| row.set.is_some());
        if parameter.traits & PROTECTED != 0 {
            return Err(refused(&given, "can't set protected config"));
        }
        if parameter.traits & IMMUTABLE != 0 {
            return Err(refused(&given, "can't set immutable config"));
        }
        // What this node's own configuration decides may be set to what it is.
        if !settable && !is_current(x, parameter, pair[1]) && !is_harmless(parameter.name) {
            return Err(refused(&given, security::refusal(parameter.name)));
        }
        if chosen.iter().any(|(p, ..)| p.name == parameter.name) {
            return Err(refused(&given, "duplicate parameter"));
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
        let current = value(x, parameter);
        let value = parameter
            .kind
            .parse(text, &current)
            .map_err(|why| refused(name, &why))?;
        if parameter.name == "maxclients" {
            files_for(&value).map_err(|why| refused(name, &why))?;
        }
        if parameter.name == "databases" {
            nothing_beyond(x, &value).map_err(|why| refused(name, &why))?;
        }
        if parameter.name == "durability" && value == "async" && x.leading() {
            x.core.ctx(0).require_cluster_version(ASYNC_WRITES)?;
        }
        if parameter.name == "maxmemory-policy" && evict::is_s3fifo(&value) && x.leading() {
            x.core.ctx(0).require_cluster_version(S3FIFO)?;
        }
        parsed.push((parameter, value));
    }
    // What is loading has no settings yet that these could be compared with.
    if !x.leading() {
        return Err(CommandError::LOADING);
    }
    for (parameter, value) in parsed {
        x.change_system(Mutation::SystemPut {
            table: Table::Settings as u8,
            name: parameter.name.as_bytes(),
            value: value.as_bytes(),
        })?;
    }
    x.core.take_settings();
    evictor::maintain(x.core);
    // What does not fit any more goes at once, but not from within a transaction: that finds its keys as it left them.
    if !x.session.in_exec {
        x.core.make_room();
    }
    out.ok();
    Ok(())
}

/// Whether `text` is the parameter's current value, however it is spelled.
fn is_current(x: &Exec<'_>, parameter: &Parameter, text: &[u8]) -> bool {
    let current = value(x, parameter);
    parameter.kind.parse(text, &current).as_ref() == Ok(&current)
}

/// That no database from number `count` on has keys.
fn nothing_beyond(x: &Exec<'_>, count: &str) -> Result<(), String> {
    let ks = &x.core.ks;
    let first = number::parse_u64(count.as_bytes()).unwrap_or(0);
    let mut beyond = (0..ks.databases()).filter(|db| u64::from(*db) >= first);
    match beyond.find(|db| ks.db_size(*db).keys > 0) {
        Some(db) => Err(format!(
            "database {db} is not empty; run FLUSHDB on it first"
        )),
        None => Ok(()),
    }
}

/// Parameters of Redis's persistence, which scripts set at will: accepted, without effect, since the log syncs anyway.
fn is_harmless(name: &str) -> bool {
    matches!(name, "appendonly" | "appendfsync")
}

/// The open files that a process may have must suffice for that many clients.
fn files_for(maxclients: &str) -> Result<(), String> {
    let wanted: u64 = maxclients.parse().unwrap_or(u64::MAX);
    let most = open_files_limit().saturating_sub(FILES_RESERVED);
    if wanted <= most {
        return Ok(());
    }
    Err(format!(
        "The operating system is not able to handle the specified number of clients, try with {most}"
    ))
}

fn resetstat(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.server.counters.reset();
    x.server.stats.reset();
    x.server.follow.refused.store(0, Relaxed);
    x.core.reset_stats();
    x.core.freed.reset();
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
