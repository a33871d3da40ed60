"""What a plain client of shard 0 sees when another shard changes its primary, or has none."""

import contextlib
import os
import signal
import time

import pytest
import redis

from harness import wait_for
from resp import CLOSED, Connection, Resp3, encode
from shards import KEYS, Sharded, suspended
from suspension import suspend

pytestmark = pytest.mark.quiet

# Keys of the first and the second of two shards.
NEAR, FAR = KEYS[0], KEYS[2]
UNAVAILABLE = "-CLUSTERDOWN shard 1 is unavailable"


@pytest.fixture(scope="module")
def shards(tmp_path_factory):
    directory = tmp_path_factory.mktemp("router") / "service"
    sharded = Sharded(directory, "business", 2, ["--unrestricted", "--set=async_lag_ms=10000"])
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture
def service(shards):
    shards.wait_healthy()
    wait_for("both shards", lambda: shards.shards[0].client().flushall())
    return shards


def wait_for_blocked_client(shard):
    wait_for("a blocked client", lambda: shard.client().info("clients")["blocked_clients"])


@contextlib.contextmanager
def busy(shard):
    """Keeps a shard's engine locked, so that its routers cannot send a request again."""
    with Resp3(shard) as looping, Resp3(shard) as killer:
        assert killer.call("CONFIG", "SET", "busy-reply-threshold", 50) == "+OK"
        looping.send("EVAL", "while true do end", 0)
        wait_for("the script", lambda: killer.call("PING").startswith("-BUSY"))
        try:
            yield
        finally:
            killer.call("SCRIPT", "KILL")
        assert "killed" in looping.reply()


def test_a_blocked_read_from_now_misses_no_entry_in_a_switchover(service):
    near, far = service.shards
    far.client().xadd(FAR, {"n": "old"}, id="1-1")
    with Resp3(service.shards[0]) as reader:
        reader.send("XREAD", "COUNT", 1, "BLOCK", 0, "STREAMS", FAR, "$")
        wait_for_blocked_client(far)
        with busy(near):
            far.switch_over(far.standby())
            far.client().xadd(FAR, {"n": "meanwhile"}, id="2-1")

        assert reader.reply() == [FAR, [["2-1", ["n", "meanwhile"]]]]


def test_a_blocked_subscriber_is_disconnected_when_its_own_shard_switches_over(service):
    near, far = service.shards
    with Resp3(service.shards[0]) as subscriber:
        subscriber.call("SUBSCRIBE", "news")
        subscriber.send("BLPOP", FAR, 0)
        wait_for_blocked_client(far)

        near.switch_over(near.standby())
        assert subscriber.reply() == CLOSED

    wait_for("no blocked client", lambda: not far.client().info("clients")["blocked_clients"])
    assert near.client().rpush(FAR, "job") == near.client().llen(FAR) == 1


@pytest.mark.parametrize("fault", ["switchover", pytest.param("crash", marks=pytest.mark.long)])
def test_a_wait_on_several_shards_and_subscriber_counts_outlive_a_primary(service, fault):
    near, far = service.shards
    with Resp3(near) as worker, Resp3(near) as subscriber:
        subscriber.call("SUBSCRIBE", "counted")
        worker.send("BLPOP", NEAR, FAR, 0)
        wait_for_blocked_client(far)

        if fault == "crash":
            far.kill_primary()
        else:
            far.switch_over(far.standby())
        wait_for("the count", lambda: far.client().pubsub_numsub("counted") == [(b"counted", 1)])
        far.client().rpush(FAR, "job")
        assert worker.reply() == [FAR, "job"]


def test_messages_wait_for_a_shard_that_runs_a_slow_script(service):
    far = service.shards[1]
    with Resp3(far) as subscriber, Resp3(service.shards[0]) as publisher:
        subscriber.call("SUBSCRIBE", "news")
        with busy(far):
            publisher.call("PUBLISH", "news", "first")
            # A script that may publish is routed only after an attempt to deliver that message.
            assert "BUSY" in publisher.call("EVAL", "return 'PUBLISH'", 1, FAR)

        publisher.call("PUBLISH", "news", "second")
        assert subscriber.reply() == ["message", "news", "first"]
        assert subscriber.reply() == ["message", "news", "second"]


def test_a_transaction_is_refused_whole_while_its_script_is_out_of_reach(service):
    far = service.shards[1]
    sha = far.command("SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])")
    requests = [["MULTI"], ["INCR", NEAR], ["EVALSHA", sha, 1, NEAR], ["EXEC"]]
    with Resp3(service.shards[0]) as client:
        with busy(far):
            assert "TRYAGAIN" in [client.call(*request) for request in requests][-1]
        assert [client.call(*request) for request in requests][-1] == [":1", ":2"]


def test_a_flush_that_one_shard_declines_runs_once_on_the_others(service):
    far = service.shards[1]
    client = service.shards[0].client()
    client.mset({NEAR: "old", FAR: "old"})
    far.command("CLIENT", "PAUSE", 60_000, "WRITE")

    with Resp3(service.shards[0]) as flushing:
        flushing.send("FLUSHALL")
        wait_for_blocked_client(far)
        wait_for("the first shard's flush", lambda: client.get(NEAR) is None)
        client.set(NEAR, "new")

        paused = far.primary()
        far.switch_over(far.standby())
        far.command("CLIENT", "UNPAUSE")
        assert flushing.reply() == "+OK"

    far.switch_over(paused)
    far.command("CLIENT", "UNPAUSE")
    assert client.mget(NEAR, FAR) == [b"new", None]


def test_a_cache_is_invalidated_soon_after_a_hung_primary_is_replaced(service):
    far = service.shards[1]
    with Resp3(service.shards[0]) as caching:
        caching.call("CLIENT", "TRACKING", "ON")
        assert caching.call("GET", FAR) is None

        standby = far.standby()
        with suspended(far):
            wait_for("a write", lambda: far.client(standby).set(FAR, "new"))
            written = time.monotonic()
            assert caching.reply() == ["invalidate", None]
            assert caching.call("GET", FAR) == "new"
            # Waiting for the old primary to time out would take three seconds from its pause.
            assert time.monotonic() - written < 1.5


def asynchronous_client(shard, node):
    """A connection to one `node` of shard 0, whose next write to shard 1 is answered early."""
    status = shard.status()
    client = Connection(shard.port(node), status["ca"])
    assert client.call("AUTH", status["password"]) == "+OK"
    assert client.call("CLIENT", "DURABILITY", "ASYNC") == "+OK"
    assert client.call("SET", FAR, "committed") == "+OK"
    return contextlib.closing(client)


def test_a_switchover_keeps_clients_whose_writes_another_shard_has_committed(service):
    near = service.shards[0]
    with (
        asynchronous_client(near, near.primary()) as direct,
        asynchronous_client(near, near.standby()) as forwarded,
    ):
        near.switch_over(near.standby())
        assert direct.call("GET", FAR) == forwarded.call("GET", FAR) == "committed"


def test_a_switchover_remembers_the_uncommitted_writes_of_another_shard(service):
    near, far = service.shards
    primary = far.primary()
    with (
        asynchronous_client(near, near.primary()) as direct,
        asynchronous_client(near, near.standby()) as forwarded,
        suspended(far, far.nodes("standby") + far.nodes("witness")),
    ):
        clients = direct, forwarded
        for client in clients:
            client.send("SET", FAR, "uncommitted")
        assert [client.reply() for client in clients] == ["+OK"] * 2

        near.switch_over(near.standby())
        for client in clients:
            client.send("SET", NEAR, "depends on the other write")
        wait_for("the new primary", lambda: near.client().incr(f"{{{NEAR}}}probe"))

        os.kill(primary["pid"], signal.SIGKILL)
        assert [client.reply() for client in clients] == [CLOSED] * 2
        assert near.client().get(NEAR) is None


@contextlib.contextmanager
def killed(service, shard):
    """Kills all nodes of a shard, and keeps the supervisor from restarting them."""
    suspend(service.process.pid)
    try:
        for node in shard.status()["nodes"]:
            os.kill(node["pid"], signal.SIGKILL)
        yield
    finally:
        service.process.send_signal(signal.SIGCONT)


@pytest.mark.parametrize(
    "outage", ["hung", pytest.param("no-majority", marks=pytest.mark.long), "dead"]
)
def test_a_shard_without_a_primary_does_not_stall_a_shared_connection(service, outage):
    far = service.shards[1]
    fault = {
        "hung": suspended(far, far.status()["nodes"]),
        "no-majority": suspended(far, far.nodes("standby") + far.nodes("witness")),
        "dead": killed(service, far),
    }[outage]

    with Resp3(service.shards[0]) as shared, Resp3(service.shards[0]) as blocked:
        assert shared.call("MSET", NEAR, "kept", FAR, "kept") == "+OK"
        blocked.send("BLPOP", f"{{{FAR}}}jobs", 0)
        wait_for_blocked_client(far)

        with fault:
            wait_for("the outage", lambda: shared.call("GET", FAR) == UNAVAILABLE, seconds=25)
            # The outcome is unknown, unless the primary could still return the request.
            assert blocked.reply() in (CLOSED, UNAVAILABLE)

            # A wait for each request would exceed the socket's timeout.
            refused = [["SET", FAR, 1], ["MSET", NEAR, 1, FAR, 1], ["FLUSHALL"]] * 100
            shared.write(encode("CLIENT", "REPLY", "OFF"))
            shared.write(b"".join(encode(*request) for request in refused))
            assert shared.call("CLIENT", "REPLY", "ON") == "+OK"
            assert [shared.call(*request) for request in refused[:3]] == [UNAVAILABLE] * 3
            assert shared.call("GET", NEAR) == "kept"

        wait_for("the shard", lambda: shared.call("GET", FAR) == "kept")


@pytest.mark.parametrize("cause", ["pause", pytest.param("script", marks=pytest.mark.long)])
def test_a_shard_that_is_only_slow_is_not_unavailable(service, cause):
    client = service.shards[0].client(single_connection_client=True)
    assert client.incr(FAR) == 1

    if cause == "pause":
        service.shards[1].command("CLIENT", "PAUSE", 6500, "ALL")
    else:
        with pytest.raises(redis.ResponseError, match="[Ss]cript"):
            client.eval("while true do end", 1, FAR)
    assert client.incr(FAR) == 2
