"""Clients without the cluster protocol use a service with shards as one server."""

import concurrent.futures
import hashlib
import os
import random
import signal
import uuid

import pytest
import redis

from harness import wait_for
from resp import Resp3
from shards import KEYS, Sharded


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("plain") / "service"
    sharded = Sharded(directory, "hobbyist", 3, ["--unrestricted"])
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture(params=[2, 3], ids=["resp2", "resp3"])
def client(service, request):
    client = service.shards[0].client(protocol=request.param)
    client.flushall()
    return client


def test_commands_with_many_keys_span_the_shards(service, client):
    data = {b"key:%d" % number: b"%d" % number for number in range(600)}
    assert client.mset(data)

    assert all(service.own_keys()) and client.dbsize() == len(data)
    assert client.mget([*data, "missing"]) == [*data.values(), None]
    assert sorted(client.scan_iter(count=50)) == sorted(client.keys()) == sorted(data)
    assert client.randomkey() in data
    assert client.exists(*data, "key:0", "missing") == len(data) + 1
    assert client.delete(*list(data)[:100]) == client.unlink(*list(data)[:200]) == 100

    assert client.flushall() and service.own_keys() == [0, 0, 0]
    assert client.info("cluster")["cluster_enabled"] == 0


def test_a_pipeline_keeps_its_order(client):
    pipeline, expected = client.pipeline(transaction=False), []
    for number in range(1, 1001):
        for key in KEYS:
            pipeline.incr(key)
        pipeline.mget(KEYS).echo(number)
        expected += [number] * 3 + [[b"%d" % number] * 3, b"%d" % number]
    assert pipeline.execute() == expected


@pytest.mark.parametrize("key", KEYS)
def test_transactions_and_scripts_run_on_the_shard_of_their_slot(service, client, key):
    other = f"{{{key}}}other"
    assert client.pipeline().set(key, 1).incr(key).rename(key, other).execute() == [True, 2, True]
    script = client.register_script("return redis.call('INCR', KEYS[1])")
    assert script([other]) == 3

    with client.pipeline() as watching:
        watching.watch(key)
        service.shards[1].client().set(key, "changed")
        watching.multi()
        with pytest.raises(redis.WatchError):
            watching.set(key, "lost").execute()
    assert client.get(key) == b"changed"


def test_a_transaction_or_script_refuses_what_shards_cannot_undo(client):
    client.mset(dict.fromkeys(KEYS, 1))
    with pytest.raises(redis.ResponseError, match="covers all shards"):
        client.eval("return redis.call('FLUSHALL')", 0)
    with pytest.raises(redis.ResponseError, match="changes the connection"):
        client.pipeline().incr(KEYS[2]).execute_command("HELLO", 3).execute()
    assert client.mget(KEYS) == [b"1"] * 3


def test_a_blocked_client_is_served_by_another_shard(service, client):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        popped = pool.submit(client.blpop, KEYS[2], 60)
        owner = service.shards[2].client()
        wait_for("a blocked client", lambda: owner.info("clients")["blocked_clients"])
        service.shards[1].client().rpush(KEYS[2], "job")
        assert list(popped.result()) == [KEYS[2].encode(), b"job"]


def test_a_user_has_the_same_permissions_on_every_shard(service, client):
    client.execute_command("ACL SETUSER", "reader", "on", ">secret", "~*", "+@read")
    reader = service.client(username="reader", password="secret")
    for key in KEYS:
        assert reader.get(key) is None
        with pytest.raises(redis.exceptions.NoPermissionError):
            reader.set(key, 1)


def test_a_user_who_has_lost_multi_gets_no_part_of_a_transaction(service, client):
    client.execute_command("ACL SETUSER", "writer", "on", ">secret", "~*", "+@all")
    with Resp3(service.shards[0]) as writer:
        assert writer.call("AUTH", "writer", "secret") == "+OK"
        assert writer.call("MULTI") == "+OK"
        assert [writer.call("INCR", KEYS[2]) for _ in range(2)] == ["+QUEUED"] * 2

        # The key's shard sees the MULTI only now, with the EXEC.
        client.execute_command("ACL SETUSER", "writer", "-multi")
        reply = writer.call("EXEC")
        assert client.get(KEYS[2]) == (b"2" if reply == [":1", ":2"] else None)
        assert writer.call("SET", KEYS[2], "next") == "+OK"


def test_notifications_and_invalidations_come_from_all_shards(service):
    writer = service.shards[1].client()
    writer.config_set("notify-keyspace-events", "E$")
    subscriber = service.shards[0].client().pubsub()
    subscriber.subscribe("__keyevent@0__:set")
    assert subscriber.get_message(timeout=60)["type"] == "subscribe"
    caching = service.client(protocol=3, cache_config=redis.cache.CacheConfig())

    for key in KEYS:
        caching.get(key)
        writer.set(key, "new")
        assert subscriber.get_message(timeout=60)["data"] == key.encode()
        wait_for("the invalidation", lambda key=key: caching.get(key) == b"new")
    writer.config_set("notify-keyspace-events", "")


def test_a_connection_outlives_the_restart_of_another_shard(service):
    client = service.shards[0].client(single_connection_client=True)
    client.mset(dict.fromkeys(KEYS, "kept"))
    identity = client.client_id()

    os.kill(service.shards[2].primary()["pid"], signal.SIGKILL)
    assert client.get(KEYS[1]) == b"kept"
    wait_for("the shard", lambda: client.mget(KEYS) == [b"kept"] * 3)
    assert client.client_id() == identity
    service.wait_linked()


def unique_script():
    """A new script that increments its key, and its SHA-1."""
    source = f"return redis.call('INCR', KEYS[1]) -- {uuid.uuid4()}"
    return source, hashlib.sha1(source.encode()).hexdigest()


@pytest.mark.parametrize("first", KEYS)
def test_a_script_that_eval_has_run_is_known_on_every_shard(service, client, first):
    # ioredis sends a script's source once on each connection, and waits for no reply.
    source, sha = unique_script()
    pipeline = client.pipeline(transaction=False).eval(source, 1, f"{{{first}}}")
    for key in KEYS:
        pipeline.evalsha(sha.upper(), 1, key)
    assert pipeline.execute() == [1] * 4

    source, sha = unique_script()
    client.pipeline().eval(source, 1, f"{{{first}}}").execute()
    other = service.shards[1].client()
    for key in KEYS:
        assert other.pipeline().incr(key).evalsha(sha, 1, key).execute() == [2, 3]

    source, sha = unique_script()
    client.eval(source, 1, first)
    assert other.script_exists(sha, unique_script()[1]) == [True, False]

    client.script_flush()
    for key in KEYS:
        with pytest.raises(redis.exceptions.NoScriptError):
            other.evalsha(sha, 1, key)


@pytest.mark.quiet
@pytest.mark.parametrize("durability", ["sync", "async"])
def test_messages_keep_their_order_through_transactions_and_scripts(service, durability):
    subscribers = [shard.client().pubsub() for shard in service.shards]
    for subscriber in subscribers:
        subscriber.subscribe("order")
        assert subscriber.get_message(timeout=60)["type"] == "subscribe"

    source = "return redis.call('PUBLISH', 'order', ARGV[1])"
    sha = service.client().script_load(source)
    pipeline = service.shards[0].client().pipeline(transaction=False)
    pipeline.execute_command("CLIENT", "DURABILITY", durability)
    choices = random.Random(1)
    for number in range(300):
        key = choices.choice(KEYS)
        publish = ["PUBLISH", "order", number]
        forms = [
            [publish],
            [["MULTI"], ["SET", key, number], publish, ["EXEC"]],
            [["EVAL", source, 1, key, number]],
            [["EVALSHA", sha, 1, key, number]],
        ]
        for command in choices.choice(forms):
            pipeline.execute_command(*command)
    pipeline.execute()

    for subscriber in subscribers:
        received = [int(subscriber.get_message(timeout=60)["data"]) for _ in range(300)]
        assert received == list(range(300))
        subscriber.close()


def test_pushed_messages_overtake_a_request_that_is_blocked_on_another_shard(service):
    writer, owner = service.shards[0].client(), service.shards[2].client()
    with Resp3(service.shards[0]) as waiting:
        waiting.call("CLIENT", "TRACKING", "ON")
        waiting.call("MGET", *KEYS)
        waiting.call("SUBSCRIBE", "pushed")
        waiting.send("BLPOP", "{a}jobs", 0)
        wait_for("a blocked client", lambda: owner.info("clients")["blocked_clients"])

        for key in KEYS:
            writer.set(key, "changed")
            assert waiting.reply() == ["invalidate", [key]]

        # The reply must not land within a message that is sent in pieces.
        large = "x" * 6_000_000
        writer.publish("pushed", large)
        writer.rpush("{a}jobs", "job")
        assert waiting.reply() == ["message", "pushed", large]
        assert waiting.reply() == ["{a}jobs", "job"]
