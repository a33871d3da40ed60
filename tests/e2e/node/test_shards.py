"""A service with shards: routing, users, settings and messages, and the failure of one shard."""

import contextlib
import functools
import itertools
import threading

import pytest
import redis

from harness import pontoon, wait_for
from shards import CLUSTER_PROTOCOL, KEYS, Sharded, suspended


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shards") / "service"
    sharded = Sharded(directory, "hobbyist", 3, ["--unrestricted", CLUSTER_PROTOCOL])
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


def subscribe(shard, channel):
    subscriber = shard.client().pubsub()
    subscriber.subscribe(channel)
    assert subscriber.get_message(timeout=60)["type"] == "subscribe"
    return subscriber


def receive(subscriber):
    return subscriber.get_message(timeout=60)["data"]


def test_each_key_is_stored_by_the_shard_that_owns_its_slot(service):
    client = service.cluster_client()
    client.flushall()
    client.mset_nonatomic({f"key:{number}": number for number in range(300)})

    listed = service.manage("status")["shards"]
    ranges = [shard["slots"] for shard in listed]
    assert ranges == [[[0, 5461]], [[8192, 13652]], [[5462, 8191], [13653, 16383]]]
    stored = [shard.client().keys() for shard in service.shards]
    assert sum(map(len, stored)) == 300
    for keys, own in zip(stored, ranges, strict=True):
        slots = {slot for first, last in own for slot in range(first, last + 1)}
        assert keys and set(map(client.keyslot, keys)) <= slots

    with pytest.raises(redis.exceptions.MovedError, match=f"localhost:{listed[2]['port']}"):
        service.client().get(KEYS[2])


def test_a_change_of_users_or_settings_is_everywhere_when_it_is_acknowledged(service):
    for number, origin in enumerate(service.shards):
        password = f"secret-{number}"
        rules = ["reset", "on", f">{password}", "~*", "+@all"]
        origin.client().execute_command("ACL SETUSER", "app", *rules)
        origin.client().config_set("lfu-log-factor", 20 + number)

        for shard in service.shards:
            client = shard.client(username="app", password=password)
            assert client.config_get("lfu-log-factor") == {"lfu-log-factor": str(20 + number)}

    assert service.shards[1].client().acl_deluser("app") == 1
    assert all(shard.client().acl_users() == ["default"] for shard in service.shards)

    with pytest.raises(redis.ResponseError, match="Unknown option"):
        service.shards[2].client().config_set("no-such-setting", 1)
    with pytest.raises(redis.ResponseError, match="cannot be part of a transaction"):
        service.shards[2].client().pipeline().config_set("timeout", 1).execute()


def test_a_password_reaches_no_slow_log(service):
    origin = service.shards[1].client()
    origin.config_set("slowlog-log-slower-than", 0)
    origin.execute_command("ACL SETUSER", "logged", ">top-secret")
    logged = str([shard.client().slowlog_get(128) for shard in service.shards])
    origin.config_set("slowlog-log-slower-than", 10000)
    origin.acl_deluser("logged")

    assert "ACL SETUSER (redacted)" in logged and "top-secret" not in logged


def test_every_shard_receives_each_message_once_and_in_order(service):
    subscribers = [subscribe(shard, "news") for shard in service.shards]
    payloads = [str(number).encode() for number in range(1000)] + [b"x" * 1_000_000, b"last"]

    for origin in service.shards:
        pipeline = origin.client().pipeline(transaction=False)
        for payload in payloads:
            pipeline.publish("news", payload)
        pipeline.execute()

        for subscriber in subscribers:
            assert [receive(subscriber) for _ in payloads] == payloads
        assert origin.client().info("cluster")["cluster_messages_dropped"] == 0


def test_an_unavailable_shard_fails_only_its_own_slots(service):
    first, second, third = service.shards
    slots = first.client().execute_command("CLUSTER SLOTS")
    subscriber = subscribe(second, "alerts")

    with suspended(third):
        with pytest.raises(redis.ResponseError, match="has not reached shard 2;"):
            second.client().config_set("lfu-decay-time", 7)
        assert first.client().set(KEYS[0], 1) and second.client().set(KEYS[1], 1)
        first.client().publish("alerts", "still here")
        assert receive(subscriber) == b"still here"

        info = functools.partial(first.client().execute_command, "CLUSTER INFO")
        wait_for("the failure to be noticed", lambda: info()["cluster_slots_fail"] == "5461")
        assert info()["cluster_state"] == "ok"
        assert first.client().execute_command("CLUSTER SLOTS") == slots

    adopted = {"lfu-decay-time": "7"}
    wait_for("the late shard", lambda: third.client().config_get("lfu-decay-time") == adopted)

    with suspended(first):
        with pytest.raises(redis.exceptions.ClusterDownError, match="nothing was changed"):
            second.client().config_set("lfu-decay-time", 8)
        assert third.client().set(KEYS[2], 1)
    assert first.client().config_get("lfu-decay-time") == adopted


def test_a_restart_keeps_the_shards_and_stop_finds_those_of_a_killed_supervisor(launch):
    service = launch(Sharded, "hobbyist", 3, ["--tiered", "--set=durability=async"])
    service.client().mset(dict.fromkeys(KEYS, "kept"))

    service.process.kill()
    service.process.wait()
    assert service.manage("stop") == {"stopped": True}
    listed = service.manage("status", check=False)["shards"]
    assert [node["pid"] for shard in listed for node in shard["nodes"]] == [None] * 3

    refused = pontoon("dev", "--dir", service.dir, "--shards", 2, check=False)
    assert refused.returncode == 1 and "which has --shards 3" in refused.stderr

    service.start()
    assert service.client().mget(KEYS) == [b"kept"] * 3
    assert all(shard.client().info("everything")["tiered"] == 1 for shard in service.shards)


@pytest.mark.parametrize("kills", [2, pytest.param(20, marks=pytest.mark.long)])
def test_no_acknowledged_write_is_lost_when_primaries_are_killed(launch, kills):
    service = launch(Sharded, "business", 2, [CLUSTER_PROTOCOL])
    acknowledged = []
    stop = threading.Event()

    def write():
        client = service.cluster_client(socket_timeout=2)
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            with contextlib.suppress(redis.RedisError, redis.exceptions.RedisClusterException):
                client.set(f"key:{number}", number)
                acknowledged.append(number)

    def wait_for_writes():
        goal = len(acknowledged) + 50
        wait_for("more writes", lambda: len(acknowledged) > goal)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for shard in itertools.islice(itertools.cycle(service.shards), kills):
            wait_for_writes()
            shard.kill_primary()
            shard.wait_healthy()
        wait_for_writes()
    finally:
        stop.set()
        writer.join()

    found = service.cluster_client().mget_nonatomic([f"key:{number}" for number in acknowledged])
    assert found == [str(number).encode() for number in acknowledged]
