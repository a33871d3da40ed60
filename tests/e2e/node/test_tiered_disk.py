"""A tiered node lives within its disk, and neither reads nor evicts more than it must."""

import contextlib
import json
import os
import random
import signal
import subprocess
from pathlib import Path

import pytest
import redis

from cache_load import value
from harness import BIN, wait_for
from suspension import suspend
from tiered_data import batches, fill, keys_for, tiering, wait_indexed, wait_tiered

DOCUMENTED_DISK_MIB = {64: 1408, 256: 4096}


@pytest.fixture
def new_cache(new_cluster):
    def start(*flags, memory_mib=64):
        common = ["--tiered", "--unrestricted", "--set=maxmemory_policy=allkeys-lru"]
        cluster = new_cluster("hobbyist", "--memory", memory_mib, *common, *flags)
        wait_tiered(cluster)
        return cluster

    return start


def write(client, count, request):
    for numbers in batches(count):
        pipeline = client.pipeline(transaction=False)
        for number in numbers:
            pipeline.execute_command(*request(number))
        pipeline.execute()


def fields(number, count, length):
    return [word for n in range(count) for word in (f"f{n}", value(number * count + n, length))]


def cool_all(client):
    client.config_set("debug-cool-values", "idle")
    wait_for("cold values", lambda: tiering(client)["keys_on_disk"] == client.dbsize())


@pytest.mark.heavy
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("memory_mib", "written_mib"),
    [
        (64, 600),
        pytest.param(64, 3000, marks=pytest.mark.long),
        pytest.param(256, 5000, marks=pytest.mark.long),
    ],
)
def test_an_evicting_cache_fits_the_documented_disk(new_cache, memory_mib, written_mib):
    cluster = new_cache("--disk", DOCUMENTED_DISK_MIB[memory_mib], memory_mib=memory_mib)
    client = cluster.client()
    write(client, written_mib * 64, lambda n: ["HSET", f"page:{n}", *fields(n, 4, 4090)])

    assert tiering(client)["used_data"] > 0.98 * (4 * memory_mib << 20)


@pytest.mark.heavy
def test_a_growing_stream_evicts_gradually(new_cache):
    client = new_cache().client()
    client.config_set("maxmemory", "11mb")
    client.config_set("maxdata", "64mb")
    fill(client, keys_for(46))
    # The stream must be more recent than every page.
    wait_for("the pages to be idle", lambda: client.object("idletime", f"cold:{keys_for(46) - 1}"))

    step = 250_000
    while client.dbsize() > keys_for(25):
        before = client.dbsize()
        write(client, 50, lambda n: ["XADD", "events", "*", "text", value(n, step // 50)])
        assert (before - client.dbsize()) * 4000 < 25 * step
    assert client.memory_usage("events") > 8 << 20


def test_lengths_need_no_value(new_cache):
    cluster = new_cache()
    client = cluster.client()
    members = [value(number, 300) for number in range(5)]
    client.set("string", members[0])
    client.hset("hash", mapping=dict.fromkeys(members[:2], 1))
    client.rpush("list", *members[:3])
    client.sadd("set", *members[:4])
    client.zadd("zset", dict.fromkeys(members, 1))
    cool_all(client)
    wait_for("the keys to be idle", lambda: client.object("idletime", "zset"))

    commands = {"string": "STRLEN", "hash": "HLEN", "list": "LLEN", "set": "SCARD", "zset": "ZCARD"}
    for (key, command), length in zip(commands.items(), [300, 2, 3, 4, 5], strict=True):
        assert client.execute_command(command, key) == length
        assert client.eval("return redis.call(ARGV[1], ARGV[2])", 0, command, key) == length
        assert client.memory_usage(key) > 300
        for other in set(commands.values()) - {command}:
            with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
                client.execute_command(other, key)

    assert tiering(client)["disk_reads"] == 0
    assert all(client.object("idletime", key) for key in commands)


def bytes_read_for_values(node):
    threads = Path(f"/proc/{node['pid']}/task").iterdir()
    total = 0
    for thread in threads:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if (thread / "comm").read_text() == "cold-reads\n":
                total += int((thread / "io").read_text().split()[1])
    return total


@pytest.mark.heavy
def test_long_keys_do_not_enlarge_reads(new_cache, backup, record_property):
    cluster = new_cache()
    client = cluster.client()
    count = 50_000
    write(client, count, lambda n: ["SET", f"{n:0200}", value(n, 4000)])

    def read_some():
        for number in random.sample(range(count), 1000):
            assert client.get(f"{number:0200}") == value(number, 4000)
        info = tiering(client)
        reads = info["disk_reads"] + info["values_preloaded"]
        return bytes_read_for_values(cluster.primary()), reads

    bytes_before, reads_before = read_some()
    bytes_after, reads_after = read_some()
    each = (bytes_after - bytes_before) / (reads_after - reads_before)
    record_property("figure", f"{each:.0f} bytes for each read")
    assert 3000 < each < 7000

    # Verification has its own reader for the files' indexes.
    backup("create", "--dir", cluster.dir)
    verified = backup("verify", "--service", cluster.status()["cluster_id"], "--output=json")
    assert json.loads(verified.stdout)["keys"] == count


@pytest.mark.heavy
@pytest.mark.parametrize("count", [1000, pytest.param(14_000, marks=pytest.mark.long)])
def test_sorting_reads_cold_documents_and_counts_them(new_cache, count):
    client = new_cache().client()
    command = client.execute_command
    command("FT.CREATE", "pages", "SCHEMA", "title", "TEXT", "SORTABLE")
    write(client, count, lambda n: ["HSET", n, "title", f"t{count - n:06}", *fields(n, 12, 1000)])
    wait_indexed(client)
    cool_all(client)
    client.config_resetstat()

    found = command("FT.SEARCH", "pages", "*", "NOCONTENT", "SORTBY", "title", "LIMIT", 0, 2)
    assert list(map(int, found)) == [count, count - 1, count - 2]
    info = tiering(client)
    assert (info["disk_reads"], info["disk_reads_blocking"]) == (count, 0)


@pytest.fixture
def small_disk(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=160m", "small", disk], check=True)
    yield disk
    subprocess.run(["umount", "--lazy", disk], check=True)


def fill_disk(node, filler):
    # The last block of a log file has room for a few more lines.
    for path in [filler, *Path(node["dir"]).glob("log/*")]:
        with contextlib.suppress(OSError), path.open("ab", buffering=0) as file:
            while file.write(b"\n" * 65536):
                pass


def kill_on_a_full_disk(cluster, filler):
    node = cluster.primary()
    suspend(node["pid"])
    fill_disk(node, filler)
    os.kill(node["pid"], signal.SIGKILL)
    return node


@pytest.mark.root
@pytest.mark.broken_disk
@pytest.mark.full_disk
def test_a_node_without_a_free_byte_starts_or_says_why_not(small_disk, new_cache):
    sizes = ["disk_low_mib=16", "disk_ballast_mib=8", "log_segment_bytes=4194304"]
    cluster = new_cache(*(f"--set={size}" for size in sizes))
    cluster.client().set("key", "value")
    home = Path(cluster.primary()["dir"])
    cluster.stop()
    subprocess.run(["mv", home, small_disk / "node"], check=True)
    home.symlink_to(small_disk / "node")
    cluster.start()
    wait_for("the ballast", lambda: (home / "data/log/ballast").stat().st_size)

    filler = small_disk / "filler"
    killed = kill_on_a_full_disk(cluster, filler)
    wait_for("a restart", lambda: cluster.primary()["pid"] != killed["pid"])
    assert wait_for("the key", lambda: cluster.client().get("key")) == b"value"
    assert "exit status" not in cluster.log.read_text()

    # The first start has used up the ballast.
    kill_on_a_full_disk(cluster, filler)

    def is_reported():
        # A failed start can free a few blocks, in which the node then reports its own error.
        fill_disk(killed, filler)
        return "is full; free some space" in cluster.log.read_text()

    wait_for("the supervisor to name the cause", is_reported)
    assert "exit status: 101" not in cluster.log.read_text()

    filler.unlink()
    assert wait_for("the key", lambda: cluster.client().get("key")) == b"value"


def test_an_error_that_cannot_be_printed_is_no_panic(tmp_path):
    with Path("/dev/full").open("w") as full:
        done = subprocess.run([BIN, "node", "--config", tmp_path / "no"], stderr=full, check=False)
    assert done.returncode == 1
