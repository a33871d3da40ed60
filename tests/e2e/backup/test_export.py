"""Ways out: real replicas, `redis-cli --rdb` and `pontoon export` get all the data exactly once."""

import contextlib
import json
import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from datasets import FAR, assert_same, fill, snapshot
from harness import Cluster, Peer, peer_binary, pontoon, wait_for

LIBRARY = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)"
EXPIRING = ("hash:expiring:small", "hash:expiring:large")
MIB = 1 << 20


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("export") / "cluster", "hobbyist", ["--unrestricted"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def service(shared):
    """A service with every type, expiring fields, a released stream entry and a function."""
    client = shared.client()
    client.flushall()
    fill(client)
    client.function_load(LIBRARY, replace=True)
    shared.client(db=4).set("swapped", 1)
    client.swapdb(4, 7)
    return shared


def remove_additions(service):
    """Leaves only what Redis 7.2 has."""
    client = service.client()
    client.delete(*EXPIRING)
    client.xack("stream:groups", "busy", "3-1")


def add_bulk(service, mib):
    client = service.client()
    for n in range(mib):
        client.set(f"bulk:{n}", os.urandom(MIB))


def tls_flags(service):
    files = {"ca-cert": "ca.pem", "cert": "server.pem", "key": "server.key"}
    flags = [word for n, file in files.items() for word in (f"--tls-{n}-file", service.dir / file)]
    return [*flags, "--tls-replication", "yes", "--masterauth", service.status()["password"]]


def replicas(service):
    """The Redis replicas that INFO shows, without the standbys."""
    standbys = {service.port(node) for node in service.status()["nodes"]}
    info = service.client().info("replication")
    shown = [value for value in info.values() if isinstance(value, dict)]
    return [replica for replica in shown if replica["port"] not in standbys]


def wait_caught_up(service, replica):
    def caught_up():
        theirs = replica.client().info("replication")
        ours = service.client().info("replication")["master_repl_offset"]
        return theirs["master_link_status"] == "up" and theirs["slave_repl_offset"] == ours

    wait_for("the replica to catch up", caught_up)


def leftovers(service):
    return list(service.dir.glob("*/data/full-syncs/*"))


@contextlib.contextmanager
def writers(service):
    """Writes that show if one of them is applied twice, or not at all."""
    stop = threading.Event()

    def write(db):
        pipe = service.client(db=db).pipeline(transaction=db == 1)
        while not stop.is_set():
            pipe.incr("counter").rpush("log", "x").hincrby("counters", "n", 1).execute()

    def count():
        return int(service.client().get("counter") or 0)

    def more():
        seen = count()
        wait_for("more writes", lambda: count() > seen + 10)

    with ThreadPoolExecutor() as pool:
        running = [pool.submit(write, db) for db in (0, 0, 1, 2)]
        try:
            more()
            yield
            more()
        finally:
            stop.set()
        for writer in running:
            writer.result()


def replicate(service, peers, node=None):
    """Makes the peers replicas while the service takes writes, and waits until they have all."""
    syncs = service.client().info("stats")["sync_full"]
    with writers(service):
        for peer in peers:
            peer.client().execute_command("REPLICAOF", "127.0.0.1", service.port(node))
        for peer in peers:
            client = peer.client()
            wait_for("the link", lambda c=client: c.info()["master_link_status"] == "up")
    for peer in peers:
        wait_caught_up(service, peer)
    assert service.client().info("stats")["sync_full"] == syncs + len(peers)
    wait_for("the removal of the checkpoints", lambda: not leftovers(service))


def as_replicas_have_it(service):
    """Other servers have a released entry under the consumer with the empty name."""
    service.client().xclaim("stream:groups", "busy", "", 0, ["3-1"], time=0, justid=True)
    return snapshot(service)


def start_copy(service, *handshake, node=None):
    """A connection that has asked for a copy and read the start of it."""
    connection = service.socket(node).makefile("rwb")
    for line in (f"AUTH {service.status()['password']}", *handshake, "PSYNC ? -1"):
        connection.write(line.encode() + b"\r\n")
        connection.flush()
        while (reply := connection.readline()) == b"\n":
            pass
        assert reply.startswith(b"+"), reply
    return connection


def read_to_end(connection):
    """The number of bytes that arrive before the server closes the connection."""
    count = 0
    with contextlib.suppress(ConnectionError):
        while part := connection.read1(MIB):
            count += len(part)
    return count


def load(launch, file, name):
    """A real server that has loaded an RDB file."""
    peer = launch(Peer, name, ["--dbfilename", file.name], directory=file.parent)
    wait_for("the data to load", lambda: peer.client().dbsize())
    return peer


def test_redis_7_2_replicates_under_writes(service, new_peer):
    remove_additions(service)
    replica = new_peer("redis-7.2", *tls_flags(service))
    replicate(service, [replica])
    assert_same(service, replica)
    assert replica.client().function_list() != []
    assert [(r["port"], r["state"]) for r in replicas(service)] == [(replica.port, "online")]


def test_newer_servers_replicate_at_once_with_expiring_fields(service, new_peer):
    names = ("redis-7.4", "redis-8.8", "valkey-9.1")
    peers = [new_peer(name, *tls_flags(service)) for name in names]
    replicate(service, peers)
    service.client().execute_command("HSETEX", "later", "PXAT", FAR, "FIELDS", 1, "f", "v")
    for peer in peers:
        wait_caught_up(service, peer)
    copies = [snapshot(peer) for peer in peers]
    expected = as_replicas_have_it(service)
    assert expected[0, b"hash:expiring:large"]["value"][b"f0"][1] == FAR + 3
    for copy in copies:
        assert_same(expected, copy)


def test_redis_cli_saves_a_file(service, launch, tmp_path):
    status, file = service.status(), tmp_path / "saved" / "dump.rdb"
    file.parent.mkdir()
    cli = [peer_binary("redis-7.4").with_name("redis-cli"), "--tls", "--cacert", status["ca"]]
    environment = {**os.environ, "REDISCLI_AUTH": status["password"]}
    save = [*cli, "-p", str(status["port"]), "--rdb", file]
    subprocess.run(save, env=environment, check=True, timeout=60)
    assert file.read_bytes().startswith(b"REDIS0012")
    assert_same(as_replicas_have_it(service), load(launch, file, "redis-7.4"))
    wait_for("the end of the connection", lambda: not replicas(service))


def export(service, directory, *flags):
    """Returns the exit status, the report, the warnings and the file."""
    directory.mkdir()
    file = directory / "dump.rdb"
    done = pontoon("export", file, "--dir", service.dir, "--output", "json", *flags, check=False)
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout), done.stderr, file


def test_export_chooses_the_oldest_format_that_loses_nothing(service, launch, tmp_path):
    client = service.client()
    for name, head, simplify in (
        ("redis-8.8", b"REDIS0014", lambda: client.xack("stream:groups", "busy", "3-1")),
        ("redis-7.4", b"REDIS0012", lambda: client.delete(*EXPIRING)),
        ("redis-7.2", b"REDIS0011", lambda: None),
    ):
        status, report, _, file = export(service, tmp_path / name)
        assert (status, report["converted"], file.read_bytes()[:9]) == (0, {}, head)
        assert_same(service, load(launch, file, name))
        simplify()


def test_export_reports_what_the_chosen_format_lacks(service, launch, tmp_path):
    released = {"pending entries without a consumer": 1}
    status, report, warnings, _ = export(service, tmp_path / "old", "--dialect", "redis-7.2")
    assert (status, report["converted"]) == (3, {"hash field expiry times": 2, **released})
    assert '"hash:expiring:small" in database 0' in warnings
    status, report, _, file = export(service, tmp_path / "valkey", "--dialect", "valkey-9")
    assert (status, report["converted"]) == (3, released)
    assert_same(as_replicas_have_it(service), load(launch, file, "valkey-9.1"))


@pytest.mark.long
def test_another_service_gets_released_entries_exactly(service, new_cluster):
    other = new_cluster("hobbyist", "--unrestricted")
    status = service.status()
    settings = {"tls-replication": "yes", "tls-ca-cert-file": status["ca"]}
    for name, value in {**settings, "masterauth": status["password"]}.items():
        other.client().config_set(name, value)
    replicate(service, [other])
    assert_same(service, other)
    consumers = other.client().xinfo_consumers("stream:groups", "busy")
    assert b"" not in [consumer["name"] for consumer in consumers]


@pytest.mark.long
def test_writes_wait_on_disk_for_a_slow_replica(new_cluster, new_peer):
    service = new_cluster("hobbyist", "--unrestricted")
    add_bulk(service, 20)
    # The replica takes 0.2 s to load each key, and only then acknowledges the copy.
    replica = new_peer("redis-8.8", *tls_flags(service), "--key-load-delay", 200_000)
    replica.client().execute_command("REPLICAOF", "127.0.0.1", service.port())
    wait_for("the copy", lambda: replicas(service)[0]["state"] == "send_bulk")
    client = service.client()
    for _ in range(300):
        client.append("grows", os.urandom(64 * 1024))
    wait_for("the stream on disk", lambda: list(service.dir.glob("*/data/full-syncs/*/stream-*")))
    assert replicas(service)[0]["backlog_bytes"] > 16 * MIB
    wait_caught_up(service, replica)
    assert_same(service, replica)
    assert client.info("stats")["sync_full"] == 1
    wait_for("the removal of the files", lambda: not leftovers(service))


@pytest.mark.long
def test_a_stalled_or_vanished_replica_is_dropped(new_cluster):
    service = new_cluster("hobbyist", "--unrestricted")
    add_bulk(service, 60)
    vanishes = start_copy(service, "REPLCONF capa eof")
    assert replicas(service)[0]["state"] == "send_bulk" and leftovers(service)
    vanishes.close()
    wait_for("the end of the copy", lambda: not replicas(service) and not leftovers(service))
    service.client().config_set("repl-timeout", 1)
    stalls = start_copy(service)
    wait_for("the timeout", lambda: not replicas(service) and not leftovers(service))
    assert read_to_end(stalls) < 60 * MIB


@pytest.mark.long
def test_copies_through_a_standby_and_across_failovers(new_cluster, new_peer):
    service = new_cluster("premium", "--unrestricted")
    add_bulk(service, 60)
    replica = new_peer("valkey-9.1", *tls_flags(service))
    replicate(service, [replica], service.standby())
    assert_same(service, replica)

    forwarded = start_copy(service, "REPLCONF rdb-only 1", node=service.standby())
    length = forwarded.readline()
    assert read_to_end(forwarded) == int(length[1:])

    direct = start_copy(service, "REPLCONF capa eof", node=service.primary())
    forwarded = start_copy(service, "REPLCONF rdb-only 1", node=service.standby())
    service.switch_over(service.standby())
    assert read_to_end(direct) < 60 * MIB and read_to_end(forwarded) < 60 * MIB
    service.client().incr("counter")
    wait_caught_up(service, replica)

    interrupted = start_copy(service, "REPLCONF capa eof")
    assert leftovers(service)
    service.kill_primary()
    assert read_to_end(interrupted) < 60 * MIB
    service.wait_healthy()
    service.client().incr("counter")
    wait_caught_up(service, replica)
    assert_same(service, replica)
    wait_for("the removal of the killed node's files", lambda: not leftovers(service))

    stopped = start_copy(service, "REPLCONF capa eof")
    service.stop()
    assert read_to_end(stopped) < 60 * MIB and not leftovers(service)


def test_a_full_service_is_exported(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    client = cluster.client()
    client.set("expiring", "first value", ex=10_000)
    client.set("lasting", "second value")
    client.config_set("maxmemory", 1)

    pontoon("export", tmp_path / "full.rdb", "--dir", cluster.dir)

    exported = (tmp_path / "full.rdb").read_bytes()
    assert b"first value" in exported and b"second value" in exported
    assert client.pexpiretime("expiring").to_bytes(8, "little") in exported
