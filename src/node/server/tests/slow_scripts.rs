//! Tests of connections during a slow script: BUSY, the commands that still work, and killing it.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use crate::testing::{Shell, TestNode, line, run, send};

/// Creates a primary that is running the endless `script`, and replies BUSY to other clients at
/// once.
async fn node_running(script: &str) -> TestNode {
    let node = TestNode::new(false);
    node.lead(1, 1);
    node.server.live.busy_after_ms.store(1, SeqCst);

    let mut caller = node.client();
    send(&mut caller, script).await;
    while node.server.scripts.running().is_none() {
        // The worker waits for earlier batches to commit before it starts the script.
        if let Some(mut core) = node.server.engine.try_lock()
            && let Some(proposal) = core.take_proposal()
        {
            core.apply(2, 1, &proposal.payloads[0]).expect("applies");
        }
        tokio::task::yield_now().await;
    }

    node.callers.lock().push(caller);
    node
}

async fn ask(node: &TestNode, requests: &str, replies: &[&str]) {
    let mut client = node.client();
    send(&mut client, requests).await;
    for reply in replies {
        let got = line(&mut client).await;
        assert!(got.starts_with(reply), "{requests}: {got}");
    }
}

const BUSY: &str =
    "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.";

#[test]
fn other_clients_get_busy_and_can_kill_the_script() {
    run(async {
        let node = node_running("EVAL \"while true do end\" 0\r\nPING\r\n").await;
        ask(
            &node,
            "PING\r\nGET k\r\nNOSUCH\r\n",
            &[BUSY, BUSY, "-ERR unknown command"],
        )
        .await;
        ask(
            &node,
            "MULTI\r\nGET k\r\nEXEC\r\n",
            &["+OK", BUSY, "-EXECABORT"],
        )
        .await;
        ask(&node, "FUNCTION KILL\r\nFUNCTION STATS\r\n", &[BUSY, BUSY]).await;

        ask(&node, "SCRIPT KILL\r\n", &["+OK"]).await;
        // The reply waits for the commit that stores the script for EVALSHA.
        let batch = node.proposal().await;
        node.apply(3, &batch);

        let mut caller = node.callers.lock().remove(0);
        let first = line(&mut caller).await;
        assert!(
            first.starts_with("-ERR Script killed by user with SCRIPT KILL... script: "),
            "{first}"
        );
        assert_eq!(line(&mut caller).await, "+PONG");
        ask(&node, "PING\r\nSCRIPT KILL\r\n", &["+PONG", "-NOTBUSY"]).await;
    });
}

#[test]
fn a_script_that_has_written_is_unkillable() {
    run(async {
        let script = "EVAL \"redis.call('set', 'k', 1) while true do end\" 0\r\n";
        let node = node_running(script).await;
        ask(
            &node,
            "SCRIPT KILL\r\nGET k\r\n",
            &["-UNKILLABLE Sorry the script already executed", BUSY],
        )
        .await;

        // Losing the primary role stops the script and undoes its writes.
        node.server.engine.abort_script();
        let mut core = node.server.engine.locked().await;
        core.end_epoch();
        assert_eq!(core.ks.len(), 0);
    });
}

/// Nothing commits while a script holds the engine lock, so earlier writes are committed first.
#[test]
fn earlier_writes_are_answered_while_a_script_runs() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "SET k v\r\nEVAL \"while true do end\" 0\r\n").await;
        let batch = node.proposal().await;
        node.apply(2, &batch);
        assert_eq!(line(&mut client).await, "+OK");

        while node.server.scripts.running().is_none() {
            tokio::task::yield_now().await;
        }
        node.server.live.busy_after_ms.store(1, SeqCst);
        ask(&node, "SCRIPT KILL\r\n", &["+OK"]).await;
    });
}

/// A FUNCTION LOAD that is pipelined before an endless FCALL commits before the function runs on
/// the worker thread. Other clients then get BUSY and can kill the function.
#[test]
fn a_function_that_was_just_loaded_is_killed() {
    run(async {
        let function = "redis.register_function('f', function() while true do end end)";
        let load = format!("FUNCTION LOAD \"#!lua name=l\\n{function}\"\r\n");
        let node = node_running(&format!("{load}FCALL f 0\r\nPING\r\n")).await;

        let busy = BUSY.replace("SCRIPT KILL", "FUNCTION KILL");
        let busy = busy.as_str();
        ask(
            &node,
            "PING\r\nSCRIPT KILL\r\nFUNCTION KILL\r\n",
            &[busy, busy, "+OK"],
        )
        .await;

        let mut caller = node.callers.lock().remove(0);
        for expected in ["$1", "l", "-ERR Script killed by user", "+PONG"] {
            let got = line(&mut caller).await;
            assert!(got.starts_with(expected), "{got}");
        }
    });
}

/// A blocked client gets its reply while a script still holds the engine lock. Its command is added
/// to the statistics after the script ends.
#[test]
fn an_unblocked_command_is_counted_after_the_script() {
    run(async {
        let node = TestNode::new(false);
        node.lead(1, 1);
        let mut client = node.client();
        send(&mut client, "BLPOP k 0\r\n").await;
        while node.server.counters.blocked.load(SeqCst) == 0 {
            tokio::task::yield_now().await;
        }

        let engine = &node.server.engine;
        let id = node.server.clients.list()[0].id;
        assert!(engine.long.begin());
        assert!(engine.lock().unblock(id, |out| out.error("UNBLOCKED")));
        assert_eq!(line(&mut client).await, "-UNBLOCKED");
        assert_eq!(node.server.counters.commands.load(SeqCst), 0);

        engine.long.end();
        node.wait_for_commands(1).await;
    });
}

/// A script is stopped and rolled back even if the primary role was lost just before it started.
#[test]
fn a_script_that_starts_after_stepping_down_is_stopped() {
    let mut shell = Shell::new();
    shell.script_timeout = Duration::from_secs(2);
    let engine = shell.server.engine.clone();
    engine.abort_script();
    assert!(engine.long.begin());

    let script = "eval \"redis.call('set', 'k', 1) while true do end\" 0";
    let ended = "-ERR the script was stopped because this node is no longer the primary; nothing was changed";
    shell.check(&[(script, ended), ("exists k", "0")]);
    engine.long.end();

    // Scripts of the next epoch are not stopped.
    engine.lock().end_epoch();
    engine.begin_script(true);
    assert!(!engine.kill.load(SeqCst));
}
