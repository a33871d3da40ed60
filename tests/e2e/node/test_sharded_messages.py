"""PUBLISH and PUBSUB count the subscribers of all shards."""

import contextlib
import json
import subprocess
import time
import uuid
from pathlib import Path

import pytest

from chromium import node_modules
from harness import wait_for
from resp import Resp3
from shards import KEYS, Sharded, suspended

pytestmark = [
    pytest.mark.downloads(install=node_modules),
    pytest.mark.quiet,
    pytest.mark.long_lease,
]


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    sharded = Sharded(
        tmp_path_factory.mktemp("shards") / "service", "hobbyist", 3, ["--unrestricted"]
    )
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


def wait_for_count(clients, channel, count):
    wait_for("the count", lambda: all(c.pubsub_numsub(channel)[0][1] == count for c in clients))


def wait_for_links(service):
    """Waits until subscriptions and messages pass from each shard to each other."""
    channel = str(uuid.uuid4())
    clients = [shard.client() for shard in service.shards]
    with contextlib.ExitStack() as stack:
        subscribers = [stack.enter_context(Resp3(shard)) for shard in service.shards]
        for subscriber in subscribers:
            subscriber.call("SUBSCRIBE", channel)
        wait_for_count(clients, channel, 3)

        for client in clients:
            client.publish(channel, "hello")
            assert [subscriber.reply()[2] for subscriber in subscribers] == ["hello"] * 3


def undisturbed(service, attempt, count):
    """The results of `count` attempts that took under the second for which shards wait."""
    wait_for_links(service)
    results = []
    while len(results) < count:
        started = time.monotonic()
        result = attempt()
        if time.monotonic() - started < 1:
            results.append(result)
        else:
            wait_for_links(service)
    return results


def test_counts_are_exact_once_a_change_is_acknowledged(service):
    client = service.shards[0].client()
    with Resp3(service.shards[1]) as subscriber:

        def attempt():
            subscriber.call("SUBSCRIBE", "brief")
            receivers = client.publish("brief", "hello")
            subscriber.send("UNSUBSCRIBE")
            messages = list(iter(subscriber.reply, ["unsubscribe", "brief", ":0"]))
            return receivers, messages, client.pubsub_numsub("brief")

        expected = (1, [["message", "brief", "hello"]], [(b"brief", 0)])
        assert undisturbed(service, attempt, 30) == [expected] * 30


def test_every_count_covers_the_service(service):
    clients = [shard.client() for shard in service.shards]
    with Resp3(service.shards[1]) as first, Resp3(service.shards[2]) as second:
        for subscriber in (first, second):
            subscriber.call("SUBSCRIBE", "news")
            subscriber.call("PSUBSCRIBE", "n*")
            subscriber.call("SSUBSCRIBE", "orders")
        second.call("SUBSCRIBE", "sport")
        wait_for_links(service)
        wait_for("only these channels", lambda: all(len(c.pubsub_channels()) == 2 for c in clients))

        for client, key in zip(clients, reversed(KEYS), strict=True):
            assert client.pubsub_channels() == [b"news", b"sport"]
            assert client.pubsub_channels("s*") == [b"sport"]
            assert client.pubsub_shardchannels() == [b"orders"]
            assert client.pubsub_numsub("news", "sport") == [(b"news", 2), (b"sport", 1)]
            assert client.pubsub_shardnumsub("orders") == [(b"orders", 2)]
            assert (client.pubsub_numpat(), client.info("stats")["pubsub_channels"]) == (1, 2)

            assert (client.publish("news", 1), client.spublish("orders", 1)) == (4, 2)
            assert client.pipeline().set(key, 1).publish("news", 1).execute() == [True, 4]
            assert client.eval("return redis.call('PUBLISH', 'news', 1)", 1, key) == 4

    wait_for("no subscribers", lambda: not any(client.publish("news", 1) for client in clients))


def test_the_messages_of_a_connection_pool_keep_their_order(service):
    pool = [shard.client() for shard in service.shards]
    with Resp3(service.shards[1]) as subscriber:
        subscriber.call("SUBSCRIBE", "order")

        def attempt():
            for number, client in enumerate(pool * 2):
                client.publish("order", number)
            return [int(subscriber.reply()[2]) for _ in range(6)]

        assert undisturbed(service, attempt, 25) == [list(range(6))] * 25


def test_socket_io_finds_the_sockets_of_servers_on_all_shards(service):
    ports = [str(shard.port(shard.entrance())) for shard in service.shards]
    script = Path(__file__).with_name("socket_io.js")
    command = ["node", script, node_modules(), service.dir, *ports]
    result = json.loads(subprocess.check_output(command, timeout=120))
    assert result == {"sockets": [3, 3, 3], "answers": [0, 1, 2]}


@pytest.mark.long
def test_a_hung_shard_delays_others_once_and_is_counted_again_afterwards(service):
    near, _, far = service.shards
    client = near.client()
    with Resp3(far) as distant, Resp3(near) as subscriber:
        distant.call("SUBSCRIBE", "outage")
        with suspended(far):
            started = time.monotonic()
            for _ in range(20):
                client.publish("outage", "hello")
                subscriber.call("SUBSCRIBE", "meanwhile")
            assert time.monotonic() - started < 5
            wait_for("the end of the count", lambda: client.publish("outage", "hello") == 0)

        wait_for("its subscriber", lambda: client.publish("outage", "hello") == 1)
        wait_for("the new subscriber", lambda: far.client().publish("meanwhile", "hello") == 1)
