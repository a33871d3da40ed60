"""While shard 0 has no primary, the service URI leads to the other shards."""

import ssl

import pytest
import redis
from redis.exceptions import ClusterDownError, MovedError

from harness import pontoon, wait_for
from shards import CLUSTER_PROTOCOL, KEYS, Sharded, suspended

NOT_SHARD_0 = "shard 0 had no primary"


def diverted_client(service):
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
    client = diverted_client(service)
    with pytest.raises(ClusterDownError, match=NOT_SHARD_0):
        ask(client.connection, *words)
    with pytest.raises(redis.ConnectionError):
        client.connection.read_response()


def test_plain_clients_keep_the_other_slots_while_shard_0_has_no_majority(launch):
    service = launch(Sharded, "business", 2, ["--unrestricted"])
    first = service.shards[0]
    own, other = KEYS[0], KEYS[2]
    wait_for("both keys", lambda: service.client().mset({own: "before", other: "before"}))
    wait_for("the allow-list", lambda: service.client().config_set("allow-list", "127.0.0.1"))
    earlier = service.client().pubsub()
    earlier.subscribe("news")

    with suspended(first, first.nodes("standby") + first.nodes("witness")):
        # A subscriber sends nothing, so only the gateway can make it move.
        with pytest.raises(redis.ConnectionError):
            while earlier.connection.read_response():
                pass

        client = diverted_client(service)
        assert client.getset(other, "during") == b"before"
        with pytest.raises(ClusterDownError, match="shard 0"):
            client.get(own)
        identity = client.client_id()
        assert_refused_and_closed(service, "PSYNC", "?", "-1")

        # The other shard applies the allow-list to the client's address, not to a gateway's.
        service.socket(source="127.0.0.1").close()
        with pytest.raises((ssl.SSLEOFError, ssl.SSLZeroReturnError, ConnectionError)):
            service.socket(source="127.0.0.2")

    wait_for("all slots", lambda: client.mget(own, other) == [b"before", b"during"])
    assert client.client_id() == identity
    assert service.client().info("server")["process_id"] == first.primary()["pid"]


def test_a_cluster_driver_starts_from_the_uri_and_never_takes_another_shard_for_shard_0(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted", CLUSTER_PROTOCOL])
    first, second, _ = service.shards
    service.cluster_client().mset_nonatomic(dict.fromkeys(KEYS, "kept"))
    slots = first.client().execute_command("CLUSTER SLOTS")
    file = service.dir.with_suffix(".rdb")
    pontoon("export", file, "--dir", service.dir, "--shard", 1)

    with suspended(first):
        client = diverted_client(service)
        assert client.execute_command("CLUSTER SLOTS") == slots
        nodes = client.execute_command("CLUSTER NODES")
        assert "myself" in nodes[f"localhost:{first.port()}"]["flags"]
        assert client.info().keys() & {"role", "db0", "used_memory"} == {"role"}
        with pytest.raises(MovedError, match=f"localhost:{second.port()}"):
            client.get(KEYS[1])

        driver = service.cluster_client()
        assert [driver.get(key) for key in KEYS[1:]] == [b"kept"] * 2
        for request in ["GET", KEYS[0]], ["DBSIZE"], ["SCAN", 0], ["FLUSHALL"]:
            assert_refused_and_closed(service, *request)

        ask(client.connection, "SUBSCRIBE", "news")
        diverted_client(service).publish("news", "during")
        assert client.connection.read_response() == [b"message", b"news", b"during"]

        error = pontoon("import", file, "--flush", "--dir", service.dir, check=False).stderr
        assert "shard 0 is unavailable" in error and "deleted" not in error

    with pytest.raises(redis.ConnectionError, match="closed"):
        client.connection.read_response()
    assert [driver.get(key) for key in KEYS] == [b"kept"] * 3
