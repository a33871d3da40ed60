//! TIME, ROLE, WAIT, MONITOR and other server commands. SHUTDOWN and FAILOVER are not supported,
//! and their error messages say what to use instead.

use pontoon_engine::clock;
use pontoon_engine::command::blocking::timeout_ms;
use pontoon_engine::command::help;
use pontoon_engine::command::table::MODULES;
use pontoon_engine::command::{Args, CommandError, args};
use pontoon_resp::ReplyBuffer;

use super::info::REDIS_VERSION;
use crate::dispatch::{Exec, Handler};
use crate::endpoints::split;
use crate::replicas::Position;
use crate::wait::{Positions, Target, WaitTarget};

pub(crate) const COMMANDS: &[(&str, Handler)] = &[
    ("time", time),
    ("role", role),
    ("lolwut", lolwut),
    ("wait", wait),
    ("waitaof", waitaof),
    ("lastsave", lastsave),
    ("monitor", monitor),
    ("module|list", module_list),
    ("module|help", module_help),
    ("module|load", no_modules),
    ("module|loadex", no_modules),
    ("module|unload", no_modules),
    ("save", save),
    ("bgsave", bgsave),
    ("bgrewriteaof", |exec, _, out| {
        // There is nothing to rewrite, because the log is truncated automatically. The reply is
        // that of Redis, which only schedules the rewrite inside a transaction.
        out.simple(if exec.session.execution.is_nested {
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

/// Handles SAVE. No RDB file is written: the reply just waits until all earlier writes are
/// committed.
fn save(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    exec.wait = exec
        .wait
        .max(exec.core.last_uncommitted_batch().unwrap_or(0));
    exec.require_commit();
    exec.core.record_save();
    out.ok();
    Ok(())
}

fn bgsave(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    match args[1..] {
        [] => {}
        // SCHEDULE has no effect, because no other save is ever in progress.
        [word] if args::is(word, "schedule") => {}
        _ => return Err(CommandError::SYNTAX),
    }

    exec.core.record_save();
    // In a transaction, Redis only schedules the save.
    out.simple(if exec.session.execution.is_nested {
        "Background saving scheduled"
    } else {
        "Background saving started"
    });
    Ok(())
}

fn module_list(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    out.array(MODULES.len());
    for module in MODULES {
        out.map(4);
        out.bulk(b"name");
        out.bulk(module.name.as_bytes());
        out.bulk(b"ver");
        out.int(module.version.into());
        out.bulk(b"path");
        out.bulk(b"");
        out.bulk(b"args");
        out.array(0);
    }
    Ok(())
}

fn no_modules(_: &mut Exec<'_>, _: Args<'_>, _: &mut ReplyBuffer) -> Result<(), CommandError> {
    Err(CommandError::new("ERR modules are not supported"))
}

fn module_help(_: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    help::reply(
        out,
        "MODULE",
        &[(
            "LIST",
            "List the built-in modules. No others can be loaded.",
        )],
    );
    Ok(())
}

fn time(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Time is frozen inside a transaction or script.
    let is_frozen = exec.session.execution.is_nested || exec.session.execution.in_script;
    let us = if is_frozen {
        clock::cluster_ms(exec.core) * 1000
    } else {
        clock::current_us(exec.core)
    };
    out.array(2);
    out.bulk_uint(us / 1_000_000);
    out.bulk_uint(us % 1_000_000);
    Ok(())
}

fn role(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let raft_stats = (exec.server.facts)();
    let upstream = crate::endpoints::primary_of_replica_client(exec);
    let is_primary = exec.leading() && upstream.is_none();
    if is_primary && let Some((host, port, link)) = crate::region::upstream(exec.server, exec.core)
    {
        out.array(5);
        out.bulk(b"slave");
        out.bulk(host.as_bytes());
        out.int(port.into());
        out.bulk(link.state.name().as_bytes());
        out.int(link.offset.map_or(-1, |offset| offset as i64));
        return Ok(());
    }

    if is_primary {
        let online: Vec<_> = raft_stats
            .followers
            .iter()
            .filter(|(_, _, reachable)| *reachable)
            .collect();
        let replicas = exec.server.replicas.list();
        let position = Position::of(exec.server, exec.core, raft_stats.applied);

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
        for (host, port, offset) in &replicas {
            out.array(3);
            out.bulk(host.as_bytes());
            out.bulk(port.to_string().as_bytes());
            out.bulk_uint(*offset);
        }
        return Ok(());
    }

    let leader = exec.server.view.borrow().leader.clone();
    let announced = leader.as_ref().map_or("", |l| &l.announced);
    let (host, port) = split(upstream.unwrap_or(announced));
    out.array(5);
    out.bulk(b"slave");
    out.bulk(host.as_bytes());
    out.int(port);
    out.bulk(if leader.is_some() {
        b"connected"
    } else {
        b"connect"
    });
    out.int(raft_stats.applied as i64);
    Ok(())
}

fn lolwut(_: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if args.get(1).is_some_and(|a| args::is(a, "version")) && args.len() > 2 {
        // In Redis, LOLWUT versions 5 and 6 take size arguments. Pontoon validates and ignores
        // them.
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

/// Handles WAIT and WAITAOF. Replies with the number of standbys that have applied all earlier
/// writes. If that is fewer than `standbys`, the client blocks first, except in a transaction or
/// script.
fn wait_for_standbys(
    exec: &mut Exec<'_>,
    out: &mut ReplyBuffer,
    standbys: i64,
    timeout_ms: u64,
    aof: bool,
) {
    exec.require_commit();

    let era = exec.core.era();
    let batch = exec.core.gate.all();
    let (target, acknowledged) = match batch {
        0 => {
            let positions = Positions::of(exec.server, exec.core);
            let target = Target::committed(exec.server, exec.core);
            (target, target.count(exec.server, &positions, aof))
        }
        // A standby applies a batch only after its commit.
        _ => (Target::Batch { era, batch }, 0),
    };
    // No standby can have a script's writes before the script ends.
    let acknowledged = if exec.session.execution.in_script {
        0
    } else {
        acknowledged
    };

    let wait_target = WaitTarget {
        target,
        standbys: usize::try_from(standbys).unwrap_or(0),
        aof,
        timeout_ms,
    };
    if acknowledged >= wait_target.standbys || exec.session.execution.is_nested {
        exec.wait = exec.wait.max(batch);
        wait_target.write(out, acknowledged);
    } else {
        exec.acks = Some(wait_target);
    }
}

fn wait(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if pontoon_engine::region::follows(exec.core) {
        return Err(NO_WAIT);
    }
    let standbys = args::int(args[1])?;
    let timeout_ms = timeout_ms(args[2])?;
    wait_for_standbys(exec, out, standbys, timeout_ms, false);
    Ok(())
}

fn waitaof(exec: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    args::int_between(args[1], 0, 1)?;
    let standbys = args::int_from(args[2], 0, CommandError::OUT_OF_RANGE_POSITIVE)?;
    let timeout_ms = timeout_ms(args[3])?;
    if pontoon_engine::region::follows(exec.core) {
        return Err(NO_WAITAOF);
    }
    wait_for_standbys(exec, out, standbys, timeout_ms, true);
    Ok(())
}

fn lastsave(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    // Writes are saved continuously, so report the current time.
    out.int((clock::current_us(exec.core) / 1_000_000) as i64);
    Ok(())
}

fn monitor(exec: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if exec.session.execution.is_nested {
        return Err(CommandError::new(
            "ERR MONITOR isn't allowed for DENY BLOCKING client",
        ));
    }
    // As in Redis, a client that is already a monitor or a replica gets no reply.
    if exec.session.monitor || exec.session.replication.is_replica {
        return Ok(());
    }

    if !exec.server.monitors.add(&exec.session.client) {
        return Err(CommandError::new(
            "ERR too many clients are running MONITOR",
        ));
    }
    exec.session.monitor = true;
    out.ok();
    Ok(())
}
