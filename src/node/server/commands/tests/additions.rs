//! Tests of the connection and server commands that Redis 7.2 lacks. Expected replies are those of
//! Valkey 9.1 unless noted.

use std::task::Waker;

use pontoon_engine::command::settings::notify;
use pontoon_resp::{Value, parse_value};

use crate::testing::{Shell, server};

/// Returns the names of the clients that a filter lists.
fn listed(shell: &mut Shell, filter: &str) -> String {
    let text = shell.text(&format!("client list {filter}"));
    assert!(!text.starts_with('-'), "{filter}: {text}");
    let names = text.split(' ').filter_map(|f| f.strip_prefix("name="));
    names.collect::<Vec<_>>().join(" ")
}

/// Creates three clients, `a`, `b` and `c`, with the IDs 1 to 3.
fn three_clients() -> [Shell; 3] {
    let server = server(|_| {});
    let [mut a, mut b, mut c] = [(); 3].map(|()| Shell::of(&server));
    a.check(&[
        ("client setname a", "OK"),
        ("acl setuser guest on nopass allchannels +@all", "OK"),
    ]);
    b.check(&[
        ("client setname b", "OK"),
        ("select 3", "OK"),
        ("client capa later REDIRECT", "OK"),
        ("client setinfo lib-name L", "OK"),
        ("client setinfo lib-ver 1", "OK"),
        ("client no-evict on", "OK"),
        ("client no-touch on", "OK"),
    ]);
    c.check(&[
        ("client setname c", "OK"),
        ("client capa later", "OK"),
        ("auth guest x", "OK"),
        ("subscribe news", "[\"subscribe\", \"news\", 1]"),
    ]);
    [a, b, c]
}

#[test]
fn each_filter_selects_clients_and_its_negation_the_others() {
    let [mut a, _b, _c] = three_clients();
    for (filter, matching, others) in [
        ("id 1 3", "a c", "b"),
        ("type pubsub", "c", "a b"),
        ("type primary", "", "a b c"),
        ("user guest", "c", "a b"),
        ("addr 127.0.0.1:1001", "b", "a c"),
        ("laddr 127.0.0.1:6379", "a b c", ""),
        ("ip 127.0.0.1", "a b c", ""),
        ("ip 127.0.0", "", "a b c"),
        ("name b", "b", "a c"),
        ("name B", "", "a b c"),
        ("lib-name L", "b", "a c"),
        ("lib-name ''", "", "a b c"),
        ("lib-ver 1", "b", "a c"),
        ("flags N", "a", "b c"),
        ("flags Te", "b", "a c"),
        ("flags eP", "", "a b c"),
        ("db 3", "b", "a c"),
        ("capa r", "b", "a c"),
    ] {
        assert_eq!(listed(&mut a, filter), matching, "{filter}");
        assert_eq!(listed(&mut a, &format!("NOT-{filter}")), others, "{filter}");
    }

    for (filter, matching) in [
        ("skipme yes", "b c"),
        ("maxage 100000", ""),
        ("idle 100000", ""),
        ("id 1 id 2 db 3", "b"),
        ("name a name b", "b"),
        ("not-name a name a", ""),
        ("not-id 1 not-id 2", "c"),
        // As in Redis 7.2, clients are listed in the order of the given IDs, and ID 0 is accepted.
        ("id 3 0 1", "c a"),
    ] {
        assert_eq!(listed(&mut a, filter), matching, "{filter}");
    }
    assert!(a.text("client list id 2").ends_with("lib-ver=1 capa=r\n"));
}

#[test]
fn invalid_filters_disconnect_nobody() {
    let [mut a, _b, _c] = three_clients();
    for (filter, error) in [
        ("not-id x", "syntax error"),
        ("not-id 1 0", "client-id should be greater than 0"),
        ("not-type x", "Unknown client type 'x'"),
        ("not-user x", "No such user 'x'"),
        ("maxage 0", "maxage should be greater than 0"),
        ("idle x", "idle is not an integer or out of range"),
        ("not-idle 1", "syntax error"),
        ("skipme x", "syntax error"),
        ("flags Z", "Unknown flags found in the provided filter: Z"),
        ("not-capa x", "Unknown capa found in the NOT-CAPA filter: x"),
        ("db 16", "DB number should be between 0 and 15"),
        ("not-db x", "NOT-DB is not an integer or out of range"),
        ("name b db", "syntax error"),
    ] {
        for command in ["list", "kill"] {
            let reply = a.run(&format!("client {command} {filter}"));
            assert_eq!(reply, format!("-ERR {error}"), "{command} {filter}");
        }
    }
    assert_eq!(listed(&mut a, ""), "a b c");
}

#[test]
fn kill_spares_the_caller_and_counts_each_client_once() {
    let [mut a, b, c] = three_clients();
    a.check(&[("client kill id 1 2 2 3 not-user guest", "1")]);
    assert!(b.session.client.killed() && !c.session.client.killed());
    a.check(&[("client kill ip 127.0.0.1", "1")]);
    assert!(!a.session.closing);
    a.check(&[("client kill name a skipme no", "1")]);
    assert!(a.session.closing);
}

#[test]
fn large_requests_and_replies_are_logged_from_their_thresholds() {
    let mut shell = Shell::new();
    shell.check(&[
        ("config set commandlog-request-larger-than 33", "OK"),
        ("commandlog reset large-request", "OK"),
        ("echo 12345678901", "\"12345678901\""),
        ("echo 123456789012", "\"123456789012\""),
    ]);
    let log = shell.run("commandlog get 2 LARGE-REQUEST");
    assert!(log.contains(", 33, [\"echo\", \"123456789012\"], \"127.0.0.1:1000\""));
    assert!(!log.contains("\"12345678901\""), "{log}");

    shell.check(&[
        ("config set commandlog-request-larger-than -1", "OK"),
        ("config set commandlog-reply-larger-than 8", "OK"),
        ("commandlog reset large-request", "OK"),
        ("echo a", "\"a\""),
        ("echo ab", "\"ab\""),
        ("commandlog len large-request", "0"),
        ("commandlog len large-reply", "1"),
    ]);
    let log = shell.run("commandlog get -1 large-reply");
    assert!(log.contains(", 8, [\"echo\", \"ab\"]"), "{log}");

    shell.check(&[
        ("commandlog len large-reply", "2"),
        ("config set commandlog-large-reply-max-len 1", "OK"),
        ("echo abc", "\"abc\""),
        ("commandlog len large-reply", "1"),
    ]);
}

#[test]
fn the_reply_of_a_blocked_command_is_measured_when_it_is_served() {
    let server = server(|_| {});
    let mut waiter = Shell::of(&server);
    let mut producer = Shell::of(&server);
    producer.check(&[("config set commandlog-reply-larger-than 20", "OK")]);
    waiter.check(&[("blpop qqqq 0", "(blocked)")]);
    producer.check(&[("rpush qqqq 1234", "1")]);
    assert_eq!(waiter.served(), "[\"qqqq\", \"1234\"]");
    let log = producer.run("commandlog get -1 large-reply");
    assert!(log.contains(", 24, [\"blpop\", \"qqqq\", \"0\"]"), "{log}");
}

#[test]
fn no_command_log_shows_a_secret() {
    let mut shell = Shell::new();
    for setting in [
        "execution-slower-than",
        "request-larger-than",
        "reply-larger-than",
    ] {
        assert_eq!(
            shell.run(&format!("config set commandlog-{setting} 0")),
            "OK"
        );
    }

    shell.run("auth somebody hunter2");
    shell.run("acl setuser somebody >hunter2");
    shell.run("config set masterauth hunter2");

    for kind in ["slow", "large-request", "large-reply"] {
        let log = shell.run(&format!("commandlog get -1 {kind}"));
        assert!(log.contains("\"masterauth\", \"(redacted)\""), "{log}");
        assert!(!log.contains("hunter2"), "{log}");
    }
}

#[test]
fn the_slow_command_log_is_the_slow_log() {
    let wrong_type = "-ERR type should be one of the following: slow, large-request, large-reply";
    Shell::new().check(&[
        ("config set commandlog-slow-execution-max-len 2", "OK"),
        ("config set commandlog-execution-slower-than 0", "OK"),
        ("config get slowlog-max-len", "[\"slowlog-max-len\", \"2\"]"),
        ("ping", "PONG"),
        ("config set slowlog-log-slower-than -1", "OK"),
        ("commandlog len slow", "2"),
        ("commandlog reset slow", "OK"),
        ("slowlog len", "0"),
        ("commandlog len x", wrong_type),
        (
            "commandlog get -2 x",
            "-ERR count should be greater than or equal to -1",
        ),
    ]);
}

#[test]
fn the_event_class_for_new_keys_works_beside_all_classes() {
    let mut shell = Shell::new();
    for (classes, reports_new) in [("EAn", true), ("EA", false)] {
        let set = format!("config set notify-keyspace-events {classes}");
        shell.check(&[
            (&set, "OK"),
            (
                "config get notify-keyspace-events",
                "[\"notify-keyspace-events\", \"AE\"]",
            ),
        ]);
        let flags = shell.server.engine.lock().settings.notify;
        assert_eq!(flags & notify::NEW != 0, reports_new);
    }
}

#[test]
fn script_show_returns_a_cached_script() {
    let show = "script show E0E1F9FABFC9D4800C877A703B823AC0578FF8DB";
    Shell::new().check(&[
        (show, "-NOSCRIPT No matching script."),
        ("eval 'return 1' 0", "1"),
        (show, "\"return 1\""),
    ]);
}

#[test]
fn categories_include_the_additions_and_key_rules_apply() {
    let mut shell = Shell::new();
    shell.check(&[("acl setuser u +@string +@hash ~own* %R~seen*", "OK")]);
    for (request, allowed) in [
        ("increx own", true),
        ("httl seen fields 1 f", true),
        ("digest seen", true),
        ("msetex 2 own1 other own2 other", true),
        ("msetex 2 own 1 other 2", false),
        ("delex seen", false),
        ("delifeq seen v", false),
        // Valkey allows HGETEX with read access only. Pontoon does not, because it can delete
        // fields.
        ("hgetex seen pxat 1 fields 1 f", false),
        ("xdelex own ids 1 1-1", false),
    ] {
        let reply = shell.run(&format!("acl dryrun u {request}"));
        assert_eq!(reply == "OK", allowed, "{request}: {reply}");
    }
}

#[test]
fn a_rule_names_an_addition_only_once_every_node_knows_it() {
    let mut shell = Shell::new();
    shell.server.engine.lock().ks.set_cluster_version(1);
    let rules = ["+hexpire", "-client|capa", "+digest|key", "(+commandlog)"];
    for rule in rules {
        let reply = shell.run(&format!("acl setuser u {rule}"));
        assert!(reply.contains("newer cluster version"), "{rule}: {reply}");
    }

    shell.check(&[
        ("acl users", "[\"default\"]"),
        ("acl setuser u +@hash +client +select|0", "OK"),
    ]);

    shell.server.engine.lock().ks.set_cluster_version(2);
    for rule in rules {
        assert_eq!(shell.run(&format!("acl setuser u {rule}")), "OK");
    }
}

#[test]
fn http_and_sentinel_can_be_turned_on_only_once_every_node_knows_them() {
    for name in ["http", "sentinel"] {
        let mut shell = Shell::new();
        shell.server.engine.lock().ks.set_cluster_version(4);
        let reply = shell.run(&format!("config set {name} yes"));
        assert!(reply.contains("newer cluster version"), "{name}: {reply}");
        assert_eq!(shell.run(&format!("config set {name} no")), "OK");

        shell.server.engine.lock().ks.set_cluster_version(5);
        assert_eq!(shell.run(&format!("config set {name} yes")), "OK");
        assert_eq!(shell.server.live.serves_http(), name == "http");
        assert_eq!(shell.server.live.acts_as_sentinel(), name == "sentinel");
    }
}

#[test]
fn replicas_get_the_string_additions_as_commands_of_redis_7_2() {
    let server = server(|_| {});
    let mut writer = Shell::of(&server);
    let mut replica = Shell::of(&server);
    replica.run("sync");

    let mut sent = |request: &str| {
        writer.run(request);
        let mut bytes = Vec::new();
        while let Some(message) = replica.session.client.receive(Waker::noop()) {
            bytes.extend_from_slice(&message);
        }

        let mut commands = Vec::new();
        let mut rest = &bytes[..];
        while let Some((value, used)) = parse_value(rest).expect("commands") {
            let words = value.as_slice().expect("an array").iter();
            let words: Vec<&[u8]> = words.filter_map(Value::as_bytes).collect();
            commands.push(String::from_utf8_lossy(&words.join(&b' ')).into_owned());
            rest = &rest[used..];
        }
        commands.join("; ")
    };

    for (request, expected) in [
        ("set a ex ifne v", "SELECT 0; SET a ex"),
        ("set a 1 ifeq other", ""),
        (
            "set a 1 ifeq ex get exat 99999999999",
            "SET a 1 PXAT 99999999999000",
        ),
        ("increx a byfloat 0.5", "SET a 1.5 PXAT 99999999999000"),
        ("increx a byfloat 1 ubound 2", ""),
        ("increx a byfloat 1 pxat 1", "DEL a"),
        ("msetex 2 a 1 b 2 nx", "MULTI; SET a 1; SET b 2; EXEC"),
        ("delifeq a 1", "DEL a"),
        ("delex b ifne 1", "DEL b"),
    ] {
        assert_eq!(sent(request), expected, "{request}");
    }
}

#[test]
fn client_durability_is_listed_like_any_subcommand() {
    let mut shell = Shell::new();
    shell.run("client durability");
    for line in [
        "command",
        "command docs client",
        "command list",
        "acl cat connection",
        "latency histogram client",
    ] {
        assert!(shell.run(line).contains("\"client|durability\""), "{line}");
    }
}

#[test]
fn acl_rules_cover_client_durability() {
    let mut shell = Shell::new();
    for (rules, is_allowed) in [
        ("+client", true),
        ("+@connection", true),
        ("+@slow", true),
        ("+client|durability", true),
        ("+@all -client +client|durability", true),
        ("+client|id", false),
        ("+@all -client", false),
        ("+@all -@connection", false),
        ("+client -client|durability", false),
    ] {
        assert_eq!(shell.run(&format!("acl setuser u reset {rules}")), "OK");
        let verdict = shell.run("acl dryrun u client durability");
        assert_eq!(verdict == "OK", is_allowed, "{rules}: {verdict}");
    }
}
