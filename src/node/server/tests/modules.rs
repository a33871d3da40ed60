//! Tests of the built-in modules together with ACLs, transactions, scripts and statistics.

use std::time::{Duration, Instant};

use crate::testing::{Shell, server};

const CREATE: &str = "ft.create index on json prefix 1 app:doc: schema $.color as color tag";
const COUNT: &str = "ft.search index @color:{red} limit 0 0";

#[test]
fn a_search_needs_access_to_every_key_under_the_prefixes() {
    let server = server(|_| {});
    let mut admin = Shell::of(&server);
    admin.check(&[(CREATE, "OK"), ("acl setuser bob on >pw", "OK")]);
    let mut bob = Shell::of(&server);
    bob.check(&[("auth bob pw", "OK")]);

    for (rules, is_allowed) in [
        ("+@all ~app:*", true),
        ("+@read %R~app:doc:*", true),
        ("+@search ~a?[o-q]:*", true),
        ("+@all ~app:doc:1*", false),
        ("+@all ~app:doc:", false),
        ("+@all ~*:", false),
        ("+@all ~app:doc[:*", false),
        ("+@all %W~app:*", false),
        ("+@all ~other:* (+get ~*)", false),
        ("+module +@json ~*", false),
    ] {
        let line = format!("acl setuser bob resetkeys clearselectors -@all {rules}");
        admin.check(&[(&line, "OK")]);
        assert_eq!(bob.run("ft._list") == r#"["index"]"#, is_allowed, "{rules}");
        for command in [COUNT, "ft.aggregate index *", "ft.tagvals index color"] {
            let reply = bob.run(command);
            assert_eq!(
                !reply.starts_with("-NOPERM"),
                is_allowed,
                "{rules}: {reply}"
            );
        }
    }

    admin.check(&[("acl setuser bob resetkeys +@all %R~app:*", "OK")]);
    for command in [
        "ft.dropindex index",
        "ft.alter index schema add $.a as a tag",
        "ft.aliasadd alias index",
        "ft.create all schema secret text",
        "json.mget app:1 other $",
        "json.mset app:1 $ 1",
        "json.debug memory other",
    ] {
        assert!(bob.run(command).starts_with("-NOPERM"), "{command}");
    }
    assert!(bob.run("json.debug help").starts_with('['));
}

#[test]
fn transactions_and_scripts_search_their_own_writes() {
    Shell::new().check(&[
        ("multi", "OK"),
        (r#"json.set app:doc:1 $ '{"color":"red"}'"#, "QUEUED"),
        (CREATE, "QUEUED"),
        (COUNT, "QUEUED"),
        ("copy app:doc:1 app:doc:2", "QUEUED"),
        (COUNT, "QUEUED"),
        ("exec", "[OK, OK, [1], 1, [2]]"),
        (
            r#"eval "redis.call('json.del', KEYS[1])
                     return redis.call('ft.search', 'index', '*', 'nocontent')" 1 app:doc:1"#,
            r#"[1, "app:doc:2"]"#,
        ),
    ]);
}

#[test]
fn a_search_waits_for_a_new_index_and_never_sees_a_part_of_it() {
    let mut shell = Shell::new();
    let fill = r#"eval "for n = 1, 30000 do
        redis.call('json.set', 'app:doc:' .. n, '$', ARGV[1]) end" 0 '{"color":"red"}'"#;
    shell.script_timeout = Duration::from_secs(600);
    shell.check(&[(fill, "nil"), (CREATE, "OK"), (COUNT, "(held)")]);

    shell.session.attempts.search.waiting_since = Some(Instant::now() - Duration::from_secs(10));
    assert!(shell.run(COUNT).starts_with("-LOADING the index"));

    shell.check(&[("del app:doc:1 app:doc:2", "2")]);
    let mut replies = std::iter::repeat_with(|| {
        shell.session.attempts.search.waiting_since = None;
        shell.run(COUNT)
    });
    assert_eq!(replies.find(|reply| reply != "(held)").unwrap(), "[29998]");
    assert_eq!(shell.info("search", "search_indexes_building"), "0");
}

#[test]
fn each_command_has_its_own_statistics_and_restriction() {
    let restricted = ["module".to_string(), "json.del".to_string()];
    let mut shell = Shell::of(&server(|options| options.restricted = restricted.into()));
    shell.check(&[("json.set a $ 1", "OK"), ("bf.add b item", "1")]);
    assert!(shell.run("json.del a").starts_with("-NOPERM"));

    let mut counts = |name: &str| shell.info("commandstats", &format!("cmdstat_{name}"));
    assert!(counts("json.set").starts_with("calls=1,"));
    assert!(counts("json.del").contains("rejected_calls=1,"));
}

#[test]
fn clients_can_discover_the_modules() {
    let mut shell = Shell::new();
    assert!(
        shell
            .run("module list")
            .contains(r#""search", "ver", 21005"#)
    );
    assert!(shell.text("info").contains("module:name=ReJSON,"));
    assert!(shell.run("command info json.set").contains("@json"));
    assert!(shell.run("command docs").contains("ft.search"));

    let commands = shell.run("command list filterby module bf");
    assert_eq!(commands, shell.run("acl cat bloom"));
    assert!(commands.contains("bf.add"));
}

#[test]
fn a_filter_larger_than_maxmemory_is_refused() {
    let mut shell = Shell::new();
    shell.check(&[
        (
            "config set maxmemory 2mb maxmemory-policy allkeys-lru",
            "OK",
        ),
        ("set kept 1", "OK"),
    ]);
    assert!(
        shell
            .run("bf.reserve filter 0.01 5000000")
            .starts_with("-OOM")
    );
    shell.check(&[("keys *", r#"["kept"]"#)]);
}

#[test]
fn a_database_with_an_index_is_not_empty() {
    let mut shell = Shell::new();
    shell.check(&[("select 9", "OK"), (CREATE, "OK"), ("select 0", "OK")]);
    assert!(
        shell
            .run("config set databases 9")
            .contains("database 9 is not empty")
    );
}
