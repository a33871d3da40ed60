"""A Cache with shards is created, resharded, spread, restored, forked and deleted as one."""

import json
import math
import os
import re
import signal
import socket
import ssl
import time
from collections import Counter

import pytest

import harness
import lifecycle
from kube.api import ApiError, name_of, wait_for
from kube.caches import CLIENT_PORT, cache_resource
from shards import shard_of
from suspension import suspend

from .test_copies import archive_of
from .test_restores import timestamp

# A key of each of two shards.
KEYS = ["b", "a"]
GUEST_PORT = 7380


def shards_of(cache):
    return [cache.namespace.cache(shard["cache"]) for shard in cache.status()["shards"]]


def write(cache, value):
    for shard, key in zip(shards_of(cache), KEYS, strict=True):
        shard.command("SET", key, value)


def values(cache):
    return [shard.command("GET", key) for shard, key in zip(shards_of(cache), KEYS, strict=True)]


def write_around_a_second(cache):
    """Returns a time at which the keys had the value `before`."""
    cache.wait_backed_up()
    write(cache, "before")
    second = math.ceil(time.time() + 0.5)
    wait_for("that second to pass", lambda: time.time() > second + 0.5)
    write(cache, "after")
    return timestamp(second)


def assert_messages_cross(cache):
    first, second = shards_of(cache)
    second.command("PING")
    with second.client().pubsub(ignore_subscribe_messages=True) as subscriber:
        subscriber.subscribe("news")

        def arrives():
            first.command("PUBLISH", "news", cache.name)
            return subscriber.get_message(timeout=1)

        assert wait_for("a message", arrives)["data"] == cache.name


def target_ports(cache):
    """The ports of all slices of the cache's Service. OVN-Kubernetes supports only one."""
    slices = cache.namespace.list("endpointslices", f"kubernetes.io/service-name={cache.name}")
    return {port["port"] for item in slices for port in item["ports"] or []}


def assert_uri_is_spread(cache):
    def shards_seen():
        """The shard of a new connection, as a plain client and then as a cluster client."""
        with cache.client(single_connection_client=True) as client:
            plain = shard_of(client)
            client.execute_command("CLIENT", "CAPA", "SHARDS")
            return plain, shard_of(client)

    wait_for("a single target port", lambda: target_ports(cache) == {GUEST_PORT})
    harness.wait_for("a client of shard 0", lambda: shards_seen() == (0, 0))
    harness.wait_for("a guest of shard 1", lambda: shards_seen() == (1, 0))


def assert_uri_outlives_shard_0(kube, cache, value):
    """The URI leads to shard 1 while the only node of shard 0 is suspended."""
    pid = kube.pid_of(cache.pods()[cache.primary()])
    suspend(pid)
    try:
        cache.wait_event("ShardWithdrawn")
        # Until kube-proxy has noticed, connections hang at the suspended node.
        assert (
            harness.wait_for("shard 1", lambda: cache.client(socket_timeout=2).get(KEYS[1]))
            == value
        )

        address = cache.namespace.get("services", cache.name)["spec"]["clusterIP"]
        connection = cache.connection()
        context = ssl.create_default_context(cadata=connection["ca.crt"])

        def verify_name():
            with socket.create_connection((address, CLIENT_PORT), 2) as plain:
                context.wrap_socket(plain, server_hostname=connection["host"]).close()
            return True

        harness.wait_for("shard 1's certificate for the URI", verify_name)
    finally:
        os.kill(pid, signal.SIGCONT)

    cache.wait_routed()
    assert cache.command("MGET", *KEYS) == [value] * 2


def test_shards_share_their_settings_and_are_restored_to_one_time(kube, namespace):
    settings = {"maxmemoryPolicy": "allkeys-lfu"}
    spec = {"shards": 2, "settings": settings, "backup": namespace.backup_store()}
    cache = namespace.new_cache("wide", "startup", **spec)
    status = cache.wait_ready()
    assert [shard["slots"] for shard in status["shards"]] == [8192, 8192]
    first, second = shards_of(cache)
    for name in ("password", "ca.crt"):
        assert first.connection()[name] == second.connection()[name]
    mounted = namespace.get("secrets", "wide-shards")["data"]
    assert [name for name in mounted if name.endswith(".key")] == []

    moment = write_around_a_second(cache)
    assert second.client().info("memory")["maxmemory_policy"] == "allkeys-lfu"
    assert first.command("MGET", *KEYS) == ["after"] * 2
    with pytest.raises(ApiError, match="takes a time"):
        cache.change(restoreInPlace={"clusterId": "c-1", "index": 5})

    cache.restore(time=moment)
    assert values(cache) == ["before"] * 2
    assert_messages_cross(cache)
    assert_uri_is_spread(cache)
    assert_uri_outlives_shard_0(kube, cache, "before")

    cache.change(shards=3)
    cache.wait_ready(lambda status: len(status["shards"]) == 3 and not status.get("reshardingTo"))
    assert cache.command("MGET", *KEYS) == ["before"] * 2

    wait_for("the URI to lead to shard 1", lambda: second.endpoints(".guests"))
    annotations = {"pontoon.dev/spread-clients": "false"}
    namespace.patch("caches", "wide", {"metadata": {"annotations": annotations}})
    wait_for("the URI to leave shard 1", lambda: not second.endpoints(".guests"))
    wait_for("the client port", lambda: target_ports(cache) == {CLIENT_PORT})

    namespace.delete("caches", "wide")
    wait_for("the shards to be deleted", lambda: not namespace.list("caches"))


def wait_for_shards(cache, count):
    def has_them(status):
        return max(len(status["shards"]), 1) == count and not status.get("reshardingTo")

    cache.wait_ready(has_them, 900)


class Operated:
    """The driver for support/lifecycle.py."""

    def __init__(self, namespace):
        self.namespace = namespace
        self.cache = namespace.new_cache("wide", "startup", backup=namespace.backup_store())
        self.client = self.cache.client
        self.command = self.cache.command
        self.cache.wait_ready()
        self.cache.wait_backed_up()

    def count(self):
        return len(self.namespace.list("caches"))

    def grow(self, count):
        self.cache.change(shards=count, resharding={"force": True})
        wait_for_shards(self.cache, count)

    def restore(self, time, count):
        # A restored Cache is resharded to whatever its spec says.
        replaced = self.cache.status()["clusterId"]
        self.cache.change(shards=count, restoreInPlace={"clusterId": replaced, "time": time})
        wait_for_shards(self.cache, count)

    def delete_and_undelete(self):
        count = self.count()
        self.namespace.delete("caches", "wide")
        wait_for("the deletion", lambda: self.count() == 0, 300)
        self.namespace.new_cache("wide", "startup", shards=count, restore={"cache": "wide"})
        wait_for_shards(self.cache, count)


@pytest.mark.long
def test_a_cache_is_grown_restored_and_undeleted(namespace):
    lifecycle.run(Operated(namespace))


@pytest.mark.long
def test_all_shards_keep_their_data_if_one_is_not_restored(namespace):
    cache = namespace.new_cache("wide", "startup", shards=2, backup=namespace.backup_store())
    replaced = cache.wait_ready()["clusterId"]
    moment = write_around_a_second(cache)
    shards = shards_of(cache)
    writers = [shard.writer() for shard in shards]

    # Only one shard gets a volume for its restored data.
    quota = {"metadata": {"name": "volumes"}, "spec": {"hard": {"persistentvolumeclaims": "3"}}}
    namespace.create("resourcequotas", quota)
    wait_for("the quota", lambda: namespace.get("resourcequotas", "volumes")["status"]["used"])
    cache.change(restoreInPlace={"clusterId": replaced, "time": moment})

    def loaded_shards():
        slices = [namespace.get("endpointslices", shard.name)["metadata"] for shard in shards]
        return [n for n, s in enumerate(slices) if "pontoon.dev/restored" in s["annotations"]]

    [loaded] = wait_for("one shard", loaded_shards)
    since = time.time()

    def refusals():
        return sum("being restored" in str(w.error) for w in writers[loaded].report(since).writes)

    wait_for("refused writes", lambda: refusals() >= 50)
    assert not writers[loaded].report(since).acknowledged()

    cache.change(restoreInPlace=None)
    assert "all shards keep their previous data" in cache.wait_event("RestoreFailed")
    assert cache.wait_ready()["clusterId"] == replaced
    assert values(cache) == ["after"] * 2
    for writer in writers:
        writer.wait_for_write()
        writer.verify()


@pytest.mark.long
def test_a_cache_grows_and_shrinks_while_a_machine_is_cut_off_during_a_move(kube, namespace):
    cache = namespace.new_cache("wide", "business", backup=namespace.backup_store())
    cache.wait_ready()
    cache.wait_backed_up()
    ballast = {f"ballast:{number}": "x" * 1000 for number in range(20_000)}
    cache.client().mset(ballast)
    before = timestamp(math.ceil(time.time()))
    writers = [cache.writer(machine) for machine in kube.machines]

    cache.change(shards=3, resharding={"force": True})
    is_moving = re.compile("moving [0-9]+ slots|archiving the keys").search
    wait_for("a move", lambda: is_moving(cache.status()["message"]), 600)
    machine = cache.machine_of(cache.primary())
    with kube.cut_off(machine):
        for writer in writers:
            if writer.machine != machine:
                writer.wait_for_write(["fresh"])

    for count in (3, 1):
        cache.change(shards=count)
        wait_for_shards(cache, count)
        for writer in writers:
            writer.wait_for_write()
        print(count, "shards:", sum(writer.verify() for writer in writers), "writes, none lost")
        assert cache.command("MGET", *ballast) == list(ballast.values())
        writers = [writer.resume() for writer in writers]
    assert len(namespace.list("caches")) == 1

    fork = namespace.new_cache("fork", "startup", restore={"cache": "wide", "time": before})
    fork.wait_ready()
    assert fork.command("EXISTS", *ballast) == len(ballast)


@pytest.mark.long
def test_a_fork_needs_all_shards_and_a_deleted_shard_is_not_created_empty(namespace):
    source = namespace.new_cache("source", "startup", shards=2, backup=namespace.backup_store())
    source.wait_ready()
    moment = write_around_a_second(source)
    source.back_up()

    restore = {"cache": "source", "time": moment}
    narrow = namespace.new_cache("narrow", "startup", restore=restore)
    wait_for("a refusal", lambda: "spec.shards: 2" in narrow.status()["message"])
    with pytest.raises(ApiError, match="at most 31 characters"):
        namespace.create("caches", cache_resource("a" * 32, {"plan": "startup", "shards": 2}))

    namespace.delete("caches", "source-shard-1")
    wait_for("a problem", lambda: "source-shard-1 was deleted" in source.status()["message"])
    assert source.condition("Ready")["status"] == "False"
    assert source.command("GET", KEYS[0]) == "after"

    fork = namespace.new_cache("fork", "startup", shards=2, restore=restore)
    assert fork.wait_ready()["restore"]["index"]
    assert values(fork) == ["before"] * 2
    assert_messages_cross(fork)


@pytest.mark.long
def test_a_new_cache_has_no_part_of_a_transaction(namespace):
    source = namespace.new_cache("source", "startup", shards=2, backup=namespace.backup_store())
    source.wait_ready()
    source.wait_backed_up()
    write(source, "archived")
    # A restore that goes back omits the last millisecond of the shortest archive.
    source.command("SET", f"{{{KEYS[0]}}}later", 1)
    source.back_up()
    # The generated key of shard 0 opens the archives of both shards.
    restore = {"archive": archive_of(source)}

    # The deletion archives the transaction only at shard 1, which has decided it.
    source.command("MSET", KEYS[0], "torn", KEYS[1], "torn")
    namespace.delete("caches", "source-shard-1")
    wait_for("a problem", lambda: "source-shard-1 was deleted" in source.status()["message"])

    fork = namespace.new_cache("fork", "startup", shards=2, restore=restore)
    fork.wait_ready()
    assert values(fork) == ["archived"] * 2
    assert "shard 0 ends before its part of a transaction" in str(fork.events("Problem"))

    def records():
        names = map(name_of, namespace.list("secrets", "pontoon.dev/backups-of"))
        return {name: json.loads(namespace.secret(name)["record.json"]) for name in names}

    # Shard 1 needs the Secret of shard 0, which must not keep the grace period from starting.
    namespace.delete("caches", "source")
    wait_for("both to start", lambda: sum(bool(r["goneMs"]) for r in records().values()) == 2)
    for name, record in records().items():
        namespace.put_secret(name, {"record.json": json.dumps({**record, "goneMs": 1})})
    wait_for("the expiry", lambda: not namespace.list("secrets", "pontoon.dev/backups-of"))


@pytest.mark.long
def test_primaries_return_to_different_machines(namespace):
    cache = namespace.new_cache("wide", "premium", shards=2)
    cache.wait_ready()
    first, second = shards_of(cache)
    write(cache, "kept")

    def machines():
        return Counter(shard.machine_of(shard.primary()) for shard in (first, second))

    def share_a_machine():
        if len(machines()) == 2:
            namespace.delete("pods", second.primary())
            time.sleep(5)
            cache.wait_ready()
        return len(machines()) == 1

    wait_for("both primaries on one machine", share_a_machine, 400)
    wait_for("the primaries to be spread", lambda: len(machines()) == 2, 120)
    assert values(cache) == ["kept"] * 2
    assert_messages_cross(cache)
