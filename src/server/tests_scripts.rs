//! Scripts and functions, by sessions of one server whose batches commit at once.

use std::time::Duration;

use pontoon_common::disk_space::Space;
use pontoon_script::sha1_hex;

use super::testing::{Shell, server};

#[test]
fn replies_and_errors_are_those_of_redis() {
    let mut s = Shell::new();
    let sha = |body: &str| sha1_hex(body.as_bytes());
    let body = "return redis.call('incr', KEYS[1], 'x')";
    let wrong = format!(
        "-ERR Wrong number of args calling Redis command from script script: {}, on @user_script:1.",
        sha(body)
    );
    s.check(&[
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
    let mut s = Shell::new();
    let reply = s.run("eval \"redis.call('set', 'a', 1); redis.call('lpush', 'a', 1)\" 0");
    assert!(
        reply.starts_with("-WRONGTYPE Operation against a key"),
        "{reply}"
    );
    s.check(&[("get a", "\"1\"")]);
}

#[test]
fn scripts_are_kept_and_found_by_their_hash() {
    let mut s = Shell::new();
    let sha = sha1_hex(b"return 7");
    s.check(&[
        (&format!("evalsha {sha} 0"), "-NOSCRIPT No matching script. Please use EVAL."),
        ("script load \"return 7\"", &format!("\"{sha}\"")),
        (&format!("evalsha {} 0", sha.to_ascii_uppercase()), "7"),
        (&format!("evalsha_ro {sha} 0"), "7"),
        (&format!("script exists {sha} 00"), "[1, 0]"),
        ("script load \"bad(\"", "-ERR Error compiling script (new function): user_script:1: unexpected symbol near '<eof>'"),
        ("script kill", "-NOTBUSY No scripts in execution right now."),
        ("script debug yes", "-ERR the Lua debugger is not supported"),
    ]);
    lead_anew(&s);
    s.check(&[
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
fn where_the_disk_is_full_scripts_run_and_are_not_kept() {
    let mut s = Shell::new();
    let [old, new] = ["return 1", "return 2"].map(|body| sha1_hex(body.as_bytes()));
    s.check(&[("eval \"return 1\" 0", "1")]);
    s.server.disk.set(Space::Full);
    s.check(&[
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

/// As after a failover: another epoch, and nothing derived is left.
fn lead_anew(s: &Shell) {
    let mut core = s.server.engine.lock();
    core.end_epoch();
    let open = core.open_epoch(9);
    let index = core.applied.0 + 1;
    core.apply(index, 9, &open).unwrap();
    s.server.scripts.forget_machine();
}

#[test]
fn a_standby_runs_none() {
    let standby = server(|o| o.staleness_ms = u64::MAX);
    standby.engine.lock().end_epoch();
    Shell::of(&standby).check(&[
        ("readonly", "OK"),
        ("get k", "nil"),
        ("eval_ro \"return 1\" 0", "(needs the primary)"),
    ]);
}

#[test]
fn within_transactions() {
    let server = server(|_| {});
    let mut s = Shell::of(&server);
    let mut other = Shell::of(&server);
    s.check(&[
        ("set k 1", "OK"),
        ("watch k", "OK"),
        ("multi", "OK"),
        ("eval \"return redis.call('incr', 'k')\" 1 k", "QUEUED"),
        ("get k", "QUEUED"),
        ("exec", "[2, \"2\"]"),
        ("watch k", "OK"),
    ]);
    other.run("eval \"redis.call('incr', 'k')\" 1 k");
    s.check(&[
        ("multi", "OK"),
        ("get k", "QUEUED"),
        ("exec", "nil*"),
        ("get k", "\"3\""),
    ]);
}

/// Takes some ten times as long as a script may run on a connection's thread.
const SLOW: &str = "for i = 1, 3e7 do end";

#[test]
fn a_long_script_has_its_effects_once() {
    let mut s = Shell::new();
    s.check(&[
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

/// What is done again, since it was begun anew, was counted and shown to monitors the first time.
#[test]
fn a_long_script_is_counted_once() {
    let server = server(|_| {});
    let mut s = Shell::of(&server);
    let mut monitor = Shell::of(&server);
    let script = format!(
        "eval \"redis.call('get', 'k'); redis.pcall('get'); {SLOW} return redis.call('incr', 'k')\" 0"
    );
    s.check(&[("set k 1", "OK"), ("config resetstat", "OK")]);
    monitor.check(&[("monitor", "OK")]);
    s.check(&[(&script, "2")]);
    let waker = std::task::Waker::noop();
    let shown = std::iter::from_fn(|| monitor.session.client.receive(waker));
    assert_eq!(shown.count(), 3, "EVAL, GET and INCR");
    assert_eq!(s.info("stats", "keyspace_hits"), "1");
    assert_eq!(s.info("stats", "total_error_replies"), "1");
    assert_eq!(s.info("errorstats", "errorstat_ERR"), "count=1");
    let calls = |s: &mut Shell, name: &str| {
        let all = s.info("commandstats", &format!("cmdstat_{name}"));
        let fields = all.split(',').filter(|f| !f.starts_with("usec"));
        fields.collect::<Vec<_>>().join(" ")
    };
    assert_eq!(
        calls(&mut s, "get"),
        "calls=1 rejected_calls=1 failed_calls=0"
    );
    for name in ["eval", "incr"] {
        assert_eq!(
            calls(&mut s, name),
            "calls=1 rejected_calls=0 failed_calls=0"
        );
    }
    // So it is where a transaction is begun anew.
    s.check(&[
        ("config resetstat", "OK"),
        ("multi", "OK"),
        ("get k", "QUEUED"),
        ("lpush k x", "QUEUED"),
        (&script, "QUEUED"),
    ]);
    assert!(s.run("exec").ends_with(", 3]"));
    assert_eq!(s.info("stats", "total_error_replies"), "2");
    assert_eq!(s.info("errorstats", "errorstat_WRONGTYPE"), "count=1");
    assert_eq!(
        calls(&mut s, "get"),
        "calls=2 rejected_calls=1 failed_calls=0"
    );
}

/// Whatever its client did before it, and what it was refused as well.
#[test]
fn a_long_script_behind_a_wait_is_counted_once() {
    let server = server(|_| {});
    let mut s = Shell::of(&server);
    let mut other = Shell::of(&server);
    other.check(&[("acl setuser guest on nopass ~* +eval +incr +blpop", "OK")]);
    s.check(&[("auth guest x", "OK"), ("blpop l 0", "(blocked)")]);
    other.check(&[("rpush l x", "1")]);
    assert_eq!(s.served(), "[\"l\", \"x\"]");
    let script =
        format!("eval \"redis.pcall('get', 'k'); {SLOW} return redis.call('incr', 'k')\" 0");
    s.check(&[(&script, "1")]);
    let incr = other.info("commandstats", "cmdstat_incr");
    assert!(incr.starts_with("calls=1,"), "{incr}");
    assert_eq!(other.info("stats", "acl_access_denied_cmd"), "1");
}

#[test]
fn monitors_see_who_calls_a_script_that_is_not_there() {
    let server = server(|_| {});
    let mut s = Shell::of(&server);
    let mut monitor = Shell::of(&server);
    monitor.check(&[("monitor", "OK")]);
    s.check(&[(
        "evalsha 0 0",
        "-NOSCRIPT No matching script. Please use EVAL.",
    )]);
    let line = monitor.session.client.receive(std::task::Waker::noop());
    assert!(line.is_some_and(|line| line.ends_with(b" \"evalsha\" \"0\" \"0\"\r\n")));
}

#[test]
fn in_a_cluster_a_script_keeps_to_slots() {
    let mut s = Shell::of(&server(|o| o.redirect = true));
    s.check(&[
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

/// One that takes long is run from its beginning again: in its own database, and not where another has written meanwhile.
#[test]
fn a_transaction_that_is_begun_again_is_as_it_was() {
    let server = server(|_| {});
    let mut s = Shell::of(&server);
    let mut other = Shell::of(&server);
    let begun = |s: &mut Shell| {
        s.check(&[("watch k", "OK"), ("multi", "OK"), ("incr k", "QUEUED")]);
        s.check(&[("select 1", "QUEUED")]);
        s.check(&[(&format!("eval \"{SLOW}\" 0"), "QUEUED")]);
    };
    begun(&mut s);
    s.check(&[
        ("exec", "[1, OK, nil]"),
        ("exists k", "0"),
        ("select 0", "OK"),
        ("get k", "\"1\""),
    ]);
    begun(&mut s);
    assert!(s.is_long("exec"));
    other.check(&[("set k 7", "OK")]);
    s.check(&[("exec", "nil*"), ("get k", "\"7\"")]);
}

#[test]
fn a_script_that_was_slow_is_not_run_twice_the_next_time() {
    let mut s = Shell::new();
    // A rollback does not reach cjson's settings, so this counts the script's starts.
    let count = "local starts = cjson.encode_max_depth(cjson.encode_max_depth() + 1) - 1000";
    let eval = format!("eval \"{count} {SLOW} return starts\" 0");
    s.check(&[(&eval, "2"), (&eval, "3"), (&eval, "4")]);
}

#[test]
fn a_script_without_end_is_ended_and_undone() {
    let mut s = Shell::new();
    let patience = std::mem::replace(&mut s.patience, Duration::from_millis(60));
    s.check(&[
        ("eval \"redis.call('set', 'k', 1); while true do pcall(function() while true do end end) end\" 0", "-ERR the script ran too long and was stopped; nothing was changed"),
    ]);
    // What has an end is given the time for it.
    s.patience = patience;
    s.check(&[
        ("exists k", "0"),
        ("eval \"return redis.call('set', 'k', 2)\" 0", "OK"),
        ("get k", "\"2\""),
    ]);
}

#[test]
fn where_memory_is_full() {
    let mut s = Shell::new();
    s.check(&[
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

/// Room is made before a transaction, not within it.
#[test]
fn scripts_find_what_their_transaction_wrote() {
    let mut s = Shell::new();
    let max = s.server.engine.lock().memory() + 5000;
    s.check(&[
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
    let mut s = Shell::new();
    let code =
        format!("redis.call('set', 'k', 1, 'px', 1); {SLOW} return redis.call('exists', 'k')");
    s.check(&[(&format!("eval \"{code}\" 0"), "1")]);
}

const LIB: &str = "#!lua name=lib\\nredis.register_function('f', function(keys, args) return redis.call('set', keys[1], args[1]) end)\\nredis.register_function{function_name='g', callback=function() return redis.call('get', 'k') end, flags={'no-writes'}, description='reads'}";

#[test]
fn functions() {
    let mut s = Shell::new();
    let list = "[[\"library_name\", \"lib\", \"engine\", \"LUA\", \"functions\", [[\"name\", \"f\", \"description\", nil, \"flags\", []], [\"name\", \"g\", \"description\", \"reads\", \"flags\", [no-writes]]]]]";
    s.check(&[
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
    lead_anew(&s);
    s.check(&[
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
    let mut s = Shell::new();
    s.run(&format!("function load \"{LIB}\""));
    let dump = s.run("function dump");
    let restore = |s: &mut Shell, how: &str| s.run(&format!("function restore {dump} {how}"));
    assert_eq!(restore(&mut s, ""), "-ERR Library lib already exists");
    assert_eq!(restore(&mut s, "replace"), "OK");
    s.check(&[
        ("function flush", "OK"),
        ("function load \"#!lua name=other\\nredis.register_function('g', function() return 9 end)\"", "\"other\""),
    ]);
    assert_eq!(restore(&mut s, "replace"), "-ERR Function g already exists");
    assert_eq!(s.run("fcall g 0"), "9");
    assert_eq!(restore(&mut s, "flush"), "OK");
    s.check(&[
        ("fcall f 1 k v", "OK"),
        ("fcall g 0", "\"v\""),
        ("function stats", "[\"running_script\", nil, \"engines\", [\"LUA\", [\"libraries_count\", 1, \"functions_count\", 2]]]"),
        ("function restore bad", "-ERR DUMP payload version or checksum are wrong"),
        ("function restore a b c", "-ERR unknown subcommand or wrong number of arguments for 'restore'. Try FUNCTION HELP."),
    ]);
    assert!(restore(&mut s, "x").starts_with("-ERR Wrong restore policy given"));
}

#[test]
fn closed_by_policy() {
    let mut s = Shell::of(&server(|o| {
        o.restricted.insert("config".into());
        o.functions = false;
    }));
    s.check(&[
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
