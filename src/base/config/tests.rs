//! Tests of configuration loading and its error messages.

use expect_test::{Expect, expect};

use super::{Durability, Eviction, KEYS, Node, Source, documented};

const GOOD: &str = r#"
node_id = 1
cluster_id = "c-1"
data_dir = "/d"
tls_cert = "s.pem"
tls_key = "s.key"
peer_cert = "n.pem"
peer_key = "n.key"
peer_ca = "ca.pem"
password = "a long secret"
"#;

fn load(extra: &str, flags: &[(&str, &str)]) -> Result<Node, super::Error> {
    let flags: Vec<_> = flags
        .iter()
        .map(|(k, v)| (k.to_string(), v.to_string()))
        .collect();

    // If `extra` sets a key that `GOOD` also sets, drop that line from `GOOD`.
    let extra_keys: Vec<&str> = extra
        .lines()
        .filter_map(|l| l.split_once('='))
        .map(|(k, _)| k.trim())
        .collect();
    let good: Vec<&str> = GOOD
        .lines()
        .filter(|l| {
            l.split_once('=')
                .is_none_or(|(k, _)| !extra_keys.contains(&k.trim()))
        })
        .collect();

    Node::parse(&format!("{}\n{extra}", good.join("\n")), &[], &flags)
}

fn assert_refused(extra: &str, flags: &[(&str, &str)], want: Expect) {
    let error = load(extra, flags).expect_err("this configuration must be refused");
    want.assert_eq(&error.to_string());
}

#[test]
fn errors_name_the_problem_and_the_fix() {
    let cases: &[(&str, Expect)] = &[
        (
            "node_id = 0",
            expect![[r#"
            the configuration is invalid:
              node_id: missing or 0; use a number of 1 or more"#]],
        ),
        (
            "node_id = -3",
            expect![[r#"
            the configuration is invalid:
              node_id: invalid value -3; expected a non-negative integer"#]],
        ),
        (
            "node_id = \"one\"",
            expect![[r#"
            the configuration is invalid:
              node_id: invalid value "one"; expected a non-negative integer"#]],
        ),
        (
            "cluster_id = \"Not One\"",
            expect![[r#"
            the configuration is invalid:
              cluster_id: "Not One" is not valid in a certificate name; use 1 to 40 lower-case letters, digits and hyphens"#]],
        ),
        (
            "data_dir = \"\"",
            expect![[r#"
            the configuration is invalid:
              data_dir: missing; set a path"#]],
        ),
        (
            "databses = 4",
            expect![[r#"
            the configuration is invalid:
              databses: unknown key; did you mean databases?"#]],
        ),
        (
            "favourite_colour = 4",
            expect![[r#"
            the configuration is invalid:
              favourite_colour: unknown key; `pontoon node --print-config` lists all keys"#]],
        ),
        (
            "client_addr = \"localhost\"",
            expect![[r#"
            the configuration is invalid:
              client_addr: "localhost" is not an address; use an IP address and port such as 127.0.0.1:6379"#]],
        ),
        (
            "peer_addr = \"0.0.0.0:6379\"",
            expect![[r#"
            the configuration is invalid:
              peer_addr: same port as client_addr; use a different port for each listener"#]],
        ),
        (
            "announced = \"db1\"",
            expect![[r#"
            the configuration is invalid:
              announced: "db1" is not host:port; use an address such as db1.example:6379"#]],
        ),
        (
            "redirect = true",
            expect![[r#"
            the configuration is invalid:
              announced: redirect is on, but clients cannot be redirected to an unspecified address; set the host:port at which clients reach this node"#]],
        ),
        (
            "insecure_plaintext = \"10.0.0.1:6380\"",
            expect![[r#"
            the configuration is invalid:
              insecure_plaintext: 10.0.0.1:6380 is reachable from other machines; use a loopback address such as 127.0.0.1:6380, or remove the key"#]],
        ),
        (
            "maxmemory_policy = \"lru\"",
            expect![[r#"
            the configuration is invalid:
              maxmemory_policy: "lru" is not a valid choice; expected one of `noeviction`, `allkeys-lru`, `allkeys-lfu`, `allkeys-random`, `volatile-lru`, `volatile-lfu`, `volatile-random`, `volatile-ttl`, `allkeys-s3fifo`, `volatile-s3fifo`"#]],
        ),
        (
            "standby_reads = \"fresh\"",
            expect![[r#"
            the configuration is invalid:
              standby_reads: "fresh" is not a valid choice; expected `stale` or `linearizable`"#]],
        ),
        (
            "databases = 0",
            expect![[r#"
            the configuration is invalid:
              databases: 0 is out of range; use 1 to 16384"#]],
        ),
        (
            "election_timeout_min_ms = 400",
            expect![[r#"
            the configuration is invalid:
              election_timeout_max_ms: 400 is too small when election_timeout_min_ms is 400; use more than election_timeout_min_ms, so that nodes rarely start elections at the same time"#]],
        ),
        (
            "heartbeat_ms = 200",
            expect![[r#"
            the configuration is invalid:
              election_timeout_min_ms: 300 is too small when heartbeat_ms is 200; use at least twice heartbeat_ms, so that one late heartbeat does not cause a failover"#]],
        ),
        (
            "log_disk_cap_bytes = 67108864",
            expect![[r#"
            the configuration is invalid:
              log_disk_cap_bytes: 67108864 is too small when log_segment_bytes is 67108864; allow at least 4 segments"#]],
        ),
        (
            "restricted_commands = [\"config set\"]",
            expect![[r#"
            the configuration is invalid:
              restricted_commands: "config set" is not a valid command name; use names such as flushall or config|set"#]],
        ),
        (
            "bootstrap = true",
            expect![[r#"
            the configuration is invalid:
              members: bootstrap is on, but this node (id 1) is not listed; add it to members"#]],
        ),
        (
            "members = [{ id = 1, peer_addr = \"a:1\" }]",
            expect![[r#"
            the configuration is invalid:
              members: missing field `client_addr`; expected a list of tables, such as [{ id = 1, peer_addr = "host:7379", client_addr = "host:6379" }]"#]],
        ),
        (
            "members = [{ id = 1, peer_addr = \"a:1\", client_addr = \"a:2\" }, { id = 1, peer_addr = \"b\", client_addr = \"b:2\" }]",
            expect![[r#"
            the configuration is invalid:
              members: id 1 is 0 or a duplicate; give each member a unique id of 1 or more
              members: peer_addr "b" of id 1 is not host:port; use an address such as db1:7379"#]],
        ),
        (
            "members = [{ id = 1, peer_addr = \"a:1\", client_addr = \"a:2\", port = 3 }]",
            expect![[r#"
            the configuration is invalid:
              members: unknown field `port`, expected one of `id`, `peer_addr`, `client_addr`, `announced`, `data`; expected a list of tables, such as [{ id = 1, peer_addr = "host:7379", client_addr = "host:6379" }]"#]],
        ),
        (
            "password = 123456789",
            expect![[r#"
            the configuration is invalid:
              password: not a string; expected a quoted string"#]],
        ),
        (
            "password = \"\"",
            expect![[r#"
            the configuration is invalid:
              password: missing; set password_file (or password) to a non-empty password"#]],
        ),
        (
            "password_file = \"/nowhere/at/all\"",
            expect![[r#"
            the configuration is invalid:
              password_file: password is also set; set only one of password and password_file"#]],
        ),
        (
            "memory_mib = 1\nmaxmemory_percent = 95\nio_threads = 1000",
            expect![[r#"
            the configuration is invalid:
              memory_mib: 1 is out of range; use 32 to 16777216
              maxmemory_percent: 95 is out of range; use 10 to 90
              io_threads: 1000 is out of range; use 0 to 256"#]],
        ),
        (
            "this is no TOML",
            expect![[r#"
            the configuration is invalid:
              line 11: key with no value, expected `=`; use TOML syntax: key = value"#]],
        ),
    ];

    for (extra, want) in cases {
        let error = load(extra, &[]).expect_err(extra);
        want.assert_eq(&error.to_string());
    }
}

#[test]
fn flags_win_over_variables_and_variables_over_the_file() {
    let pair = |k: &str, v: &str| (k.to_string(), v.to_string());
    let file = format!("{GOOD}\ndatabases = 4\nheartbeat_ms = 20\n");
    let node = Node::parse(
        &file,
        &[pair("databases", "5"), pair("memory_mib", "4096")],
        &[
            pair("databases", "6"),
            pair("restricted_commands", "debug, acl"),
            pair("unrestricted", "true"),
        ],
    )
    .unwrap();

    assert_eq!(
        (node.databases, node.memory_mib, node.heartbeat_ms),
        (6, 4096, 20)
    );
    assert_eq!(node.restricted_commands, ["debug", "acl"]);
    assert!(node.unrestricted);
}

#[test]
fn an_override_that_cannot_be_read_is_refused() {
    assert_refused(
        "",
        &[
            ("databases", "many"),
            ("bootstrap", "maybe"),
            ("members", "id=1"),
            ("colour", "red"),
        ],
        expect![[r#"
        the configuration is invalid:
          members: invalid value "id=1"; expected a list of tables, such as [{ id = 1, peer_addr = "host:7379", client_addr = "host:6379" }]
          bootstrap: invalid value "maybe"; expected true or false
          databases: invalid value "many"; expected a non-negative integer
          colour: unknown key; `pontoon node --print-config` lists all keys"#]],
    );
}

#[test]
fn values_may_have_units_any_case_and_stray_spaces() {
    let file = r#"
        Memory-MiB = "1.5 GB"
        cluster_id = " C-1"
        log_segment_bytes = "16mb"
        maxmemory_policy = "ALLKEYS_LRU"
        maxmemory_percent = "60%"
        restricted_commands = ["FLUSHALL ", "Config|Set"]
        password = " two words "
        functions = "Yes"
    "#;
    let flags = [
        ("idle_timeout_s", "1h"),
        ("standby_staleness_ms", "2s"),
        ("disk_mib", " 4096\r"),
        ("client_addr", "127.0.0.1:6400 "),
        ("lua_scripting", "OFF"),
    ];

    let node = load(file, &flags).unwrap();
    assert_eq!((node.memory_mib, node.disk_mib), (1536, 4096));
    assert_eq!(
        (node.log_segment_bytes, node.maxmemory_percent),
        (16 << 20, 60)
    );
    assert_eq!(
        (node.idle_timeout_s, node.standby_staleness_ms),
        (3600, 2000)
    );
    assert_eq!(
        (node.cluster_id.as_str(), node.client_addr.port()),
        ("c-1", 6400)
    );
    assert_eq!(node.maxmemory_policy, Eviction::AllkeysLru);
    assert_eq!(node.restricted_commands, ["flushall", "config|set"]);
    assert_eq!(node.password.expose(), " two words ");
    assert!(node.functions && !node.lua_scripting);

    let list = [("restricted_commands", "KEYS, debug # slow\nacl")];
    assert_eq!(
        load("", &list).unwrap().restricted_commands,
        ["keys", "debug", "acl"]
    );
}

#[test]
fn a_problem_names_the_line_variable_or_flag_that_set_the_key() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let error = |extra: &str| {
        let text = format!("\u{feff}{GOOD}{extra}").replace('\n', "\r\n");
        std::fs::write(&path, text).unwrap();
        let variables = [("heartbeat_ms".into(), "1GB".into())];
        let flags = [("databases".into(), "x".into())];
        let source = Source::read(Some(&path), &variables, &flags).unwrap();
        let error = source.load().unwrap_err().to_string();
        error.replace(&format!("{}/", dir.path().display()), "")
    };

    expect![[r#"
        node.toml is invalid:
          node.toml, line 14: io_threads: set twice, in different spellings; remove one
          node.toml, line 11: memory_mib: invalid value "1,5GB"; expected a non-negative integer, or a size such as "512MB" or "1.5GB"
          --databases: invalid value "x"; expected a non-negative integer
          PONTOON_HEARTBEAT_MS: invalid value "1GB"; expected a non-negative integer, or a duration such as "250ms" or "2s""#]]
    .assert_eq(&error("memory_mib = \"1,5GB\"\ndatabases = 1\nio_threads = 1\nIO_THREADS = 2\n"));

    let unquoted = error("memory_mib = 1GB\n");
    assert!(unquoted.contains("node.toml, line 11: "), "{unquoted}");
    assert!(unquoted.contains("in straight quotes"), "{unquoted}");
}

#[test]
fn members_can_be_given_in_a_variable() {
    let list = r#"[{ id = 1, peer_addr = "db1:7379", client_addr = "db1:6379" },
        { id = 2, peer_addr = "db2:7379", client_addr = "db2:6379", announced = "x.example:1", data = false }]"#;
    let node = load("bootstrap = true", &[("members", list)]).unwrap();
    assert_eq!(node.members[0].announced(), "db1:6379");
    assert_eq!(node.members[1].announced(), "x.example:1");
    assert!(node.members[0].data && !node.members[1].data);
}

#[test]
fn the_password_comes_from_its_file_and_is_never_shown() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("password");
    std::fs::write(&path, "\u{feff}sesame\r\nsecond line\n").unwrap();
    let text = GOOD.replace(
        "password = \"a long secret\"",
        &format!("password_file = {path:?}"),
    );

    let node = Node::parse(&text, &[], &[]).unwrap();
    assert_eq!(node.password.expose(), "sesame");
    assert!(!format!("{node:?}").contains("sesame"));
    let shown = toml::to_string(&node).unwrap();
    assert!(!shown.contains("sesame"), "{shown}");
}

#[test]
fn the_printed_file_has_every_key_and_is_itself_a_configuration() {
    let text = documented();
    for key in KEYS {
        assert!(
            text.contains(&format!("\n{} = ", key.name))
                || text.contains(&format!("\n# {} = ", key.name)),
            "{}",
            key.name
        );
    }

    // Uncommenting the examples gives a valid configuration, except for `password_file`, whose file
    // does not exist.
    let uncommented: String = text
        .lines()
        .map(|l| {
            match l.strip_prefix("# ").filter(|l| {
                KEYS.iter()
                    .any(|k| l.starts_with(&format!("{} = ", k.name)))
            }) {
                Some(l) if l.starts_with("password_file") => String::new(),
                Some(l) => format!("{l}\n"),
                None => format!("{l}\n"),
            }
        })
        .collect();

    let node = Node::parse(&uncommented, &[], &[]).unwrap();
    let defaults = Node::default();
    assert_eq!(node.restricted_commands, defaults.restricted_commands);
    assert_eq!(node.log_segment_bytes, defaults.log_segment_bytes);
    assert_eq!(node.maxmemory_policy, Eviction::Noeviction);
}

#[test]
fn the_defaults_are_restrictive() {
    let node = load("", &[]).unwrap();
    let mut refused = node.restricted_commands.clone();
    refused.sort();
    let all = "acl bgrewriteaof bgsave cluster command config debug failover lastsave migrate monitor replicaof role save shutdown slaveof";
    assert_eq!(refused.join(" "), all);
    assert!(node.lua_scripting && !node.functions);
    assert!(!node.unrestricted && !node.redirect && node.insecure_plaintext.is_none());
}

#[test]
fn maxclients_and_maxmemory_follow_the_memory_size() {
    let with = |mib| Node {
        memory_mib: mib,
        ..Node::default()
    };
    assert_eq!(crate::maxclients(1024), 10_000);
    assert_eq!(crate::maxclients(2500), 10_000);
    assert_eq!(crate::maxclients(4096), 16_384);
    // A standby must be able to forward every client, even with the largest plan.
    assert!(crate::maxclients(256 * 1024) <= pontoon_common::limits::RELAYS_MAX as u64);
    assert_eq!(with(1000).maxmemory(), 700 * 1024 * 1024);
}

#[test]
fn every_policy_is_read_by_its_name() {
    use Eviction::*;

    for policy in [
        Noeviction,
        AllkeysLru,
        AllkeysLfu,
        AllkeysRandom,
        VolatileLru,
        VolatileLfu,
        VolatileRandom,
        VolatileTtl,
        AllkeysS3fifo,
        VolatileS3fifo,
    ] {
        let node = load(&format!("maxmemory_policy = \"{}\"", policy.name()), &[]).unwrap();
        assert_eq!(node.maxmemory_policy, policy);
    }
}

#[test]
fn the_settings_of_a_cache_are_read_as_people_type_them() {
    let text = format!("{GOOD}Durability = ' ASYNC'\nmaxmemory-policy = 'Volatile_S3FIFO'");
    let flags = [("async_lag_ms".into(), "2s".into())];
    let node = Node::parse(&text, &[], &flags).unwrap();

    assert_eq!(node.durability, Durability::Async);
    assert_eq!(node.async_lag_ms, 2000);
    assert_eq!(node.maxmemory_policy, Eviction::VolatileS3fifo);
    assert_eq!(node.maxmemory_policy.name(), "volatile-s3fifo");

    for (line, advice) in [
        ("durability = 'fast'", "expected `sync` or `async`"),
        ("async_lag_ms = 0", "use 1 to 10000 milliseconds"),
        ("async_lag_ms = '11s'", "use 1 to 10000 milliseconds"),
    ] {
        let error = load(line, &[]).unwrap_err().to_string();
        assert!(error.ends_with(advice), "{error}");
    }
}
