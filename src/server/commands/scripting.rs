//! The EVAL family and SCRIPT.
//!
//! Scripts for EVALSHA are stored in a replicated system table, from which the compiled cache is
//! derived.

use std::sync::atomic::Ordering::Relaxed;

use smallvec::SmallVec;

use pontoon_common::disk_space::Space;
use pontoon_common::limits::SCRIPT_CODE_MAX;
use pontoon_common::memory;
use pontoon_engine::command::args::{int, is};
use pontoon_engine::command::help;
use pontoon_engine::command::table::Flags;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::System;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_resp::ReplyBuffer;
use pontoon_script::sha1_hex;

use crate::dispatch::{self, Exec, Handler};
use crate::limits::{SCRIPTS_BYTES_MAX, SCRIPTS_MAX, script_share};
use crate::scripts::caller::{self, Plan, number_of_keys};

pub const COMMANDS: &[(&str, Handler)] = &[
    ("eval", |x, args, out| eval(x, args, out, false)),
    ("eval_ro", |x, args, out| eval(x, args, out, true)),
    ("evalsha", |x, args, out| evalsha(x, args, out, false)),
    ("evalsha_ro", |x, args, out| evalsha(x, args, out, true)),
    ("script|load", load),
    ("script|exists", exists),
    ("script|show", show),
    ("script|flush", flush),
    ("script|kill", kill),
    ("script|debug", debug),
    ("script|help", script_help),
];

const NO_SCRIPT: CommandError = CommandError::new("NOSCRIPT No matching script. Please use EVAL.");

fn eval(
    x: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    read_only: bool,
) -> Result<(), CommandError> {
    caller::announce(x, args);
    let keys = number_of_keys(args, int)?;
    let sha = name(args[1])?;
    let plan = plan(x, &sha, args[1], args, keys, read_only)?;
    // Where the disk is full it runs all the same: EVALSHA will ask for it once more.
    if x.server.disk.for_commands() == Space::Ok {
        keep(x, &sha, args[1])?;
    }
    caller::run(x, &plan, out)
}

/// The SHA-1 of a script that is not too long to be compiled, nor to be walked while all others wait.
fn name(body: &[u8]) -> Result<String, CommandError> {
    if body.len() > SCRIPT_CODE_MAX {
        return Err(CommandError::new(
            "ERR Error compiling script (new function): not enough memory",
        ));
    }
    Ok(sha1_hex(body))
}

fn evalsha(
    x: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    read_only: bool,
) -> Result<(), CommandError> {
    caller::announce(x, args);
    x.wait = x.wait.max(x.core.gate.system());
    if args[1].len() != 40 {
        return Err(NO_SCRIPT);
    }
    let keys = number_of_keys(args, int)?;
    let sha = String::from_utf8_lossy(args[1]).to_ascii_lowercase();
    let body = x.core.ks.system.get(Table::Scripts, sha.as_bytes());
    let body = body.cloned().ok_or(NO_SCRIPT)?;
    let plan = plan(x, &sha, &body, args, keys, read_only)?;
    caller::run(x, &plan, out)
}

fn plan<'a>(
    x: &Exec<'_>,
    name: &'a str,
    body: &[u8],
    command: Args<'a>,
    keys: usize,
    read_only: bool,
) -> Result<Plan<'a>, CommandError> {
    let scripts = &x.server.scripts;
    let (script, marks) = scripts.machine(&x.server.engine.kill, &x.core.ks.system, |m| {
        m.script(name, body)
    })??;
    Ok(Plan {
        name,
        script,
        marks,
        function: false,
        read_only,
        command,
        keys,
    })
}

/// Keeps a script for EVALSHA, at all nodes.
fn keep(x: &mut Exec<'_>, sha: &str, body: &[u8]) -> Result<(), CommandError> {
    let system = &x.core.ks.system;
    if system.get(Table::Scripts, sha.as_bytes()).is_some() {
        // It may be another's that is not committed: then a later EVALSHA could fail after this reply.
        x.wait = x.wait.max(x.core.gate.system());
        return Ok(());
    }
    let grows = Flags::WRITE.union(Flags::DENYOOM);
    if let Some(fail) = dispatch::no_room(x.server.disk.for_commands(), grows) {
        return Err(fail);
    }
    if body.len() > SCRIPTS_BYTES_MAX {
        return Ok(());
    }

    let forgotten = displaced(system, sha.as_bytes(), body.len());
    let mut ctx = x.core.ctx(0);
    let table = Table::Scripts as u8;
    for name in &forgotten {
        ctx.apply(Mutation::SystemDel { table, name })?;
    }
    ctx.apply(Mutation::SystemPut {
        table,
        name: sha.as_bytes(),
        value: body,
    })?;
    x.wait = x.wait.max(ctx.wait);
    Ok(())
}

/// The cached scripts that must make room for a new one of `len` bytes.
fn displaced(system: &System, sha: &[u8], len: usize) -> SmallVec<[Vec<u8>; 1]> {
    let (mut count, mut bytes) = system.size(Table::Scripts);
    let bytes_max = if memory::recently_free() < 2 * script_share() {
        bytes.clamp(script_share(), SCRIPTS_BYTES_MAX)
    } else {
        SCRIPTS_BYTES_MAX
    };

    // Starting at the new name picks at random. Starting at the lowest would leave only high names,
    // and each new script would then displace the one that was loaded just before it.
    let later = system
        .iter(Table::Scripts)
        .skip_while(|(name, _)| *name < sha);
    let mut candidates = later.chain(system.iter(Table::Scripts)).take(count);

    let mut names = SmallVec::new();
    while (count >= SCRIPTS_MAX || bytes + len > bytes_max)
        && let Some((name, script)) = candidates.next()
    {
        count -= 1;
        bytes -= script.len();
        names.push(name.to_vec());
    }
    names
}

fn load(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let sha = name(args[2])?;
    let scripts = &x.server.scripts;
    scripts.machine(&x.server.engine.kill, &x.core.ks.system, |m| {
        m.script(&sha, args[2]).map(|_| ())
    })??;
    keep(x, &sha, args[2])?;
    out.bulk(sha.as_bytes());
    Ok(())
}

fn exists(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.wait = x.wait.max(x.core.gate.system());
    out.array(args.len() - 2);
    for sha in &args[2..] {
        let known = x
            .core
            .ks
            .system
            .get(Table::Scripts, &sha.to_ascii_lowercase());
        out.int(known.is_some().into());
    }
    Ok(())
}

fn show(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.wait = x.wait.max(x.core.gate.system());
    let sha = args[2].to_ascii_lowercase();
    let body = x.core.ks.system.get(Table::Scripts, &sha);
    out.bulk(body.ok_or(CommandError::new("NOSCRIPT No matching script."))?);
    Ok(())
}

fn flush(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 3 || args.len() == 3 && !is(args[2], "sync") && !is(args[2], "async") {
        return Err(CommandError::new(
            "ERR SCRIPT FLUSH only support SYNC|ASYNC option",
        ));
    }
    let scripts = x.core.ks.system.iter(Table::Scripts);
    let names: Vec<Vec<u8>> = scripts.map(|(name, _)| name.to_vec()).collect();
    let mut ctx = x.core.ctx(0);
    let table = Table::Scripts as u8;
    for name in &names {
        ctx.apply(Mutation::SystemDel { table, name })?;
    }
    x.wait = x.wait.max(ctx.wait).max(x.core.gate.system());
    x.server.scripts.shrink();
    if let Some(machine) = &mut *x.server.scripts.machine.lock() {
        machine.forget_scripts();
    }
    out.ok();
    Ok(())
}

fn kill(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.server.scripts.kill(false, &x.server.engine.kill)?;
    out.ok();
    Ok(())
}

fn debug(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if is(args[2], "no") {
        out.ok();
        return Ok(());
    }
    if is(args[2], "yes") || is(args[2], "sync") {
        return Err(CommandError::new("ERR the Lua debugger is not supported"));
    }
    Err(CommandError::new("ERR Use SCRIPT DEBUG YES/SYNC/NO"))
}

/// Bytes of the scripts that are kept and how many there are; bytes of the machine; libraries and functions.
pub fn stats(x: &Exec<'_>) -> [u64; 5] {
    let (count, bytes) = x.core.ks.system.size(Table::Scripts);
    let scripts = &x.server.scripts;
    let [memory, libraries, functions] =
        [&scripts.memory, &scripts.libraries, &scripts.functions].map(|n| n.load(Relaxed) as u64);
    [count as u64, bytes as u64, memory, libraries, functions]
}

fn script_help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "SCRIPT",
        &[
            (
                "DEBUG (YES|SYNC|NO)",
                "Only NO is accepted: the Lua debugger is not supported.",
            ),
            (
                "EXISTS <sha1> [<sha1> ...]",
                "Check which of the scripts are cached.",
            ),
            ("FLUSH [ASYNC|SYNC]", "Delete all cached scripts."),
            ("KILL", "Stop the running script."),
            (
                "LOAD <script>",
                "Cache a script for EVALSHA without running it.",
            ),
            ("SHOW <sha1>", "Show the source of a cached script."),
        ],
    );
    Ok(())
}
