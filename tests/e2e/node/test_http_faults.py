"""An HTTP request that may have run gets a response, because the SDKs would otherwise repeat it."""

import contextlib
import json
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import wait_for
from http_clients import HttpClient
from shards import Sharded, suspended

pytestmark = pytest.mark.quiet


@contextlib.contextmanager
def counting(service):
    """Increments counters meanwhile, and repeats requests as the SDKs do. Each must count once."""
    is_over = threading.Event()
    counts = dict.fromkeys("abc", 0)

    def count(key):
        with HttpClient(service) as client:
            while not is_over.is_set():
                try:
                    response = client.post("/multi-exec", [["INCR", key]])
                except OSError:
                    client.connection.close()
                    continue
                assert response == (200, [{"result": counts[key] + 1}])
                counts[key] += 1

    def wait_for_progress():
        before = dict(counts)
        for key, writer in zip(counts, writers, strict=True):
            wait_for("a write", lambda k=key, w=writer: counts[k] > before[k] or w.done())

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(count, key) for key in counts]
        try:
            wait_for_progress()
            yield
            wait_for_progress()
        finally:
            is_over.set()
        for writer in writers:
            writer.result()


def test_a_subscription_survives_a_switchover(new_cluster):
    cluster = new_cluster("business", "--set=http=yes")
    with HttpClient(cluster) as subscriber, HttpClient(cluster) as publisher:
        subscriber.send("/subscribe/news")
        events = (line for line in subscriber.connection.getresponse() if b"data" in line)
        assert next(events) == b"data: subscribe,news,1\n"

        for _ in range(2):
            cluster.switch_over(cluster.standby())
            wait_for("the subscriber", lambda: publisher.call("PUBLISH", "news", "hello"))
            assert next(events) == b"data: message,news,hello\n"


@pytest.mark.long
@pytest.mark.parametrize("durability", ["sync", "async"])
def test_restarts_of_the_primary_double_no_write(new_cluster, durability):
    cluster = new_cluster("premium", "--set=http=yes")
    wait_for("the setting", lambda: cluster.command("CONFIG", "SET", "durability", durability))
    with counting(cluster):
        for _ in range(5):
            old = cluster.primary()["pid"]
            os.kill(old, signal.SIGTERM)
            wait_for(
                "its exit", lambda old=old: old not in [n["pid"] for n in cluster.status()["nodes"]]
            )
            cluster.wait_healthy()


@pytest.mark.long
def test_removing_a_shard_doubles_no_write(launch):
    service = launch(Sharded, "hobbyist", 3, ["--set=http=yes"])
    service.wait_spread()
    with counting(service):
        service.reshard(2)


@pytest.mark.long
def test_a_write_without_a_majority_gets_an_error(new_cluster):
    cluster = new_cluster("premium", "--set=http=yes")
    with HttpClient(cluster) as client:
        assert client.call("INCR", "n") == 1
        with suspended(cluster, cluster.nodes("standby")):
            status, body = client.post("/incr/n")
        assert (status, body["error"].split()[0]) == (503, "UNKNOWN")


def test_a_response_whose_session_ends_is_whole_json(new_cluster):
    cluster = new_cluster("hobbyist", "--unrestricted", "--set=http=yes")
    admin = cluster.client()
    admin.set("large", b"x" * (30 << 20))

    with HttpClient(cluster) as client:
        session = client.call("CLIENT", "ID")
        client.send("/pipeline", [["INCR", "count"], ["GET", "large"], ["GET", "large"]])
        response = client.connection.getresponse()
        admin.client_kill_filter(_id=session)
        results = json.load(response)

    assert results[0] == {"result": 1}
    assert results[-1]["error"].startswith("UNKNOWN") and results[-1].get("result") is None


@pytest.mark.heavy
def test_a_full_node_cuts_off_no_response_to_many_large_pipelines(new_cluster):
    cluster = new_cluster("hobbyist", "--memory", 128, "--set=http=yes")
    admin = cluster.client()
    for first in range(0, 3600, 100):
        admin.mset({f"key:{first + n}": b"x" * 20_000 for n in range(100)})

    def fetch(_):
        with HttpClient(cluster) as client:
            status, results = client.post("/pipeline", [["GET", f"key:{n}"] for n in range(450)])

        last = results[-1] if status == 200 else results
        if "error" in last:
            assert last["error"].startswith("UNKNOWN")
            return "evicted"
        assert results == [{"result": "x" * 20_000}] * 450
        return "complete"

    with ThreadPoolExecutor(60) as pool:
        assert "complete" in list(pool.map(fetch, range(60)))
