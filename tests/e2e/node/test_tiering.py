"""A tiered service holds more data than memory, and clients see no difference."""

import json
import os
import signal
from pathlib import Path

import pytest
import redis

from harness import metrics, pontoon, wait_for
from ports import free_port
from suspension import suspend
from tiered_data import (
    assert_filled,
    assert_within_memory,
    content,
    fill,
    keys_for,
    local_client,
    name,
    tiering,
    wait_indexed,
    wait_tiered,
)

MEMORY_MIB = 64
FLAGS = ["--tiered", "--memory", MEMORY_MIB, "--unrestricted"]
# Twice the plan's memory.
KEYS = keys_for(2 * MEMORY_MIB)


@pytest.fixture
def new_tiered(new_cluster):
    def start(plan="hobbyist", *flags):
        cluster = new_cluster(plan, *FLAGS, *flags)
        wait_tiered(cluster)
        return cluster

    return start


def digest(cluster):
    return wait_for("equal digests", lambda: cluster.admin("digest"))["nodes"][0]["digest"]


def test_data_survives_a_restart_a_backup_and_a_restore(new_tiered, new_cluster, backup, tmp_path):
    cluster = new_tiered()
    client = cluster.client()
    fill(client, KEYS)
    assert_within_memory(client)
    assert_filled(client, KEYS)

    info = tiering(client)
    assert info["keys_on_disk"] > KEYS / 2 and info["disk_reads"] > KEYS / 2
    assert info["disk_reads_blocking"] == 0
    assert info["maxdata"] == 4 * MEMORY_MIB << 20
    assert f"pontoon_disk_reads_total {info['disk_reads']}" in metrics(cluster.primary())
    assert len(set(client.scan_iter(count=5000))) == KEYS

    expected = digest(cluster)
    cluster.kill_primary()
    cluster.wait_healthy()
    assert digest(cluster) == expected
    assert_filled(cluster.client(), KEYS)

    backup("create", "--dir", cluster.dir)
    service = ["--service", cluster.status()["cluster_id"]]
    assert json.loads(backup("verify", *service, "--output=json").stdout)["keys"] == KEYS
    target = ["--to", tmp_path / "restored", "--port", free_port(), "--memory", MEMORY_MIB]
    backup("restore", *service, *target)

    # The flag is not needed again, because the data says that the service is tiered.
    restored = new_cluster("hobbyist", directory=tmp_path / "restored")
    assert_filled(restored.client(), KEYS)
    assert_within_memory(restored.client())


def test_every_type_comes_back_from_disk(new_tiered):
    client = new_tiered().client()
    client.config_set("debug-cool-values", "always")
    text = "x" * 300
    for request, expected in [
        (f"SET string {text}", True),
        ("APPEND string y", 301),
        ("RENAME string renamed", True),
        ("GETRANGE renamed -2 -1", b"xy"),
        (f"HSET hash b {text} a 1", 2),
        ("HKEYS hash", [b"b", b"a"]),
        (f"RPUSH list {text} last", 2),
        ("RPOP list", b"last"),
        (f"SADD set {text} other", 2),
        ("SISMEMBER set other", True),
        (f"ZADD zset 2 {text} 1 first", 2),
        ("ZRANGE zset 0 0", [b"first"]),
        (f'JSON.SET document $ {{"text":"{text}","n":1}}', b"OK"),
        ("JSON.NUMINCRBY document $.n 1", b"[2]"),
        ("BF.ADD filter item", 1),
        ("BF.EXISTS filter item", 1),
    ]:
        assert client.execute_command(*request.split()) == expected, request

    assert client.eval("return redis.call('HGET', KEYS[1], 'a')", 1, "hash") == b"1"
    assert client.pipeline().lpos("list", text).sismember("set", text).execute() == [0, 1]
    info = tiering(client)
    assert info["disk_reads"] >= 12 and info["disk_reads_blocking"] == 0


def test_the_policy_applies_at_the_data_limit(new_tiered):
    client = new_tiered().client()
    client.config_set("maxdata", "80mb")
    with pytest.raises(redis.OutOfMemoryError):
        fill(client, KEYS)
    info = tiering(client)
    assert 0.98 < info["used_data"] / info["maxdata"] < 1.02

    client.config_set("maxmemory-policy", "allkeys-lru")
    fill(client, KEYS)
    assert client.info("stats")["evicted_keys"] > KEYS / 4
    assert tiering(client)["used_data"] < 1.02 * info["maxdata"]
    assert_within_memory(client)


def test_tiering_can_be_turned_on_and_off_again(new_cluster):
    cluster = new_cluster("hobbyist", "--memory", MEMORY_MIB, "--unrestricted")
    client = cluster.client()
    few = keys_for(20)
    fill(client, few)
    wait_for("the setting", lambda: client.config_set("tiered", "yes"))
    for number in range(200):
        client.set(f"extra:{number}", os.urandom(500_000))
    assert_filled(client, few)

    with pytest.raises(redis.ResponseError, match="but only 44 MiB fit in memory"):
        client.config_set("tiered", "no")
    client.delete(*(f"extra:{number}" for number in range(200)))
    client.config_set("tiered", "no")
    wait_for("all values to be in memory", lambda: tiering(client)["keys_on_disk"] == 0)

    cluster.kill_primary()
    cluster.wait_healthy()
    assert tiering(cluster.client())["tiered"] == 0
    assert_filled(cluster.client(), few)


@pytest.mark.long_lease
def test_a_promoted_standby_is_warm(new_tiered):
    cluster = new_tiered("business")
    client = cluster.client()
    count = keys_for(80)
    fill(client, 2000)

    # Idle times are coarse, and the popular values leave memory for certain only as the idlest.
    wait_for("the first values to be idle", lambda: client.object("idletime", name(1999)) >= 2)
    fill(client, count, first=2000)
    popular = [name(number) for number in range(0, 2000, 4)]

    standby = local_client(cluster, cluster.standby())

    def is_standby_warm():
        client.mget(popular)
        return tiering(standby)["values_preloaded"] >= 0.9 * len(popular)

    wait_for("the standby to load the popular values", is_standby_warm)
    cluster.switch_over(cluster.standby())
    new = cluster.client()
    assert new.mget(popular) == [content(number) for number in range(0, 2000, 4)]
    assert tiering(new)["disk_reads"] < 0.2 * len(popular)

    digest(cluster)
    assert_filled(cluster.client(), count)


def damage(path, value):
    """Overwrites a part of `value` in a file. Returns whether the file has it."""
    at = path.read_bytes().find(value[2000:2100])
    if at >= 0:
        with path.open("r+b") as file:
            file.seek(at)
            file.write(b"damage")
    return at >= 0


@pytest.mark.broken_disk
def test_a_corrupt_value_is_never_a_miss(new_tiered):
    cluster = new_tiered()
    client = cluster.client()
    client.config_set("debug-cool-values", "idle")
    fill(client, 200)
    wait_for("the values to leave memory", lambda: tiering(client)["keys_on_disk"] == 200)

    node = cluster.primary()
    suspend(cluster.process.pid)
    try:
        assert sum(damage(path, content(150)) for path in Path(node["dir"]).rglob("*.sst"))
        with pytest.raises(redis.ConnectionError):
            cluster.client(node).get(name(150))
        log = (Path(node["dir"]) / "log/node.log").read_text()
        assert "cannot read a value from the store" in log
    finally:
        cluster.process.send_signal(signal.SIGCONT)


@pytest.mark.long
def test_disk_use_levels_off_under_overwrites(new_tiered):
    client = new_tiered().client()
    for version in range(12):
        fill(client, KEYS, version)
        pipeline = client.pipeline(transaction=False)
        for number in range(2000):
            pipeline.delete(f"hash:{number}")
            pipeline.hset(f"hash:{number}", mapping=dict.fromkeys("abcd", content(number, version)))
        pipeline.execute()

    data = tiering(client)["used_data"]
    wait_for("a compaction", lambda: client.info()["store_disk_bytes"] < 2.5 * data)
    assert_filled(client, KEYS, 11)


@pytest.mark.long
def test_export_and_import_work_with_more_data_than_memory(new_tiered, tmp_path):
    source, target = new_tiered(), new_tiered()
    count = keys_for(80)
    fill(source.client(), count)
    dump = tmp_path / "dump.rdb"
    pontoon("export", dump, "--dir", source.dir)

    preview = pontoon("import", dump, "--dir", target.dir, "--dry-run", "--output=json")
    assert json.loads(preview.stdout)["fits"]
    pontoon("import", dump, "--dir", target.dir)
    assert_filled(target.client(), count)
    assert_within_memory(target.client())


def test_a_search_reads_its_documents_without_the_lock(new_tiered):
    client = new_tiered().client()
    command = client.execute_command
    command("FT.CREATE", "pages", "PREFIX", 1, "page:", "SCHEMA", "number", "NUMERIC")
    # The last document is too large to be fetched together with others.
    bodies = [content(n) for n in range(30)] + [content(30) * 100]
    for number, body in enumerate(bodies):
        client.hset(f"page:{number}", mapping={"number": number, "body": body})
    wait_indexed(client)
    client.config_set("debug-cool-values", "idle")
    wait_for("cold documents", lambda: tiering(client)["keys_on_disk"] == len(bodies))

    found = command("FT.SEARCH", "pages", "*", "RETURN", 1, "body", "LIMIT", 0, 100)
    assert [fields[1] for fields in found[2::2]] == bodies
    rows, cursor = command("FT.AGGREGATE", "pages", "*", "LOAD", 1, "body", "WITHCURSOR")
    assert (sorted(row[1] for row in rows[1:]), cursor) == (sorted(bodies), 0)
    assert tiering(client)["disk_reads_blocking"] == 0


def test_a_script_can_declare_more_values_than_fit_in_memory(new_tiered):
    client = new_tiered().client()
    names = [name(number) for number in range(30)]
    for number, key in enumerate(names):
        client.set(key, content(number) * 1000)

    lengths = "local n = 0 for _, k in ipairs(KEYS) do n = n + #redis.call('GET', k) end return n"
    assert client.eval("return 1", len(names), *names) == 1
    assert client.eval(lengths, len(names), *names) == 30 * 4_000_000
    assert_within_memory(client)
