//! The CLIENT command: naming, listing, pausing and closing connections.
//!
//! On a standby these commands concern the standby's own connections. A forwarded session is a
//! client of the primary.

use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::EngineState;
use pontoon_engine::command::args::{self, is};
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_keyspace::mutation::version;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::client_filter::{Filter, Purpose};
use crate::Server;
use crate::clients::line;
use crate::dispatch::{Exec, Handler};
use crate::durability::Choice;
use crate::limits::CLIENT_NAME_LEN_MAX;
use crate::session::ReplyMode;

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("client|id", id),
    ("client|info", info),
    ("client|list", list),
    ("client|getname", getname),
    ("client|setname", setname),
    ("client|setinfo", setinfo),
    ("client|capa", capa),
    ("client|durability", durability),
    ("client|reply", reply),
    ("client|kill", kill),
    ("client|no-evict", no_evict),
    ("client|no-touch", no_touch),
    ("client|pause", pause),
    ("client|unpause", unpause),
    ("client|unblock", unblock),
    ("client|help", help),
];

/// Checks a client or library name: its length and, as in Redis, that it is printable and has no
/// spaces. `text` is the error for an invalid character.
pub(crate) fn check_name(name: &[u8], text: &str) -> Result<(), CommandError> {
    if name.len() > CLIENT_NAME_LEN_MAX {
        return Err(CommandError::text(format!(
            "ERR a name cannot be longer than {CLIENT_NAME_LEN_MAX} bytes"
        )));
    }
    if name.iter().all(|b| (b'!'..=b'~').contains(b)) {
        Ok(())
    } else {
        Err(CommandError::text(format!("ERR {text}")))
    }
}

fn id(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.int(exec.session.client.id as i64);
    Ok(())
}

fn info(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.session.publish_info();
    out.verbatim(*b"txt", line(&exec.session.client).as_bytes());
    Ok(())
}

fn list(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.session.publish_info();
    let clients = Filter::parse(exec, args, Purpose::List)?.select(exec);
    let text: String = clients.iter().map(|c| line(c)).collect();
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn getname(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let name = exec.session.client.about.lock().name.clone();
    if name.is_empty() {
        out.null();
    } else {
        out.bulk(name.as_bytes());
    }
    Ok(())
}

fn setname(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_name(
        args[2],
        "Client names cannot contain spaces, newlines or special characters.",
    )?;
    exec.session.client.about.lock().name = String::from_utf8_lossy(args[2]).into_owned();
    out.ok();
    Ok(())
}

fn setinfo(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let option = quoted(args[2]);
    let is_name = is(args[2], "lib-name");
    if !is_name && !is(args[2], "lib-ver") {
        return Err(CommandError::text(format!(
            "ERR Unrecognized option '{option}'"
        )));
    }
    check_name(
        args[3],
        &format!("{option} cannot contain spaces, newlines or special characters."),
    )?;

    let value = String::from_utf8_lossy(args[3]).into_owned();
    let mut about = exec.session.client.about.lock();
    if is_name {
        about.lib_name = value;
    } else {
        about.lib_ver = value;
    }
    out.ok();
    Ok(())
}

/// Handles CLIENT CAPA. Unknown capabilities are ignored, so that a driver can also declare
/// capabilities that only newer servers support.
fn capa(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args[2..].iter().any(|arg| is(arg, "redirect")) {
        exec.session.client.capa_redirect.store(true, Relaxed);
    }
    if args[2..].iter().any(|arg| is(arg, "shards")) {
        exec.session.client.capa_shards.store(true, Relaxed);
    }
    out.ok();
    Ok(())
}

fn reply(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mode = args[2];
    if is(mode, "on") {
        exec.session.reply = ReplyMode::On;
        out.ok();
    } else if is(mode, "off") {
        exec.session.reply = ReplyMode::Off;
    } else if is(mode, "skip") {
        if exec.session.reply != ReplyMode::Off {
            exec.session.reply = ReplyMode::SkipNext;
        }
    } else {
        return Err(CommandError::SYNTAX);
    }
    Ok(())
}

fn kill(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.session.publish_info();
    let old_form = args.len() == 3;
    let filter = if old_form {
        Filter::address(args[2])
    } else {
        Filter::parse(exec, args, Purpose::Kill)?
    };

    let mut killed = 0;
    for client in filter.select(exec) {
        killed += 1;
        if client.id == exec.session.client.id {
            // Close only after this command's reply has been sent.
            exec.session.closing = true;
        } else {
            exec.server.clients.disconnect(&client);
        }
    }

    if !old_form {
        out.int(killed);
    } else if killed == 0 {
        return Err(CommandError::new("ERR No such client"));
    } else {
        out.ok();
    }
    Ok(())
}

fn parse_on_off(arg: &[u8]) -> Result<bool, CommandError> {
    match arg {
        a if is(a, "on") => Ok(true),
        a if is(a, "off") => Ok(false),
        _ => Err(CommandError::SYNTAX),
    }
}

fn no_evict(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    exec.session.client.about.lock().no_evict = parse_on_off(args[2])?;
    out.ok();
    Ok(())
}

fn no_touch(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    exec.session.no_touch = parse_on_off(args[2])?;
    out.ok();
    Ok(())
}

fn pause(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 4 {
        return Err(CommandError::subcommand(args));
    }
    let all = match args.get(3) {
        None => true,
        Some(mode) if is(mode, "all") => true,
        Some(mode) if is(mode, "write") => false,
        Some(_) => {
            return Err(CommandError::new(
                "ERR CLIENT PAUSE mode must be WRITE or ALL",
            ));
        }
    };

    let ms = number::parse_i64(args[2]).ok_or(CommandError::new(
        "ERR timeout is not an integer or out of range",
    ))?;
    if ms < 0 {
        return Err(CommandError::new("ERR timeout is negative"));
    }
    let now = exec.core.now_ms();
    let until = now
        .checked_add(ms as u64)
        .filter(|&t| t <= i64::MAX as u64)
        .ok_or(CommandError::new("ERR timeout is out of range"))?;

    // An active pause can only be extended or made stricter.
    let settings = &mut exec.core.settings;
    let paused = settings.paused_until > now;
    settings.pause_all = all || paused && settings.pause_all;
    settings.paused_until = settings.paused_until.max(until);
    out.ok();
    Ok(())
}

fn unpause(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.core.settings.paused_until = 0;
    exec.core.settings.pause_all = false;
    exec.server.clients.wake_all();
    out.ok();
    Ok(())
}

fn unblock(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.len() > 4 {
        return Err(CommandError::subcommand(args));
    }
    let error = match args.get(3) {
        None => false,
        Some(reason) if is(reason, "timeout") => false,
        Some(reason) if is(reason, "error") => true,
        Some(_) => {
            return Err(CommandError::new(
                "ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR",
            ));
        }
    };

    let id = args::int(args[2])?;
    out.int(unblock_sessions(exec.server, exec.core, id as u64, error).into());
    Ok(())
}

/// Ends the wait of client `id` on this node, also in a routed session. Returns whether it had one.
pub(crate) fn unblock_sessions(
    server: &Server,
    core: &mut EngineState,
    id: u64,
    with_error: bool,
) -> bool {
    let mut sessions = vec![id];
    if server.shards().is_some() {
        let routed = server.clients.select(|c| c.id != id && c.owner() == id);
        sessions.extend(routed.iter().map(|session| session.id));
    }

    sessions.into_iter().any(|id| {
        if with_error {
            let message = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
            core.unblock(id, |out| out.error(message))
        } else {
            server.end_wait(core, id)
        }
    })
}

/// CLIENT DURABILITY [SYNC | ASYNC | DEFAULT]
fn durability(
    exec: &mut Exec<'_>,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> Result<(), CommandError> {
    let choice = match args[2..] {
        [] => {
            out.bulk(if exec.session.is_async(exec.core) {
                b"async"
            } else {
                b"sync"
            });
            return Ok(());
        }
        [word] if is(word, "sync") => Choice::Sync,
        [word] if is(word, "async") => Choice::Async,
        [word] if is(word, "default") => Choice::Default,
        _ => {
            return Err(CommandError::new(
                "ERR syntax error; use CLIENT DURABILITY SYNC, ASYNC or DEFAULT",
            ));
        }
    };

    if choice == Choice::Async && exec.leading() {
        exec.core
            .ctx(0)
            .require_cluster_version(version::ASYNC_WRITES)?;
    }

    let was_async = exec.session.is_async(exec.core);
    exec.session.client.durability.choose(choice);

    // Unless the connection is asynchronous both before and after this command, make the reply wait
    // until all earlier writes are committed. As a result, EXEC waits for the commit if any part of
    // its transaction ran in synchronous mode.
    if !was_async || !exec.session.is_async(exec.core) {
        exec.wait = exec.wait.max(exec.core.gate.all());
        exec.require_commit();
    }
    out.ok();
    Ok(())
}

fn help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "CLIENT",
        &[
            (
                "CACHING (YES|NO)",
                "Choose whether the keys of the next command are tracked.",
            ),
            (
                "CAPA <option> [options...]",
                "Declare this client's capabilities. REDIRECT is recorded but changes nothing.",
            ),
            (
                "DURABILITY [SYNC|ASYNC|DEFAULT]",
                "Choose or show whether this connection's replies wait for the commit.",
            ),
            (
                "GETREDIR",
                "Show the ID of the client that receives this connection's invalidations.",
            ),
            ("GETNAME", "Show the name of this connection."),
            ("ID", "Show the ID of this connection."),
            ("INFO", "Show this connection's line of CLIENT LIST."),
            ("KILL <ip:port>", "Disconnect the client at that address."),
            (
                "KILL <option> <value> [<option> <value> [...]]",
                "Disconnect the clients that match all filters (see LIST). SKIPME NO includes the caller.",
            ),
            (
                "LIST [options ...]",
                "List the clients, one per line. The filters are MAXAGE, IDLE, SKIPME and, each also \
                 with the prefix NOT-, ID, TYPE, USER, ADDR, LADDR, IP, NAME, FLAGS, LIB-NAME, \
                 LIB-VER, DB and CAPA.",
            ),
            ("UNPAUSE", "Resume paused clients."),
            (
                "PAUSE <timeout> [WRITE|ALL]",
                "Pause all commands, or only writes, for <timeout> milliseconds.",
            ),
            (
                "REPLY (ON|OFF|SKIP)",
                "Turn replies to this connection on or off, or skip the next one.",
            ),
            ("SETNAME <name>", "Name this connection."),
            (
                "SETINFO <option> <value>",
                "Record the client library's name (LIB-NAME) or version (LIB-VER).",
            ),
            (
                "UNBLOCK <clientid> [TIMEOUT|ERROR]",
                "Interrupt the blocking command of another client.",
            ),
            (
                "TRACKING (ON|OFF) [REDIRECT <id>] [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
                "Turn key tracking for client-side caching on or off.",
            ),
            (
                "TRACKINGINFO",
                "Show the tracking settings of this connection.",
            ),
            (
                "NO-EVICT (ON|OFF)",
                "Exempt this connection from eviction by maxmemory-clients.",
            ),
            (
                "NO-TOUCH (ON|OFF)",
                "Keep this connection's commands from updating LRU and LFU data.",
            ),
        ],
    );
    Ok(())
}
