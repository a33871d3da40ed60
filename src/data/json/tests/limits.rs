//! Input beyond a limit is refused, and input at the limit works.

use super::*;
use crate::limits::{DEPTH_MAX, DOCUMENT_LEN_MAX, PATH_LEN_MAX};

#[track_caller]
fn assert_refused(host: &mut MemoryHost, line: &str, reason: &str) {
    let reply = run(host, line);
    assert!(is_error(&reply) && reply.contains(reason), "{reply:.300}");
}

fn nested(depth: usize) -> String {
    "[".repeat(depth) + &"]".repeat(depth)
}

#[test]
fn depth() {
    let host = &mut host_with(&nested(DEPTH_MAX));
    let innermost = "[0]".repeat(DEPTH_MAX - 1);
    assert_refused(
        host,
        &format!("set k $ {}", nested(DEPTH_MAX + 1)),
        "128 levels",
    );
    assert_refused(host, &format!("set k {innermost} [[]]"), "128 levels");
    assert_refused(host, &format!("arrappend k {innermost} []"), "128 levels");
    assert_eq!(run(host, &format!("arrappend k {innermost} 1")), "1");
}

#[test]
fn paths() {
    let host = &mut host_with(&nested(DEPTH_MAX));
    assert_refused(
        host,
        &format!("get k {}", "a".repeat(PATH_LEN_MAX + 1)),
        "at most",
    );
    assert_refused(host, &format!("get k $[?{}", "(".repeat(5000)), "nesting");
    assert_refused(host, "del k $..*..*..*..*", "matches more than");
    assert_refused(host, "get k $[?@=~'(a{999}){999}']", "too complex");
    assert_refused(
        host,
        &format!("get k $..*..*..*[{}]", ["''"; 5000].join(",")),
        "steps",
    );

    let descent = format!("${}[?", "[0]".repeat(100));
    assert_refused(
        host,
        &format!("get k {}@]]]]", descent.repeat(4)),
        "too deeply",
    );
}

#[test]
fn amplified_replies_and_edits() {
    let host = &mut host_with(&format!("[{}]", ["0"; 10_000].join(",")));
    let large = "x".repeat(1 << 20);
    assert_refused(host, &format!("get k INDENT {large}"), "OOM");
    assert_refused(host, &format!("set k $.* \"{large}\""), "OOM");
}

#[test]
fn document_size() {
    let part = format!("\"{}\"", "x".repeat(DOCUMENT_LEN_MAX / 64));
    let host = &mut host_with(&format!("[{}]", ["0"; 64].join(",")));
    for range in [":20", "20:40", "40:60"] {
        assert_eq!(run(host, &format!("set k $[{range}] {part}")), "OK");
    }
    assert_refused(host, &format!("set k $[60:] {part}"), "exceed 64 MiB");
}
