"""PUBLISH and PUBSUB count the subscribers of all shards."""

import json
import subprocess
import time
from pathlib import Path

import pytest

from chromium import node_modules
from harness import wait_for
from resp import Resp3
from shards import KEYS, Sharded, suspended

pytestmark = [pytest.mark.downloads(install=node_modules), pytest.mark.quiet]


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


def test_counts_are_exact_once_a_change_is_acknowledged(service):
    client = service.shards[0].client()
    with Resp3(service.shards[1]) as subscriber:
        for _ in range(30):
            subscriber.call("SUBSCRIBE", "brief")
            assert client.publish("brief", "hello") == 1
            assert subscriber.call("UNSUBSCRIBE") == ["message", "brief", "hello"]
            assert subscriber.reply() == ["unsubscribe", "brief", ":0"]
            assert client.pubsub_numsub("brief") == [(b"brief", 0)]


def test_every_count_covers_the_service(service):
    clients = [shard.client() for shard in service.shards]
    with Resp3(service.shards[1]) as first, Resp3(service.shards[2]) as second:
        for subscriber in (first, second):
            subscriber.call("SUBSCRIBE", "news")
            subscriber.call("PSUBSCRIBE", "n*")
            subscriber.call("SSUBSCRIBE", "orders")
        second.call("SUBSCRIBE", "sport")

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
        for number in range(150):
            pool[number % 3].publish("order", number)
        assert [int(subscriber.reply()[2]) for _ in range(150)] == list(range(150))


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
