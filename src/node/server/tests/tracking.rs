//! Tests of client-side caching: which invalidations clients receive, when, and in which form.

use std::sync::Arc;
use std::task::Waker;

use crate::Server;
use crate::testing::{Shell, server};

/// Returns the pushed messages that the client has received since the last call.
fn received(shell: &Shell) -> String {
    let mut all = Vec::new();
    while let Some(message) = shell.session.client.receive(Waker::noop()) {
        all.push(Shell::render(&message));
    }
    all.join(" ")
}

fn reader(server: &Arc<Server>, options: &str) -> Shell {
    let mut shell = Shell::of(server);
    shell.run("hello 3");
    shell.check(&[(&format!("client tracking on {options}"), "OK")]);
    shell
}

#[test]
fn a_read_key_is_invalidated_once() {
    let server = server(|_| {});
    let mut a = reader(&server, "");
    let mut b = Shell::of(&server);
    b.run("mset k 1 l 2");
    assert_eq!(received(&a), "", "nothing was read");

    a.check(&[("mget k l absent", "[\"1\", \"2\", nil]")]);
    b.run("set k 2");
    b.run("set k 3");
    assert_eq!(received(&a), ">[\"invalidate\", [\"k\"]]");

    a.check(&[("set l 9", "OK")]);
    assert_eq!(
        received(&a),
        ">[\"invalidate\", [\"l\"]]",
        "the client's own writes count too"
    );

    b.run("lpush absent x");
    assert_eq!(received(&a), ">[\"invalidate\", [\"absent\"]]");

    a.run("get k");
    b.run("flushall");
    assert_eq!(received(&a), ">[\"invalidate\", nil]");
    b.run("flushdb");
    assert_eq!(
        received(&a),
        ">[\"invalidate\", nil]",
        "even an empty database invalidates"
    );

    a.run("get k");
    a.check(&[("client tracking off", "OK")]);
    b.run("set k 4");
    assert_eq!(received(&a), "");
}

#[test]
fn reads_inside_a_transaction_are_tracked() {
    let server = server(|_| {});
    let mut a = reader(&server, "noloop");
    let mut b = Shell::of(&server);

    a.run("multi");
    a.run("get k");
    a.run("set l 1");
    a.run("get l");
    a.run("exec");
    a.run("set k 1");
    assert_eq!(received(&a), "", "NOLOOP suppresses the client's writes");

    a.run("get k");
    b.run("multi");
    b.run("set k 1");
    b.run("set l 2");
    b.run("exec");
    assert_eq!(
        received(&a),
        ">[\"invalidate\", [\"k\"]] >[\"invalidate\", [\"l\"]]"
    );
}

#[test]
fn opting_in_and_out() {
    let server = server(|_| {});
    let mut a = reader(&server, "optin");
    let mut b = reader(&server, "optout");
    let mut c = Shell::of(&server);

    a.run("get k");
    a.check(&[
        (
            "client caching no",
            "-ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.",
        ),
        ("client caching maybe", "-ERR syntax error"),
        ("client caching yes", "OK"),
        (
            "client trackinginfo",
            "{\"flags\": ~[\"on\", \"optin\", \"caching-yes\"], \"redirect\": 0, \"prefixes\": []}",
        ),
        ("get l", "nil"),
        ("get m", "nil"),
    ]);

    b.check(&[
        ("client caching no", "OK"),
        ("get k", "nil"),
        ("get l", "nil"),
    ]);

    for key in ["k", "l", "m"] {
        c.run(&format!("set {key} 1"));
    }
    assert_eq!(received(&a), ">[\"invalidate\", [\"l\"]]");
    assert_eq!(received(&b), ">[\"invalidate\", [\"l\"]]");

    // CLIENT CACHING applies to a whole transaction.
    a.check(&[
        ("client caching yes", "OK"),
        ("multi", "OK"),
        ("get k", "QUEUED"),
        ("get m", "QUEUED"),
    ]);
    a.run("exec");
    a.run("get l");
    c.run("mset k 2 l 2 m 2");
    assert_eq!(
        received(&a),
        ">[\"invalidate\", [\"k\"]] >[\"invalidate\", [\"m\"]]"
    );
}

/// CLIENT CACHING YES is used up by the next command, even if that command is rejected or blocks.
#[test]
fn opting_in_is_for_the_next_command_alone() {
    let server = server(|_| {});
    let mut a = reader(&server, "optin");
    let mut b = Shell::of(&server);

    a.run("client caching yes");
    a.run("get");
    a.run("get k");
    a.check(&[
        ("client caching yes", "OK"),
        ("xread block 0 streams s 0", "(blocked)"),
    ]);
    b.run("xadd s 1 f v");
    a.served();
    a.run("get k");
    assert_eq!(received(&a), ">[\"invalidate\", [\"s\"]]");

    b.run("set k 1");
    assert_eq!(received(&a), "", "the key is not tracked");
    b.run("xadd s 2 f v");
    assert_eq!(received(&a), ">[\"invalidate\", [\"s\"]]");
}

#[test]
fn broadcast_mode_invalidates_by_prefix() {
    let server = server(|_| {});
    let mut a = reader(&server, "bcast prefix a prefix b");
    let mut b = reader(&server, "bcast noloop");
    let mut c = Shell::of(&server);

    a.check(&[
        ("client tracking on bcast prefix ab", "-ERR Prefix 'ab' overlaps with an existing prefix 'a'. Prefixes for a single client must not overlap."),
        ("client tracking on bcast prefix x prefix xy", "-ERR Prefix 'x' overlaps with another provided prefix 'xy'. Prefixes for a single client must not overlap."),
        ("client tracking on", "-ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode."),
        ("client tracking on bcast optin", "-ERR OPTIN and OPTOUT are not compatible with BCAST"),
        ("client tracking on bcast prefix c", "OK"),
        ("client trackinginfo", "{\"flags\": ~[\"on\", \"bcast\"], \"redirect\": 0, \"prefixes\": [\"a\", \"b\", \"c\"]}"),
    ]);

    c.run("mset a2 1 a1 1 b1 1 x 1");
    assert_eq!(
        received(&a),
        ">[\"invalidate\", [\"a1\", \"a2\"]] >[\"invalidate\", [\"b1\"]]"
    );
    assert_eq!(
        received(&b),
        ">[\"invalidate\", [\"a1\", \"a2\", \"b1\", \"x\"]]"
    );

    b.run("set a1 2");
    assert_eq!(
        (received(&a), received(&b)),
        (">[\"invalidate\", [\"a1\"]]".into(), String::new())
    );

    assert_eq!(c.info("stats", "tracking_total_prefixes"), "4");
    assert_eq!(c.info("clients", "tracking_clients"), "2");
    a.run("reset");
    assert_eq!(c.info("stats", "tracking_total_prefixes"), "1");
}

/// NOLOOP suppresses only a client's direct writes, not those of its scripts or of expiry.
#[test]
fn noloop_does_not_suppress_scripts_or_expiry() {
    let server = server(|_| {});
    let mut a = reader(&server, "bcast noloop");
    a.check(&[("set k 1", "OK")]);
    assert_eq!(received(&a), "");
    a.check(&[("eval \"return redis.call('set', 'k', '2')\" 0", "OK")]);
    assert_eq!(received(&a), ">[\"invalidate\", [\"k\"]]");

    let set = server.engine.lock().ctx(0).set_string(b"k", b"3", 1);
    set.expect("the node is the primary");
    a.commit();
    received(&a);
    a.check(&[("get k", "nil")]);
    assert_eq!(received(&a), ">[\"invalidate\", [\"k\"]]");
}

#[test]
fn invalidations_can_be_redirected() {
    let server = server(|_| {});
    let mut a = Shell::of(&server);
    let mut b = Shell::of(&server);
    let mut c = Shell::of(&server);

    a.check(&[
        (
            "client tracking on redirect 99",
            "-ERR The client ID you want redirect to does not exist",
        ),
        (
            "client tracking on redirect x",
            "-ERR value is not an integer or out of range",
        ),
        ("client tracking on redirect", "-ERR syntax error"),
        (
            "client tracking on prefix a",
            "-ERR PREFIX option requires BCAST mode to be enabled",
        ),
        (
            "client tracking on optin optout",
            "-ERR You can't specify both OPTIN mode and OPTOUT mode",
        ),
        ("client tracking on redirect 2", "OK"),
        ("client getredir", "2"),
    ]);

    a.run("get k");
    c.run("set k 1");
    assert_eq!(received(&b), "", "the target is not subscribed");

    b.run("subscribe __redis__:invalidate");
    a.run("get k");
    c.run("set k 2");
    assert_eq!(
        received(&b),
        "[\"message\", \"__redis__:invalidate\", [\"k\"]]"
    );

    a.run("get k");
    c.run("flushall");
    assert_eq!(received(&b), "[\"message\", \"__redis__:invalidate\", nil]");

    let line = c.text("client list id 1");
    assert!(
        line.contains(" flags=t ") && line.contains(" redir=2 "),
        "{line}"
    );

    a.run("hello 3");
    a.run("get k");
    server.clients.remove(2);
    c.run("set k 3");
    assert_eq!(received(&a), ">[\"tracking-redir-broken\", 2]");
    a.check(&[(
        "client trackinginfo",
        "{\"flags\": ~[\"on\", \"broken_redirect\"], \"redirect\": 2, \"prefixes\": []}",
    )]);
}

#[test]
fn expiry_and_the_table_limit_invalidate_keys() {
    let server = server(|_| {});
    let mut a = reader(&server, "");
    let mut c = Shell::of(&server);
    c.run("set k 1");
    c.run("config set tracking-table-max-keys 2");
    a.run("mget k k2 k3 k4");
    assert_eq!(received(&a).matches("invalidate").count(), 2);
    assert_eq!(c.info("stats", "tracking_total_keys"), "2");
    assert_eq!(c.info("stats", "tracking_total_items"), "2");

    c.run("config set tracking-table-max-keys 0");
    a.run("get k");
    received(&a);
    c.run("pexpireat k 1");
    assert_eq!(received(&a), ">[\"invalidate\", [\"k\"]]");
}

/// An eviction happens before the command runs, so its invalidation precedes the reply.
#[test]
fn an_eviction_is_invalidated_before_the_reply() {
    for options in ["", "noloop"] {
        let server = server(|_| {});
        let mut a = reader(&server, options);
        a.run("setex volatile 100 x");
        a.run("get volatile");
        a.run("config set maxmemory-policy volatile-random");
        let limit = server.engine.lock().memory() + 100_000;
        a.run(&format!("config set maxmemory {limit}"));

        a.check(&[("setbit big 1600000 0", "0")]);
        assert_eq!(received(&a), "", "nothing is evicted yet");
        a.check(&[
            ("getbit big 0", ">[\"invalidate\", [\"volatile\"]] 0"),
            ("getbit big 0", "0"),
        ]);
        assert_eq!(received(&a), "", "the invalidation is not repeated");
    }
}

/// An uncommitted change sends no invalidation. If it is undone, all keys are invalidated.
#[test]
fn invalidations_wait_for_the_commit() {
    let server = server(|_| {});
    let mut a = reader(&server, "");
    let mut c = Shell::of(&server);
    a.run("get k");

    let mut core = server.engine.lock();
    core.tick();
    let mut out = pontoon_resp::ReplyBuffer::new(pontoon_resp::Proto::Resp2);
    let request: [&[u8]; 3] = [b"set", b"k", b"1"];
    crate::dispatch::run(&server, &mut core, &mut c.session, &request, &mut out);
    drop(core);
    assert_eq!(received(&a), "");

    server.engine.lock().end_epoch();
    assert_eq!(received(&a), ">[\"invalidate\", nil]");
}

/// A standby invalidates the caches of its READONLY clients as it applies the log.
#[test]
fn a_standby_invalidates_its_own_readers() {
    let leader = server(|_| {});
    let standby = server(|o| o.staleness_ms = u64::MAX);
    standby.engine.lock().end_epoch();
    let mut a = reader(&standby, "");
    a.run("readonly");
    a.check(&[("get k", "nil")]);
    received(&a);

    let mut writer = Shell::of(&leader);
    let mut core = leader.engine.lock();
    core.tick();
    let mut out = pontoon_resp::ReplyBuffer::new(pontoon_resp::Proto::Resp2);
    let request: [&[u8]; 3] = [b"set", b"k", b"1"];
    crate::dispatch::run(&leader, &mut core, &mut writer.session, &request, &mut out);
    let proposal = core.take_proposal().expect("a change");

    let mut other = standby.engine.lock();
    let next = other.applied.0 + 1;
    other
        .apply(next, 1, &proposal.payloads[0])
        .expect("applies");
    drop(other);

    assert_eq!(received(&a), ">[\"invalidate\", [\"k\"]]");
    a.check(&[("get k", "\"1\"")]);
}
