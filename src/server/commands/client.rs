//! The CLIENT command: naming, listing, pausing and closing connections.
//!
//! On a standby these commands concern the standby's own connections. A forwarded session is a
//! client of the primary.

use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::command::args::{self, is};
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, quoted};
use pontoon_engine::durability::require_commit;
use pontoon_keyspace::mutation::version;
use pontoon_resp::ReplyBuffer;
use pontoon_resp::number;

use super::client_filter::{Filter, Purpose};
use crate::clients::{About, Client};
use crate::dispatch::{Exec, Handler};
use crate::durability::Choice;
use crate::limits::CLIENT_NAME_LEN_MAX;
use crate::session::ReplyMode;

pub const COMMANDS: &[(&str, Handler)] = &[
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

/// Client names and library names are printable without spaces, as Redis wants them, and bounded.
pub fn check_name(name: &[u8], text: &str) -> Result<(), CommandError> {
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

/// A client's `flags` in CLIENT LIST.
pub(super) fn flags(client: &Client, a: &About) -> String {
    let mut flags = String::new();
    for (holds, flag) in [
        (a.monitor, 'O'),
        (a.replica, 'S'),
        (a.source, 'M'),
        (a.all_subscriptions() > 0, 'P'),
        (a.multi >= 0, 'x'),
        (a.blocked, 'b'),
        (a.tracking, 't'),
        (a.redirect_broken, 'R'),
        (a.broadcast, 'B'),
        (a.dirty, 'd'),
        (a.closing, 'c'),
        (client.killed(), 'A'),
        (a.readonly, 'r'),
        (a.no_evict, 'e'),
        (a.no_touch, 'T'),
    ] {
        if holds {
            flags.push(flag);
        }
    }
    if flags.is_empty() {
        flags.push('N');
    }
    flags
}

/// A client's line of CLIENT LIST.
pub fn line(client: &Client) -> String {
    let a = client.about.lock().clone();
    let flags = flags(client, &a);
    // Valkey's field, shown only if set so that other lines remain those of Redis 7.2.
    let capa = if client.capa_redirect.load(Relaxed) {
        " capa=r"
    } else {
        ""
    };
    let durability = match client.durability.choice() {
        Choice::Default => "",
        Choice::Sync => " durability=sync",
        Choice::Async => " durability=async",
    };
    let age_ms = client.since.elapsed().as_millis() as u64;
    let (unread, unread_bytes) = client.unread();
    let total = client.memory();
    format!(
        "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={flags} db={} sub={} psub={} ssub={} \
         multi={} qbuf={} qbuf-free={} argv-mem={} multi-mem={} rbs={} rbp={} obl={} oll={unread} omem={unread_bytes} tot-mem={total} \
         events=r cmd={} user={} redir={} resp={} lib-name={} lib-ver={}{capa}{durability}\n",
        client.id,
        client.addr,
        client.laddr,
        client.fd,
        a.name,
        age_ms / 1000,
        age_ms.saturating_sub(a.last_ms) / 1000,
        a.db,
        a.subscriptions,
        a.patterns,
        a.shard_subscriptions,
        a.multi,
        a.input,
        a.input_free,
        a.args_bytes,
        a.multi_bytes,
        a.room,
        a.output,
        a.output,
        a.last_command,
        String::from_utf8_lossy(&a.user),
        a.redirect,
        client.proto.load(Relaxed),
        a.lib_name,
        a.lib_ver,
    )
}

fn id(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.int(x.session.client.id as i64);
    Ok(())
}

fn info(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.session.show();
    out.verbatim(*b"txt", line(&x.session.client).as_bytes());
    Ok(())
}

fn list(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.session.show();
    let shown = Filter::parse(x, args, Purpose::List)?.select(x);
    let text: String = shown.iter().map(|c| line(c)).collect();
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

fn getname(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let name = x.session.client.about.lock().name.clone();
    if name.is_empty() {
        out.null();
    } else {
        out.bulk(name.as_bytes());
    }
    Ok(())
}

fn setname(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    check_name(
        args[2],
        "Client names cannot contain spaces, newlines or special characters.",
    )?;
    x.session.client.about.lock().name = String::from_utf8_lossy(args[2]).into_owned();
    out.ok();
    Ok(())
}

fn setinfo(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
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
    let mut about = x.session.client.about.lock();
    if is_name {
        about.lib_name = value;
    } else {
        about.lib_ver = value;
    }
    out.ok();
    Ok(())
}

/// Unknown capabilities are ignored, so that a driver can declare those of later servers.
fn capa(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args[2..].iter().any(|arg| is(arg, "redirect")) {
        x.session.client.capa_redirect.store(true, Relaxed);
    }
    out.ok();
    Ok(())
}

fn reply(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let mode = args[2];
    if is(mode, "on") {
        x.session.reply = ReplyMode::On;
        out.ok();
    } else if is(mode, "off") {
        x.session.reply = ReplyMode::Off;
    } else if is(mode, "skip") {
        if x.session.reply != ReplyMode::Off {
            x.session.reply = ReplyMode::SkipNext;
        }
    } else {
        return Err(CommandError::SYNTAX);
    }
    Ok(())
}

fn kill(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.session.show();
    let old_form = args.len() == 3;
    let filter = if old_form {
        Filter::address(args[2])
    } else {
        Filter::parse(x, args, Purpose::Kill)?
    };
    let mut killed = 0;
    for client in filter.select(x) {
        killed += 1;
        if client.id == x.session.client.id {
            // Its reply is still to leave.
            x.session.closing = true;
        } else {
            x.server.clients.end(&client);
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

fn on_off(arg: &[u8]) -> Result<bool, CommandError> {
    match arg {
        a if is(a, "on") => Ok(true),
        a if is(a, "off") => Ok(false),
        _ => Err(CommandError::SYNTAX),
    }
}

fn no_evict(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.session.client.about.lock().no_evict = on_off(args[2])?;
    out.ok();
    Ok(())
}

fn no_touch(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.session.no_touch = on_off(args[2])?;
    out.ok();
    Ok(())
}

fn pause(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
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
    let now = x.core.now_ms();
    let until = now
        .checked_add(ms as u64)
        .filter(|&t| t <= i64::MAX as u64)
        .ok_or(CommandError::new("ERR timeout is out of range"))?;
    // A pause under way is made longer and stricter, never shorter or looser.
    let settings = &mut x.core.settings;
    let paused = settings.paused_until > now;
    settings.pause_all = all || paused && settings.pause_all;
    settings.paused_until = settings.paused_until.max(until);
    out.ok();
    Ok(())
}

fn unpause(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.core.settings.paused_until = 0;
    x.core.settings.pause_all = false;
    x.server.clients.wake_all();
    out.ok();
    Ok(())
}

fn unblock(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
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
    let done = if error {
        let why = "UNBLOCKED client unblocked via CLIENT UNBLOCK";
        x.core.unblock(id as u64, |out| out.error(why))
    } else {
        x.server.end_wait(x.core, id as u64)
    };
    out.int(done.into());
    Ok(())
}

/// CLIENT DURABILITY [SYNC | ASYNC | DEFAULT]
fn durability(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let choice = match args[2..] {
        [] => {
            out.bulk(if x.session.is_async(x.core) {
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
    if choice == Choice::Async && x.leading() {
        x.core
            .ctx(0)
            .require_cluster_version(version::ASYNC_WRITES)?;
    }

    let was_async = x.session.is_async(x.core);
    x.session.client.durability.choose(choice);

    // Earlier writes become durable. A transaction that was partly synchronous stays so.
    if !was_async || !x.session.is_async(x.core) {
        x.wait = x.wait.max(x.core.gate.all());
        require_commit(x.core);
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
