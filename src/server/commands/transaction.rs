//! MULTI, EXEC, DISCARD, WATCH and UNWATCH.
//!
//! EXEC runs under its connection's hold of the engine lock, so its commands are in one batch and
//! commit together or not at all.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use smallvec::SmallVec;

use pontoon_engine::command::table;
use pontoon_engine::command::{Args, CommandError};
use pontoon_resp::ReplyBuffer;
use pontoon_resp::slot;

use crate::authorize;
use crate::dispatch::{self, DispatchResult, Exec, Handler};
use crate::session::Watch;

pub const COMMANDS: &[(&str, Handler)] = &[
    ("multi", multi),
    ("exec", exec),
    ("discard", discard),
    ("watch", watch),
    ("unwatch", unwatch),
];

fn multi(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if x.session.multi.is_some() {
        return Err(CommandError::new("ERR MULTI calls can not be nested"));
    }
    dispatch::multi(x.session);
    out.ok();
    Ok(())
}

fn discard(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if x.session.multi.take().is_none() {
        return Err(CommandError::new("ERR DISCARD without MULTI"));
    }
    x.session.unwatch();
    out.ok();
    Ok(())
}

fn exec(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    let Some(multi) = x.session.multi.take() else {
        return Err(CommandError::new("ERR EXEC without MULTI"));
    };
    let mut watch = std::mem::take(&mut x.session.watch);
    if x.server.live.redirects() && crosses_slots(&multi.queue) {
        return Err(dispatch::CROSS_SLOT);
    }
    if multi.aborted {
        return Err(CommandError::new(
            "EXECABORT Transaction discarded because of previous errors.",
        ));
    }
    x.wait = x.wait.max(touched(x, &watch)?);
    if watch.dirty() || watch_expired(x, &watch) {
        out.null_array();
        return Ok(());
    }
    let had_expired: Vec<bool> = watch
        .keys
        .iter()
        .map(|(db, key)| x.core.watches.counts_expired(*db, key, &watch.dirty))
        .collect();
    let Exec {
        server,
        core,
        session,
        wait,
        ..
    } = x;
    let db = session.db;
    session.in_exec = true;
    out.array(multi.queue.len());
    let start = core.mark();
    let mut long = false;
    for command in &multi.queue {
        let args: SmallVec<[&[u8]; 16]> = command.iter().map(|a| &a[..]).collect();
        let spec = table::resolve(&args).ok();
        let Some(spec) = spec else { continue };
        // A setting may have changed since it was queued.
        if let Some(fail) = dispatch::restricted(server, core, session, spec, &args) {
            if session.counts() {
                server.stats.error(fail.as_str().as_bytes());
            }
            out.error(fail.as_str());
            continue;
        }
        // So may its user's rules.
        if let Err(denied) = authorize::check(server, core, session, spec, &args) {
            let text = denied.in_exec();
            if session.counts() {
                server.stats.error(text.as_bytes());
            }
            out.error(&text);
            continue;
        }
        match dispatch::execute(server, core, session, spec, &args, out) {
            DispatchResult::Replied { wait: waits } => *wait = (*wait).max(waits),
            DispatchResult::Long => {
                long = true;
                break;
            }
            _ => {}
        }
        #[cfg(feature = "planted-bugs")]
        core.tear();
    }
    session.in_exec = false;
    // Whoever it serves is served at the time at which it ends.
    core.tick();
    if long {
        // It is run from its beginning again. What it did itself is no change, but has ended its marks: until then the keys
        // are watched anew, for others' changes.
        session.db = db;
        watch.dirty = Arc::default();
        for ((db, key), had_expired) in watch.keys.iter().zip(had_expired) {
            core.watches.add(*db, key, had_expired, &watch.dirty);
        }
        (session.multi, session.watch) = (Some(multi), watch);
        return Ok(());
    }
    if core.bytes_since(&start) > pontoon_common::limits::BATCH_LEN_MAX {
        core.rollback(start);
        session.db = db;
        return Err(CommandError::new(
            "EXECABORT the transaction's changes exceed the batch size limit; nothing was changed: split it",
        ));
    }
    Ok(())
}

/// Whether the keys of a transaction's commands are in several slots.
fn crosses_slots(queue: &[Vec<Bytes>]) -> bool {
    let mut first = None;
    queue.iter().any(|command| {
        let args: SmallVec<[&[u8]; 16]> = command.iter().map(|a| &a[..]).collect();
        let Ok(spec) = table::resolve(&args) else {
            return false;
        };
        table::routed_keys(spec, &args).iter().any(|key| {
            let slot = slot::of(args[key.at]);
            *first.get_or_insert(slot) != slot
        })
    })
}

/// The batch that the watched keys' state waits for. A watch from before a failover cannot be kept: it counts as touched.
fn touched(x: &mut Exec<'_>, watch: &Watch) -> Result<u64, CommandError> {
    // Batches are counted anew in each era: one of another is nothing to wait for.
    let mut wait = if watch.era == x.core.era() {
        watch.wait
    } else {
        0
    };
    if !watch.keys.is_empty() && watch.era != x.core.era() {
        watch.dirty.store(true, Relaxed);
    }
    for (db, key) in &watch.keys {
        wait = wait.max(x.core.gate.key(*db, x.core.ks.seed.hash(key)));
    }
    Ok(wait)
}

/// A watched key that has expired since counts as changed; one that had expired when it was watched does not.
fn watch_expired(x: &Exec<'_>, watch: &Watch) -> bool {
    let mut keys = watch.keys.iter();
    keys.any(|(db, key)| x.core.expired_since_watch(*db, key, &watch.dirty))
}

fn watch(x: &mut Exec<'_>, args: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    if x.session.multi.is_some() {
        return Err(CommandError::new("ERR WATCH inside MULTI is not allowed"));
    }
    let db = x.session.db;
    let watch = &mut x.session.watch;
    if watch.keys.is_empty() {
        watch.era = x.core.era();
    }
    // What EXEC will say is known once one of them has changed.
    let keys: Args<'_> = if watch.dirty() { &[] } else { &args[1..] };
    let account = &x.session.client.names;
    let is_new = |key: &&[u8]| !x.core.watches.has(db, key, &watch.dirty);
    if let Err(fail) = account.admit(keys.iter().copied().filter(is_new)) {
        // A transaction that was pipelined behind this WATCH must not run unguarded.
        watch.dirty.store(true, Relaxed);
        return Err(fail);
    }
    for key in keys {
        // Asked of the key: a session may watch a million, and each would be held against all before it.
        if x.core.watches.has(db, key, &watch.dirty) {
            continue;
        }
        watch.wait = watch
            .wait
            .max(x.core.gate.key(db, x.core.ks.seed.hash(key)));
        watch.keys.push((db, account.charge(key)));
        x.core.watch(db, key, &watch.dirty);
    }
    out.ok();
    Ok(())
}

fn unwatch(x: &mut Exec<'_>, _: Args<'_>, out: &mut ReplyBuffer) -> Result<(), CommandError> {
    x.session.unwatch();
    out.ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::testing::{Shell, server};

    #[test]
    fn what_will_not_run_is_no_reason_to_refuse_exec() {
        let server = server(|_| {});
        let mut s = Shell::of(&server);
        let mut other = Shell::of(&server);
        s.check(&[("multi", "OK")]);
        assert!(s.run("nosuch").starts_with("-ERR unknown command"));
        s.check(&[("set a 1", "QUEUED")]);
        other.check(&[("set k 1", "OK"), ("config set maxmemory 1", "OK")]);
        s.check(&[(
            "exec",
            "-EXECABORT Transaction discarded because of previous errors.",
        )]);
        other.check(&[("config set maxmemory 0", "OK")]);
        s.check(&[("watch k", "OK")]);
        other.check(&[("set k 2", "OK")]);
        s.check(&[("multi", "OK"), ("set a 1", "QUEUED")]);
        other.check(&[("config set maxmemory 1", "OK")]);
        s.check(&[("exec", "nil*")]);
    }

    #[test]
    fn a_refused_exec_is_counted_as_what_it_is_answered() {
        let mut s = Shell::new();
        s.check(&[(
            "exec x",
            "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
        )]);
        assert_eq!(s.info("errorstats", "errorstat_EXECABORT"), "count=1");
        assert_eq!(s.info("errorstats", "errorstat_ERR"), "(absent)");
    }

    #[test]
    fn commands_that_free_memory_are_queued_above_maxmemory() {
        Shell::new().check(&[
            ("rpush list a b c", "3"),
            ("config set maxmemory 1", "OK"),
            ("multi", "OK"),
            ("ltrim list 0 1", "QUEUED"),
            ("expire list 100", "QUEUED"),
            ("del list", "QUEUED"),
            ("script flush", "QUEUED"),
            ("exec", "[OK, 1, 1, OK]"),
        ]);
    }
}
