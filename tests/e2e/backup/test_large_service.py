"""A large Business service under writes: restart, replacement, backup, verification and restore.

PONTOON_DATA_MIB (256) sets the size of the data and PONTOON_VALUE_BYTES (1000) that of a value.
The test needs 2.5 times the data in memory, and seven times on disk. Values do not compress.
"""

import contextlib
import json
import os
import random
import re
import shutil
import signal
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from cgroups import memory_limit
from harness import BIN, Cluster, pontoon, wait_for
from ports import free_port
from resp import encode
from suspension import suspend

MIB = 1 << 20
DATA_MIB = int(os.environ.get("PONTOON_DATA_MIB", "256"))
VALUE_BYTES = int(os.environ.get("PONTOON_VALUE_BYTES", "1000"))
KEY = b"key:%012d"
PAIR_BYTES = len(KEY % 0) + VALUE_BYTES
KEYS = DATA_MIB * MIB // PAIR_BYTES
BATCH_KEYS = max(1, MIB // PAIR_BYTES)
# The default from 4 GiB on. A node purges its log when that has four segments.
SEGMENT_MIB = max(1, min(64, DATA_MIB // 64))
MEMORY_MIB = 2 * KEYS * (PAIR_BYTES + 100) // MIB + 256
# The background writer overwrites a thousandth of the keys each second.
WRITES_PER_SECOND = KEYS // 1000
STEP_TIMEOUT = 120 + DATA_MIB // 4
NOISE = random.Random(0).randbytes(16 * MIB + VALUE_BYTES)
SET = b"*5\r\n$3\r\nSET\r\n$16\r\n" + KEY + b"\r\n$%d\r\n%s\r\n$2\r\nEX\r\n$5\r\n86400\r\n"

pytestmark = [
    pytest.mark.long,
    pytest.mark.alone,
    pytest.mark.root,
    pytest.mark.timeout(5 * STEP_TIMEOUT),
]


def value(key, version):
    start = (key + version * 7919) * (VALUE_BYTES + 1) % (16 * MIB)
    return NOISE[start : start + VALUE_BYTES]


def write(cluster, batches):
    """Writes batches of (key, version), two at a time. Every write must succeed."""
    with cluster.socket() as connection, connection.makefile("rb") as replies:

        def confirm(count):
            assert replies.read(5 * count).replace(b"+OK\r\n", b".") == b"." * count

        connection.sendall(encode("AUTH", cluster.status()["password"]))
        confirm(1)
        pending = 0
        for batch in batches:
            requests = [SET % (key, VALUE_BYTES, value(key, version)) for key, version in batch]
            connection.sendall(b"".join(requests))
            confirm(pending)
            pending = len(requests)
        confirm(pending)


def fill(cluster, count):
    """Writes version 0 of the first `count` keys."""
    ranges = (range(n, min(count, n + BATCH_KEYS)) for n in range(0, count, BATCH_KEYS))
    write(cluster, ([(key, 0) for key in keys] for keys in ranges))


@contextlib.contextmanager
def background_writes(cluster, versions):
    """Overwrites random keys of the upper half, and records their versions."""
    stop = threading.Event()

    def batches():
        while not stop.wait(0.02):
            keys = random.sample(range(KEYS // 2, KEYS), 1 + WRITES_PER_SECOND // 50)
            versions.update({key: versions.get(key, 0) + 1 for key in keys})
            yield [(key, versions[key]) for key in keys]

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write, cluster, batches())
        try:
            yield
        finally:
            stop.set()
            writer.result()


class LargeCluster(Cluster):
    def wait_healthy(self):
        wait_for("the data to load", lambda: self.client().dbsize() >= 0, STEP_TIMEOUT)
        super().wait_healthy()

    def run(self, *args):
        done = pontoon(*args, "--dir", self.dir, "--output=json", timeout=STEP_TIMEOUT)
        return json.loads(done.stdout)

    def report(self, verb, node):
        """One node's part of `pontoon admin VERB`, which fails while another node is down."""
        done = pontoon("admin", verb, "--dir", self.dir, "--output=json", check=False)
        return {n["id"]: n for n in json.loads(done.stdout)["nodes"]}[node["id"]]

    def wait_for_index(self, node, field, index):
        def reached():
            # Each probe starts a process, which competes with the nodes.
            time.sleep(0.25)
            return self.report("status", node)[field] >= index

        wait_for(f"{field} of node {node['id']} to reach {index}", reached, STEP_TIMEOUT)

    def wait_caught_up(self, node):
        self.wait_for_index(node, "applied", self.report("status", self.primary())["applied"])


def node_log(node):
    return (Path(node["dir"]) / "log/node.log").read_text()


def size_of(directory):
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def write_without(cluster, standby):
    """Keeps the standby down until the primary has twice had reason to purge its log."""
    primary = cluster.primary()
    suspend(cluster.process.pid)
    try:
        os.kill(standby["pid"], signal.SIGKILL)
        wait_for("the alarm", lambda: "no standby" in cluster.report("status", primary)["state"])
        for _ in range(2):
            applied = cluster.report("status", primary)["applied"]
            fill(cluster, 5 * SEGMENT_MIB * BATCH_KEYS)
            cluster.wait_for_index(primary, "snapshot", applied + 1)
        return cluster.report("log", primary)["bytes"]
    finally:
        cluster.process.send_signal(signal.SIGCONT)


def replace(cluster, old):
    """Destroys a node and replaces it. Returns the bytes of the only snapshot that this takes."""
    os.rename(old["dir"], old["dir"] + "-gone")
    os.kill(old["pid"], signal.SIGKILL)
    shutil.rmtree(old["dir"] + "-gone", ignore_errors=True)

    new = cluster.run("cluster", "add-node")
    addresses = ["--peer-addr", new["peer_addr"], "--client-addr", new["client_addr"]]
    cluster.run("admin", "replace", "--old", old["id"], "--id", new["id"], *addresses)
    cluster.run("cluster", "remove-node", "--node", old["id"])
    cluster.wait_caught_up(new)

    [received] = re.findall(r"snapshot received.*bytes\D+(\d+)", node_log(cluster.standby()))
    return int(received)


def verify(archive):
    """Verifies the backup under a memory limit, which also covers shared memory."""
    command = ["sh", "-c", 'read -r _ && exec "$@"', "sh", BIN, "backup", "verify", *archive]
    with memory_limit("verify", 512 * MIB) as confine:
        process = subprocess.Popen(command, stdin=subprocess.PIPE)
        try:
            confine(process.pid)
            process.communicate(b"start\n", STEP_TIMEOUT)
        finally:
            process.kill()
        assert process.wait() == 0


def digest(cluster):
    report = wait_for("digests", lambda: cluster.admin("digest"))
    assert report["same"]
    return report["nodes"][0]["digest"]


def assert_values(cluster, versions):
    """Checks every key that was overwritten, and a sample of the others."""
    client = cluster.client()
    assert client.dbsize() == KEYS
    keys = [*versions, *range(0, KEYS, 100)]
    for start in range(0, len(keys), BATCH_KEYS):
        batch = keys[start : start + BATCH_KEYS]
        for key, found in zip(batch, client.mget([KEY % key for key in batch]), strict=True):
            assert found == value(key, versions.get(key, 0)), f"key {key}"


@pytest.mark.broken_disk
def test_large_service(launch, tmp_path, record_property):
    flags = [f"--memory={MEMORY_MIB}", f"--disk={6 * MEMORY_MIB}"]
    flags += [f"--set=log_segment_bytes={SEGMENT_MIB * MIB}"]
    cluster = launch(LargeCluster, "business", flags)
    pontoon("backup", "keygen", "--out", tmp_path / "master.key")
    backups = tmp_path / "archive"
    store = ["--store", backups, "--master-key", tmp_path / "master.key"]
    archive = [*store, "--service", cluster.status()["cluster_id"]]
    versions = {}
    times = [time.monotonic()]

    def finished(step, size):
        times.append(time.monotonic())
        figure = f"{step}: {times[-1] - times[-2]:.1f} s, {size / MIB:.0f} MiB"
        print(figure, flush=True)
        record_property("figure", figure)

    fill(cluster, KEYS)
    standby = cluster.standby()
    cluster.wait_caught_up(standby)
    finished(f"load {KEYS} keys", KEYS * PAIR_BYTES)

    with background_writes(cluster, versions):
        retained = write_without(cluster, standby)
        finished("retain the log for the absent standby", retained)
        cluster.wait_caught_up(standby)
        assert "receiving a snapshot" not in node_log(standby)
        finished("restart the standby and replay that log", retained)

        cluster.wait_healthy()
        finished("replace the standby from a snapshot", replace(cluster, cluster.standby()))
        cluster.run("backup", "create", *store)
        full_backup = size_of(backups)
        finished("back up", full_backup)
        verify(archive)
        finished("verify within 512 MiB", full_backup)

    expected = digest(cluster)
    cluster.run("backup", "archive", *store)
    cluster.stop()
    shutil.rmtree(cluster.dir)
    finished("archive the log and delete the service", size_of(backups) - full_backup)

    target = ["--to", tmp_path / "restored", "--port", free_port(), "--memory", MEMORY_MIB]
    pontoon("backup", "restore", *archive, *target, timeout=STEP_TIMEOUT)
    finished("restore", size_of(backups))
    restored = launch(LargeCluster, "hobbyist", flags, directory=tmp_path / "restored")
    finished("start the restored node", restored.client().info("memory")["used_memory"])

    assert digest(restored) == expected
    assert_values(restored, versions)
    finished(f"compare digests and {len(versions)} overwritten keys", len(versions) * PAIR_BYTES)
