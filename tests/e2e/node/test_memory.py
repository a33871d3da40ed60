"""A full 256 MiB plan stays within its container's 384 MiB, whatever clients send or ask for.

The three nodes run under real memory limits. After every test they are the same processes, with
the same primary. Run with --long -s to see each test's peak resident memory.
"""

import contextlib
import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from redis.exceptions import OutOfMemoryError

from cgroups import memory_limit
from harness import Cluster, wait_for
from http_clients import HttpClient, check_refusals

pytestmark = [pytest.mark.ci, pytest.mark.heavy, pytest.mark.long_lease]

MIB = 1 << 20
PLAN_MIB = 256
CONTAINER_MIB = PLAN_MIB + 128
LARGE = os.urandom(30 * MIB)


def status_mib(pid, field):
    """A resident size without the binary's own pages, which the kernel can drop at any time."""
    status = Path(f"/proc/{pid}/status").read_text()
    kib = {name: int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", status)}
    return (kib[field] - kib["RssFile"]) // 1024


def fill(client):
    """Writes 1 kB values until keys are evicted."""
    evicted = client.info("stats")["evicted_keys"]
    while client.info("stats")["evicted_keys"] == evicted:
        prefix, value = os.urandom(4).hex(), os.urandom(1000)
        client.mset({f"{prefix}:{n}": value for n in range(1000)})


def outcome(call):
    """The call's result, or None if it was refused with an OOM error."""
    with contextlib.suppress(OutOfMemoryError):
        return call()


@pytest.fixture(scope="module")
def limited(tmp_path_factory):
    flags = ["--memory", PLAN_MIB, "--unrestricted", "--set=maxmemory_policy=allkeys-lru"]
    cluster = Cluster(tmp_path_factory.mktemp("memory") / "cluster", "premium", flags)
    with contextlib.ExitStack() as stack:
        limits = [stack.enter_context(memory_limit(n, CONTAINER_MIB * MIB)) for n in range(3)]
        stack.callback(cluster.stop)
        cluster.start()
        for confine, node in zip(limits, cluster.status()["nodes"], strict=True):
            confine(node["pid"])
        yield cluster


@pytest.fixture
def full(limited, request):
    """The cluster, filled up. Afterwards no node has died or exceeded its limit."""

    def terms():
        return {node["term"] for node in limited.admin("status")["nodes"]}

    limited.wait_healthy()
    with limited.client() as client:
        client.delete("large", *(f"large:{n}" for n in range(8)))
        fill(client)
    pids = [node["pid"] for node in limited.nodes("primary") + limited.nodes("standby")]
    for pid in pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets VmHWM
    before, terms_before = [status_mib(pid, "VmRSS") for pid in pids], terms()
    yield limited
    wait_for("equal digests", lambda: limited.admin("digest"))
    killed = [pid for pid in pids if not Path(f"/proc/{pid}").exists()]
    assert not killed, f"of the nodes {pids}, at {before} MiB, {killed} were killed"
    peaks = [status_mib(pid, "VmHWM") for pid in pids]
    print(f"\n{request.node.name}: resident {before} MiB, peak {peaks} MiB, primary first")
    assert max(peaks) < CONTAINER_MIB
    assert terms() == terms_before


def test_a_30_mib_value_is_stored(full):
    with full.client() as client:
        assert client.set("large", LARGE)
        assert client.get("large") == LARGE


@pytest.mark.long
def test_consecutive_large_values_evict_enough(full):
    with full.client() as client:
        for n in range(8):
            assert client.set(f"large:{n}", LARGE)
        assert client.get("large:7") == LARGE


@pytest.mark.long
def test_concurrent_large_values_wait_for_each_other(full):
    def write(n):
        with full.client() as client:
            return outcome(lambda: client.set(f"large:{n}", LARGE))

    with ThreadPoolExecutor(8) as pool:
        stored = list(pool.map(write, range(8)))
    assert stored.count(True) >= 4, stored


@pytest.mark.long
def test_a_large_hash_field_is_overwritten_while_the_store_merges(full):
    with full.client() as client:
        assert client.hset("large", "field", LARGE[: 20 * MIB]) == 1
        # These wait for the store's merges, and are refused if that takes too long.
        for _ in range(4):
            outcome(lambda: client.hset("large", "field", LARGE[-20 * MIB :]))
        assert client.hstrlen("large", "field") == 20 * MIB


@pytest.mark.long
def test_many_writers_of_medium_values(full):
    def write(n):
        with full.client() as client:
            return all(client.set(f"large:{n % 8}", LARGE[:900_000]) for _ in range(3))

    with ThreadPoolExecutor(100) as pool:
        assert all(pool.map(write, range(100)))


@pytest.mark.parametrize("via", ["primary", "standby"])
def test_an_oversized_request_is_refused_and_the_connection_stays_in_step(full, via):
    with full.client(full.nodes(via)[0]) as client:
        pipeline = client.pipeline(transaction=False)
        pipeline.echo("before").set("large", LARGE * 4, ex=100).echo("after").exists("large")
        before, refusal, after, exists = pipeline.execute(raise_on_error=False)
        assert (before, after, exists) == (b"before", b"after", 0)
        assert isinstance(refusal, OutOfMemoryError)
        assert f"larger than {PLAN_MIB * MIB // 4} bytes" in str(refusal)


def test_a_transaction_is_applied_whole_or_refused_whole(full):
    def transaction(mib):
        pipeline = client.pipeline().incr("large")
        for _ in range(mib):
            pipeline.set("large:0", LARGE[:MIB])
        return pipeline.execute()

    with full.client() as client:
        assert transaction(15) == [1] + [True] * 15
        with pytest.raises(OutOfMemoryError):
            transaction(200)
        with pytest.raises(OutOfMemoryError):
            client.pipeline().incr("large").setrange("large:1", 400 * MIB, "x").execute()
        assert client.get("large") == b"1"


def test_small_requests_with_large_effects_are_refused(full):
    writes = "local v = string.rep('x', 1e6) for i = 1, 400 do redis.call('SET', 'large', v) end"
    with full.client() as client:
        with pytest.raises(OutOfMemoryError):
            client.setbit("large", 8 * 400 * MIB, 1)
        with pytest.raises(OutOfMemoryError):
            client.eval(writes, 0)
        with pytest.raises(redis.ResponseError, match="not enough memory"):
            client.eval("local t = {} for i = 1, 400 do t[i] = string.rep('x', 1e6 + i) end", 0)
        assert not client.exists("large")
        client.set("large", LARGE[:10_000])
        with pytest.raises(redis.ResponseError, match="Insufficient memory"):
            client.lcs("large", "large")


def test_a_giant_reply_is_refused(full):
    with full.client() as client:
        client.set("large", LARGE[:MIB])
        assert client.mget(["large"] * 20) == [LARGE[:MIB]] * 20
        with pytest.raises(redis.ResponseError, match="the reply exceeds the size limit"):
            client.mget(["large"] * 3000)


def test_unread_replies_are_bounded(full):
    with full.client() as client, contextlib.ExitStack() as stack:
        client.set("large", LARGE)
        readers = [client.connection_pool.make_connection() for _ in range(10)]
        for reader in readers:
            stack.callback(reader.disconnect)
            reader.send_command("GET", "large")
            assert reader.can_read(60)
        assert {outcome(reader.read_response) for reader in readers} == {LARGE, None}


def test_a_large_message_is_shared_by_its_subscribers(full):
    message = LARGE[: 20 * MIB]
    with full.client() as client, contextlib.ExitStack() as stack:
        subscribers = [stack.enter_context(client.pubsub()) for _ in range(12)]
        for subscriber in subscribers:
            subscriber.subscribe("news")
            assert subscriber.get_message(timeout=60)["type"] == "subscribe"
        assert client.publish("news", message) == 12
        client.publish("news", "next")
        for subscriber in subscribers:
            received = [subscriber.get_message(timeout=60)["data"] for _ in range(2)]
            assert received == [message, b"next"]


@pytest.mark.parametrize("command", ["SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE", "WATCH"])
def test_subscriptions_and_watched_keys_are_limited_and_counted(new_cluster, command):
    client = new_cluster("hobbyist", "--memory", 64).client()
    connection = client.connection_pool.make_connection()

    def add(n):
        connection.send_command(command, f"{n}:".ljust(100_000, "x"))
        return connection.read_response()

    def largest_client():
        return max(int(entry["tot-mem"]) for entry in client.client_list())

    # One connection may use an eighth of the plan, and a name counts twice.
    for n in range(41):
        add(n)
    with pytest.raises(OutOfMemoryError, match="subscriptions and watched keys of this connection"):
        add(41)
    assert largest_client() > 41 * 200_000
    if command == "WATCH":
        connection.send_packed_command([b"MULTI\r\nSET unguarded 1\r\nEXEC\r\n"])
        assert [connection.read_response() for _ in range(3)] == [b"OK", b"QUEUED", None]
    else:
        connection.send_command("RESET")
        assert connection.read_response() == b"RESET"
    assert largest_client() < MIB


@pytest.mark.long
def test_http_requests_are_served_or_refused(full):
    def upload(number):
        with HttpClient(full) as client:
            # The node discards the body of a refused request for only a second.
            with contextlib.suppress(OSError):
                client.send(f"/set/large:{number % 8}", LARGE[: 4 * MIB])
            return client.receive()[0]

    full.command("CONFIG", "SET", "http", "yes")
    check_refusals(full)
    assert upload(0) == 200
    with ThreadPoolExecutor(32) as pool:
        assert set(pool.map(upload, range(64))) <= {200, 400, 503}
