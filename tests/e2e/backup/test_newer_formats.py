"""RESTORE, MIGRATE and REPLICAOF exchange every type with Redis 7.4, Redis 8.8 and Valkey 9.1."""

import subprocess
import time

import pytest
import redis

from datasets import FAR, assert_same, fill, raw, snapshot
from harness import Cluster, wait_for

NEWER = ["redis-7.4", "redis-8.8", "valkey-9.1"]
# Old and new servers end a listpack entry of this length differently.
AMBIGUOUS = b"x" * 16_378

# Every write that one of the servers has and Redis 7.2 lacks. Each server runs those it accepts.
WRITES = f"""
    HSET h a 1 b 2 c 3 d 4 e 5 f 6 g 7
    HEXPIRE h 1000 NX FIELDS 3 a b missing
    HPEXPIREAT h {FAR} GT FIELDS 2 a c
    HEXPIRE h 1000 FIELDS 1 c NX
    HPERSIST h FIELDS 1 b
    HEXPIRE h 0 FIELDS 1 d
    HINCRBY h a 1
    HINCRBYFLOAT h a 1.5
    HSETEX h FNX EX 1000 FIELDS 2 x 1 y 2
    HSETEX h FXX KEEPTTL FIELDS 1 x 2
    HSETEX h FIELDS 1 y 3
    HSETEX h FIELDS 1 z 3 PX 900000
    HGETEX h EX 1000 FIELDS 2 e missing
    HGETDEL h FIELDS 1 f
    SET k v
    SET k w IFEQ v
    SET k x IFNE v EX 1000
    SET k y IFDNE 0000000000000000 KEEPTTL GET
    MSETEX 3 m 1 n 2 o 3 NX EX 1000
    DELEX m
    DELEX n IFEQ 2
    DELIFEQ o 3
    INCREX i BYFLOAT 1.5 EX 1000
    BITOP DIFF bits k i
    XADD s KEEPREF MAXLEN ~ 100 1-1 f v
    XADD s 2-1 f v
    XADD s 3-1 f v
    XADD s ACKED MINID ~ 1 LIMIT 5 4-1 f v
    XADD s IDMP producer message * f v
    XADD s IDMP producer message * f v
    XADD s IDMPAUTO producer * f w
    XCFGSET s IDMP-MAXSIZE 10
    XGROUP CREATE s g 0
    XREADGROUP GROUP g alice COUNT 5 STREAMS s >
    XREADGROUP GROUP g bob COUNT 2 CLAIM 0 STREAMS s >
    XNACK s g FAIL IDS 1 4-1
    XDELEX s DELREF IDS 1 2-1
    XACKDEL s g ACKED IDS 1 3-1
    XTRIM s MAXLEN 3 DELREF
    ZUNIONSTORE counted 2 zset:small zset:large AGGREGATE COUNT
    GEOSEARCHSTORE inside geo BYPOLYGON 3 13 38 14 38 13 39
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    directory = tmp_path_factory.mktemp("formats") / "cluster"
    cluster = Cluster(directory, "hobbyist", ["--unrestricted"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def service(shared):
    """An empty service, shared because starting one takes longer than these tests."""
    client = shared.client()
    client.execute_command("REPLICAOF", "NO", "ONE")
    client.flushall()
    return shared


def synchronize(source, target):
    mark = str(time.time_ns()).encode()
    source.set("mark", mark)
    wait_for("the target to catch up", lambda: target.get("mark") == mark)


def filled(peer):
    client = peer.client()
    fill(client)
    client.rpush("list:ambiguous", "a", AMBIGUOUS, "b")
    return client


@pytest.mark.parametrize("name", NEWER)
def test_restore_takes_every_payload_and_migrate_returns_it(service, new_peer, name):
    peer = new_peer(name, "--sanitize-dump-payload", "yes")
    source, target = filled(peer), service.client()
    expected, keys = snapshot(peer), source.keys()
    pipe = target.pipeline(transaction=False)
    for key in keys:
        pipe.restore(key, max(source.pexpiretime(key), 0), source.dump(key), absttl=True)
    pipe.execute()
    assert_same(expected, service)

    source.flushall()
    assert target.migrate("127.0.0.1", peer.port, keys, 0, 30_000) == b"OK"
    assert target.dbsize() == 0
    # MIGRATE sends a key's remaining life, so the time of the transfer is added to it.
    assert_same({name: {**key, "slack": 30_000} for name, key in expected.items()}, peer)


def test_migrate_keeps_a_hash_whose_field_times_the_target_lacks(service, new_peer):
    peer, client = new_peer("redis-7.2"), service.client()
    client.execute_command("HSETEX", "h", "PXAT", FAR, "FIELDS", 1, "f", "v")
    client.set("plain", 1)
    with pytest.raises(redis.ResponseError, match="payload version"):
        client.migrate("127.0.0.1", peer.port, ["h", "plain"], 0, 30_000)
    assert (client.keys(), peer.client().keys()) == ([b"h"], [b"plain"])


@pytest.mark.parametrize("name", NEWER)
def test_replicaof_takes_the_copy_and_every_new_command(service, new_peer, name):
    peer = new_peer(name)
    source, target = filled(peer), service.client()
    target.execute_command("REPLICAOF", "127.0.0.1", peer.port)
    synchronize(source, target)
    assert_same(peer, service)

    pipe = raw(source).pipeline(transaction=False)
    for line in WRITES.strip().splitlines():
        pipe.execute_command(*line.split())
    pipe.execute(raise_on_error=False)
    for key in ("h", "s"):
        source.restore(f"{key}:copy", 0, source.dump(key))
    source.hpexpire("h", 1, "g")
    wait_for("the field to expire", lambda: source.hlen("h") == source.hlen("h:copy") - 1)
    synchronize(source, target)
    assert target.info()["source_unapplied_changes"] == 0
    assert_same(peer, service, exact=False)


def test_replicaof_reports_keys_and_commands_of_unsupported_types(service, new_peer):
    peer = new_peer("redis-8.8")
    source, target = peer.client(), service.client()
    source.execute_command("ARSET", "array", 3, "x", 7, 1.5, "a longer element")
    source.execute_command("VADD", "vectors", "VALUES", 2, 1, 2, "element")
    target.execute_command("REPLICAOF", "127.0.0.1", peer.port)
    synchronize(source, target)
    assert target.info()["source_unapplied_changes"] == 2
    source.execute_command("ARSET", "array", 0, "y")
    synchronize(source, target)
    assert "ARSET array" in target.info()["source_error"]
    assert target.keys() == [b"mark"]


@pytest.mark.long
@pytest.mark.parametrize("name", ["redis-7.4", "valkey-9.1"])
def test_a_restored_value_reaches_a_replica_of_another_format(service, new_peer, name, tmp_path):
    origin, client = new_peer("redis-8.8").client(), service.client()
    origin.execute_command("HSETEX", "h", "PXAT", FAR, "FIELDS", 1, "f", "v")
    origin.xadd("s", {"f": "v"})
    # The servers refuse to replicate over TLS without a certificate of their own.
    pem, status = tmp_path / "replica.pem", service.status()
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=replica".split()
    subprocess.run([*request, "-keyout", pem, "-out", pem], check=True, capture_output=True)
    flags = ["--tls-replication", "yes", "--tls-cert-file", pem, "--tls-key-file", pem]
    flags += ["--tls-ca-cert-file", status["ca"], "--masterauth", status["password"]]
    replica = new_peer(name, *flags, "--replicaof", "127.0.0.1", status["port"])
    synchronize(client, replica.client())
    for key in ("h", "s"):
        client.restore(key, 1_000_000, origin.dump(key))
    synchronize(client, replica.client())
    assert_same(service, replica)
