//! One shard's part of a command that covers all: its ordinary reply in RESP3, and the notes that
//! merging needs beyond that.
//!
//! Invariant: a shard session can run only the commands that `gather` lists, and none that this
//! node's configuration restricts.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_common::memory::{self, pressure};
use pontoon_engine::command::args::database;
use pontoon_engine::command::table::{self, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::{Proto, ReplyBuffer, Value, parse_value};

use super::Kind;
use crate::commands::{self, commandlog};
use crate::dispatch::{self, Exec};
use crate::scripts::{Running, functions};
use crate::{Server, authorize};

/// The bytes of one shard's reply. The rest of what a link accepts is left for the notes.
const REPLY_LEN_MAX: usize = OPERATOR_REPLY_LEN_MAX / 2;
/// How many times its length a reply takes in memory while it is decoded and merged.
const DECODED_FACTOR: usize = 6;

const TOO_LARGE: CommandError =
    CommandError::new("ERR the reply of one shard exceeds 32 MiB; ask for fewer entries");
const NOT_GATHERED: CommandError =
    CommandError::new("NOPERM another shard cannot run this command here");

/// This word and a number precede a command whose keys are not in database 0.
pub(super) const IN_DATABASE: &[u8] = b"SELECT";

pub(super) struct Part {
    pub shard: u16,
    pub reply: Value,
    pub notes: Notes,
}

/// Each command fills in its own fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Notes {
    /// The clients that wait here. One client can wait on several shards.
    pub blocked: Option<BTreeSet<u64>>,
    /// The clients that the command has disconnected.
    pub killed: Vec<u64>,
    /// The times of the returned log entries, in Unix microseconds.
    pub times: Vec<u64>,
    /// The number of entries that the log has ever had, and that it may hold.
    pub logged: u64,
    pub len_max: usize,
}

impl Part {
    pub(super) fn bare(shard: u16, reply: Value) -> Part {
        Part {
            shard,
            reply,
            notes: Notes::default(),
        }
    }

    fn failed(shard: u16, error: &CommandError) -> Part {
        Part::bare(shard, Value::Error(error.as_str().into()))
    }

    /// Runs the command at the client's node.
    pub(super) fn own(
        exec: &mut Exec<'_>,
        shard: u16,
        kind: Kind,
        spec: &Spec,
        args: Args<'_>,
    ) -> Part {
        match run(exec, kind, spec, args) {
            Ok((reply, notes)) => Part::parse(shard, &reply, notes),
            Err(error) => Part::failed(shard, &error),
        }
    }

    /// Reads the answer of [`serve`].
    pub(super) fn decode(shard: u16, answer: Value) -> Part {
        if let Some([Value::Bulk(reply), Value::Bulk(notes)]) = answer.as_slice() {
            let notes = serde_json::from_slice(notes).unwrap_or_default();
            return Part::parse(shard, reply, notes);
        }
        Part::bare(shard, answer)
    }

    fn parse(shard: u16, encoded: &[u8], notes: Notes) -> Part {
        let bytes = DECODED_FACTOR * encoded.len();
        if !memory::fits_scratch(bytes) {
            return Part::failed(shard, &CommandError::NO_MEMORY_FOR_REPLY);
        }
        pressure::note_growth(bytes);

        let reply = match parse_value(encoded) {
            Ok(Some((reply, _))) => reply,
            _ => Value::Error(format!("ERR shard {shard} sent a malformed reply")),
        };
        Part {
            shard,
            reply,
            notes,
        }
    }
}

fn run(
    exec: &mut Exec<'_>,
    kind: Kind,
    spec: &Spec,
    args: Args<'_>,
) -> Result<(BytesMut, Notes), CommandError> {
    let server = exec.server;
    let kills = matches!(kind, Kind::ClientKill | Kind::OneClient);
    let clients = kills.then(|| server.clients.list());

    let mut reply = ReplyBuffer::new(Proto::Resp3).budgeted();
    commands::handler_of(spec).ok_or(NOT_GATHERED)?(exec, args, &mut reply)?;
    if let Some(error) = CommandError::of_overflow(&mut reply) {
        return Err(error);
    }
    if reply.len() > REPLY_LEN_MAX {
        return Err(TOO_LARGE);
    }

    let killed = clients.iter().flatten().filter(|client| client.killed());
    let mut notes = Notes {
        killed: killed.map(|client| client.id).collect(),
        ..Notes::default()
    };
    match kind {
        Kind::Info if server.counters.blocked.load(Relaxed) == 0 => {
            notes.blocked = Some(BTreeSet::new())
        }
        Kind::Info => notes.blocked = Some(server.clients.blocked()),
        Kind::AclLog => notes.len_max = authorize::log_len_max(exec.core),
        Kind::LogEntries | Kind::LogLen => {
            let (log, len_max) = commandlog::named_by(server, exec.core, args);
            let log = log.lock();
            notes.len_max = len_max;
            notes.logged = log.next_id;
            let times = log.times.iter().copied();
            notes.times = times.take(entries_wanted(args.get(2).copied())).collect();
        }
        _ => {}
    }
    Ok((reply.take(), notes))
}

/// The number of entries that a log's command asks for with this argument.
pub(super) fn entries_wanted(count: Option<&[u8]>) -> usize {
    let count = count.and_then(pontoon_resp::number::parse_i64);
    count.map_or(10, |count| usize::try_from(count).unwrap_or(usize::MAX))
}

fn split_database(command: Args<'_>) -> Result<(u32, Args<'_>), CommandError> {
    match command {
        [IN_DATABASE, db, command @ ..] => Ok((database(db, u32::MAX)?, command)),
        _ => Ok((0, command)),
    }
}

fn resolve(server: &Server, command: Args<'_>) -> Result<(&'static Spec, Kind), CommandError> {
    let spec = command.first().and_then(|_| table::resolve(command).ok());
    let spec = spec.filter(|spec| spec.accepts(command.len()));
    let spec = spec.filter(|spec| !dispatch::is_restricted(server, spec));
    let kind = spec.and_then(|spec| Kind::of(spec, command));
    spec.zip(kind).ok_or(NOT_GATHERED)
}

fn write(reply: &[u8], notes: &Notes, out: &mut ReplyBuffer) {
    out.array(2);
    out.bulk(reply);
    out.bulk(&serde_json::to_vec(notes).unwrap_or_default());
}

/// Runs a command of a client of shard `origin`.
pub(in crate::shards) fn serve(
    exec: &mut Exec<'_>,
    origin: u16,
    command: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let (db, command) = split_database(command)?;
    let (spec, kind) = resolve(exec.server, command)?;
    if kind == Kind::Monitor {
        exec.server.monitors.relay.subscribe(origin);
        out.ok();
        return Ok(());
    }

    exec.session.db = db;
    let result = run(exec, kind, spec, command);
    exec.session.db = 0;

    let (reply, notes) = result?;
    write(&reply, &notes, out);
    Ok(())
}

/// Like [`serve`], while a slow script holds the engine's lock.
pub(in crate::shards) fn serve_during_script(
    server: &Server,
    running: &Running,
    command: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let mut reply = ReplyBuffer::new(Proto::Resp3);
    match resolve(server, split_database(command)?.1)?.1 {
        kind @ (Kind::ScriptKill | Kind::FunctionKill) => {
            let is_function = kind == Kind::FunctionKill;
            server.scripts.kill(is_function, &server.engine.kill)?;
            reply.ok();
        }
        Kind::FunctionStats if running.function => {
            functions::write_stats(server, Some(running), &mut reply);
        }
        _ => return Err(running.busy()),
    }
    write(reply.as_slice(), &Notes::default(), out);
    Ok(())
}

/// Ends the routed sessions of `clients` on this node.
pub(in crate::shards) fn close_routed(server: &Server, clients: &[u64]) {
    let clients: BTreeSet<u64> = clients.iter().copied().collect();
    for session in server.clients.list() {
        if session.is_routed() && clients.contains(&session.routed_for.load(Relaxed)) {
            session.kill();
        }
    }
}

/// Writes a decoded reply in the protocol of `out`.
pub(super) fn encode(value: &Value, out: &mut ReplyBuffer) {
    match value {
        Value::Simple(text) => out.simple(text),
        Value::Error(text) => out.error(text),
        Value::Int(number) => out.int(*number),
        Value::Bulk(bytes) => out.bulk(bytes),
        Value::Null => out.null(),
        Value::NullArray => out.null_array(),
        Value::Double(number) => out.double(*number),
        Value::Bool(flag) => out.bool(*flag),
        Value::BigNumber(digits) => out.big_number(digits),
        Value::Verbatim(format, text) => out.verbatim(*format, text),
        Value::Attribute(_, value) => encode(value, out),
        Value::Array(values) | Value::Set(values) | Value::Push(values) => {
            out.array(values.len());
            values.iter().for_each(|value| encode(value, out));
        }
        Value::Map(pairs) => {
            out.map(pairs.len());
            for (key, value) in pairs {
                encode(key, out);
                encode(value, out);
            }
        }
    }
}
