"""The service URI spreads plain clients over the shards, and is shard 0 to cluster clients."""

import concurrent.futures
import ssl
from collections import Counter

import pytest
import redis
from redis.exceptions import ClusterDownError, MovedError

from harness import pontoon, wait_for
from resp import CLOSED, Connection, encode
from shards import CLUSTER_PROTOCOL, KEYS, Sharded, shard_of, suspended

NOT_SHARD_0 = "shard 0 has no primary"


def outage_client(service):
    """A connection to the service URI. The first attempts may still reach the suspended node."""

    def connect():
        client = service.client(single_connection_client=True, socket_timeout=2)
        client.connection._sock.settimeout(60)
        return client

    return wait_for("another shard to answer at the service URI", connect)


def ask(connection, *words):
    """Sends a command without redis-py's reconnects."""
    connection.send_command(*words, check_health=False)
    return connection.read_response()


def assert_refused_and_closed(service, *words):
    client = outage_client(service)
    with pytest.raises(ClusterDownError, match=NOT_SHARD_0):
        ask(client.connection, *words)
    with pytest.raises(redis.ConnectionError):
        client.connection.read_response()


def raw_guest(service, number):
    """Unlike redis-py, this connection still reads its replies after a failed write."""

    def connect():
        status = service.status()
        connection = Connection(status["port"], status["ca"])
        connection.call("AUTH", status["password"])
        if f"cluster_shard:{number}" in connection.call("INFO", "cluster"):
            return connection
        connection.close()
        return None

    return wait_for(f"the service URI to lead to shard {number}", connect)


def count_until_closed(connection, key):
    """Keeps many increments in flight, and returns the number of acknowledged ones."""
    connection.write(encode("INCR", key) * 20)
    replies = list(iter(lambda: connection.call("INCR", key), CLOSED))
    connection.close()
    assert replies == [f":{number + 1}" for number in range(len(replies))]
    return len(replies)


def test_plain_clients_are_spread_and_leave_a_removed_shard_without_a_loss(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    service.wait_spread()

    def next_shards():
        return Counter(shard_of(service.client()) for _ in range(6))

    # On a busy machine, a shard can miss its turn.
    wait_for("equal shares", lambda: next_shards() == {0: 2, 1: 2, 2: 2})

    guest = service.guest(1)
    port = str(service.port())
    assert guest.mset(dict.fromkeys(KEYS, 0))
    assert guest.client_info()["laddr"].endswith(f":{port}"), "the node has the client's socket"
    assert ask(guest.connection, "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any")[1].decode() == port

    guest.execute_command("CLIENT", "CAPA", "SHARDS")
    assert shard_of(guest) == 0 and guest.keys() == [KEYS[0].encode()]

    staying, idle, blocked = map(service.guest, [1, 2, 2])
    busy = raw_guest(service, 2)
    blocked.connection.send_command("BLPOP", "{b}jobs", 0)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        counted = pool.submit(count_until_closed, busy, KEYS[0])
        try:
            service.reshard(2)
        except BaseException:
            service.stop()
            raise
    assert int(staying.get(KEYS[0])) == counted.result() > 0

    for client in idle, blocked:
        with pytest.raises(redis.ConnectionError, match="closed"):
            client.connection.read_response()
    assert staying.rpush("{b}jobs", "job") == staying.llen("{b}jobs") == 1


@pytest.mark.parametrize("number", [0, pytest.param(1, marks=pytest.mark.long)])
def test_plain_clients_keep_the_other_slots_while_a_shard_has_no_majority(launch, number):
    service = launch(Sharded, "business", 2, ["--unrestricted"])
    failing = service.shards[number]
    own, other = KEYS[2 * number], KEYS[2 - 2 * number]
    wait_for("both keys", lambda: service.client().mset({own: "before", other: "before"}))
    wait_for("the allow-list", lambda: service.client().config_set("allow-list", "127.0.0.1"))
    earlier = service.guest(number)
    ask(earlier.connection, "SUBSCRIBE", "news")

    def write_other():
        client = outage_client(service)
        # These bits of a client id are its shard.
        assert client.client_id() >> 36 & 15 != number
        return client.set(other, "during", xx=True) and client

    with suspended(failing, failing.nodes("standby") + failing.nodes("witness")):
        # A subscriber sends nothing, so only the gateway can make it move.
        with pytest.raises(redis.ConnectionError):
            earlier.connection.read_response()

        client = wait_for("a write at the other shard", write_other)
        with pytest.raises(ClusterDownError, match=f"shard {number}"):
            client.get(own)
        identity = client.client_id()

        # The other shard applies the allow-list to the client's address, not to a gateway's.
        service.socket(source="127.0.0.1").close()
        with pytest.raises((ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionError)):
            service.socket(source="127.0.0.2")

    wait_for("all slots", lambda: client.mget(own, other) == [b"before", b"during"])
    assert client.client_id() == identity
    service.wait_spread()


def test_a_cluster_driver_starts_from_the_uri_and_never_takes_another_shard_for_shard_0(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted", CLUSTER_PROTOCOL])
    first, second, _ = service.shards
    service.cluster_client().mset_nonatomic(dict.fromkeys(KEYS, "kept"))
    slots = first.client().execute_command("CLUSTER SLOTS")
    file = service.dir.with_suffix(".rdb")
    pontoon("export", file, "--dir", service.dir, "--shard", 1)

    with suspended(first):
        client = outage_client(service)
        assert client.execute_command("CLUSTER SLOTS") == slots
        nodes = client.execute_command("CLUSTER NODES")
        assert "myself" in nodes[f"localhost:{first.port()}"]["flags"]
        assert client.info().keys() & {"role", "db0", "used_memory"} == {"role"}
        with pytest.raises(MovedError, match=f"localhost:{second.port()}"):
            client.get(KEYS[1])

        driver = wait_for("the slot map", service.cluster_client)
        assert [driver.get(key) for key in KEYS[1:]] == [b"kept"] * 2
        for request in ["GET", KEYS[0]], ["DBSIZE"], ["SCAN", 0], ["FLUSHALL"], ["SYNC"]:
            assert_refused_and_closed(service, *request)

        ask(client.connection, "SUBSCRIBE", "news")
        outage_client(service).publish("news", "during")
        assert client.connection.read_response() == [b"message", b"news", b"during"]

        error = pontoon("import", file, "--flush", "--dir", service.dir, check=False).stderr
        assert "shard 0 is unavailable" in error and "deleted" not in error

    with pytest.raises(redis.ConnectionError, match="closed"):
        client.connection.read_response()
    assert wait_for("all shards", lambda: [driver.get(key) for key in KEYS]) == [b"kept"] * 3
