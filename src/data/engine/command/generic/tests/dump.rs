//! Tests of DUMP and RESTORE against the replies and payloads of Redis 7.2.6.

use pontoon_keyspace::rdb::payload;
use pontoon_resp::Value;

use crate::command::settings::notify;
use crate::command::testing::{Shell, render};

/// Payloads that Redis produced or accepted (see `keyspace/rdb/tests.rs`).
const RECORDED: &str = include_str!("../../../../keyspace/rdb/tests/recorded.txt");

fn recorded() -> impl Iterator<Item = (Vec<u8>, &'static str)> {
    let lines = RECORDED.lines().filter(|l| !l.starts_with('#'));
    lines.map(|line| {
        let (payload, description) = line.split_once(' ').expect("a payload and what it holds");
        (hex::decode(payload).expect("digits"), description)
    })
}

fn dump(shell: &mut Shell, key: &[u8]) -> Vec<u8> {
    match shell.reply(&[b"DUMP", key]) {
        Value::Bulk(payload) => payload,
        other => panic!("{}", render(&other)),
    }
}

#[test]
fn redis_payloads_round_trip() {
    let mut shell = Shell::new();
    let mut count = 0;
    for (payload, description) in recorded() {
        let reply = shell.call(&[b"RESTORE", b"k", b"0", &payload, b"REPLACE"]);
        assert_eq!(reply, "OK", "{description}");
        let kind = shell.run("TYPE k");
        assert!(
            description.starts_with(&format!("{kind} ")),
            "{description}: {kind}"
        );

        let again = dump(&mut shell, b"k");
        // Older encodings are upgraded, but those of Redis 7.2 (RDB version 11) are preserved.
        if payload[payload.len() - 10] == 11 && payload[0] != 1 {
            assert_eq!(again[0], payload[0], "{description}");
        }
        assert_eq!(
            shell.call(&[b"RESTORE", b"copy", b"0", &again, b"REPLACE"]),
            "OK"
        );

        let size = |shell: &mut Shell, key| match &kind[..] {
            "string" => shell.run(&format!("STRLEN {key}")),
            "list" => shell.run(&format!("LLEN {key}")),
            "set" => shell.run(&format!("SCARD {key}")),
            "hash" => shell.run(&format!("HLEN {key}")),
            "stream" => shell.run(&format!("XLEN {key}")),
            _ => shell.run(&format!("ZCARD {key}")),
        };
        assert_eq!(size(&mut shell, "copy"), size(&mut shell, "k"));
        if kind != "string" {
            let parts = description.split(' ').nth(1).expect("a count");
            assert_eq!(size(&mut shell, "k"), parts, "{description}");
        }
        count += 1;
    }
    assert!(count > 35);
}

#[test]
fn options_and_errors() {
    let mut shell = Shell::new();
    shell.settings.notify = notify::KEYSPACE | notify::KEYEVENT | notify::ALL;
    shell.run("SET k value");
    let payload = dump(&mut shell, b"k");

    let mut corrupt = payload.clone();
    corrupt[1] ^= 1;
    let bad = payload::add_footer(vec![0x01, 0x00]);
    let newer = {
        let mut body = payload[..payload.len() - 10].to_vec();
        body.extend_from_slice(&15u16.to_le_bytes());
        let sum = pontoon_keyspace::rdb::crc64::extend(0, &body);
        body.extend_from_slice(&sum.to_le_bytes());
        body
    };

    let mut restore = |key: &str, ttl: &str, payload: &[u8], options: &str| {
        let mut args = vec![&b"RESTORE"[..], key.as_bytes(), ttl.as_bytes(), payload];
        args.extend(options.split_whitespace().map(str::as_bytes));
        let reply = shell.call(&args);
        let pttl = shell.run(&format!("PTTL {key}"));
        (reply, pttl)
    };

    let wrong = "-ERR DUMP payload version or checksum are wrong";
    let busy = "-BUSYKEY Target key name already exists.";
    for (key, ttl, payload, options, reply, pttl) in [
        ("new", "0", &payload, "", "OK", "-1"),
        ("new", "0", &payload, "", busy, "-1"),
        ("new", "-1", &corrupt, "", busy, "-1"),
        ("new", "5000", &payload, "replace", "OK", "5000"),
        (
            "new",
            "1000000005000",
            &payload,
            "replace absttl",
            "OK",
            "5000",
        ),
        ("new", "1000", &payload, "ABSTTL REPLACE", "OK", "-2"),
        (
            "a",
            "-1",
            &corrupt,
            "",
            "-ERR Invalid TTL value, must be >= 0",
            "-2",
        ),
        (
            "a",
            "x",
            &payload,
            "",
            "-ERR value is not an integer or out of range",
            "-2",
        ),
        ("a", "0", &corrupt, "", wrong, "-2"),
        ("a", "0", &newer, "", wrong, "-2"),
        ("a", "0", &b"short".to_vec(), "", wrong, "-2"),
        ("a", "0", &bad, "", "-ERR Bad data format", "-2"),
        ("a", "0", &payload, "idletime", "-ERR syntax error", "-2"),
        (
            "a",
            "0",
            &payload,
            "idletime 1 freq 1",
            "-ERR syntax error",
            "-2",
        ),
        ("a", "0", &payload, "other", "-ERR syntax error", "-2"),
        (
            "a",
            "0",
            &payload,
            "idletime -1",
            "-ERR Invalid IDLETIME value, must be >= 0",
            "-2",
        ),
        (
            "a",
            "0",
            &payload,
            "freq 256",
            "-ERR Invalid FREQ value, must be >= 0 and <= 255",
            "-2",
        ),
    ] {
        let expected = (reply.to_string(), pttl.to_string());
        assert_eq!(
            restore(key, ttl, payload, options),
            expected,
            "{key} {ttl} {options}"
        );
    }

    assert_eq!(shell.run("DUMP absent"), "nil");
    assert_eq!(
        shell.call(&[b"RESTORE", b"k", b"0", &payload, b"REPLACE"]),
        "OK"
    );
    assert_eq!(shell.events, ["restore@0 k"]);
    assert_eq!(
        shell.call(&[b"RESTORE", b"k", b"1", &payload, b"REPLACE", b"ABSTTL"]),
        "OK"
    );
    assert_eq!(shell.events, ["del@0 k"]);
}

#[test]
fn sanitized_payloads_are_counted_if_enabled() {
    let mut shell = Shell::new();
    shell.run("SADD s 1 2");
    let payload = dump(&mut shell, b"s");
    for (checks, count) in [("no", 0), ("yes", 1)] {
        let shown = &mut shell.settings.shown;
        shown.insert("sanitize-dump-payload".into(), checks.into());
        shell.call(&[b"RESTORE", b"k", b"0", &payload, b"REPLACE"]);
        assert_eq!(shell.stats.sanitized, count);
    }
}

/// Builds a Redis 7.4 DUMP payload for the hash `{a: 1, b: x}`, in which `b` expires at `at`.
fn redis_hash(at: u64) -> Vec<u8> {
    let fields = b"\x02\x00\x01a\x011\x01\x01b\x01x";
    payload::add_footer_as(12, [&b"\x18"[..], &at.to_le_bytes(), fields].concat())
}

#[test]
fn field_times_are_restored_and_dumped_in_valkeys_form() {
    let mut shell = Shell::new();
    let at = shell.now + 5000;
    assert_eq!(shell.call(&[b"RESTORE", b"h", b"0", &redis_hash(at)]), "OK");

    let dumped = dump(&mut shell, b"h");
    assert_eq!(payload::strip_footer(&dumped).expect("intact").0, 80);
    assert_eq!(shell.call(&[b"RESTORE", b"copy", b"0", &dumped]), "OK");
    assert_eq!(shell.run("HPTTL copy FIELDS 2 a b"), "[-1, 5000]");

    shell.now = at + 1;
    let dumped = dump(&mut shell, b"h");
    assert_eq!(payload::strip_footer(&dumped).expect("intact").0, 11);
    assert_eq!(
        shell.call(&[b"RESTORE", b"due", b"0", &redis_hash(at)]),
        "OK"
    );
    assert_eq!(shell.run("HKEYS due"), "[\"a\"]");
}

#[test]
fn released_entries_are_restored_in_their_order() {
    let mut shell = Shell::new();
    for line in [
        "XADD s 1-1 f v",
        "XADD s 2-1 f v",
        "XADD s 3-1 f v",
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g c STREAMS s >",
    ] {
        shell.run(line);
    }
    assert_eq!(shell.run("XNACK s g FATAL IDS 1 3-1"), "1");
    assert_eq!(shell.run("XNACK s g FAIL IDS 1 1-1"), "1");

    let dumped = dump(&mut shell, b"s");
    assert_eq!(shell.call(&[b"RESTORE", b"copy", b"0", &dumped]), "OK");
    assert_eq!(dump(&mut shell, b"copy"), dumped);

    let refused = Shell::at_version(1).call(&[b"RESTORE", b"s", b"0", &dumped]);
    assert!(refused.contains("newer cluster version"), "{refused}");
}

#[test]
fn a_payload_that_needs_cluster_version_2_changes_nothing_before_it() {
    let mut shell = Shell::at_version(1);
    shell.run("SET h kept");
    let payload = redis_hash(shell.now + 5000);
    let refused = shell.call(&[b"RESTORE", b"h", b"0", &payload, b"REPLACE"]);
    assert!(refused.contains("newer cluster version"), "{refused}");
    assert_eq!(shell.run("GET h"), "\"kept\"");
    let plain = payload::add_footer_as(80, b"\x00\x01v".to_vec());
    assert_eq!(shell.call(&[b"RESTORE", b"s", b"0", &plain]), "OK");
}

#[test]
fn documents_and_filters_round_trip_from_cluster_version_3() {
    let mut shell = Shell::new();
    shell.run(r#"JSON.SET document $ '{"b":[1],"a":"text"}'"#);
    shell.run("JSON.ARRAPPEND document $.b 2.0");
    shell.run("BF.INSERT filter CAPACITY 1 ITEMS a b c d");

    let mut older = Shell::at_version(2);
    older.run("SET copy kept");

    for (key, read, expected) in [
        ("document", "JSON.GET copy .b", r#""[1,2.0]""#),
        ("filter", "BF.MEXISTS copy a d", "[1, 1]"),
    ] {
        let payload = dump(&mut shell, key.as_bytes());
        let restore: [&[u8]; 5] = [b"RESTORE", b"copy", b"9000", &payload, b"REPLACE"];
        assert_eq!(shell.call(&restore), "OK");
        assert_eq!(shell.run(read), expected);
        assert_eq!(shell.run("TTL copy"), "9");
        assert_eq!(dump(&mut shell, b"copy"), payload);

        assert!(older.call(&restore).starts_with('-'));
        assert_eq!(older.run("GET copy"), r#""kept""#);
    }
}
