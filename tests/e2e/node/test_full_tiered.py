"""Three full, evicting nodes of a tiered service stay within their containers' limits through a
failover, a replacement, a backup and a restore, or beside scripts over cold keys and a paused
standby. With the documented disk, they refuse no write.

The variables of test_full_cache.py set the time and the plan's memory.
"""

import collections
import contextlib
import itertools
import json
import os
import random
import shutil
import signal
import subprocess
import time

import pytest
from redis.exceptions import OutOfMemoryError
from test_full_cache import CONTAINER_MIB, PLAN_MIB, SECONDS, WRITERS, Monitor

from cache_load import Load, batches, key, strings, template, value
from cgroups import cgroup_dir, cpu_share, memory_limit, oom_kills, write_launcher
from harness import BIN, Cluster, pontoon, wait_for
from ports import free_port
from suspension import suspend
from tiered_data import tiering

# Node 4 is the replacement.
NODES = [1, 2, 3, 4]
STEP_TIMEOUT = 2 * max(PLAN_MIB, 256)
DISK_MIB = max(16 * PLAN_MIB, 14 * PLAN_MIB + 512)
PAUSE_SECONDS = 15
# The sets that the scripts use take half of the data, and twice the plan's memory.
SET_MEMBERS = 50
MEMBER_BYTES = 4000
SETS = (2 * PLAN_MIB << 20) // (SET_MEMBERS * MEMBER_BYTES)
SCRIPTS = [
    "for _, key in ipairs(ARGV) do redis.call('SISMEMBER', key, 'x') end",
    "for _, key in ipairs(ARGV) do redis.call('EXPIRE', key, 86400) end",
    "for _, key in ipairs(ARGV) do redis.call('SADD', key, 'x') redis.call('SREM', key, 'x') end",
    "redis.call('SUNIONSTORE', 'union', unpack(ARGV, 1, math.min(#ARGV, 5000)))",
]

pytestmark = [pytest.mark.alone, pytest.mark.long, pytest.mark.timeout(SECONDS + 6 * STEP_TIMEOUT)]


@pytest.fixture
def cluster(tmp_path):
    flags = ["--memory", PLAN_MIB, "--tiered", "--set=maxmemory_policy=allkeys-lru"]
    flags += ["--disk", DISK_MIB]
    cgroups = {node: [cgroup_dir(node), cgroup_dir(node, "cpu")] for node in NODES}
    flags += ["--program", write_launcher(tmp_path / "launcher", cgroups)]
    cluster = Cluster(tmp_path / "cluster", "premium", flags)
    with contextlib.ExitStack() as stack:
        for node in NODES:
            stack.enter_context(memory_limit(node, CONTAINER_MIB << 20))
            stack.enter_context(cpu_share(node))
        stack.callback(cluster.stop)
        cluster.start()
        yield cluster


def replace_standby(cluster, monitor):
    def run(*args):
        done = pontoon(*args, "--dir", cluster.dir, "--output=json", timeout=STEP_TIMEOUT)
        return json.loads(done.stdout)

    old = cluster.standby()
    del monitor.pids[old["id"]]
    os.rename(old["dir"], old["dir"] + "-gone")
    os.kill(old["pid"], signal.SIGKILL)
    shutil.rmtree(old["dir"] + "-gone", ignore_errors=True)

    new = run("cluster", "add-node")
    addresses = ["--peer-addr", new["peer_addr"], "--client-addr", new["client_addr"]]
    run("admin", "replace", "--old", old["id"], "--id", new["id"], *addresses)
    run("cluster", "remove-node", "--node", old["id"])
    monitor.peaks[new["id"]] = 0
    monitor.pids[new["id"]] = int((cgroup_dir(new["id"]) / "cgroup.procs").read_text())


def restore_within_the_plan(archive, directory):
    target = ["--to", directory, "--port", free_port(), "--memory", PLAN_MIB]
    with memory_limit("restore", CONTAINER_MIB << 20):
        join = f'echo $$ >"{cgroup_dir("restore")}/cgroup.procs" && exec "$@"'
        command = ["sh", "-c", join, "sh", BIN, "backup", "restore", *archive, *target]
        subprocess.run(list(map(str, command)), check=True, timeout=STEP_TIMEOUT)
        assert not oom_kills("restore")


def digest(cluster):
    report = wait_for("equal digests", lambda: cluster.admin("digest"), STEP_TIMEOUT)
    return report["nodes"][0]["digest"]


@pytest.mark.broken_disk
def test_a_full_tiered_cache_stays_up(cluster, new_cluster, tmp_path, record_property):
    master_key = tmp_path / "master.key"
    master_key.write_text(os.urandom(32).hex())
    archive = ["--store", tmp_path / "archive", "--master-key", master_key]
    numbers = itertools.count()
    loads = [Load(cluster, batches(strings(36, 1024), numbers)) for _ in range(WRITERS)]
    monitor = Monitor(cluster, loads)

    with contextlib.ExitStack() as stack:
        stack.callback(monitor.check)
        for load in loads:
            stack.enter_context(load)
        monitor.evict_until(0)
        full_since = time.monotonic()

        monitor.evict_until(full_since + SECONDS / 4)
        monitor.fail_over()
        monitor.evict_until(full_since + SECONDS / 2)
        replace_standby(cluster, monitor)
        monitor.evict_until(full_since + SECONDS * 3 / 4)
        pontoon("backup", "create", "--dir", cluster.dir, *archive, timeout=STEP_TIMEOUT)
        monitor.evict_until(full_since + SECONDS)
        full_seconds = time.monotonic() - full_since

    # A full cache evicts even without writes, as when a client connects.
    cluster.command("CONFIG", "SET", "maxmemory-policy", "noeviction")
    expected = digest(cluster)
    info = tiering(cluster.client())
    pontoon("backup", "create", "--dir", cluster.dir, *archive, timeout=STEP_TIMEOUT)
    monitor.check()
    archive += ["--service", cluster.status()["cluster_id"]]
    cluster.stop()

    restore_within_the_plan(archive, tmp_path / "restored")
    assert digest(new_cluster("hobbyist", directory=tmp_path / "restored")) == expected
    record_property(
        "figure",
        f"peaks {list(monitor.peaks.values())} of {CONTAINER_MIB} MiB; full for "
        f"{full_seconds:.0f} s; {next(numbers)} keys written; "
        f"holds {info['used_data'] >> 20} of {info['maxdata'] >> 20} MiB",
    )


def large_hashes():
    request = template("HSET <24> head <8000> body <8000>")
    return lambda number: [request % (key(number, 24), value(number, 8000), value(-number, 8000))]


def restore_sets(client):
    """Writes the sets that are missing, and marks the others as used without reading them."""
    client.sadd("model", *(value(number, MEMBER_BYTES) for number in range(SET_MEMBERS)))
    pipeline = client.pipeline(transaction=False)
    for number in range(SETS):
        pipeline.copy("model", f"set:{number}").touch(f"set:{number}")
    pipeline.execute()


def run_script(client, rng):
    """Only a script over more than a few megabytes may be refused."""
    count = rng.choice([10, SETS // 8, SETS // 3, SETS])
    names = [f"set:{number}" for number in rng.sample(range(SETS), count)]
    try:
        client.eval(rng.choice(SCRIPTS), 0, *names)
    except OutOfMemoryError:
        assert count > 10
        return "refused"
    return "ran"


def test_scripts_and_a_paused_standby_cause_no_kill_or_refusal(cluster, record_property):
    rng = random.Random(0)
    client = cluster.client(socket_timeout=STEP_TIMEOUT)
    # As in Redis, other clients would get BUSY during a long script.
    cluster.command("CONFIG", "SET", "busy-reply-threshold", 1000 * STEP_TIMEOUT)
    numbers = itertools.count()
    shapes = [strings(36, 1024), strings(36, 12_000), large_hashes()]
    loads = [Load(cluster, batches(shape, numbers)) for shape in shapes]
    monitor = Monitor(cluster, loads)
    outcomes = collections.Counter()

    def run_scripts(seconds):
        deadline = time.monotonic() + seconds
        restore_sets(client)
        while True:
            outcomes[run_script(client, rng)] += 1
            loads[0].wait_for_writes()
            monitor.check()
            if time.monotonic() >= deadline:
                return

    with contextlib.ExitStack() as stack:
        stack.callback(monitor.check)
        for load in loads:
            stack.enter_context(load)
        monitor.evict_until(0)

        end = time.monotonic() + SECONDS
        while time.monotonic() < end:
            pid = cluster.standby()["pid"]
            suspend(pid)
            try:
                run_scripts(PAUSE_SECONDS)
            finally:
                os.kill(pid, signal.SIGCONT)
            run_scripts(PAUSE_SECONDS)

    cluster.command("CONFIG", "SET", "maxmemory-policy", "noeviction")
    digest(cluster)
    monitor.check()
    assert outcomes["ran"] and tiering(client)["disk_reads_blocking"]
    record_property(
        "figure",
        f"peaks {list(monitor.peaks.values())} of {CONTAINER_MIB} MiB; scripts {dict(outcomes)}; "
        f"{next(numbers)} keys written",
    )
