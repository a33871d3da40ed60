//! Connections while a script takes long: BUSY, the commands that are answered, and its end.

use std::sync::atomic::Ordering::SeqCst;

use std::time::Duration;

use super::testing::Shell;
use super::tests::{World, line, run, send};

/// A leader whose scripts make others BUSY at once, with one that runs without end.
async fn world(script: &str) -> World {
    let world = World::new(false);
    world.lead(1, 1);
    world.server.live.busy_after_ms.store(1, SeqCst);
    let mut caller = world.client();
    send(&mut caller, script).await;
    while world.server.scripts.running().is_none() {
        // What was executed before it commits first.
        if let Some(mut core) = world.server.engine.try_lock()
            && let Some(proposal) = core.take_proposal()
        {
            core.apply(2, 1, &proposal.payloads[0]).expect("applies");
        }
        tokio::task::yield_now().await;
    }
    world.callers.lock().push(caller);
    world
}

async fn ask(world: &World, requests: &str, replies: &[&str]) {
    let mut client = world.client();
    send(&mut client, requests).await;
    for reply in replies {
        let got = line(&mut client).await;
        assert!(got.starts_with(reply), "{requests}: {got}");
    }
}

const BUSY: &str =
    "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

#[test]
fn others_are_told_and_the_script_is_killed() {
    run(async {
        let world = world("EVAL \"while true do end\" 0\r\nPING\r\n").await;
        ask(
            &world,
            "PING\r\nGET k\r\nNOSUCH\r\n",
            &[BUSY, BUSY, "-ERR unknown command"],
        )
        .await;
        ask(
            &world,
            "MULTI\r\nGET k\r\nEXEC\r\n",
            &["+OK", BUSY, "-EXECABORT"],
        )
        .await;
        ask(&world, "FUNCTION KILL\r\nFUNCTION STATS\r\n", &[BUSY, BUSY]).await;
        ask(&world, "SCRIPT KILL\r\n", &["+OK"]).await;
        // The script itself was kept for EVALSHA: its reply waits for that.
        let kept = world.proposal().await;
        world.apply(3, &kept);
        let mut caller = world.callers.lock().remove(0);
        let first = line(&mut caller).await;
        assert!(
            first.starts_with("-ERR Script killed by user with SCRIPT KILL... script: "),
            "{first}"
        );
        assert_eq!(line(&mut caller).await, "+PONG");
        ask(&world, "PING\r\nSCRIPT KILL\r\n", &["+PONG", "-NOTBUSY"]).await;
    });
}

#[test]
fn one_that_has_written_is_not_killed() {
    run(async {
        let script = "EVAL \"redis.call('set', 'k', 1) while true do end\" 0\r\n";
        let world = world(script).await;
        ask(
            &world,
            "SCRIPT KILL\r\nGET k\r\n",
            &["-UNKILLABLE Sorry the script already executed", BUSY],
        )
        .await;
        // What ends it is that this node leads no more: then all of it is undone.
        world.server.engine.end_script();
        let mut core = world.server.engine.locked().await;
        core.end_epoch();
        assert_eq!(core.ks.len(), 0);
    });
}

/// Nothing commits while a script has the engine: what was executed before it is committed first.
#[test]
fn what_was_executed_before_it_is_answered_while_it_runs() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "SET k v\r\nEVAL \"while true do end\" 0\r\n").await;
        let batch = world.proposal().await;
        world.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");
        while world.server.scripts.running().is_none() {
            tokio::task::yield_now().await;
        }
        world.server.live.busy_after_ms.store(1, SeqCst);
        ask(&world, "SCRIPT KILL\r\n", &["+OK"]).await;
    });
}

/// Its library, which came in the same breath, is committed first: others are told BUSY, and can end it.
#[test]
fn a_function_that_was_just_loaded_is_killed() {
    run(async {
        let function = "redis.register_function('f', function() while true do end end)";
        let load = format!("FUNCTION LOAD \"#!lua name=l\\n{function}\"\r\n");
        let world = world(&format!("{load}FCALL f 0\r\nPING\r\n")).await;
        let busy = BUSY.replace("SCRIPT KILL", "FUNCTION KILL");
        let busy = busy.as_str();
        ask(
            &world,
            "PING\r\nSCRIPT KILL\r\nFUNCTION KILL\r\n",
            &[busy, busy, "+OK"],
        )
        .await;
        let mut caller = world.callers.lock().remove(0);
        for wanted in ["$1", "l", "-ERR Script killed by user", "+PONG"] {
            let got = line(&mut caller).await;
            assert!(got.starts_with(wanted), "{got}");
        }
    });
}

/// Whom a script serves is answered while that still has the engine, and counted all the same.
#[test]
fn who_waited_is_counted_once_the_script_has_ended() {
    run(async {
        let world = World::new(false);
        world.lead(1, 1);
        let mut client = world.client();
        send(&mut client, "BLPOP k 0\r\n").await;
        while world.server.counters.blocked.load(SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        let engine = &world.server.engine;
        let id = world.server.clients.list()[0].id;
        assert!(engine.long.begin());
        assert!(engine.lock().unblock(id, |out| out.error("UNBLOCKED")));
        assert_eq!(line(&mut client).await, "-UNBLOCKED");
        assert_eq!(world.server.counters.commands.load(SeqCst), 0);
        engine.long.end();
        world.ran(1).await;
    });
}

/// A script is ended also where the lead was lost a moment before it began, and no half of it is left to be proposed.
#[test]
fn a_script_that_begins_when_the_lead_is_lost_is_ended() {
    let mut shell = Shell::new();
    shell.patience = Duration::from_secs(2);
    let engine = shell.server.engine.clone();
    engine.end_script();
    assert!(engine.long.begin());
    let script = "eval \"redis.call('set', 'k', 1) while true do end\" 0";
    let ended = "-ERR the script was stopped because this node is no longer the primary; nothing was changed";
    shell.check(&[(script, ended), ("exists k", "0")]);
    engine.long.end();
    // Those of the next time as leader are not.
    engine.lock().end_epoch();
    engine.begin_script(true);
    assert!(!engine.kill.load(SeqCst));
}
