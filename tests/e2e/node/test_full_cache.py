"""Three full, evicting nodes stay within their containers' limits through a failover, a restart and
a backup, and refuse no write.

PONTOON_FULL_SECONDS is how long each shape of data runs once the service is full, and
PONTOON_FULL_MIB is the plan's memory.
"""

import contextlib
import itertools
import os
import re
import time
from pathlib import Path

import pytest

from cache_load import SHAPES, Load, batches
from cgroups import cgroup_dir, cpu_share, memory_limit, oom_kills, write_launcher
from harness import Cluster, pontoon, wait_for

SECONDS = int(os.environ.get("PONTOON_FULL_SECONDS", 300))
PLAN_MIB = int(os.environ.get("PONTOON_FULL_MIB", 256))
CONTAINER_MIB = PLAN_MIB + 128
# For filling the service, for a restart and for a backup.
STEP_TIMEOUT = 2 * max(PLAN_MIB, 256)
NODES = [1, 2, 3]
WRITERS = 4

pytestmark = [pytest.mark.alone, pytest.mark.long, pytest.mark.timeout(SECONDS + 4 * STEP_TIMEOUT)]


@pytest.fixture
def cluster(tmp_path):
    flags = ["--memory", PLAN_MIB, "--set=maxmemory_policy=allkeys-lru"]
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


class Monitor:
    """Fails the test when a node exits or a write is refused, and keeps each node's peak memory."""

    def __init__(self, cluster, loads):
        self.cluster = cluster
        self.loads = loads
        self.pids = {node["id"]: node["pid"] for node in cluster.status()["nodes"]}
        self.peaks = dict.fromkeys(NODES, 0)

    def check(self):
        for node, pid in self.pids.items():
            if oom_kills(node):
                pytest.fail(f"the kernel killed node {node}; peaks {self.peaks} MiB")
            if str(pid) not in (cgroup_dir(node) / "cgroup.procs").read_text().split():
                pytest.fail(f"node {node} has exited, or runs outside its cgroup")
            self.peaks[node] = max(self.peaks[node], peak_mib(pid))

        if errors := [dict(load.errors) for load in self.loads if load.errors]:
            pytest.fail(f"writes failed: {errors}; peaks {self.peaks} MiB")

    def until(self, what, probe):
        wait_for(what, lambda: self.check() or probe(), SECONDS + STEP_TIMEOUT)

    def evict_until(self, deadline):
        """Waits until the primary has evicted more keys and the deadline has passed."""
        with self.cluster.client() as client:
            before = client.info("stats")["evicted_keys"]
            self.until("evictions", lambda: client.info("stats")["evicted_keys"] > before)
        self.until("the end of the phase", lambda: time.monotonic() >= deadline)

    def fail_over(self):
        """Kills the primary, and waits until it has restarted and caught up."""
        killed = self.cluster.kill_primary()["id"]
        del self.pids[killed]
        for load in self.loads:
            load.forgive_failover()

        def applied():
            nodes = self.cluster.admin("status")["nodes"]
            return {node["id"]: node.get("applied") or 0 for node in nodes}

        def new_pid():
            return int((cgroup_dir(killed) / "cgroup.procs").read_text())

        self.pids[killed] = wait_for("the restart", new_pid)
        goal = max(wait_for("the nodes' positions", applied, STEP_TIMEOUT).values())
        self.until(f"node {killed} to catch up", lambda: applied()[killed] >= goal)


def peak_mib(pid):
    """Peak resident memory without the binary's own pages, which the kernel can drop."""
    status = Path(f"/proc/{pid}/status").read_text()
    kib = {name: int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", status)}
    return (kib["VmHWM"] - kib["RssFile"]) // 1024


@pytest.mark.parametrize("shape", SHAPES)
def test_a_full_cache_stays_up(shape, cluster, tmp_path, record_property):
    master_key = tmp_path / "master.key"
    master_key.write_text(os.urandom(32).hex())
    archive = ["--store", tmp_path / "archive", "--master-key", master_key]
    numbers = itertools.count()
    loads = [Load(cluster, batches(SHAPES[shape], numbers)) for _ in range(WRITERS)]
    monitor = Monitor(cluster, loads)

    with contextlib.ExitStack() as stack:
        # A kill also explains any other failure.
        stack.callback(monitor.check)
        for load in loads:
            stack.enter_context(load)
        monitor.evict_until(0)
        full_since = time.monotonic()

        monitor.evict_until(full_since + SECONDS / 3)
        monitor.fail_over()
        monitor.evict_until(full_since + SECONDS * 2 / 3)
        pontoon("backup", "take", "--dir", cluster.dir, *archive, timeout=STEP_TIMEOUT)
        monitor.evict_until(full_since + SECONDS)
        full_seconds = time.monotonic() - full_since

    wait_for("equal digests", lambda: cluster.admin("digest"))
    monitor.check()
    memory = cluster.client().info("memory")
    record_property(
        "figure",
        f"peaks {list(monitor.peaks.values())} of {CONTAINER_MIB} MiB; "
        f"full for {full_seconds:.0f} s; holds {cluster.client().dbsize()} of {next(numbers)} keys "
        f"in {memory['used_memory'] >> 20} of {memory['maxmemory'] >> 20} MiB",
    )
