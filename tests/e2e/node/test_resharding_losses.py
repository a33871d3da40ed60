"""A change of the shards evicts no key unasked, revives no code, and yields no partial copy."""

import concurrent.futures
import contextlib
import json
import re

import pytest
import redis

from harness import metrics, pontoon, wait_for
from resp import Connection
from shards import KEYS, Sharded, fill_tag, limit_room

LIBRARY = "#!lua name=lib\nredis.register_function('f', function() return 7 end)"


def refusal(*args):
    done = pontoon(*args, check=False)
    assert done.returncode == 1, done.stdout
    return done.stderr


def refused_change(service, count):
    return refusal("dev", "reshard", count, "--dir", service.dir, "--observe", 0)


def status(shard):
    return json.loads(shard.command("RESHARD", "STATUS"))


def reported_keys(shard):
    """The first scrape lacks this metric if the engine's lock is busy."""
    pattern = re.compile(r"^pontoon_keys\b\S* (\d+)", re.M)
    return int(wait_for("the metric", lambda: pattern.search(metrics(shard.primary())))[1])


def hold_move(service, count, source):
    """Starts a change, and returns its epoch once the copied keys wait for their handover."""
    service.command("RESHARD", "GOAL", count, "AWAIT-ARCHIVE")
    wait_for("the copy", lambda: "awaiting_archive" in str(status(source)))
    return status(source)["moving"]["epoch"]


@pytest.mark.parametrize("limit", ["maxmemory", pytest.param("maxdata", marks=pytest.mark.long)])
def test_a_shrink_is_planned_by_the_size_of_each_slot(launch, limit):
    service = launch(
        Sharded, "hobbyist", 3, ["--unrestricted"] + ["--tiered"] * (limit == "maxdata")
    )
    client = service.shards[0].client()
    limit_room(client, limit)
    keys = sum(fill_tag(client, tag, 53) for tag in KEYS)

    report = refused_change(service, 2)
    assert "would not fit: shard 1" in report and limit in report and "--evict" in report
    assert client.dbsize() == keys

    # Shard 0 receives no key, so it may be nearly full.
    keys += fill_tag(client, "b", 35) - client.delete(*client.keys("{d}*"))
    service.reshard(2)
    assert client.dbsize() == keys


@pytest.mark.parametrize("plan", ["hobbyist", pytest.param("business", marks=pytest.mark.long)])
def test_a_move_stops_if_clients_fill_its_target(launch, plan):
    service = launch(Sharded, plan, 2, ["--unrestricted"])
    target, source = service.shards
    client = service.shards[0].client()
    limit_room(client)
    keys = fill_tag(client, "b", 40) + fill_tag(client, "a", 40)

    epoch = hold_move(service, 1, source)
    counted = sum(map(reported_keys, service.shards))
    added = fill_tag(client, "b", 40)
    source.command("RESHARD", "ARCHIVED", epoch)
    wait_for("the end of the attempt", lambda: not status(source)["moving"])
    assert client.dbsize() == keys + added and counted == keys
    wait_for("the stall", lambda: status(source)["stall"])

    if plan == "business":
        target.kill_primary()
        source.kill_primary()
        service.wait_healthy()
        wait_for("the stall of the new primary", lambda: status(source)["stall"])
    service.reshard(2)
    assert service.client().dbsize() == keys + added


def test_the_command_fails_when_a_change_stops_and_continues_with_evict(launch):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    client = service.shards[0].client()
    limit_room(client)
    keys = fill_tag(client, "b", 40) + fill_tag(client, "a", 40)

    layout = service.dir / "shards.json"
    # The pause keeps the target from receiving keys, while they grow at the source.
    service.command("CLIENT", "PAUSE", 600_000, "WRITE")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        change = pool.submit(refused_change, service, 1)
        wait_for("the check", lambda: json.loads(layout.read_text()).get("goal") == 1)
        keys += fill_tag(service.shards[1].client(), "a", 40)
        service.command("CLIENT", "UNPAUSE")
        report = change.result()
    assert "stopped" in report and "--evict" in report and "go back" in report
    assert client.dbsize() == keys

    service.reshard(1, "--evict")
    assert keys / 2 < client.dbsize() < keys


@pytest.mark.long
def test_a_growth_is_refused_if_large_slots_would_meet_in_the_new_shard(launch):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    client = service.shards[0].client()
    limit_room(client)
    keys = fill_tag(client, "c", 60) + fill_tag(client, "a", 60)

    assert "would not fit: shard 2" in refused_change(service, 3)
    assert client.dbsize() == keys


@pytest.mark.long
def test_a_cache_that_evicts_already_grows_without_the_flag(launch):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    client = service.shards[0].client()
    limit_room(client)
    for tag, percent in ("b", 110), ("c", 10), ("a", 30):
        fill_tag(client, tag, percent)

    # The tag c moves first, and then fills the new shard before the tag a arrives.
    with concurrent.futures.ThreadPoolExecutor() as pool:
        change = pool.submit(service.reshard, 3)
        wait_for("the goal", lambda: status(service)["map"]["goal"] == 3)
        while not change.done():
            fill_tag(client, "c", 5)
        change.result()
    assert service.own_keys()[1] == 0 and status(service)["may_evict"]


def test_a_move_does_not_bring_back_deleted_code(launch):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    first, second = service.shards
    client = service.shards[0].client()
    client.function_load(LIBRARY)
    flushed = client.script_load("return 1")

    # A deletion reaches the target before the checkpoint, and the source after it.
    first.command("FUNCTION", "DELETE", "lib")
    hold_move(service, 1, second)
    second.command("FUNCTION", "DELETE", "lib")

    def is_handed_over():
        # After a slow handover, the move starts again with another epoch.
        if moving := status(second)["moving"]:
            second.command("RESHARD", "ARCHIVED", moving["epoch"])
        return len(status(first)["map"]["runs"]) == 1

    wait_for("the handover", is_handed_over)
    assert client.function_list() == []

    # A shard without slots misses these changes, and then gets slots again.
    client.script_flush()
    loaded = client.script_load("return 2")
    client.function_load(LIBRARY)
    service.reshard(2)
    assert second.command("SCRIPT", "EXISTS", flushed, loaded) == [0, 1]
    assert client.fcall("f", 1, "a") == 7


def test_a_request_that_waits_for_a_move_is_not_listed_as_blocked(launch):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    client = service.shards[0].client()
    client.mset(dict.fromkeys(KEYS, 1))
    hold_move(service, 1, service.shards[1])

    with concurrent.futures.ThreadPoolExecutor() as pool:
        flush = pool.submit(client.flushall)
        counts = set()
        while concurrent.futures.wait([flush], timeout=0.1).not_done:
            counts.add(client.info("clients")["blocked_clients"])
    assert counts == {0} and flush.result() and client.dbsize() == 0


def first_reply_to_psync(service):
    about = service.status()
    with contextlib.closing(Connection(about["port"], about["ca"])) as connection:
        connection.call("AUTH", about["password"])
        return connection.call("PSYNC", "?", "-1").strip()


def test_a_copy_of_one_shard_is_refused_unless_the_client_knows_of_shards(launch, new_cluster):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    client = service.shards[0].client()
    client.mset(dict.fromkeys(KEYS, 1))
    for shard in service.shards:
        assert "pontoon export" in first_reply_to_psync(shard)
    with pytest.raises(redis.ResponseError, match="pontoon export"):
        client.execute_command("SYNC")

    about, copy = service.status(), new_cluster("hobbyist")
    live = ["import", about["uri"], "--source-ca", about["ca"], "--dir", copy.dir]
    pontoon(*live)
    assert copy.client().dbsize() == len(KEYS)

    client.config_set("redirect", "yes")
    pontoon(*live, "--flush")
    assert copy.client().dbsize() == len(KEYS)
    assert all(first_reply_to_psync(shard).startswith("+FULLRESYNC") for shard in service.shards)


def test_a_connected_replica_prevents_a_conversion(launch):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted"])
    about = service.status()
    with contextlib.closing(Connection(about["port"], about["ca"])) as replica:
        replica.call("AUTH", about["password"])
        assert "FULLRESYNC" in replica.call("PSYNC", "?", "-1")
        assert "REPLICAOF NO ONE" in refused_change(service, 2)
    wait_for("the replica to leave", lambda: not status(service)["obstacles"])
