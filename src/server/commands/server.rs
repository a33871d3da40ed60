//! TIME, ROLE, WAIT, MONITOR and other server commands. Commands that Pontoon does not support are
//! refused with an alternative.

use pontoon_engine::command::blocking::timeout_ms;
use pontoon_engine::command::help;
use pontoon_engine::command::{Args, CommandError, args};
use pontoon_engine::durability;
use pontoon_resp::ReplyBuffer;

use super::cluster::split;
use super::info::REDIS_VERSION;
use crate::dispatch::{Exec, Handler, wall_us};
use crate::replicas::Position;
use crate::wait::{Target, WaitTarget};

pub const COMMANDS: &[(&str, Handler)] = &[
    ("time", time),
    ("role", role),
    ("lolwut", lolwut),
    ("wait", wait),
    ("waitaof", waitaof),
    ("lastsave", lastsave),
    ("monitor", monitor),
    ("module|list", |_, _, out| {
        out.array(0);
        Ok(())
    }),
    ("module|help", module_help),
    ("module|load", no_modules),
    ("module|loadex", no_modules),
    ("module|unload", no_modules),
    ("save", save),
    ("bgsave", bgsave),
    ("bgrewriteaof", |x, _, out| {
        // The log is shortened by itself. Redis forks after the transaction.
        out.simple(if x.session.in_exec {
            "Background append only file rewriting scheduled"
        } else {
            "Background append only file rewriting started"
        });
        Ok(())
    }),
    ("shutdown", |_, _, _| {
        Err(CommandError::new(
            "ERR SHUTDOWN is not supported; stop a node by sending it SIGTERM",
        ))
    }),
    ("failover", |_, _, _| {
        Err(CommandError::new(
            "ERR FAILOVER is not supported; use pontoon admin switchover",
        ))
    }),
];

/// Waits until every earlier write is on disk.
fn save(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.wait = x.wait.max(x.core.unsettled().unwrap_or(0));
    durability::require_commit(x.core);
    x.core.saved();
    out.ok();
    Ok(())
}

fn bgsave(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    match args[1..] {
        [] => {}
        // What it would wait for, another save, is never in progress.
        [word] if args::is(word, "schedule") => {}
        _ => return Err(CommandError::SYNTAX),
    }
    x.core.saved();
    // Redis forks after the transaction.
    out.simple(if x.session.in_exec {
        "Background saving scheduled"
    } else {
        "Background saving started"
    });
    Ok(())
}

fn no_modules(_: &mut Exec<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<(), CommandError> {
    Err(CommandError::new("ERR modules are not supported"))
}

fn module_help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "MODULE",
        &[("LIST", "Always empty: modules are not supported.")],
    );
    Ok(())
}

fn time(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Within a transaction or a script time stands still.
    let still = x.session.in_exec || x.session.in_script;
    let us = if still {
        x.core.now_ms() * 1000
    } else {
        wall_us()
    };
    out.array(2);
    out.bulk_uint(us / 1_000_000);
    out.bulk_uint(us % 1_000_000);
    Ok(())
}

fn role(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let facts = (x.server.facts)();
    if x.leading()
        && let Some((host, port)) = x.server.follow.source()
    {
        let link = x.server.follow.link();
        out.array(5);
        out.bulk(b"slave");
        out.bulk(host.as_bytes());
        out.int(port.into());
        out.bulk(link.state.name().as_bytes());
        out.int(link.offset.map_or(-1, |offset| offset as i64));
        return Ok(());
    }
    if x.leading() {
        let online: Vec<_> = facts.followers.iter().filter(|f| f.2).collect();
        let replicas = x.server.replicas.list();
        let position = Position::of(x.server, x.core, facts.applied);
        out.array(3);
        out.bulk(b"master");
        out.int(position.offset as i64);
        out.array(online.len() + replicas.len());
        for (announced, matched, _) in online {
            let (host, port) = split(announced);
            out.array(3);
            out.bulk(host.as_bytes());
            out.bulk(port.to_string().as_bytes());
            out.bulk_uint(position.of_standby(*matched));
        }
        for (addr, port, offset) in &replicas {
            out.array(3);
            out.bulk(split(addr).0.as_bytes());
            out.bulk(port.to_string().as_bytes());
            out.bulk_uint(*offset);
        }
        return Ok(());
    }
    let leader = x.server.view.borrow().leader.clone();
    let (host, port) = split(leader.as_ref().map_or("", |l| &l.announced));
    out.array(5);
    out.bulk(b"slave");
    out.bulk(host.as_bytes());
    out.int(port);
    out.bulk(if leader.is_some() {
        b"connected"
    } else {
        b"connect"
    });
    out.int(facts.applied as i64);
    Ok(())
}

fn lolwut(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.get(1).is_some_and(|a| args::is(a, "version")) && args.len() > 2 {
        // The pictures of these versions take their sizes; ours has one.
        let sizes = match args::int(args[2])? {
            5 => 3,
            6 => 2,
            _ => 0,
        };
        for size in args.iter().skip(3).take(sizes) {
            args::int(size)?;
        }
    }
    let text = format!(
        "  ___________________\n  \\                 /\n~~~|===============|~~~~~\n   (__)         (__)\n\nPontoon {}, Redis ver. {REDIS_VERSION}\n",
        env!("CARGO_PKG_VERSION")
    );
    out.verbatim(*b"txt", text.as_bytes());
    Ok(())
}

const NO_WAIT: CommandError = CommandError::new(
    "ERR WAIT cannot be used with replica instances. Please also note that since Redis 4.0 if a replica is configured to be writable (which is not the default) writes to replicas are just local and are not propagated.",
);
const NO_WAITAOF: CommandError = CommandError::new(
    "ERR WAITAOF cannot be used with replica instances. Please also note that writes to replicas are just local and are not propagated.",
);

/// Answers how many standbys have what was executed before, or waits until so many have it.
fn acknowledged(
    x: &mut Exec<'_>,
    out: &mut ReplyBuffer,
    standbys: i64,
    timeout_ms: u64,
    aof: bool,
) {
    durability::require_commit(x.core);
    let era = x.core.era();
    let applied = x.core.applied.0;
    let batch = x.core.gate.all();
    let (target, known) = match batch {
        0 => (Target::Index(applied), x.server.standbys_with(applied)),
        // By the time the reply leaves it is committed.
        _ => (Target::Batch { era, batch }, (x.server.facts)().sure),
    };
    // What a script does no standby has before the script ends: none is promised to it.
    let known = if x.session.in_script { 0 } else { known };
    let wanted = WaitTarget {
        target,
        standbys: usize::try_from(standbys).unwrap_or(0),
        aof,
        timeout_ms,
    };
    if known >= wanted.standbys || x.session.in_exec {
        x.wait = x.wait.max(batch);
        wanted.write(out, known);
    } else {
        x.acks = Some(wanted);
    }
}

fn wait(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if x.core.settings.follows {
        return Err(NO_WAIT);
    }
    let standbys = args::int(args[1])?;
    let timeout_ms = timeout_ms(args[2])?;
    acknowledged(x, out, standbys, timeout_ms, false);
    Ok(())
}

fn waitaof(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    args::int_between(args[1], 0, 1)?;
    let standbys = args::int_from(args[2], 0, CommandError::OUT_OF_RANGE_POSITIVE)?;
    let timeout_ms = timeout_ms(args[3])?;
    if x.core.settings.follows {
        return Err(NO_WAITAOF);
    }
    acknowledged(x, out, standbys, timeout_ms, true);
    Ok(())
}

fn lastsave(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Writes are saved continuously.
    out.int((wall_us() / 1_000_000) as i64);
    Ok(())
}

fn monitor(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if x.session.in_exec {
        return Err(CommandError::new(
            "ERR MONITOR isn't allowed for DENY BLOCKING client",
        ));
    }
    // As in Redis, who is sent a stream already is not answered.
    if x.session.monitor || x.session.replica {
        return Ok(());
    }
    if !x.server.monitors.add(&x.session.client) {
        return Err(CommandError::new(
            "ERR too many clients are running MONITOR",
        ));
    }
    x.session.monitor = true;
    out.ok();
    Ok(())
}
