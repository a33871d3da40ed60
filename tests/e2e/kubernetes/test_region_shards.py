"""A pair of regions whose caches have shards: copies, reshardings, promotions and lost volumes."""

import time

import pytest

from kube.api import name_of, wait_for
from kube.writer import model_of

from .test_regions import (
    ask,
    assert_read_only,
    new_standby,
    region,
    set_stopped,
    wait_following,
    wait_message,
    wait_value,
)

# Keys of all shards, whether there are two or three.
KEYS = ["a", "b", "c"]


def shard_count(status):
    return len(status.get("shards") or [None])


def wait_shards(count, *caches):
    for cache in caches:
        cache.wait_ready(lambda s: shard_count(s) == count and not s.get("reshardingTo"))


def clusters(cache):
    shards = [cache.namespace.cache(shard["cache"]) for shard in cache.status()["shards"]]
    return {shard.status()["clusterId"] for shard in shards}


def write(cache, value):
    for key in KEYS:
        cache.command("SET", key, value)


def wait_values(cache, value):
    for key in KEYS:
        wait_value(cache, key, value)


def stop_all_shards(cache):
    cache.change(stopped=True)
    selector = "pontoon.dev/cache"
    wait_for("the pods to stop", lambda: not cache.namespace.list("pods", selector))


def test_a_standby_copies_all_shards_and_keeps_them_when_it_is_promoted(namespace, far):
    east = namespace.new_cache("east", "startup", shards=2, region={"invite": True})
    east.wait_ready()
    write(east, "copied")
    west = new_standby(east, far)
    wait_following(east, west, 1)
    wait_values(west, "copied")
    assert_read_only(west)

    write(east, "followed")
    assert not ask(west, "promote")
    assert west.command("MGET", *KEYS) == ["followed"] * len(KEYS)
    wait_for("the event", lambda: "stays 2 until" in "".join(west.events("Resharding")))
    write(west, "promoted")
    wait_values(east, "promoted")
    wait_shards(2, west)


@pytest.mark.long
def test_three_shards_are_resharded_and_promoted_twice_under_load(namespace, far, figure):
    store = namespace.backup_store()
    east = namespace.new_cache("east", "startup", shards=2, region={"invite": True}, backup=store)
    east.wait_ready()
    first = east.writer()

    started = time.time()
    west = new_standby(east, far, backup=far.backup_store())
    wait_following(east, west, 1)
    figure(f"first copy of 2 shards: {time.time() - started:.0f} s")

    started = time.time()
    east.change(shards=3)
    wait_shards(3, east, west)
    figure(f"resharding of both regions to 3 shards: {first.report(started)}")

    # The second client is refused until its region is the source.
    second = west.reader()
    second.call("resume")
    wait_for("a refusal", lambda: second.report().errors)
    started = time.time()
    assert not ask(west, "promote")
    second.wait_for_write()
    wait_following(west, east, 2)
    wait_shards(3, east, west)
    first.pause()

    before, after = first.report().acknowledged(), second.report().acknowledged()
    last = max(before, key=lambda write: write.ended)
    assert max(write.started for write in before) < min(write.ended for write in after)
    assert west.reader().contents().items() >= model_of(before).items()
    figure(
        f"planned promotion: {len(before)} acknowledged writes, none lost; writes paused for "
        f"{min(write.ended for write in after) - last.ended:.2f} s"
    )

    # The source is promoted away while it runs, and accepts writes until it learns of that.
    started = time.time()
    assert not ask(east, "force-promote")
    answered = time.time() - started
    first.resume()
    wait_for("the old source to give way", lambda: region(west)["role"] == "standby")
    second.pause()

    written = second.report().acknowledged()
    kept = first.contents()
    lost = [write for write in written if write.key not in kept]
    assert kept.items() >= model_of(before).items()
    steady = [write.key in kept for write in written if write.stream == "steady"]
    assert steady == sorted(steady, reverse=True), "the shards were cut at different times"
    figure(
        f"forced promotion: answered in {answered:.1f} s; {len(lost)} of {len(written)} "
        "acknowledged writes were left behind"
    )

    wait_for("the archive", lambda: region(west)["unreplicated"]["time"], 300)
    wait_following(east, west, region(east)["generation"])
    wait_shards(3, east, west)
    figure(f"the old source followed again {time.time() - started:.0f} s after the promotion")

    first.pause()
    contents = first.contents()
    assert contents.items() >= model_of(first.report().acknowledged()).items()
    wait_for("equal contents", lambda: second.contents() == contents)

    # The writes that were left behind are in the old source's backups.
    restore = {"cache": "west", "time": region(west)["unreplicated"]["time"]}
    fork = far.new_cache("fork", "startup", shards=3, restore=restore)
    fork.wait_ready()
    assert fork.reader().contents().items() >= model_of(written).items()
    figure(f"both regions have the same {len(contents)} keys, and a fork has every lost write")


@pytest.mark.long
def test_a_standby_gains_and_loses_shards_and_replaces_a_lost_one(operator, namespace, far):
    east = namespace.new_cache("east", "startup", region={"invite": True})
    west = new_standby(east, far, shards=3)
    wait_following(east, west, 1)
    write(east, "unsharded")
    wait_shards(1, west)

    east.change(shards=2, resharding={"force": True})
    wait_shards(2, east, west)
    wait_values(west, "unsharded")

    # All shards take a new copy, although the operator dies in the middle of it.
    before = clusters(west)
    shard = far.cache("west-shard-1")
    shard.wipe(shard.primary())
    wait_for("the copy", lambda: west.condition("Replicating")["reason"] == "Copying")
    operator.kill()
    wait_following(east, west, 1)
    assert not before & clusters(west)
    write(east, "sharded")
    wait_values(west, "sharded")

    # The standby's own number counts only once it changes after a promotion.
    assert not ask(west, "promote")
    wait_following(west, east, 2)
    wait_shards(2, west)
    west.change(shards=1)
    wait_shards(1, west, east)
    wait_values(east, "sharded")
    for each, name in (namespace, "east"), (far, "west"):
        assert [name_of(cache) for cache in each.list("caches")] == [name]


@pytest.mark.long
def test_a_copy_is_undone_in_all_shards_and_adopts_another_number(namespace, far):
    east = namespace.new_cache("east", "startup", shards=2, region={"invite": True})
    west = new_standby(east, far)
    wait_following(east, west, 1)
    write(east, "replicated")
    wait_values(west, "replicated")

    # The source is lost while the next copy waits for a machine.
    before = clusters(west)
    west.change(scheduling={"nodeSelector": {"pool": "absent"}})
    assert not ask(west, "resync")
    wait_for("the copy in all shards", lambda: not before & clusters(west))
    stop_all_shards(east)
    value = west.request("force-promote")
    wait_for("the previous data", lambda: clusters(west) == before)
    west.change(scheduling=None)
    wait_for("the promotion", lambda: region(west)["request"]["value"] == value)
    assert not region(west)["request"].get("error")
    wait_values(west, "replicated")

    # The old source returns to find fewer shards than it has.
    west.change(shards=1)
    wait_for("one shard", lambda: not far.get("caches", "west-shard-1"), 300)
    write(west, "promoted")
    set_stopped(east, False)
    wait_message(east, "set spec.backup to archive them")
    assert not ask(east, "resync")
    wait_values(east, "promoted")
    wait_message(east, "east-shard-1 is no longer needed, but keeps a volume")
    namespace.delete("caches", "east-shard-1")
    wait_following(west, east, region(west)["generation"])
    wait_shards(1, east, west)


@pytest.mark.long
def test_a_pair_with_shards_is_resynced_and_detached(namespace, far):
    east = namespace.new_cache("east", "business", shards=2, region={"invite": True})
    west = new_standby(east, far, "business")
    wait_following(east, west, 1)
    write(east, "replicated")

    before = clusters(west)
    assert not ask(west, "resync")
    wait_for("the copy", lambda: not before & clusters(west))
    wait_following(east, west, 1)
    wait_values(west, "replicated")

    east.change(region=None)
    assert not ask(east, "detach")
    assert not ask(west, "force-promote")
    assert not ask(west, "detach")
    for cache in east, west:
        cache.wait_ready(lambda status: status["region"]["role"] == "none")
        write(cache, cache.name)
    wait_shards(2, east, west)
    wait_values(west, "west")
