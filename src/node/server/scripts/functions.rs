//! FUNCTION and FCALL.
//!
//! Libraries are stored in a replicated system table, from which the loaded functions are derived.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use smallvec::SmallVec;

use pontoon_common::limits::LIBRARY_LOAD_MAX;
use pontoon_common::memory;
use pontoon_engine::command::args::is;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::rdb;
use pontoon_keyspace::system::Table;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::glob;
use pontoon_resp::number::parse_i64;
use pontoon_script::Registered;

use crate::Server;
use crate::dispatch::{Exec, Handler};
use crate::limits::{LIBRARIES_BYTES_MAX, LIBRARIES_MAX, script_share};
use crate::scripts::caller::{self, Plan, number_of_keys};
use crate::scripts::{CachedVm, Library, Running};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("fcall", |exec, args, out| fcall(exec, args, out, false)),
    ("fcall_ro", |exec, args, out| fcall(exec, args, out, true)),
    ("function|load", load),
    ("function|delete", delete),
    ("function|flush", flush),
    ("function|list", list),
    ("function|dump", dump),
    ("function|restore", restore),
    ("function|stats", stats),
    ("function|kill", kill),
    ("function|help", function_help),
];

const TABLE: u8 = Table::Libraries as u8;
const NO_LIBRARY: CommandError = CommandError::new("ERR Library not found");
const NO_FUNCTION: CommandError = CommandError::new("ERR Function not found");

/// Calls `f` with the Lua VM, after updating the VM's functions from the stored libraries. Makes
/// the command's reply wait until any pending change to the system tables is committed.
fn with_vm<R>(exec: &mut Exec<'_>, f: impl FnOnce(&mut CachedVm) -> R) -> Result<R, CommandError> {
    exec.wait = exec.wait.max(exec.core.gate.system());
    exec.server
        .scripts
        .with_vm(&exec.server.engine.kill, &exec.core.ks.system, f)
}

fn fcall(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    read_only: bool,
) -> Result<(), CommandError> {
    caller::feed_monitors(exec, args);
    let found = with_vm(exec, |vm| vm.function(args[1]).cloned())?;
    let Registered {
        name,
        marks,
        callback,
        ..
    } = found.ok_or(NO_FUNCTION)?;
    let keys = number_of_keys(args, |text| {
        parse_i64(text).ok_or(CommandError::new("ERR Bad number of keys provided"))
    })?;

    let name = String::from_utf8_lossy(&name);
    let plan = Plan {
        name: &name,
        script: callback,
        marks: Some(marks),
        function: true,
        read_only,
        command: args,
        keys,
    };
    caller::run(exec, &plan, out)
}

fn already_exists(name: &[u8]) -> String {
    format!("'{}' already exists", String::from_utf8_lossy(name))
}

fn check_library_name(name: &[u8], is_taken: bool) -> Result<(), CommandError> {
    if is_taken {
        let text = format!("ERR Library {}", already_exists(name));
        return Err(CommandError::text(text));
    }
    Ok(())
}

/// Stores libraries in the system table and registers them in the VM, replacing those of the same
/// name.
fn store_libraries(
    exec: &mut Exec<'_>,
    libraries: Vec<(Vec<u8>, Library)>,
) -> Result<(), CommandError> {
    let (mut count, mut bytes) = exec.core.ks.system.table(Table::Libraries).size();
    for (name, library) in &libraries {
        let old = exec.core.ks.system.table(Table::Libraries).get(name);
        count += usize::from(old.is_none());
        bytes = bytes + library.code.len() - old.map_or(0, |old| old.len());
    }
    if count > LIBRARIES_MAX || bytes > LIBRARIES_BYTES_MAX {
        return Err(CommandError::new(
            "ERR the number or total size of function libraries exceeds the limit",
        ));
    }

    // Libraries cannot be evicted, so refuse to store more if too little memory would remain to run
    // their functions.
    let held = bytes + exec.server.scripts.memory.load(Relaxed);
    if held > script_share() && !exec.session.replication.is_source && !memory::fits(script_share())
    {
        return Err(CommandError::NO_MEMORY);
    }

    let mut ctx = exec.core.ctx(0);
    for (name, library) in &libraries {
        ctx.mutate(Mutation::SystemPut {
            table: TABLE,
            name,
            value: &library.code,
        })?;
    }
    exec.wait = exec.wait.max(ctx.wait);

    let system = &exec.core.ks.system;
    if let Some(vm) = &mut *exec.server.scripts.machine.lock() {
        for (name, library) in libraries {
            vm.adopt(name, library, system);
        }
    }
    with_vm(exec, |_| ())
}

fn load(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (code, options) = args[2..]
        .split_last()
        .ok_or(CommandError::new("ERR Function code is missing"))?;
    for option in options {
        if !is(option, "replace") {
            let option = quoted(option);
            return Err(CommandError::text(format!(
                "ERR Unknown option given: {option}"
            )));
        }
    }

    let replace = !options.is_empty();
    let (name, library) = with_vm(exec, |vm| {
        let (name, library) = vm.load(code, LIBRARY_LOAD_MAX, |name| {
            check_library_name(name, !replace && vm.libraries().contains_key(name))
        })?;
        match vm.collision(&library, |owner| owner == name) {
            Some(f) => Err(collision_error(f)),
            None => Ok((name, library)),
        }
    })??;

    let reply = name.clone();
    store_libraries(exec, vec![(name, library)])?;
    out.bulk(&reply);
    Ok(())
}

fn collision_error(f: &Registered) -> CommandError {
    let name = String::from_utf8_lossy(&f.name);
    CommandError::text(format!("ERR Function {name} already exists"))
}

fn delete(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.wait = exec.wait.max(exec.core.gate.system());
    if exec
        .core
        .ks
        .system
        .table(Table::Libraries)
        .get(args[2])
        .is_none()
    {
        return Err(NO_LIBRARY);
    }
    delete_libraries(exec, [args[2].to_vec()])?;
    out.ok();
    Ok(())
}

fn delete_libraries(
    exec: &mut Exec<'_>,
    names: impl IntoIterator<Item = Vec<u8>>,
) -> Result<(), CommandError> {
    let mut ctx = exec.core.ctx(0);
    for name in names {
        ctx.mutate(Mutation::SystemDel {
            table: TABLE,
            name: &name,
        })?;
    }
    exec.wait = exec.wait.max(ctx.wait);
    with_vm(exec, |_| ())
}

fn library_names(exec: &Exec<'_>) -> Vec<Vec<u8>> {
    let libraries = exec.core.ks.system.table(Table::Libraries).iter();
    libraries.map(|(name, _)| name.to_vec()).collect()
}

fn flush(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    match &args[2..] {
        [] => {}
        [mode] if is(mode, "sync") || is(mode, "async") => {}
        [_] => {
            return Err(CommandError::new(
                "ERR FUNCTION FLUSH only supports SYNC|ASYNC option",
            ));
        }
        _ => return Err(CommandError::subcommand(args)),
    }

    let all = library_names(exec);
    delete_libraries(exec, all)?;
    out.ok();
    Ok(())
}

fn list(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mut with_code = false;
    let mut pattern = None;
    let mut rest = args[2..].iter();
    while let Some(arg) = rest.next() {
        if !with_code && is(arg, "withcode") {
            with_code = true;
        } else if pattern.is_none() && is(arg, "libraryname") {
            let missing = CommandError::new("ERR library name argument was not given");
            pattern = Some(*rest.next().ok_or(missing)?);
        } else {
            let arg = quoted(arg);
            return Err(CommandError::text(format!("ERR Unknown argument {arg}")));
        }
    }

    with_vm(exec, |vm| {
        let matches = |name: &[u8]| pattern.is_none_or(|p| glob::matches_nocase(p, name));
        let libraries: SmallVec<_, 16> = vm
            .libraries()
            .iter()
            .filter(|(name, _)| matches(name))
            .collect();

        out.array(libraries.len());
        for (name, library) in libraries {
            out.map(if with_code { 4 } else { 3 });
            out.bulk(b"library_name");
            out.bulk(name);
            out.bulk(b"engine");
            out.bulk(b"LUA");
            out.bulk(b"functions");
            out.array(library.functions.len());
            for f in &library.functions {
                out.map(3);
                out.bulk(b"name");
                out.bulk(&f.name);
                out.bulk(b"description");
                out.bulk_or_null(f.description.as_deref());
                out.bulk(b"flags");
                out.set(f.marks.names().count());
                f.marks.names().for_each(|flag| out.simple(flag));
            }
            if with_code {
                out.bulk(b"library_code");
                out.bulk(&library.code);
            }
        }
    })
}

fn dump(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.wait = exec.wait.max(exec.core.gate.system());
    let mut parts = Vec::new();
    for (_, code) in exec.core.ks.system.table(Table::Libraries).iter() {
        parts.push(rdb::kind::FUNCTION);
        rdb::output::put_string(&mut parts, code);
    }
    out.bulk(&rdb::payload::add_footer(parts));
    Ok(())
}

/// How FUNCTION RESTORE treats the existing libraries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Policy {
    Append,
    Replace,
    Flush,
}

fn restore(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let policy = match &args[3..] {
        [] => Policy::Append,
        [mode] if is(mode, "append") => Policy::Append,
        [mode] if is(mode, "replace") => Policy::Replace,
        [mode] if is(mode, "flush") => Policy::Flush,
        [_] => {
            return Err(CommandError::new(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.",
            ));
        }
        _ => return Err(CommandError::subcommand(args)),
    };

    let invalid = CommandError::new("ERR DUMP payload version or checksum are wrong");
    let parts = rdb::payload::strip_known_footer(args[2]).ok_or(invalid)?;

    let libraries = with_vm(exec, |vm| {
        let libraries = load_payload(vm, parts)?;
        let named = |name: &[u8]| libraries.iter().any(|(n, _)| n == name);
        if policy == Policy::Append
            && let Some((name, _)) = libraries
                .iter()
                .find(|(n, _)| vm.libraries().contains_key(n))
        {
            let name = String::from_utf8_lossy(name);
            return Err(CommandError::text(format!(
                "ERR Library {name} already exists"
            )));
        }

        let is_replaced = |owner: &[u8]| policy == Policy::Flush || named(owner);
        for (_, library) in &libraries {
            if let Some(f) = vm.collision(library, is_replaced) {
                return Err(collision_error(f));
            }
        }
        Ok(libraries)
    })??;

    let savepoint = exec.core.savepoint();
    if policy == Policy::Flush {
        let all = library_names(exec);
        delete_libraries(exec, all)?;
    }
    if let Err(error) = store_libraries(exec, libraries) {
        exec.core.rollback(savepoint);
        return Err(error);
    }

    out.ok();
    Ok(())
}

/// Loads the libraries from the body of a FUNCTION DUMP payload.
fn load_payload(vm: &CachedVm, parts: &[u8]) -> Result<Vec<(Vec<u8>, Library)>, CommandError> {
    let fail = |text: &'static str| Err(CommandError::new(text));
    let mut input = rdb::input::Input::new(parts);
    let mut libraries: Vec<(Vec<u8>, Library)> = Vec::new();
    let deadline = Instant::now() + LIBRARY_LOAD_MAX;

    while input.taken() < parts.len() as u64 {
        match input.byte() {
            Ok(rdb::kind::FUNCTION) => {}
            Ok(rdb::kind::FUNCTION_OLD) => return fail("ERR Pre-GA function format not supported"),
            Ok(_) => return fail("ERR given type is not a function"),
            Err(_) => return fail("ERR can not read data type"),
        }
        let Ok(code) = input.string() else {
            return fail("ERR Failed loading library payload");
        };
        if libraries.len() >= LIBRARIES_MAX {
            return fail("ERR the number or total size of function libraries exceeds the limit");
        }

        let remaining = deadline.saturating_duration_since(Instant::now());
        let is_loaded = |name: &[u8]| libraries.iter().any(|(n, _)| n == name);
        let (name, library) = vm.load(&code, remaining, |name| {
            check_library_name(name, is_loaded(name))
        })?;

        let registered = |f: &&Registered| {
            let same = |g: &Registered| g.name.eq_ignore_ascii_case(&f.name);
            libraries.iter().any(|(_, l)| l.functions.iter().any(same))
        };
        if let Some(f) = library.functions.iter().find(registered) {
            return Err(collision_error(f));
        }
        libraries.push((name, library));
    }
    Ok(libraries)
}

fn stats(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    with_vm(exec, |_| ())?;
    write_stats(exec.server, None, out);
    Ok(())
}

/// Writes the reply to FUNCTION STATS. `running` is the function that is executing, if any.
pub(crate) fn write_stats(server: &Server, running: Option<&Running>, out: &mut ReplyBuffer) {
    out.map(2);
    out.bulk(b"running_script");
    match running {
        None => out.null(),
        Some(running) => {
            out.map(3);
            out.bulk(b"name");
            out.bulk(running.name.as_bytes());
            out.bulk(b"command");
            out.array(running.command.len());
            running.command.iter().for_each(|arg| out.bulk(arg));
            out.bulk(b"duration_ms");
            out.int(running.since.elapsed().as_millis() as i64);
        }
    }

    out.bulk(b"engines");
    out.map(1);
    out.bulk(b"LUA");
    out.map(2);
    out.bulk(b"libraries_count");
    out.int(server.scripts.libraries.load(Relaxed) as i64);
    out.bulk(b"functions_count");
    out.int(server.scripts.functions.load(Relaxed) as i64);
}

fn kill(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.server.scripts.kill(true, &exec.server.engine.kill)?;
    out.ok();
    Ok(())
}

fn function_help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "FUNCTION",
        &[
            ("LOAD [REPLACE] <FUNCTION CODE>", "Load a library."),
            (
                "DELETE <LIBRARY NAME>",
                "Delete a library and its functions.",
            ),
            (
                "LIST [LIBRARYNAME PATTERN] [WITHCODE]",
                "Show the libraries and their functions.",
            ),
            (
                "STATS",
                "Show the running function and the number of libraries and functions.",
            ),
            ("KILL", "Stop the running function."),
            ("FLUSH [ASYNC|SYNC]", "Delete all libraries."),
            ("DUMP", "Serialize all libraries for FUNCTION RESTORE."),
            (
                "RESTORE <PAYLOAD> [FLUSH|APPEND|REPLACE]",
                "Load serialized libraries. FLUSH first deletes all others, APPEND only adds, and REPLACE overwrites those of the same name.",
            ),
        ],
    );
    Ok(())
}
