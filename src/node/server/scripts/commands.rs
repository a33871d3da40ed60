//! The EVAL family and SCRIPT.
//!
//! The source of each script for EVALSHA is stored in a replicated system table. Each node compiles
//! scripts from that table on demand, and caches the result.

use std::sync::atomic::Ordering::Relaxed;

use smallvec::SmallVec;

use pontoon_common::disk_space::Space;
use pontoon_common::limits::SCRIPT_CODE_MAX;
use pontoon_common::memory;
use pontoon_engine::EngineState;
use pontoon_engine::command::args::{int, is};
use pontoon_engine::command::help;
use pontoon_engine::command::table::Flags;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::System;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_resp::ReplyBuffer;
use pontoon_script::sha1_hex;

use crate::Server;
use crate::dispatch::{self, Exec, Handler};
use crate::limits::{SCRIPTS_BYTES_MAX, SCRIPTS_MAX, script_share};
use crate::region::{find_script, keep_script};
use crate::scripts::caller::{self, Plan, number_of_keys};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("eval", |exec, args, out| eval(exec, args, out, false)),
    ("eval_ro", |exec, args, out| eval(exec, args, out, true)),
    ("evalsha", |exec, args, out| evalsha(exec, args, out, false)),
    ("evalsha_ro", |exec, args, out| {
        evalsha(exec, args, out, true)
    }),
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
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    read_only: bool,
) -> Result<(), CommandError> {
    caller::feed_monitors(exec, args);
    let keys = number_of_keys(args, int)?;
    let sha = hash_script(args[1])?;
    let plan = plan(exec, &sha, args[1], args, keys, read_only)?;

    // With a full disk the script still runs, but is not stored. EVALSHA then replies NOSCRIPT.
    if exec.server.disk.for_commands() == Space::Ok {
        exec.wait = exec
            .wait
            .max(store_script(exec.server, exec.core, &sha, args[1])?);
    }
    caller::run(exec, &plan, out)
}

/// Returns the SHA-1 of a script. A script that is too long to compile is rejected first, because
/// hashing it would stall other clients.
fn hash_script(body: &[u8]) -> Result<String, CommandError> {
    if body.len() > SCRIPT_CODE_MAX {
        return Err(CommandError::new(
            "ERR Error compiling script (new function): not enough memory",
        ));
    }
    Ok(sha1_hex(body))
}

fn evalsha(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
    read_only: bool,
) -> Result<(), CommandError> {
    caller::feed_monitors(exec, args);
    exec.wait = exec.wait.max(exec.core.gate.system());
    if args[1].len() != 40 {
        return Err(NO_SCRIPT);
    }

    let keys = number_of_keys(args, int)?;
    let sha = String::from_utf8_lossy(args[1]).to_ascii_lowercase();
    let body = find_script(exec.server, exec.core, sha.as_bytes()).ok_or(NO_SCRIPT)?;
    let plan = plan(exec, &sha, &body, args, keys, read_only)?;
    caller::run(exec, &plan, out)
}

fn plan<'a>(
    exec: &Exec<'_>,
    name: &'a str,
    body: &[u8],
    command: Args<'a>,
    keys: usize,
    read_only: bool,
) -> Result<Plan<'a>, CommandError> {
    let scripts = &exec.server.scripts;
    let (script, marks) =
        scripts.with_vm(&exec.server.engine.kill, &exec.core.ks.system, |vm| {
            vm.script(name, body)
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

/// Stores a script if it compiles. Returns its SHA-1, and the batch that has to commit.
pub(crate) fn compile_and_store(
    server: &Server,
    core: &mut EngineState,
    body: &[u8],
) -> Result<(String, u64), CommandError> {
    let sha = hash_script(body)?;
    server
        .scripts
        .with_vm(&server.engine.kill, &core.ks.system, |vm| {
            vm.script(&sha, body).map(|_| ())
        })??;
    let batch = store_script(server, core, &sha, body)?;
    Ok((sha, batch))
}

/// Stores a script for EVALSHA in the replicated system table. Returns the batch that has to
/// commit.
fn store_script(
    server: &Server,
    core: &mut EngineState,
    sha: &str,
    body: &[u8],
) -> Result<u64, CommandError> {
    let system = &core.ks.system;
    if system.table(Table::Scripts).get(sha.as_bytes()).is_some() {
        // Another client may have stored the script in a batch that is not committed yet. Wait for
        // that commit, or an EVALSHA after this reply could fail.
        return Ok(core.gate.system());
    }

    if pontoon_engine::region::is_standby(core) {
        keep_script(server, sha, body);
        return Ok(0);
    }

    let grows = Flags::WRITE.union(Flags::DENYOOM);
    if let Some(error) = dispatch::check_disk_space(server.disk.for_commands(), grows) {
        return Err(error);
    }
    if body.len() > SCRIPTS_BYTES_MAX {
        return Ok(0);
    }

    let evicted = eviction_victims(system, sha.as_bytes(), body.len());
    let mut ctx = core.ctx(0);
    let table = Table::Scripts as u8;
    for name in &evicted {
        ctx.mutate(Mutation::SystemDel { table, name })?;
    }
    ctx.mutate(Mutation::SystemPut {
        table,
        name: sha.as_bytes(),
        value: body,
    })?;
    Ok(ctx.wait)
}

/// Returns the SHA-1s of the stored scripts to evict, to make room for a new script of `len` bytes.
fn eviction_victims(system: &System, sha: &[u8], len: usize) -> SmallVec<Vec<u8>, 1> {
    let (mut count, mut bytes) = system.table(Table::Scripts).size();
    let bytes_max = if memory::recently_free() < 2 * script_share() {
        bytes.clamp(script_share(), SCRIPTS_BYTES_MAX)
    } else {
        SCRIPTS_BYTES_MAX
    };

    // Evict in SHA-1 order, starting at the new script's SHA-1, which amounts to a random choice.
    // Always starting at the lowest SHA-1 would leave only high ones, and each new script would
    // then evict the script that was loaded just before it.
    let later = system
        .table(Table::Scripts)
        .iter()
        .skip_while(|(name, _)| *name < sha);
    let mut candidates = later.chain(system.table(Table::Scripts).iter()).take(count);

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

fn load(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let (sha, batch) = compile_and_store(exec.server, exec.core, args[2])?;
    exec.wait = exec.wait.max(batch);
    out.bulk(sha.as_bytes());
    Ok(())
}

fn exists(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.wait = exec.wait.max(exec.core.gate.system());
    out.array(args.len() - 2);
    for sha in &args[2..] {
        let known = find_script(exec.server, exec.core, &sha.to_ascii_lowercase());
        out.int(known.is_some().into());
    }
    Ok(())
}

fn show(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.wait = exec.wait.max(exec.core.gate.system());
    let sha = args[2].to_ascii_lowercase();
    let body = find_script(exec.server, exec.core, &sha);
    out.bulk(&body.ok_or(CommandError::new("NOSCRIPT No matching script."))?);
    Ok(())
}

fn flush(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 3 || args.len() == 3 && !is(args[2], "sync") && !is(args[2], "async") {
        return Err(CommandError::new(
            "ERR SCRIPT FLUSH only support SYNC|ASYNC option",
        ));
    }

    let scripts = exec.core.ks.system.table(Table::Scripts).iter();
    let names: Vec<Vec<u8>> = scripts.map(|(name, _)| name.to_vec()).collect();
    let mut ctx = exec.core.ctx(0);
    let table = Table::Scripts as u8;
    for name in &names {
        ctx.mutate(Mutation::SystemDel { table, name })?;
    }
    exec.wait = exec.wait.max(ctx.wait).max(exec.core.gate.system());

    exec.server.scripts.shrink();
    if let Some(vm) = &mut *exec.server.scripts.machine.lock() {
        vm.clear_scripts();
    }
    out.ok();
    Ok(())
}

fn kill(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.server.scripts.kill(false, &exec.server.engine.kill)?;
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

/// Returns, in this order: the number of stored scripts, their total bytes, the Lua VM's memory in
/// bytes, the number of libraries and the number of functions.
pub(crate) fn stats(server: &Server, core: &EngineState) -> [u64; 5] {
    let (count, bytes) = core.ks.system.table(Table::Scripts).size();
    let scripts = &server.scripts;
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
