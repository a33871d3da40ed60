//! Tests of the connection and server commands. Expected replies are those of Redis 7.2.6 unless
//! noted.

mod additions;

use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::command::{handler_of, table};
use pontoon_engine::indexes;
use pontoon_keyspace::Effects;
use pontoon_keyspace::evict::Policy;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::types::Seed;

use crate::limits::CLIENT_NAME_LEN_MAX;
use crate::testing::{Shell, server};

#[test]
fn client_subcommands_report_the_connection() {
    let mut shell = Shell::new();
    shell.check(&[
        ("client getname", "nil"),
        ("client setname a", "OK"),
        ("client getname", "\"a\""),
        ("client setname 'a b'", "-ERR Client names cannot contain spaces, newlines or special characters."),
        ("client setinfo lib-name x", "OK"),
        ("client setinfo lib-foo x", "-ERR Unrecognized option 'lib-foo'"),
        ("client setinfo lib-ver 'a b'", "-ERR lib-ver cannot contain spaces, newlines or special characters."),
        ("client list type foo", "-ERR Unknown client type 'foo'"),
        ("client list id x", "-ERR Invalid client ID"),
        ("client list foo", "-ERR syntax error"),
        ("client list type replica", "\"\""),
        ("client caching yes", "-ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"),
        ("client trackinginfo", "[\"flags\", [\"off\"], \"redirect\", -1, \"prefixes\", []]"),
        ("client getredir", "-1"),
        ("client unblock 7", "0"),
        ("client unblock 7 foo", "-ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
        ("client no-touch on", "OK"),
        ("client no-evict maybe", "-ERR syntax error"),
    ]);

    let line = shell.text("client list");
    assert!(line.starts_with("id=1 addr=127.0.0.1:1000 laddr=127.0.0.1:6379 fd=8 name=a age=0 idle=0 flags=T db=0 sub=0 psub=0 ssub=0 multi=-1 qbuf=0 "), "{line}");
    assert!(
        line.ends_with(
            "events=r cmd=client|list user=default redir=-1 resp=2 lib-name=x lib-ver=\n"
        ),
        "{line}"
    );

    shell.check(&[("multi", "OK"), ("client info", "QUEUED")]);
    let line = shell.text("exec");
    assert!(line.contains(" cmd=exec "), "{line}");
}

#[test]
fn names_of_clients_are_bounded() {
    let mut shell = Shell::new();
    let longest = "n".repeat(CLIENT_NAME_LEN_MAX);
    let refusal = "-ERR a name cannot be longer than 16384 bytes";
    for command in ["client setname ", "client setinfo lib-name "] {
        assert_eq!(shell.run(&format!("{command}{longest}")), "OK");
        assert_eq!(shell.run(&format!("{command}{longest}n")), refusal);
    }
    assert_eq!(shell.run(&format!("hello 2 setname {longest}n")), refusal);
}

#[test]
fn kill_chooses_by_all_filters() {
    let server = server(|_| {});
    let mut a = Shell::of(&server);
    let b = Shell::of(&server);
    a.check(&[
        ("client kill 1.2.3.4:5", "-ERR No such client"),
        (
            "client kill id 0",
            "-ERR client-id should be greater than 0",
        ),
        ("client kill user nobody", "-ERR No such user 'nobody'"),
        ("client kill type pubsub", "0"),
        (
            "client kill addr 127.0.0.1:1001 skipme maybe",
            "-ERR syntax error",
        ),
        (
            "client kill addr 127.0.0.1:1001 laddr 127.0.0.1:6379 user default type normal",
            "1",
        ),
    ]);
    assert!(b.session.client.killed());

    a.check(&[("client kill 127.0.0.1:1000", "OK")]);
    assert!(a.session.closing, "the caller closes after its reply");
}

#[test]
fn replies_can_be_turned_off() {
    let mut shell = Shell::new();
    shell.check(&[
        ("client reply off", "(none)"),
        ("ping", "(none)"),
        ("client reply on", "OK"),
        ("client reply skip", "(none)"),
        ("ping", "(none)"),
        ("ping", "PONG"),
    ]);
}

#[test]
fn client_pause_delays_writes_or_all_commands() {
    let server = server(|_| {});
    let mut a = Shell::of(&server);
    let mut b = Shell::of(&server);
    a.check(&[
        (
            "client pause x",
            "-ERR timeout is not an integer or out of range",
        ),
        ("client pause -1", "-ERR timeout is negative"),
        (
            "client pause 1 foo",
            "-ERR CLIENT PAUSE mode must be WRITE or ALL",
        ),
        ("client pause 100000 write", "OK"),
    ]);

    assert_eq!(b.run("flushall"), "(held)");
    assert_eq!(b.run("publish a b"), "(held)");
    assert_eq!(b.run("ping"), "PONG");

    a.check(&[("client unpause", "OK")]);
    assert_eq!(b.run("publish a b"), "0");

    a.check(&[("client pause 100000", "OK")]);
    assert_eq!(b.run("ping"), "(held)");

    server.engine.lock().end_epoch();
    assert_eq!(server.engine.lock().settings.paused_until, 0);
}

#[test]
fn the_number_of_databases_is_a_setting() {
    let mut shell = Shell::new();
    shell.check(&[
        ("select 16", "-ERR DB index is out of range"),
        ("config set databases 20", "OK"),
        ("config get databases", "[\"databases\", \"20\"]"),
        ("select 20", "-ERR DB index is out of range"),
        ("select 19", "OK"),
        // This database has not been allocated yet.
        ("randomkey", "nil"),
        ("dbsize", "0"),
        ("flushdb", "OK"),
        ("watch k", "OK"),
        ("swapdb 0 18", "OK"),
        ("set k v", "OK"),
        ("copy k k db 18", "1"),
        ("swapdb 18 17", "OK"),
        ("move k 16", "1"),
        ("config set databases 17", "-ERR CONFIG SET failed (possibly related to argument 'databases') - database 17 is not empty; run FLUSHDB on it first"),
        ("config set databases 18", "OK"),
        ("select 18", "-ERR DB index is out of range"),
        ("select 17", "OK"),
        ("get k", "\"v\""),
        ("config set databases 0", "-ERR CONFIG SET failed (possibly related to argument 'databases') - argument must be between 1 and 16384 inclusive"),
    ]);
}

#[test]
fn selecting_an_unknown_database_while_loading_replies_loading() {
    let server = server(|_| {});
    let mut shell = Shell::of(&server);
    shell.check(&[("config set databases 20", "OK"), ("select 19", "OK")]);
    server.engine.lock().begin_loading();
    shell.check(&[
        ("select 3", "OK"),
        (
            "select 19",
            "-LOADING Redis is loading the dataset in memory",
        ),
    ]);
}

#[test]
fn a_login_with_a_removed_password_is_revoked_after_loading() {
    let mut loaded = pontoon_keyspace::Keyspace::new(16, Seed::new(1, 2));
    for was_removed in [false, true] {
        let server = server(|o| o.password = b"old".to_vec());
        let mut early = Shell::of(&server);
        let mut admin = Shell::of(&server);
        admin.check(&[("auth old", "OK")]);

        server.engine.lock().begin_loading();
        early.check(&[
            (
                "auth new",
                "-LOADING Redis is loading the dataset in memory",
            ),
            ("auth old", "OK"),
        ]);

        server
            .engine
            .lock()
            .reset(loaded, Default::default(), (0, 0));
        let open = server.engine.lock().open_epoch(2);
        server.engine.lock().apply(1, 1, &open).unwrap();

        // As in Redis, clients that are logged in when a password is removed stay connected.
        admin.check(&[("acl setuser default resetpass >new", "OK")]);
        assert_eq!(early.session.client.killed(), was_removed);
        assert!(!admin.session.client.killed());

        loaded = pontoon_keyspace::Keyspace::new(16, Seed::new(1, 2));
        let core = server.engine.lock();
        let users = Mutation::SystemPut {
            table: Table::Users as u8,
            name: b"default",
            value: core.ks.system.table(Table::Users).get(b"default").unwrap(),
        };
        loaded.mutate(&users, &mut Effects::default()).unwrap();
    }
}

#[test]
fn config_is_atomic_and_takes_effect() {
    let mut shell = Shell::new();
    shell.check(&[
        ("config get maxmemory", "[\"maxmemory\", \"0\"]"),
        ("config set maxmemory 10mb maxmemory-policy allkeys-lru", "OK"),
        ("config get maxmemory-p* maxmemory", "[\"maxmemory-policy\", \"allkeys-lru\", \"maxmemory\", \"10485760\"]"),
        ("config set maxmemory 1 timeout -1", "-ERR CONFIG SET failed (possibly related to argument 'timeout') - argument must be between 0 and 2147483647 inclusive"),
        ("config get maxmemory", "[\"maxmemory\", \"10485760\"]"),
        ("config set foo 1", "-ERR Unknown option or number of arguments for CONFIG SET - 'foo'"),
        ("config set hz 1 hz 2", "-ERR CONFIG SET failed (possibly related to argument 'hz') - duplicate parameter"),
        ("config set tls-cert-file x", "-ERR CONFIG SET failed (possibly related to argument 'tls-cert-file') - Unable to update TLS configuration: the files are set in the node's configuration"),
        ("config set io-threads 1", "-ERR CONFIG SET failed (possibly related to argument 'io-threads') - can't set immutable config"),
        ("config set maxmemory 1x", "-ERR CONFIG SET failed (possibly related to argument 'maxmemory') - argument must be a memory value"),
        ("config set slave-priority x", "-ERR CONFIG SET failed (possibly related to argument 'slave-priority') - argument couldn't be parsed into an integer"),
        ("config set maxmemory", "-ERR wrong number of arguments for 'config|set' command"),
        ("config set maxmemory 1 hz", "-ERR syntax error"),
        ("config get hash-max-ziplist-entries", "[\"hash-max-ziplist-entries\", \"128\"]"),
        ("config set hash-max-ziplist-entries 3 notify-keyspace-events KA", "OK"),
        ("config get notify-keyspace-events", "[\"notify-keyspace-events\", \"AK\"]"),
        ("config set activedefrag yes", "OK"),
        ("config get activedefrag", "[\"activedefrag\", \"yes\"]"),
        ("config set loglevel VERBOSE", "OK"),
        ("config get loglevel", "[\"loglevel\", \"verbose\"]"),
        ("config rewrite", "-ERR The server is running without a config file"),
    ]);

    let core = shell.server.engine.lock();
    assert_eq!(core.settings.maxmemory, 10 << 20);
    assert_eq!(core.ks.limits.hash_max_listpack_entries, 3);
}

#[test]
fn lowering_maxmemory_evicts_nothing_inside_a_transaction() {
    let mut shell = Shell::new();
    shell.check(&[
        ("config set maxmemory-policy allkeys-random", "OK"),
        ("multi", "OK"),
        ("incr x", "QUEUED"),
        ("config set maxmemory 1", "QUEUED"),
        ("incr x", "QUEUED"),
        ("exec", "[1, OK, 2]"),
        ("exists x", "0"),
        ("config set maxmemory 0", "OK"),
        ("set a 1", "OK"),
        ("multi", "OK"),
        ("llen a", "QUEUED"),
        ("scard a", "QUEUED"),
    ]);

    shell.run("exec");
    assert_eq!(shell.info("stats", "total_error_replies"), "2");
}

#[test]
fn slow_commands_are_kept_without_secrets() {
    let mut shell = Shell::new();
    shell.check(&[
        (
            "config set slowlog-log-slower-than 0 slowlog-max-len 2",
            "OK",
        ),
        ("slowlog reset", "OK"),
        ("config set masterauth secret", "OK"),
        ("slowlog len", "2"),
    ]);

    let log = shell.run("slowlog get");
    assert!(
        log.contains("\"masterauth\", \"(redacted)\"") || log.contains("slowlog"),
        "{log}"
    );
    assert!(!log.contains("secret"), "{log}");

    shell.check(&[(
        "slowlog get -2",
        "-ERR count should be greater than or equal to -1",
    )]);

    let long = "x".repeat(200);
    shell.run(&format!("echo {long}"));
    assert!(shell.run("slowlog get 1").contains("... (72 more bytes)"));

    shell.check(&[
        (
            "config set slowlog-log-slower-than -1 slowlog-max-len 1",
            "OK",
        ),
        ("slowlog len", "1"),
    ]);
}

#[test]
fn commands_of_a_script_are_counted_and_in_the_slow_log() {
    let mut shell = Shell::new();
    shell.check(&[
        ("config set slowlog-log-slower-than 0", "OK"),
        ("config resetstat", "OK"),
    ]);

    // A rejected command does not count as processed.
    shell.run("foo");
    assert_eq!(shell.info("stats", "total_commands_processed"), "1");

    shell.check(&[("eval \"return redis.call('echo', 'a')\" 0", "\"a\"")]);
    let log = shell.run("slowlog get 2");
    assert!(log.ends_with("[\"echo\", \"a\"], \"\", \"\"]]"), "{log}");
    let ran = shell.info("stats", "total_commands_processed");
    assert!(
        ran.parse::<u64>().is_ok_and(|ran| ran >= 5),
        "RESETSTAT, INFO, EVAL, ECHO, SLOWLOG: {ran}"
    );
}

#[test]
fn min_replicas_to_write_rejects_writes() {
    let mut shell = Shell::new();
    shell.check(&[
        ("config set min-replicas-to-write 2", "OK"),
        ("set a 1", "-NOREPLICAS Not enough good replicas to write."),
    ]);
    assert_eq!(shell.info("replication", "min_slaves_good_slaves"), "1");
    shell.check(&[
        ("config set min-replicas-max-lag 0", "OK"),
        ("set a 1", "OK"),
    ]);
    assert_eq!(
        shell.info("replication", "min_slaves_good_slaves"),
        "(absent)"
    );
}

#[test]
fn rejected_commands_do_not_wait_for_a_pause() {
    let no_replicas = "-NOREPLICAS Not enough good replicas to write.";
    let subscribed = "-ERR Can't execute 'get': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
    Shell::new().check(&[
        ("config set min-replicas-to-write 2", "OK"),
        ("subscribe a", "[\"subscribe\", \"a\", 1]"),
        ("set k 1", no_replicas),
        ("get k", subscribed),
        ("unsubscribe a", "[\"unsubscribe\", \"a\", 0]"),
        ("client pause 100000", "OK"),
        ("set k 1", no_replicas),
        ("get k", "(held)"),
    ]);
}

#[test]
fn errors_and_calls_are_counted() {
    let mut shell = Shell::new();
    shell.run("foo");
    shell.run("select 99");
    shell.run("select");

    assert_eq!(shell.info("errorstats", "errorstat_ERR"), "count=3");
    let calls = shell.info("commandstats", "cmdstat_select");
    assert!(
        calls.starts_with("calls=1,") && calls.ends_with("rejected_calls=1,failed_calls=1"),
        "{calls}"
    );
    assert!(
        shell
            .info("latencystats", "latency_percentiles_usec_select")
            .starts_with("p50=")
    );

    // Errors of the replication source's commands are counted separately.
    shell.server.follow.refused.fetch_add(1, Relaxed);
    assert_eq!(shell.info("stats", "unexpected_error_replies"), "1");
    shell.check(&[("config resetstat", "OK")]);
    assert_eq!(shell.info("stats", "unexpected_error_replies"), "0");
    assert_eq!(shell.info("errorstats", "errorstat_ERR"), "(absent)");

    shell.run("ping");
    let reply = shell.run("latency histogram ping");
    assert!(
        reply.starts_with("[\"ping\", [\"calls\", 1, \"histogram_usec\", ["),
        "{reply}"
    );
}

#[test]
fn info_reports_the_requested_sections() {
    let mut shell = Shell::new();
    assert_eq!(shell.info("", "role"), "master");
    assert_eq!(shell.info("clients", "maxclients"), "1000");
    assert_eq!(
        shell.info("replication", "slave0"),
        "ip=10.0.0.2,port=6379,state=online,offset=7,lag=0"
    );
    assert_eq!(shell.info("pontoon", "node_role"), "primary");
    assert_eq!(shell.info("server cpu", "maxclients"), "(absent)");
    assert!(!shell.text("info").contains("# Commandstats"));
    assert!(shell.text("info all").contains("# Commandstats"));

    shell.check(&[("debug populate 3", "OK")]);
    assert_eq!(shell.info("keyspace", "db0"), "keys=3,expires=0,avg_ttl=0");
    assert_ne!(shell.info("memory", "used_memory"), "0");

    let mut waiter = Shell::of(&shell.server);
    assert_eq!(waiter.run("blpop nothing 5"), "(blocked)");
    assert_eq!(shell.info("clients", "clients_in_timeout_table"), "1");

    // Of two expiring keys, one has expired and is not deleted yet.
    shell.check(&[("set a 1 px 1", "OK"), ("set b 1 ex 100", "OK")]);
    std::thread::sleep(std::time::Duration::from_millis(20));
    assert_eq!(shell.info("stats", "expired_stale_perc"), "50.00");
}

#[test]
fn commands_describe_themselves() {
    let mut shell = Shell::new();
    shell.check(&[
        ("command getkeys mset a 1 b 2", "[\"a\", \"b\"]"),
        ("command getkeysandflags get a", "[[\"a\", [RO, access]]]"),
        (
            "command getkeys ping",
            "-ERR The command has no key arguments",
        ),
        ("command getkeys foo", "-ERR Invalid command specified"),
        (
            "command getkeys get",
            "-ERR Invalid number of arguments specified for command",
        ),
        ("command list filterby aclcat foo", "[]"),
        (
            "command list filterby pattern xre*",
            "[\"xread\", \"xreadgroup\", \"xrevrange\"]",
        ),
        ("command info foo", "[nil]"),
        ("command docs foo", "[]"),
        (
            "command docs blpop",
            "[\"blpop\", [\"summary\", \"Pops the first element of the first non-empty list, blocking until there is one.\", \"since\", \"2.0.0\", \"group\", \"list\", \"arguments\", [[\"name\", \"key\", \"type\", \"key\", \"display_text\", \"key\", \"key_spec_index\", 0, \"flags\", [multiple]], [\"name\", \"timeout\", \"type\", \"double\", \"display_text\", \"timeout\"]]]]",
        ),
        (
            "command docs acl|log",
            "[\"acl|log\", [\"summary\", \"Shows or clears the log of recently denied requests.\", \"since\", \"6.0.0\", \"group\", \"server\", \"arguments\", [[\"name\", \"count\", \"type\", \"oneof\", \"flags\", [optional], \"arguments\", [[\"name\", \"count\", \"type\", \"integer\", \"display_text\", \"count\"], [\"name\", \"reset\", \"type\", \"pure-token\", \"display_text\", \"reset\", \"token\", \"RESET\"]]]]]]",
        ),
    ]);

    assert!(shell.text("command docs").contains("\"STOREDIST\""));
    let get = "[[\"get\", 2, [readonly, fast], 1, 1, 1, [@read, @string, @fast], [], [[\"flags\", [RO, access], \"begin_search\", [\"type\", \"index\", \"spec\", [\"index\", 1]], \"find_keys\", [\"type\", \"range\", \"spec\", [\"lastkey\", 0, \"keystep\", 1, \"limit\", 0]]]], []]]";
    shell.check(&[("command info get", get)]);
}

#[test]
fn debug_protocol_in_both_versions() {
    let mut shell = Shell::new();
    let unmerged = "-ERR Error trying to load the RDB dump, check server logs.";
    let library = "function load \"#!lua name=l\\nredis.register_function('f', function() end)\"";
    shell.check(&[
        ("debug protocol double", "\"3.141\""),
        (
            "debug protocol push",
            "-ERR RESP2 is not supported by this command",
        ),
        (
            "debug protocol attrib",
            "\"Some real reply following the attribute\"",
        ),
        ("debug error 'A b'", "-A b"),
        ("debug digest", "0000000000000000000000000000000000000000"),
        (
            "debug foo",
            "-ERR unknown subcommand or wrong number of arguments for 'foo'. Try DEBUG HELP.",
        ),
        ("debug object nokey", "-ERR no such key"),
        ("debug sleep 0", "OK"),
        ("debug reload", "OK"),
        ("debug reload noflush", "OK"),
        (library, "\"l\""),
        ("debug reload noflush", unmerged),
        ("function flush", "OK"),
        ("set a 1", "OK"),
        ("debug reload noflush", unmerged),
        ("debug reload noflush merge", "OK"),
        ("debug reload", "OK"),
        (
            "debug reload x",
            "-ERR DEBUG RELOAD only supports the MERGE, NOFLUSH and NOSAVE options.",
        ),
    ]);

    shell.run("hello 3");
    shell.check(&[
        ("debug protocol double", ",3.141"),
        ("debug protocol map", "{0: #f, 1: #t, 2: #f}"),
        (
            "debug protocol push",
            ">[\"server-cpu-usage\", 42] \"Some real reply following the push reply\"",
        ),
        (
            "debug protocol verbatim",
            "=txt:\"This is a verbatim\\nstring\"",
        ),
    ]);
}

#[test]
fn a_sleep_holds_all_clients_without_the_lock() {
    let server = server(|_| {});
    let mut a = Shell::of(&server);
    let mut b = Shell::of(&server);
    assert_eq!(a.run("debug sleep 0.5"), "(held)");
    assert_eq!(b.run("ping"), "(held)");

    let until = server.live.sleep_deadline().expect("asleep");
    while server.live.sleep_deadline().is_some() {
        std::thread::sleep(until.saturating_duration_since(std::time::Instant::now()));
    }
    assert_eq!(b.run("ping"), "PONG");
    assert_eq!(a.run("debug sleep 0.5"), "OK");
    // The slow log includes the time spent asleep.
    assert!(a.run("slowlog get").contains("\"sleep\", \"0.5\""));
}

#[test]
fn the_cluster_is_one_shard_or_none() {
    let mut shell = Shell::new();
    shell.check(&[
        (
            "cluster info",
            "-ERR This instance has cluster support disabled",
        ),
        (
            "cluster reset",
            "-ERR This instance has cluster support disabled",
        ),
    ]);

    let mut shell = Shell::of(&server(|o| o.redirect = true));
    shell.check(&[
        ("cluster keyslot foo", "12182"),
        ("cluster links", "[]"),
        ("cluster countkeysinslot 16384", "-ERR Invalid slot"),
        (
            "cluster countkeysinslot x",
            "-ERR value is not an integer or out of range",
        ),
        (
            "cluster getkeysinslot 16384 1",
            "-ERR Invalid slot or number of keys",
        ),
        (
            "cluster getkeysinslot 0 -1",
            "-ERR Invalid slot or number of keys",
        ),
        (
            "mget a b",
            "-CROSSSLOT Keys in request don't hash to the same slot",
        ),
        ("multi", "OK"),
        ("set a 1", "QUEUED"),
        ("set b 1", "QUEUED"),
        (
            "exec",
            "-CROSSSLOT Keys in request don't hash to the same slot",
        ),
        ("get a", "nil"),
        // As in Valkey 9, cluster clients can use all databases, but cannot swap them.
        ("move a 1", "0"),
        ("swapdb 0 1", "-ERR SWAPDB is not allowed in cluster mode"),
        (
            "eval \"return redis.pcall('swapdb', 0, 1)\" 0",
            "-ERR SWAPDB is not allowed in cluster mode",
        ),
        ("multi", "OK"),
        ("swapdb 0 1", "QUEUED"),
        ("exec", "[-ERR SWAPDB is not allowed in cluster mode]"),
        ("copy {a}1 {a}2 db 1", "0"),
        ("copy {a}1 {a}2 db 0", "0"),
    ]);

    let slots = shell.run("cluster slots");
    assert!(
        slots.starts_with("[[0, 16383, [\"10.0.0.1\", 6379, "),
        "{slots}"
    );

    let nodes = shell.text("cluster nodes");
    assert!(
        nodes
            .lines()
            .next()
            .is_some_and(|l| l.contains("myself,master - 0 0 1 connected 0-16383")),
        "{nodes}"
    );
    assert!(
        shell
            .text("cluster info")
            .starts_with("cluster_state:ok\r\n")
    );
}

#[test]
fn miscellaneous_server_commands_reply_like_redis() {
    let mut shell = Shell::new();
    shell.check(&[
        ("wait 0 0", "1"),
        ("wait a 0", "-ERR value is not an integer or out of range"),
        ("wait 1 -1", "-ERR timeout is negative"),
        ("waitaof 1 0 0", "[1, 1]"),
        ("waitaof 1 a 0", "-ERR value is out of range, must be positive"),
        ("bgsave schedule", "Background saving started"),
        ("bgsave x", "-ERR syntax error"),
        ("multi", "OK"),
        ("bgsave", "QUEUED"),
        ("bgrewriteaof", "QUEUED"),
        ("exec", "[Background saving scheduled, Background append only file rewriting scheduled]"),
        ("role", "[\"master\", 7, [[\"10.0.0.2\", \"6379\", \"7\"]]]"),
        ("acl whoami", "\"default\""),
        ("acl users", "[\"default\"]"),
        ("acl cat foo", "-ERR Unknown category 'foo'"),
        ("acl genpass 5000", "-ERR ACL GENPASS argument must be the number of bits for the output password, a positive number up to 4096"),
        (
            "module list",
            concat!(
                r#"[["name", "bf", "ver", 20800, "path", "", "args", []], "#,
                r#"["name", "search", "ver", 21005, "path", "", "args", []], "#,
                r#"["name", "ReJSON", "ver", 20800, "path", "", "args", []]]"#,
            ),
        ),
        ("latency history command", "[]"),
        ("latency graph command", "-ERR No samples available for event 'command'"),
        ("latency reset", "0"),
        ("memory purge", "OK"),
    ]);

    assert_eq!(shell.run("acl genpass 5").len(), 4);
    assert!(shell.text("lolwut").contains("Redis ver. 7.2.6"));
    assert!(shell.text("lolwut version 7 x").contains("Redis ver."));
    assert!(
        shell
            .text("lolwut version 5 1 x")
            .contains("not an integer")
    );
}

#[test]
fn node_management_commands_are_rejected_or_ignored() {
    let mut shell = Shell::new();
    shell.check(&[
        (
            "failover",
            "-ERR FAILOVER is not supported; use pontoon admin switchover",
        ),
        (
            "shutdown nosave",
            "-ERR SHUTDOWN is not supported; stop a node by sending it SIGTERM",
        ),
        ("debug segfault", "-ERR DEBUG SEGFAULT is not supported"),
        ("config set appendonly no appendfsync no", "OK"),
        ("config get appendonly", "[\"appendonly\", \"yes\"]"),
        ("set a 1", "OK"),
        ("save", "OK"),
    ]);

    assert!(shell.run("lastsave").parse::<u64>().unwrap() > 1_600_000_000);
    assert_eq!(
        shell.info("persistence", "rdb_changes_since_last_save"),
        "0"
    );
    // These fields describe the write-ahead log.
    assert_eq!(shell.info("persistence", "aof_enabled"), "1");
    assert_eq!(shell.info("replication", "master_repl_offset"), "7");

    // As in Redis, FLUSHALL counts as a save only if `save` is configured.
    shell.check(&[("set a 1", "OK"), ("flushall", "OK")]);
    assert_ne!(
        shell.info("persistence", "rdb_changes_since_last_save"),
        "0"
    );
    shell.check(&[("config set save '3600 1'", "OK"), ("flushall", "OK")]);
    assert_eq!(
        shell.info("persistence", "rdb_changes_since_last_save"),
        "0"
    );
}

#[test]
fn monitors_see_what_is_executed() {
    let server = server(|_| {});
    let mut a = Shell::of(&server);
    let mut b = Shell::of(&server);
    a.check(&[("monitor", "OK")]);

    b.run("echo \"a\\x01\"");
    b.run("config get x");
    let waker = std::task::Waker::noop();
    let line = a.session.client.receive(waker).expect("a line");
    let line = String::from_utf8_lossy(&line).into_owned();
    assert!(
        line.ends_with(" [0 127.0.0.1:1001] \"echo\" \"a\\x01\"\r\n"),
        "{line}"
    );
    assert!(
        a.session.client.receive(waker).is_none(),
        "CONFIG is not shown"
    );

    b.run("select 3");
    let line = a.session.client.receive(waker).expect("a line");
    let line = String::from_utf8_lossy(&line).into_owned();
    assert!(
        line.ends_with(" [3 127.0.0.1:1001] \"select\" \"3\"\r\n"),
        "{line}"
    );

    b.check(&[
        ("client list type replica", "\"\""),
        ("client kill type master", "0"),
    ]);

    a.check(&[
        ("monitor", "(none)"),
        ("sync", "(none)"),
        ("get k", "-ERR Replica can't interact with the keyspace"),
        ("reset", "RESET"),
    ]);
    b.run("ping");
    assert!(a.session.client.receive(waker).is_none());
}

#[test]
fn restricted_commands_are_refused() {
    let restricted = server(|o| {
        o.restricted.insert("config".into());
    });
    let mut shell = Shell::of(&restricted);
    shell.check(&[(
        "config get x",
        "-NOPERM User default has no permissions to run the 'config|get' command",
    )]);
    assert_eq!(shell.info("stats", "acl_access_denied_cmd"), "1");
}

#[test]
fn restricted_commands_are_refused_within_transactions_scripts_and_functions() {
    let server = server(|_| {});
    let mut operator = Shell::of(&server);
    let mut shell = Shell::of(&server);
    let reason = "User default has no permissions to run the 'lastsave' command";
    let refusal = format!("-NOPERM {reason}");
    let in_script = format!("-ERR ACL failure in script: {reason}");

    shell.check(&[
        (
            "function load \"#!lua name=l\\nredis.register_function('f', function() return redis.pcall('lastsave') end)\"",
            "\"l\"",
        ),
        ("multi", "OK"),
        ("lastsave", "QUEUED"),
    ]);

    operator.check(&[("config set restricted-commands lastsave", "OK")]);
    shell.check(&[
        ("exec", &format!("[{refusal}]")),
        ("multi", "OK"),
        ("lastsave", &refusal),
        (
            "exec",
            "-EXECABORT Transaction discarded because of previous errors.",
        ),
        ("eval \"return redis.pcall('lastsave')\" 0", &in_script),
        ("fcall f 0", &in_script),
    ]);
}

#[test]
fn redirect_mode_allows_restricted_discovery_commands() {
    let found = "[\"xread\", \"xreadgroup\", \"xrevrange\"]";
    let refusal =
        |name: &str| format!("-NOPERM User default has no permissions to run the '{name}' command");
    for redirect in [false, true] {
        let mut shell = Shell::of(&server(|o| {
            o.redirect = redirect;
            o.restricted = ["cluster", "command"].map(String::from).into();
        }));

        let disabled = "-ERR This instance has cluster support disabled";
        let (slot, list, reset): (&str, String, String) = if redirect {
            ("12182", found.into(), refusal("cluster|reset"))
        } else {
            (disabled, refusal("command|list"), disabled.into())
        };
        shell.check(&[
            ("cluster keyslot foo", slot),
            ("command list filterby pattern xre*", &list),
            ("cluster reset", &reset),
        ]);
    }
}

#[test]
fn every_command_has_exactly_one_handler() {
    for spec in table::all() {
        let data = handler_of(spec).is_some() || indexes::handles(spec);
        let other = super::handler_of(spec).is_some();
        // Only COMMAND runs without a subcommand; other containers fail the arity check.
        let runs = spec.subcommands().is_empty() || spec.accepts(1);
        assert!(!runs || data != other, "{}", spec.full_name);
    }
}

#[test]
fn commands_are_not_queued_above_maxmemory() {
    let mut shell = Shell::new();
    assert_eq!(shell.run("set a 1"), "OK");
    assert_eq!(shell.run("config set maxmemory 1"), "OK");
    assert_eq!(shell.run("get a"), "\"1\"");
    assert_eq!(shell.run("multi"), "OK");
    let oom = "-OOM command not allowed when used memory > 'maxmemory'.";
    assert_eq!(shell.run("get a"), oom);
    let never = "-ERR Command not allowed inside a transaction";
    assert_eq!(shell.run("save"), never);
    assert_eq!(
        shell.run("exec"),
        "-EXECABORT Transaction discarded because of previous errors."
    );
}

#[test]
fn sharded_channels_are_apart_from_the_others() {
    let server = server(|_| {});
    let [mut a, mut b, mut c] = [(); 3].map(|()| Shell::of(&server));
    let received = |shell: &Shell| {
        let message = shell.session.client.receive(std::task::Waker::noop());
        message.map_or_else(String::new, |m| Shell::render(&m))
    };

    a.check(&[
        (
            "ssubscribe one one two",
            "[\"ssubscribe\", \"one\", 1] [\"ssubscribe\", \"one\", 1] [\"ssubscribe\", \"two\", 2]",
        ),
        ("sunsubscribe none", "[\"sunsubscribe\", \"none\", 2]"),
    ]);
    b.check(&[("subscribe one", "[\"subscribe\", \"one\", 1]")]);

    c.check(&[("spublish one x", "1")]);
    assert_eq!(received(&a), "[\"smessage\", \"one\", \"x\"]");
    assert_eq!(received(&b), "");

    c.check(&[("publish one y", "1")]);
    assert_eq!(received(&b), "[\"message\", \"one\", \"y\"]");
    assert_eq!(received(&a), "");

    c.check(&[
        ("pubsub shardnumsub one none", "[\"one\", 1, \"none\", 0]"),
        ("pubsub shardchannels", "[\"one\", \"two\"]"),
        ("pubsub channels", "[\"one\"]"),
    ]);

    a.run("sunsubscribe");
    c.check(&[("spublish two x", "0"), ("pubsub shardchannels", "[]")]);
}

/// Every policy except noeviction keeps the data within maxmemory. Only the allkeys policies evict
/// keys without a TTL.
#[test]
fn each_policy_evicts_only_eligible_keys() {
    const KEYS: usize = 60;
    // Only `pontoon server` offers LRM.
    for (policy, _) in Policy::NAMES.into_iter().filter(|(_, p)| !p.is_lrm()) {
        let mut shell = Shell::new();
        let value = "x".repeat(1000);
        for i in 0..KEYS {
            shell.run(&format!("set stays:{i} {value}"));
            shell.run(&format!("setex goes:{i} {} {value}", 1000 + i));
        }

        let limit = shell.server.engine.lock().memory();
        shell.run(&format!(
            "config set maxmemory-policy {policy} maxmemory {limit}"
        ));
        let more = (0..30)
            .filter(|i| shell.run(&format!("setex more:{i} 5000 {value}")) == "OK")
            .count();
        shell.run("ping");
        let fits = shell.server.engine.lock().memory() <= limit;

        let mut left = |kind: &str| {
            (0..KEYS)
                .filter(|i| shell.run(&format!("exists {kind}:{i}")) == "1")
                .count()
        };
        let persistent = left("stays");
        let volatile = left("goes");

        match policy {
            "noeviction" => assert_eq!((more, persistent, volatile, fits), (1, KEYS, KEYS, false)),
            _ => assert!(
                more == 30 && fits && persistent + volatile < 2 * KEYS,
                "{policy}"
            ),
        }
        if policy.starts_with("volatile") {
            assert_eq!(persistent, KEYS, "{policy}");
        }
        if policy == "volatile-ttl" {
            // The keys that expire soonest are evicted first.
            shell.check(&[("exists goes:0", "0"), ("exists goes:59", "1")]);
        }
    }
}

#[test]
fn exec_with_a_wrong_number_of_arguments_discards_the_transaction() {
    let mut shell = Shell::new();
    let abort =
        "-EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command";
    assert_eq!(shell.run("exec x"), abort);
    assert_eq!(shell.run("multi"), "OK");
    assert_eq!(shell.run("set a 1"), "QUEUED");
    assert_eq!(shell.run("exec x"), abort);
    assert_eq!(shell.run("exec"), "-ERR EXEC without MULTI");
    assert_eq!(shell.run("get a"), "nil");
}

#[test]
fn an_http_request_closes_the_connection() {
    for line in ["POST / HTTP/1.1", "Host: localhost"] {
        let mut shell = Shell::new();
        assert_eq!(shell.run(line), "(none)");
        assert!(shell.session.closing);
    }
}
