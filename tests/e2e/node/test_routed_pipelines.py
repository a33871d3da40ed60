"""Pipelines whose requests go to several shards."""

import pytest

from harness import wait_for
from resp import Connections, encode
from shards import KEYS, Sharded, suspended

NEAR, MIDDLE, FAR = KEYS


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pipelines") / "service"
    sharded = Sharded(directory, "hobbyist", 3, ["--unrestricted"])
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture
def connection(service):
    """A connection to shard 0 that has already used the other shards."""
    connections = Connections(service)
    connection = connections.open(service.primary())
    assert connection.call("CONFIG", "SET", "ordered-writes", "no") == "+OK"
    assert connection.call("FLUSHALL") == "+OK"
    yield connection
    connections.close()


def send(connection, requests):
    connection.write(b"".join(encode(*request.split()) for request in requests))


@pytest.mark.parametrize("ordered", ["no", "yes"])
def test_a_change_of_the_session_applies_to_the_rest_of_a_pipeline(connection, ordered):
    assert connection.call("CONFIG", "SET", "ordered-writes", ordered) == "+OK"
    assert connection.call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+get") == "+OK"
    steps = [(f"INCR {key}", f":{count}") for count in range(1, 51) for key in KEYS]
    steps += [
        ("MULTI", "+OK"),
        (f"INCR {FAR}", "+QUEUED"),
        ("DISCARD", "+OK"),
        (f"INCR {FAR}", ":51"),
        ("CLIENT REPLY OFF", None),
        (f"INCR {FAR}", None),
        (f"INCR {FAR}", None),
        ("CLIENT REPLY ON", "+OK"),
        (f"GET {FAR}", "53"),
        ("AUTH reader secret", "+OK"),
        (f"GET {FAR}", "53"),
        (f"INCR {FAR}", "-NOPERM"),
    ]

    send(connection, [request for request, _ in steps])
    expected = [reply for _, reply in steps if reply]
    assert [connection.reply().split()[0] for _ in expected] == expected


@pytest.mark.parametrize(
    "requests", [[f"INCR {FAR}", "PING"], ["MULTI", f"INCR {MIDDLE}", f"INCR {FAR}", "EXEC"]]
)
def test_a_pipeline_runs_although_its_client_closes_without_reading(service, connection, requests):
    send(connection, requests * 20)
    connection.close()
    client = service.client()
    wait_for("the whole pipeline", lambda: client.get(FAR) == b"20")


def test_requests_are_forwarded_while_a_script_holds_the_lock(service, connection):
    assert connection.call("CONFIG", "SET", "busy-reply-threshold", 20) == "+OK"
    assert connection.call("INCR", FAR) == ":1"
    others = Connections(service)
    looping, killer = (others.open(service.primary()) for _ in range(2))

    looping.send("EVAL", "while true do end", 0)
    try:
        wait_for("the script", lambda: killer.call("PING").startswith("-BUSY"))
        assert connection.call("INCR", FAR) == ":2"
    finally:
        killer.call("SCRIPT", "KILL")
    assert "killed" in looping.reply()
    others.close()


@pytest.mark.parametrize("later", [NEAR, FAR])
@pytest.mark.parametrize("ordered", ["no", "yes"])
def test_a_write_overtakes_one_on_another_shard_unless_writes_are_ordered(
    service, connection, ordered, later
):
    assert connection.call("CONFIG", "SET", "ordered-writes", ordered) == "+OK"
    observer = service.shards[KEYS.index(later)].client()
    assert observer.get(later) is None
    assert connection.call("SET", MIDDLE, "old") == "+OK"

    with suspended(service.shards[1]):
        send(
            connection, [f"GET {FAR}", f"GET {later}", f"SET {MIDDLE} payload", f"SET {later} job"]
        )
        # The first replies do not wait for the suspended shard.
        assert [connection.reply(), connection.reply()] == [None, None]
        if ordered == "no":
            wait_for("the later write", lambda: observer.get(later))
        else:
            assert observer.get(later) is None

    assert [connection.reply(), connection.reply()] == ["+OK", "+OK"]
    assert observer.mget(MIDDLE, later) == [b"payload", b"job"]


def test_a_transaction_does_not_wait_for_earlier_ones_on_other_shards(service, connection):
    transactions = [["MULTI", f"INCR {key}", "EXEC"] for key in (FAR, MIDDLE, FAR, MIDDLE)]
    observer = service.shards[1].client()
    with suspended(service.shards[2]):
        send(connection, [request for requests in transactions for request in requests])
        wait_for("the later transactions", lambda: observer.get(MIDDLE) == b"2")

    replies = [connection.reply() for _ in range(12)]
    assert replies[2::3] == [[":1"], [":1"], [":2"], [":2"]]
