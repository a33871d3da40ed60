//! Tests of the hash commands with expiring fields. `replies.txt` was recorded from Valkey 9.1.

use crate::command::settings::notify;
use crate::command::testing::Shell;
use crate::limits::EXPIRE_FIELDS_PER_LOOKUP_MAX;

/// Returns a shell whose hash `h` has the live fields `live` and `later`, and `due` expired fields
/// named `f0`, `f1` and so on.
fn with_expired(due: usize) -> Shell {
    let mut shell = Shell::new();
    shell.settings.notify = notify::KEYEVENT | notify::ALL;
    shell.run("hset h live 1");
    shell.run("hsetex h px 1000 fields 1 later 2");
    let pairs: String = (0..due).map(|n| format!(" f{n} 7")).collect();
    assert_eq!(
        shell.run(&format!("hsetex h px 10 fields {due}{pairs}")),
        "1"
    );
    shell.now += 10;
    shell
}

fn stored(shell: &Shell) -> usize {
    shell
        .ks
        .entry_ref(0, b"h")
        .map_or(0, |e| e.value().elements())
}

#[test]
fn replies_and_notifications_are_valkeys() {
    assert_ne!(Shell::compare(include_str!("../replies.txt")), 0);
}

#[test]
fn no_read_sees_an_expired_field() {
    for due in [1, 100, 1000] {
        let mut shell = with_expired(due);
        // CLIENT PAUSE stops lookups from deleting the expired fields, as on a standby.
        shell.settings.paused_until = u64::MAX;
        shell.run("rpush names h");

        for (line, reply) in [
            ("hget h f0", "nil"),
            ("hmget h f0 live", "[nil, \"1\"]"),
            ("hexists h f0", "0"),
            ("hstrlen h f0", "0"),
            ("hlen h", "2"),
            ("hpttl h fields 3 f0 live later", "[-2, -1, 990]"),
            ("hgetex h fields 1 f0", "[nil]"),
            ("hscan h 0 count 5000 match f*", "[\"0\", []]"),
            ("sort names by nosort get *->f0 get *->live", "[nil, \"1\"]"),
        ] {
            assert_eq!(shell.run(line), reply, "{line} with {due}");
        }

        for (line, items) in [
            ("hgetall h", 4),
            ("hkeys h", 2),
            ("hvals h", 2),
            ("hrandfield h 1", 1),
            ("hrandfield h 50 withvalues", 4),
            ("hrandfield h -2", 2),
            ("hrandfield h -50", 50),
            ("hrandfield h", 1),
        ] {
            let reply = shell.run(line);
            assert_eq!(reply.matches('"').count(), 2 * items, "{line}: {reply}");
            assert!(!reply.contains(['f', '7']), "{line}: {reply}");
        }
        assert_eq!(stored(&shell), due + 2);
    }
}

#[test]
fn a_lookup_deletes_a_bounded_number_of_fields() {
    let mut shell = with_expired(1000);
    assert_eq!(shell.run("hlen h"), "2");
    assert_eq!(stored(&shell), 1002 - EXPIRE_FIELDS_PER_LOOKUP_MAX);
    assert_eq!(shell.events, ["hexpired@0 h"]);
}

#[test]
fn a_write_treats_an_expired_field_as_missing() {
    for (line, reply, after) in [
        ("hset h F 7", "1", "[-1]"),
        ("hsetnx h F 1", "1", "[-1]"),
        ("hincrby h F 1", "1", "[-1]"),
        ("hincrbyfloat h F 0.5", "\"0.5\"", "[-1]"),
        ("hsetex h fnx keepttl fields 2 F 1 F 2", "1", "[-1]"),
        ("hsetex h fxx fields 1 F 1", "0", "[-2]"),
        ("hdel h F", "0", "[-2]"),
        ("hgetdel h fields 1 F", "[nil]", "[-2]"),
        ("hgetex h persist fields 1 F", "[nil]", "[-2]"),
        ("hexpire h 100 fields 1 F", "[-2]", "[-2]"),
        ("hpersist h fields 1 F", "[-2]", "[-2]"),
    ] {
        // The lookup cannot delete all expired fields, so the command finds one that is still
        // stored.
        let mut shell = with_expired(100);
        assert_eq!(shell.run(&line.replace('F', "f99")), reply, "{line}");
        assert_eq!(shell.run("httl h fields 1 f99"), after, "{line}");
    }
}

#[test]
fn a_hash_without_a_live_field_is_absent() {
    for (line, reply) in [
        ("exists h", "0"),
        ("type h", "none"),
        ("ttl h", "-2"),
        ("del h", "0"),
        ("keys *", "[]"),
        ("scan 0", "[\"0\", []]"),
        ("randomkey", "nil"),
        ("dump h", "nil"),
        ("object encoding h", "nil"),
        ("memory usage h", "nil"),
        ("copy h other", "0"),
        ("move h 1", "0"),
        ("rename h other", "-ERR no such key"),
        ("lpush h x", "1"),
        ("setnx h x", "1"),
    ] {
        let mut shell = with_expired(200);
        shell.run("hpexpire h 5 fields 2 live later");
        shell.now += 5;
        assert_eq!(shell.run(line), reply, "{line}");
        assert!(shell.mutations <= 2, "{line}: {}", shell.mutations);
    }
}

#[test]
fn deleting_the_last_live_field_deletes_the_key() {
    let mut shell = with_expired(200);
    assert_eq!(shell.run("hdel h live later"), "2");
    let events = ["hexpired@0 h", "hdel@0 h", "hexpired@0 h", "del@0 h"];
    assert_eq!(shell.events, events);
    assert_eq!(stored(&shell), 0);
}

#[test]
fn copies_keep_expired_fields_hidden() {
    let mut shell = with_expired(200);
    for line in ["copy h a", "rename a b", "move b 1"] {
        shell.run(line);
    }
    shell.db = 1;
    assert_eq!(shell.run("hlen b"), "2");
    assert_eq!(shell.run("hpttl b fields 2 f199 later"), "[-2, 990]");
}

#[test]
fn randomkey_leaves_most_emptied_hashes_to_background_expiry() {
    let mut shell = Shell::new();
    for n in 0..300 {
        shell.run(&format!("hsetex h{n} px 1 fields 1 f v"));
    }
    shell.now += 1;
    assert_eq!(shell.run("randomkey"), "nil");
    assert_eq!(shell.ks.len(), 200);
    shell.run("set live 1");
    assert_eq!(shell.run("randomkey"), "\"live\"");
}

#[test]
fn an_import_suspends_expiry() {
    let mut shell = with_expired(1);
    shell.suspend_expiry(100);
    assert_eq!(shell.run("hincrby h f0 1"), "8");
    assert_eq!(shell.run("hpexpireat h 5 fields 2 live later"), "[1, 1]");
    assert_eq!(shell.run("hsetex h pxat 5 fields 1 new 1"), "1");
    assert_eq!(shell.run("hlen h"), "4");
    assert_eq!(shell.run("hpttl h fields 1 new"), "[0]");
    shell.now += 100;
    assert_eq!(shell.run("exists h"), "0");
}

#[test]
fn expiry_times_are_refused_before_cluster_version_2() {
    let mut shell = Shell::at_version(1);
    shell.settings.known = vec![(1, 2), (2, 1)];
    shell.run("hset h a 1 b 2");

    for line in [
        "hexpire h 100 fields 1 a",
        "hpexpireat h 1 fields 1 a",
        "hexpire missing 100 fields 1 a",
        "hgetex h ex 100 fields 1 a",
        "hsetex h ex 100 fields 1 a 5",
    ] {
        let reply = shell.run(line);
        let start = "-ERR this command needs a newer cluster version: upgrade node 2,";
        assert!(reply.starts_with(start), "{line}: {reply}");
        assert_eq!(shell.mutations, 0, "{line}");
    }

    for (line, reply) in [
        ("httl h fields 1 a", "[-1]"),
        ("hpersist h fields 1 a", "[-1]"),
        ("hgetex h persist fields 1 a", "[\"1\"]"),
        ("hsetex h keepttl fields 1 a 5", "1"),
        ("hgetdel h fields 1 a", "[\"5\"]"),
    ] {
        assert_eq!(shell.run(line), reply, "{line}");
    }
}
