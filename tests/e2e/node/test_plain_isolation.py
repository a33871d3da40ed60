"""By default, commands over several shards are atomic, and a pipeline keeps its order."""

import contextlib

import pytest
import redis

from harness import wait_for
from records import CHAIN_CLIENTS, RECORD_CLIENTS, Records
from resp import Connections, encode
from shards import KEYS, Sharded, suspended

NEAR, MIDDLE, FAR = KEYS


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("isolation") / "service"
    sharded = Sharded(directory, "hobbyist", 3, ["--unrestricted"])
    try:
        sharded.start()
        sharded.wait_spread()
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture
def connection(service):
    """A connection to shard 0 that has already used the other shards."""
    with contextlib.closing(Connections(service)) as connections:
        connection = connections.open(service.primary())
        assert connection.call("FLUSHALL") == "+OK"
        assert connection.call("GET", FAR) is None
        yield connection


def send(connection, requests):
    connection.write(b"".join(encode(*request.split()) for request in requests))


def send_stalled(connection, requests):
    """Returns once the node has the requests, which the reply to one that joins no batch shows."""
    send(connection, [f"PFCOUNT {{{FAR}}}marker", *requests])
    assert connection.reply() == ":0"


def crossings(client):
    return client.info("cluster")["cluster_crossing_requests"]


@pytest.mark.parametrize("clients", [RECORD_CLIENTS, CHAIN_CLIENTS], ids=["records", "chains"])
def test_clients_see_only_what_one_server_could_show(service, connection, clients):
    with Records(service, clients) as records:
        records.wait_for_rounds(150)


def test_a_batch_has_the_replies_of_single_commands(service, connection):
    steps = [
        (f"SET {NEAR} text", "+OK"),
        (f"RPUSH {FAR} x y", ":2"),
        (f"INCR {MIDDLE}", ":1"),
        (f"INCR {NEAR}", "-ERR value is not an integer or out of range"),
        (f"RPUSH {FAR} z", ":3"),
        (f"SET {MIDDLE} other NX", None),
        (f"GETDEL {NEAR}", "text"),
        (f"INCR {MIDDLE}", ":2"),
        (f"GET {MIDDLE}", "2"),
    ]
    before = crossings(service.client())
    send(connection, [request for request, _ in steps])
    assert [connection.reply() for _ in steps] == [reply for _, reply in steps]
    assert crossings(service.client()) == before + 1


def test_a_blocked_client_gets_an_element_that_the_pipeline_then_deletes(service, connection):
    with contextlib.closing(Connections(service)) as connections:
        worker = connections.open(service.primary())
        worker.send("BLPOP", f"{{{FAR}}}jobs", 0)
        wait_for("the worker", lambda: service.client().info("clients")["blocked_clients"])

        requests = [f"INCR {key}" for key in KEYS * 4]
        requests += [f"RPUSH {{{FAR}}}jobs job", f"DEL {{{FAR}}}jobs"]
        send(connection, requests)
        assert [connection.reply() for _ in requests][-2:] == [":1", ":0"]
        assert worker.reply() == [f"{{{FAR}}}jobs", "job"]


@pytest.mark.parametrize("repeats", [1, 4], ids=["single", "batch"])
def test_no_write_overtakes_one_for_a_stalled_shard(service, connection, repeats):
    observer = service.shards[2].client()
    with suspended(service.shards[1]):
        requests = [f"INCR {MIDDLE}", f"RPUSH {FAR} job"] * repeats
        send_stalled(connection, requests)
        assert observer.llen(FAR) == 0
    assert [connection.reply() for _ in requests][-2:] == [f":{repeats}"] * 2


@pytest.mark.parametrize("repeats", [1, 4], ids=["single", "batch"])
def test_no_read_overtakes_one_for_a_stalled_shard(service, connection, repeats):
    writer = service.shards[2].client()
    with suspended(service.shards[1]):
        requests = [f"GET {MIDDLE}", f"GET {FAR}"] * repeats
        send_stalled(connection, requests)
        writer.set(FAR, "later")
    assert [connection.reply() for _ in requests] == [None, "later"] * repeats


def test_reads_leave_batches_after_large_replies(service, connection):
    client = service.client()
    value = "x" * (1 << 20)
    client.mset(dict.fromkeys(KEYS, value))
    before = crossings(client)

    for _ in range(2):
        send(connection, [f"GET {key}" for key in KEYS * 3])
        assert all(connection.reply() == value for _ in KEYS * 3)
    assert crossings(client) == before + 1


def test_a_full_shard_refuses_a_whole_mset_but_only_its_own_writes(service, connection):
    client = service.client()
    limit = client.config_get("maxmemory")["maxmemory"]
    client.config_set("maxmemory-policy", "noeviction")
    client.set(f"{{{FAR}}}filler", bytes(20 << 20))
    client.config_set("maxmemory", client.info()["used_memory"] // 3)
    try:
        with pytest.raises(redis.OutOfMemoryError):
            client.mset(dict.fromkeys(KEYS, "refused"))
        assert client.mget(KEYS) == [None] * 3

        send(connection, [f"INCR {key}" for key in KEYS * 3])
        replies = [connection.reply().split()[0] for _ in KEYS * 3]
        assert replies == [":1", ":1", "-OOM", ":2", ":2", "-OOM", ":3", ":3", "-OOM"]
        assert client.delete(f"{{{FAR}}}filler", *KEYS) == 3
    finally:
        client.config_set("maxmemory", limit)
    wait_for("the end of all locks", lambda: client.info("cluster")["cluster_locked_keys"] == 0)
