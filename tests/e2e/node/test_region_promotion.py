"""A planned promotion loses nothing, and a forced one keeps a prefix and archives the rest."""

import contextlib
import os
import shlex
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest
import redis

from chromium import node_modules
from harness import BIN, pontoon, wait_for
from ports import free_port
from regions import cluster_id, dev, region, start_standby, wait_equal


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def append_numbers(services, stop):
    """Appends to a list in whichever region accepts it. Returns how many were acknowledged."""
    clients = [service.client() for service in services]
    count = 0
    while not stop.is_set():
        try:
            clients[0].rpush("redis-py", count)
            count += 1
        except redis.ReadOnlyError:
            clients.reverse()
            time.sleep(0.005)
    return count


def numbers(service, key):
    return [int(number) for number in service.client().lrange(key, 0, -1)]


def wait_growth(service, key):
    client = service.client()
    before = client.llen(key)
    wait_for(f"{key} to write", lambda: client.llen(key) > before + 5)


@pytest.mark.downloads(install=node_modules)
@pytest.mark.long_lease
@pytest.mark.parametrize("durability", ["sync", "async"])
def test_ten_planned_promotions_lose_nothing_and_copy_nothing(new_cluster, stack, durability):
    east = new_cluster("business", f"--set=durability={durability}")
    west, _ = start_standby(stack, east, "business", f"--set=durability={durability}")
    ids = cluster_id(east), cluster_id(west)

    script = Path(__file__).with_name("region_writer.js")
    command = ["node", script, node_modules(), east.dir, west.dir]
    ioredis = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.callback(ioredis.kill)
    pool = stack.enter_context(ThreadPoolExecutor())
    stop = Event()
    stack.callback(stop.set)
    redis_py = pool.submit(append_numbers, [east, west], stop)

    blocked = pool.submit(east.client().blpop, "empty")
    wait_for("a blocked client", lambda: east.client().info("clients")["blocked_clients"])
    for standby in [west, east] * 5:
        assert dev("promote", standby)["promoted"]
        wait_growth(standby, "redis-py")
        wait_growth(standby, "ioredis")
    assert not dev("promote", east)["promoted"]
    assert "UNBLOCKED" in str(blocked.exception())

    stop.set()
    counts = {"redis-py": redis_py.result(), "ioredis": int(ioredis.communicate()[0])}
    wait_equal(east, west)
    for key, count in counts.items():
        assert numbers(east, key) == numbers(west, key) == list(range(count))
    assert (cluster_id(east), cluster_id(west)) == ids
    assert region(east)["generation"] == 11


def test_a_planned_promotion_completes_after_both_primaries_crash(new_cluster, stack):
    east = new_cluster()
    # The slow link holds the source's answer while the test kills both sides.
    west, link = start_standby(stack, east, "hobbyist", round_trip=0.4)
    east.client().set("last", 1)
    pids = [service.primary()["pid"] for service in (west, east)]
    source = east.client()

    command = [BIN, "dev", "promote", "--dir", west.dir]
    promotion = subprocess.Popen(command, stderr=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
    stack.callback(promotion.wait)
    log = east.dir / "node-1/log/node.log"
    wait_for("the handover", lambda: "handed over" in log.read_text())
    link.cut()
    with pytest.raises(redis.ReadOnlyError):
        source.set("refused", 1)
    for pid in pids:
        os.kill(pid, signal.SIGKILL)

    link.heal()
    wait_for("the promotion", lambda: west.client().set("first", 1))
    wait_equal(west, east)
    assert sorted(east.client().keys()) == [b"first", b"last"]


def fork_unreplicated(service, new_cluster, directory):
    words = shlex.split(region(service)["fork_command"])[1:]
    pontoon(*[{"DIR": directory, "PORT": free_port()}.get(word, word) for word in words])
    return new_cluster(directory=directory)


def test_a_source_that_was_cut_off_gives_way_and_its_writes_can_be_forked(
    new_cluster, stack, tmp_path
):
    east = new_cluster("business")
    west, link = start_standby(stack, east, "hobbyist")
    east.client().set("shared", 1, ex=3600)
    wait_equal(east, west)
    old_id = cluster_id(east)

    link.cut()
    east.client().set("stranded", 1)
    assert dev("promote", west, "--check")["role"] == "standby"
    forced = pontoon("dev", "promote", "--dir", west.dir, "--force")
    assert "behind" in forced.stderr and "promoted by force" in forced.stdout
    west.client().set("new", 1)

    link.heal()
    wait_for("a new copy", lambda: cluster_id(east) != old_id)
    wait_equal(west, east)
    assert sorted(east.client().keys()) == [b"new", b"shared"]

    fork = fork_unreplicated(east, new_cluster, tmp_path / "fork")
    assert sorted(fork.client().keys()) == [b"shared", b"stranded"]
    assert fork.client().set("writable", 1)

    dev("promote", east)
    east.client().set("back", 1)
    wait_equal(east, west)


def test_a_source_that_restarts_after_a_forced_promotion_accepts_no_write(new_cluster, stack):
    east = new_cluster()
    west, _ = start_standby(stack, east, "hobbyist")
    source = east.client()
    old_id = cluster_id(east)
    east.stop()
    dev("promote", west, "--force")
    west.client().set("new", 1)

    accepted = []

    def write_until_copied():
        while cluster_id(east) == old_id and not stop.is_set():
            with contextlib.suppress(redis.RedisError):
                accepted.append(source.incr("stranded"))
            time.sleep(0.001)

    pool = stack.enter_context(ThreadPoolExecutor())
    stop = Event()
    stack.callback(stop.set)
    writer = pool.submit(write_until_copied)
    east.start()
    writer.result(120)

    assert accepted == []
    wait_equal(west, east)
