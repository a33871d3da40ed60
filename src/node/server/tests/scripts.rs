//! Tests of scripts and functions, on a server whose batches commit at once.

use std::time::Duration;

use pontoon_common::disk_space::Space;
use pontoon_script::sha1_hex;

use crate::testing::{Shell, server};

#[test]
fn replies_and_errors_are_those_of_redis() {
    let mut shell = Shell::new();
    let sha = |body: &str| sha1_hex(body.as_bytes());
    let body = "return redis.call('incr', KEYS[1], 'x')";
    let wrong = format!(
        "-ERR Wrong number of args calling Redis command from script script: {}, on @user_script:1.",
        sha(body)
    );

    shell.check(&[
        (
            "eval \"return {KEYS[1], ARGV[1], 3.9, true, false}\" 1 k a",
            "[\"k\", \"a\", 3, 1, nil]",
        ),
        (
            "eval \"return redis.call('set', KEYS[1], ARGV[1])\" 1 k 5",
            "OK",
        ),
        ("eval \"return redis.call('get', KEYS[1])\" 1 k", "\"5\""),
        (&format!("eval \"{body}\" 1 k"), &wrong),
        (
            "eval \"return redis.pcall('incr', 'k', 'x')\" 0",
            "-ERR Wrong number of args calling Redis command from script",
        ),
        (
            "eval \"return redis.pcall('nosuch')\" 0",
            "-ERR Unknown Redis command called from script",
        ),
        ("eval \"return redis.pcall('blpop', 'l', 0)\" 0", "nil"),
        (
            "eval \"return redis.pcall('xread', 'block', 0, 'streams', 's', '0')\" 0",
            "nil",
        ),
        (
            "eval \"return redis.pcall('eval', 'return 1', 0)\" 0",
            "-ERR This Redis command is not allowed from script",
        ),
        (
            "eval \"return 1\" 1",
            "-ERR Number of keys can't be greater than number of args",
        ),
        (
            "eval \"return 1\" -1",
            "-ERR Number of keys can't be negative",
        ),
        (
            "eval \"return 1\" a",
            "-ERR value is not an integer or out of range",
        ),
        (
            "eval_ro \"return redis.pcall('set', 'k', 1)\" 1 k",
            "-ERR Write commands are not allowed from read-only scripts.",
        ),
        ("eval_ro \"return redis.call('get', 'k')\" 1 k", "\"5\""),
        (
            "eval \"#!lua flags=no-writes\\nreturn redis.pcall('set', 'k', 1)\" 0",
            "-ERR Write commands are not allowed from read-only scripts.",
        ),
        (
            "eval_ro \"#!lua\\nreturn 1\" 0",
            "-ERR Can not execute a script with write flag using *_ro command.",
        ),
        (
            "eval \"#!lua flags=foo\\nreturn 1\" 0",
            "-ERR Unexpected flag in script shebang: foo",
        ),
        (
            "eval_ro \"#!lua script_name=a flags=allow-key-locking,no-writes\\nreturn 1\" 0",
            "1",
        ),
        ("eval \"#!lua\" 0", "-ERR Invalid script shebang"),
        (
            "eval \"#!lua 'flags=no-writes'\\nreturn redis.pcall('set', 'k', 1)\" 0",
            "-ERR Write commands are not allowed from read-only scripts.",
        ),
        (
            "eval \"#!lua 'flags\\nreturn 1\" 0",
            "-ERR Invalid engine in script shebang",
        ),
        ("select 3", "OK"),
        (
            "eval \"redis.call('select', 0); return redis.call('get', 'k')\" 0",
            "\"5\"",
        ),
        ("get k", "nil"),
    ]);
}

#[test]
fn an_error_keeps_what_was_written_before() {
    let mut shell = Shell::new();
    let reply = shell.run("eval \"redis.call('set', 'a', 1); redis.call('lpush', 'a', 1)\" 0");
    assert!(
        reply.starts_with("-WRONGTYPE Operation against a key"),
        "{reply}"
    );
    shell.check(&[("get a", "\"1\"")]);
}

#[test]
fn scripts_are_kept_and_found_by_their_hash() {
    let mut shell = Shell::new();
    let sha = sha1_hex(b"return 7");
    shell.check(&[
        (&format!("evalsha {sha} 0"), "-NOSCRIPT No matching script. Please use EVAL."),
        ("script load \"return 7\"", &format!("\"{sha}\"")),
        (&format!("evalsha {} 0", sha.to_ascii_uppercase()), "7"),
        (&format!("evalsha_ro {sha} 0"), "7"),
        (&format!("script exists {sha} 00"), "[1, 0]"),
        ("script load \"bad(\"", "-ERR Error compiling script (new function): user_script:1: unexpected symbol near '<eof>'"),
        ("script kill", "-NOTBUSY No scripts in execution right now."),
        ("script debug yes", "-ERR the Lua debugger is not supported"),
    ]);

    simulate_failover(&shell);
    shell.check(&[
        (&format!("evalsha {sha} 0"), "7"),
        (
            "script flush foo",
            "-ERR SCRIPT FLUSH only support SYNC|ASYNC option",
        ),
        ("script flush async", "OK"),
        (&format!("script exists {sha}"), "[0]"),
    ]);
}

#[test]
fn with_a_full_disk_scripts_run_but_are_not_stored() {
    let mut shell = Shell::new();
    let [old, new] = ["return 1", "return 2"].map(|body| sha1_hex(body.as_bytes()));
    shell.check(&[("eval \"return 1\" 0", "1")]);

    shell.server.disk.set(Space::Full);
    shell.check(&[
        ("eval \"return 2\" 0", "2"),
        (
            &format!("evalsha {new} 0"),
            "-NOSCRIPT No matching script. Please use EVAL.",
        ),
        (&format!("evalsha {old} 0"), "1"),
        ("script load \"return 1\"", &format!("\"{old}\"")),
        (
            "script load \"return 2\"",
            "-MISCONF the disk is full; writes are refused until disk space is freed",
        ),
    ]);
}

/// Simulates a failover: opens a new epoch and drops the VM with its caches.
fn simulate_failover(shell: &Shell) {
    let mut core = shell.server.engine.lock();
    core.end_epoch();
    let open = core.open_epoch(9);
    let index = core.applied.0 + 1;
    core.apply(index, 9, &open).unwrap();
    shell.server.scripts.drop_vm();
}

#[test]
fn a_standby_runs_no_scripts() {
    let standby = server(|o| o.staleness_ms = u64::MAX);
    standby.engine.lock().end_epoch();
    Shell::of(&standby).check(&[
        ("readonly", "OK"),
        ("get k", "nil"),
        ("eval_ro \"return 1\" 0", "(needs the primary)"),
    ]);
}

#[test]
fn scripts_run_inside_transactions_and_trigger_watches() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    let mut other = Shell::of(&server);
    shell.check(&[
        ("set k 1", "OK"),
        ("watch k", "OK"),
        ("multi", "OK"),
        ("eval \"return redis.call('incr', 'k')\" 1 k", "QUEUED"),
        ("get k", "QUEUED"),
        ("exec", "[2, \"2\"]"),
        ("watch k", "OK"),
    ]);

    other.run("eval \"redis.call('incr', 'k')\" 1 k");
    shell.check(&[
        ("multi", "OK"),
        ("get k", "QUEUED"),
        ("exec", "nil*"),
        ("get k", "\"3\""),
    ]);
}

/// A Lua loop that runs about ten times as long as a script may run on a connection's thread.
const SLOW: &str = "for i = 1, 3e7 do end";

#[test]
fn a_long_script_has_its_effects_once() {
    let mut shell = Shell::new();
    shell.check(&[
        (
            &format!("eval \"redis.call('incr', 'k'); {SLOW} return redis.call('incr', 'k')\" 1 k"),
            "2",
        ),
        ("watch k", "OK"),
        ("multi", "OK"),
        ("incr k", "QUEUED"),
        (
            &format!("eval \"redis.call('incr', 'k'); {SLOW} return redis.call('incr', 'k')\" 1 k"),
            "QUEUED",
        ),
        ("exec", "[3, 5]"),
        ("get k", "\"5\""),
    ]);
}

/// The commands that a restarted script repeats are not counted or sent to monitors again.
#[test]
fn a_long_script_is_counted_once() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    let mut monitor = Shell::of(&server);
    let script = format!(
        "eval \"redis.call('get', 'k'); redis.pcall('get'); {SLOW} return redis.call('incr', 'k')\" 0"
    );

    shell.check(&[("set k 1", "OK"), ("config resetstat", "OK")]);
    monitor.check(&[("monitor", "OK")]);
    shell.check(&[(&script, "2")]);

    let waker = std::task::Waker::noop();
    let shown = std::iter::from_fn(|| monitor.session.client.receive(waker));
    assert_eq!(shown.count(), 3, "EVAL, GET and INCR");
    assert_eq!(shell.info("stats", "keyspace_hits"), "1");
    assert_eq!(shell.info("stats", "total_error_replies"), "1");
    assert_eq!(shell.info("errorstats", "errorstat_ERR"), "count=1");

    let calls = |shell: &mut Shell, name: &str| {
        let all = shell.info("commandstats", &format!("cmdstat_{name}"));
        let fields = all.split(',').filter(|f| !f.starts_with("usec"));
        fields.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        calls(&mut shell, "get"),
        "calls=1 rejected_calls=1 failed_calls=0"
    );
    for name in ["eval", "incr"] {
        assert_eq!(
            calls(&mut shell, name),
            "calls=1 rejected_calls=0 failed_calls=0"
        );
    }

    // The commands of a restarted transaction are also counted only once.
    shell.check(&[
        ("config resetstat", "OK"),
        ("multi", "OK"),
        ("get k", "QUEUED"),
        ("lpush k x", "QUEUED"),
        (&script, "QUEUED"),
    ]);
    assert!(shell.run("exec").ends_with(", 3]"));
    assert_eq!(shell.info("stats", "total_error_replies"), "2");
    assert_eq!(shell.info("errorstats", "errorstat_WRONGTYPE"), "count=1");
    assert_eq!(
        calls(&mut shell, "get"),
        "calls=2 rejected_calls=1 failed_calls=0"
    );
}

/// A restarted script's commands and ACL denials are counted once, even if the client ran a
/// blocking command before it.
#[test]
fn a_long_script_behind_a_wait_is_counted_once() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    let mut other = Shell::of(&server);
    other.check(&[("acl setuser guest on nopass ~* +eval +incr +blpop", "OK")]);
    shell.check(&[("auth guest x", "OK"), ("blpop l 0", "(blocked)")]);
    other.check(&[("rpush l x", "1")]);
    assert_eq!(shell.served(), "[\"l\", \"x\"]");

    let script =
        format!("eval \"redis.pcall('get', 'k'); {SLOW} return redis.call('incr', 'k')\" 0");
    shell.check(&[(&script, "1")]);
    let incr = other.info("commandstats", "cmdstat_incr");
    assert!(incr.starts_with("calls=1,"), "{incr}");
    assert_eq!(other.info("stats", "acl_access_denied_cmd"), "1");
}

#[test]
fn monitors_see_a_call_of_a_missing_script() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    let mut monitor = Shell::of(&server);
    monitor.check(&[("monitor", "OK")]);
    shell.check(&[(
        "evalsha 0 0",
        "-NOSCRIPT No matching script. Please use EVAL.",
    )]);
    let line = monitor.session.client.receive(std::task::Waker::noop());
    assert!(line.is_some_and(|line| line.ends_with(b" \"evalsha\" \"0\" \"0\"\r\n")));
}

#[test]
fn in_a_cluster_a_script_keeps_to_slots() {
    let mut shell = Shell::of(&server(|o| o.redirect = true));
    shell.check(&[
        (
            "eval \"return redis.pcall('mset', 'a', 1, 'b', 2)\" 0",
            "-ERR Script attempted to access a non local key in a cluster node",
        ),
        (
            "eval \"redis.call('set', 'a', 1) return redis.call('set', 'b', 2)\" 0",
            "OK",
        ),
        (
            "eval \"#!lua\\nredis.call('set', 'a', 1) return redis.pcall('set', 'b', 2)\" 0",
            "-ERR Script attempted to access keys that do not hash to the same slot",
        ),
    ]);
}

/// A slow transaction restarts in its original database, and fails if a watched key changed
/// meanwhile.
#[test]
fn a_restarted_transaction_keeps_its_database_and_watches() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    let mut other = Shell::of(&server);
    let queue_transaction = |shell: &mut Shell| {
        shell.check(&[("watch k", "OK"), ("multi", "OK"), ("incr k", "QUEUED")]);
        shell.check(&[("select 1", "QUEUED")]);
        shell.check(&[(&format!("eval \"{SLOW}\" 0"), "QUEUED")]);
    };

    queue_transaction(&mut shell);
    shell.check(&[
        ("exec", "[1, OK, nil]"),
        ("exists k", "0"),
        ("select 0", "OK"),
        ("get k", "\"1\""),
    ]);

    queue_transaction(&mut shell);
    assert!(shell.needs_worker("exec"));
    other.check(&[("set k 7", "OK")]);
    shell.check(&[("exec", "nil*"), ("get k", "\"7\"")]);
}

#[test]
fn a_script_that_was_slow_is_not_run_twice_the_next_time() {
    let mut shell = Shell::new();
    // Count how often the script starts by incrementing a cjson setting, which a rollback does not
    // undo.
    let count = "local starts = cjson.encode_max_depth(cjson.encode_max_depth() + 1) - 1000";
    let eval = format!("eval \"{count} {SLOW} return starts\" 0");
    shell.check(&[(&eval, "2"), (&eval, "3"), (&eval, "4")]);
}

#[test]
fn an_endless_script_is_stopped_and_rolled_back() {
    let mut shell = Shell::new();
    let script_timeout = std::mem::replace(&mut shell.script_timeout, Duration::from_millis(60));
    shell.check(&[
        ("eval \"redis.call('set', 'k', 1); while true do pcall(function() while true do end end) end\" 0", "-ERR the script ran too long and was stopped; nothing was changed"),
    ]);
    // Restore the normal timeout for the script that terminates.
    shell.script_timeout = script_timeout;
    shell.check(&[
        ("exists k", "0"),
        ("eval \"return redis.call('set', 'k', 2)\" 0", "OK"),
        ("get k", "\"2\""),
    ]);
}

#[test]
fn script_flags_decide_whether_it_runs_above_maxmemory() {
    let mut shell = Shell::new();
    shell.check(&[
        ("set k 1", "OK"),
        ("config set maxmemory 1", "OK"),
        (
            "eval \"return redis.pcall('set', 'k', 1)\" 0",
            "-OOM command not allowed when used memory > 'maxmemory'.",
        ),
        (
            "eval \"redis.call('del', 'k'); return redis.call('set', 'k', 3)\" 0",
            "OK",
        ),
        (
            "eval \"#!lua\\nreturn 1\" 0",
            "-OOM command not allowed when used memory > 'maxmemory'.",
        ),
        (
            "eval \"#!lua flags=no-writes\\nreturn redis.call('get', 'k')\" 0",
            "\"3\"",
        ),
        (
            "eval \"#!lua flags=allow-oom\\nreturn redis.call('set', 'k', 4)\" 0",
            "OK",
        ),
        ("get k", "\"4\""),
    ]);
}

/// Keys are evicted before a transaction, not during it.
#[test]
fn scripts_find_what_their_transaction_wrote() {
    let mut shell = Shell::new();
    let max = shell.server.engine.lock().memory() + 5000;
    shell.check(&[
        ("config set maxmemory-policy allkeys-random", "OK"),
        (&format!("config set maxmemory {max}"), "OK"),
        ("multi", "OK"),
        (&format!("set k {}", "x".repeat(10_000)), "QUEUED"),
        ("eval \"return redis.call('strlen', 'k')\" 0", "QUEUED"),
        ("exec", "[OK, 10000]"),
        ("exists k", "0"),
    ]);
}

#[test]
fn time_stands_still_within_a_script() {
    let mut shell = Shell::new();
    let code =
        format!("redis.call('set', 'k', 1, 'px', 1); {SLOW} return redis.call('exists', 'k')");
    shell.check(&[(&format!("eval \"{code}\" 0"), "1")]);
}

const LIB: &str = "#!lua name=lib\\nredis.register_function('f', function(keys, args) return redis.call('set', keys[1], args[1]) end)\\nredis.register_function{function_name='g', callback=function() return redis.call('get', 'k') end, flags={'no-writes'}, description='reads'}";

#[test]
fn functions_are_loaded_called_listed_and_deleted() {
    let mut shell = Shell::new();
    let list = "[[\"library_name\", \"lib\", \"engine\", \"LUA\", \"functions\", [[\"name\", \"f\", \"description\", nil, \"flags\", []], [\"name\", \"g\", \"description\", \"reads\", \"flags\", [no-writes]]]]]";
    shell.check(&[
        ("fcall f 1 k v", "-ERR Function not found"),
        (&format!("function load \"{LIB}\""), "\"lib\""),
        (&format!("function load \"{LIB}\""), "-ERR Library 'lib' already exists"),
        (&format!("function load REPLACE \"{LIB}\""), "\"lib\""),
        ("function load \"#!lua name=two\\nredis.register_function('F', function() end)\"", "-ERR Function F already exists"),
        ("function load \"#!lua name=two\\nreturn 1\"", "-ERR No functions registered"),
        ("function load \"#!js name=two\\nx\"", "-ERR Engine 'js' not found"),
        ("function load \"#!js 'name=two'\\nx\"", "-ERR Engine 'js' not found"),
        ("function load \"#!lua 'name=two\\nx\"", "-ERR Invalid library metadata"),
        ("fcall F 1 k v", "OK"),
        ("fcall_ro g 0", "\"v\""),
        ("fcall_ro f 1 k v", "-ERR Can not execute a script with write flag using *_ro command."),
        ("fcall f x", "-ERR Bad number of keys provided"),
        ("fcall f x y", "-ERR Bad number of keys provided"),
        ("function list", list),
        ("function list libraryname x*", "[]"),
        ("function list foo", "-ERR Unknown argument foo"),
        ("function stats", "[\"running_script\", nil, \"engines\", [\"LUA\", [\"libraries_count\", 1, \"functions_count\", 2]]]"),
        ("function kill", "-NOTBUSY No scripts in execution right now."),
    ]);

    simulate_failover(&shell);
    shell.check(&[
        ("fcall g 0", "\"v\""),
        ("flushall", "OK"),
        ("function list", list),
        ("function delete x", "-ERR Library not found"),
        ("function delete lib", "OK"),
        ("fcall g 0", "-ERR Function not found"),
    ]);
}

#[test]
fn functions_are_dumped_and_restored() {
    let mut shell = Shell::new();
    shell.run(&format!("function load \"{LIB}\""));
    let dump = shell.run("function dump");
    let restore =
        |shell: &mut Shell, policy: &str| shell.run(&format!("function restore {dump} {policy}"));
    assert_eq!(restore(&mut shell, ""), "-ERR Library lib already exists");
    assert_eq!(restore(&mut shell, "replace"), "OK");

    shell.check(&[
        ("function flush", "OK"),
        ("function load \"#!lua name=other\\nredis.register_function('g', function() return 9 end)\"", "\"other\""),
    ]);
    assert_eq!(
        restore(&mut shell, "replace"),
        "-ERR Function g already exists"
    );
    assert_eq!(shell.run("fcall g 0"), "9");

    assert_eq!(restore(&mut shell, "flush"), "OK");
    shell.check(&[
        ("fcall f 1 k v", "OK"),
        ("fcall g 0", "\"v\""),
        ("function stats", "[\"running_script\", nil, \"engines\", [\"LUA\", [\"libraries_count\", 1, \"functions_count\", 2]]]"),
        ("function restore bad", "-ERR DUMP payload version or checksum are wrong"),
        ("function restore a b c", "-ERR unknown subcommand or wrong number of arguments for 'restore'. Try FUNCTION HELP."),
    ]);
    assert!(restore(&mut shell, "x").starts_with("-ERR Wrong restore policy given"));
}

#[test]
fn disabled_functions_are_rejected() {
    let mut shell = Shell::of(&server(|o| {
        o.restricted.insert("config".into());
        o.functions = false;
    }));
    shell.check(&[
        (
            "fcall f 0",
            "-NOPERM User default has no permissions to run the 'fcall' command",
        ),
        (
            "function list",
            "-NOPERM User default has no permissions to run the 'function|list' command",
        ),
        (
            "eval \"return redis.pcall('config', 'resetstat')\" 0",
            "-ERR This Redis command is not allowed from script",
        ),
    ]);
}
