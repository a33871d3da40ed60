//! Tests of the string commands that Redis 7.2 lacks.
//!
//! `replies.txt` holds replies and notifications recorded from Valkey 9.1, or from Redis 8.8 for
//! the commands and options that Valkey lacks.

use crate::command::testing::Shell;

#[test]
fn replies_and_notifications_are_those_of_valkey_and_redis() {
    assert!(Shell::compare(include_str!("replies.txt")) > 100);
}

#[test]
fn set_takes_one_condition() {
    let mut shell = Shell::new();
    for options in ["ifne a ifne b", "ifne a xx", "ifdeq a nx", "nx ifdne a"] {
        let reply = shell.run(&format!("set k v {options}"));
        assert_eq!(reply, "-ERR syntax error", "{options}");
    }
}

#[test]
fn a_bad_digest_is_the_only_reply_of_set_with_get() {
    let mut shell = Shell::new();
    shell.run("set k v");
    assert_eq!(
        shell.run("set k w ifdne 1 get"),
        "-ERR must be exactly 16 hexadecimal characters"
    );
    assert_eq!(shell.run("get k"), "\"v\"");
}

#[test]
fn increx_limits_a_rate_per_window() {
    let mut shell = Shell::new();
    let request = "increx rate ubound 2 px 1000 enx";
    assert_eq!(shell.run(request), "[1, 1]");
    shell.now += 600;
    assert_eq!(shell.run(request), "[2, 1]");
    assert_eq!(shell.run(request), "[2, 0]");
    assert_eq!(shell.mutations, 0);
    assert_eq!(shell.run("pttl rate"), "400");
    shell.now += 400;
    assert_eq!(shell.run(request), "[1, 1]");
    assert_eq!(shell.run("pttl rate"), "1000");
}

#[test]
fn an_expired_key_equals_nothing() {
    let mut shell = Shell::new();
    for (request, reply) in [
        ("set k w ifeq v", "nil"),
        ("set k w ifne v", "OK"),
        ("delifeq k v", "0"),
        ("delex k", "0"),
        ("digest k", "nil"),
        ("msetex 1 k w xx", "0"),
    ] {
        shell.run("set k v px 10");
        shell.now += 10;
        assert_eq!(shell.run(request), reply, "{request}");
    }
}
