//! Tests of one shard's server. `tests/e2e/node/test_shards.py` runs several together.

use std::sync::Arc;

use pontoon_engine::shard::set_ownership;
use pontoon_keyspace::shard::{Ownership, Phase, SlotMap, cluster_hash};
use pontoon_net::shard_directory::{Directory, Entry};
use pontoon_resp::Value;

use super::{Connections, Connector, File, rules};
use crate::Server;
use crate::testing::{Shell, server};

struct Unreachable;

impl Connector for Unreachable {
    fn connect(&self, _: Entry) -> Connections {
        Box::pin(futures_util::stream::empty())
    }
}

/// Makes `server` a member of shard `own` among three. The key `b` belongs to shard 0, `d` to
/// shard 1, and `a` to shard 2.
fn join(server: &Arc<Server>, own: u16) -> anyhow::Result<()> {
    let entry = |number: u16| Entry {
        cluster_id: if number == own { "test" } else { "other" }.into(),
        endpoint: format!("cache.test:700{number}"),
        replica_endpoint: Some(format!("cache.test:1700{number}")),
        ..Entry::default()
    };
    let directory = Directory {
        shards: (0..3).map(entry).collect(),
        is_converted: false,
    };

    let file = tempfile::NamedTempFile::new()?;
    serde_json::to_writer(&file, &directory)?;
    super::join(
        server,
        File::Required(file.path().into()),
        Arc::new(Unreachable),
    )
}

fn shard(number: u16) -> Shell {
    let server = with_slots(number);
    join(&server, number).unwrap();
    Shell::of(&server)
}

/// A server in redirect mode whose data is that of shard `number`.
fn with_slots(number: u16) -> Arc<Server> {
    let server = server(|options| options.redirect = true);
    let own = Ownership {
        number,
        cluster: cluster_hash("test"),
        map: SlotMap::even(3, 1),
        phase: Phase::Idle,
        has_leftovers: false,
    };
    set_ownership(&mut server.engine.lock(), &own).unwrap();
    server
}

#[test]
fn keys_of_other_shards_are_redirected() {
    let mut shell = shard(1);
    assert_eq!(shell.run("set d 1"), "OK");
    assert_eq!(shell.run("set a 1"), "-MOVED 15495 cache.test:7002");
    assert_eq!(shell.run("ssubscribe b"), "-MOVED 3300 cache.test:7000");
    assert!(shell.run("mget d a").starts_with("-CROSSSLOT"));

    shell.run("multi");
    assert!(shell.run("set a 1").starts_with("-MOVED"));
    assert!(shell.run("exec").starts_with("-EXECABORT"));

    let script = shell.run("eval \"return redis.call('set', 'a', 1)\" 0");
    assert!(script.contains("non local key"), "{script}");
    assert_eq!(shell.run("dbsize"), "1");
}

#[test]
fn commands_that_would_need_other_shards_are_refused() {
    let mut shell = shard(1);
    shell.run("rpush d 1");
    for (command, error) in [
        ("sort d by weight*", "-ERR BY option"),
        ("sort d by {a}*", "-ERR BY option"),
        ("sort d by {d*}", "-ERR BY option"),
        ("sort_ro d limit 0 1 get *{d}", "-ERR GET option"),
        ("debug populate 10", "-ERR this command is not supported"),
        (
            "select 1",
            "-ERR a service with shards has only database 0 until",
        ),
        (
            "move d 1",
            "-ERR a service with shards has only database 0 until",
        ),
    ] {
        let reply = shell.run(command);
        assert!(reply.starts_with(error), "{command}: {reply}");
    }

    let script = shell.run("eval \"return redis.call('ft._list')\" 0");
    assert!(script.contains("covers all shards"), "{script}");

    let sorted = shell.run("sort d by {d}weight* get # get {d}*->field");
    assert!(!sorted.starts_with('-'), "{sorted}");
    assert!(!shell.run("sort d by nosort").starts_with('-'));
}

#[test]
fn every_shard_reports_the_same_complete_map() {
    let map = shard(0).run("cluster slots");
    assert_eq!(shard(2).run("cluster slots"), map);

    let nodes = shard(1).text("cluster nodes");
    let lines: Vec<&str> = nodes.lines().collect();
    assert_eq!(lines.len(), 6);
    let own = "cache.test:7001@7001 myself,master - 0 0 1 connected 8192-13652";
    assert!(lines[2].ends_with(own), "{nodes}");
    assert!(
        lines[3].contains(&format!(" slave {}", &lines[2][..40])),
        "{nodes}"
    );
}

#[test]
fn data_is_served_only_by_its_own_shard() {
    let unconfigured = with_slots(1);
    let mistaken = with_slots(1);
    join(&mistaken, 2).unwrap();
    assert!(
        Shell::of(&mistaken)
            .text("cluster info")
            .starts_with("cluster_state:fail")
    );
    let unsharded = server(|_| {});
    Shell::of(&unsharded).run("set b 1");
    join(&unsharded, 2).unwrap();

    for server in [unconfigured, mistaken, unsharded] {
        let mut shell = Shell::of(&server);
        let reply = shell.run("set a 1");
        assert!(
            reply.starts_with("-CLUSTERDOWN the data belongs to"),
            "{reply}"
        );
        assert_eq!(shell.run("ping"), "PONG");
    }
}

#[test]
fn a_node_of_another_cluster_cannot_use_the_directory() {
    let error = join(&server(|_| {}), 7).unwrap_err().to_string();
    assert_eq!(error, "cluster test is not one of the service's shards");
}

#[test]
fn an_admin_session_cannot_act_as_a_shard() {
    let mut shell = shard(0);
    shell.session.login.is_admin = true;

    let reply = shell.run("shard RUN config set timeout 5");
    assert_eq!(reply, "-ERR syntax error");
}

#[test]
fn a_copy_of_the_rules_replaces_both_tables() {
    let rules = |cluster_version, users: &[&str]| {
        let table = |words: &[&str]| {
            Value::Array(
                words
                    .iter()
                    .map(|word| Value::Bulk(word.as_bytes().into()))
                    .collect(),
            )
        };
        let version = Value::Bulk(b"7".into());
        let settings = table(&["timeout", "5"]);
        Value::Array(vec![
            version,
            Value::Int(cluster_version),
            table(users),
            settings,
        ])
    };
    let mut shell = shard(1);
    let server = shell.server.clone();
    let install = |reply| rules::install(&mut server.engine.lock(), &reply);

    assert_eq!(install(rules(1, &["app", "on nopass"])).unwrap(), b"7");
    assert!(shell.run("acl users").contains("app"));
    assert!(shell.run("config get timeout").contains('5'));

    assert!(
        install(rules(99, &[])).is_err(),
        "the rules may need a newer release"
    );
    assert!(shell.run("acl users").contains("app"));
    install(rules(1, &[])).unwrap();
    assert!(!shell.run("acl users").contains("app"));
}
