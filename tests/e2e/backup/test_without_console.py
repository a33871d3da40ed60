"""`pontoon backup`: undoing a restore, data that does not fit, and nodes started by hand."""

import fcntl
import json
import os
import shutil
import subprocess

import pytest
import redis

from harness import BIN, connect, pontoon, stop_process, wait_for
from ports import STEADY, free_port


@pytest.mark.long
@pytest.mark.parametrize("is_archive_lost", [False, True], ids=["log", "full"])
def test_a_restore_in_place_keeps_unarchived_writes(new_cluster, backup, tmp_path, is_archive_lost):
    cluster = new_cluster()
    old_id = cluster.status()["cluster_id"]
    # A variable that is meant for --addr does not disturb --dir.
    backup("create", "--dir", cluster.dir, env={**os.environ, "PONTOON_CLUSTER_ID": "other"})
    wait_for("a write", lambda: cluster.client().set("unarchived", 1))
    cluster.stop()

    def restore(*flags):
        return backup("restore", "--service", old_id, "--in-place", cluster.dir, *flags)

    done = restore("--archive-only")
    assert list(cluster.dir.rglob("node-1/log/node.log"))
    assert f"--replaced {old_id}" in done.stdout and "changes nothing" not in done.stderr

    archive = ["archive", "--dir", cluster.dir, "--replaced"]
    if is_archive_lost:
        shutil.rmtree(tmp_path / "archive")
        refused = backup(*archive, old_id, check=False)
        for record in refused.stderr.split("by deleting ")[1].strip().split(" and "):
            os.unlink(record)
    assert "does not exist" in backup(*archive, "unknown", check=False).stderr
    backup(*archive, old_id)
    assert "no new backups" in backup(*archive, old_id).stdout
    backup("verify")

    restore()
    cluster.start()
    assert wait_for("the write", lambda: cluster.client().keys()) == [b"unarchived"]

    cluster.stop()
    assert "changes nothing" in restore().stderr


def test_replaced_nodes_are_archived_by_one_process_at_a_time(new_cluster, backup):
    cluster = new_cluster()
    old_id = cluster.status()["cluster_id"]
    backup("create", "--dir", cluster.dir)
    cluster.stop()
    backup("restore", "--service", old_id, "--in-place", cluster.dir)
    command = backup("archive", "--dir", cluster.dir, "--replaced", old_id).args

    lock = os.open(cluster.dir / "replaced" / old_id, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as second:
        has_waited = any("waiting for another process" in line for line in second.stderr)
        os.close(lock)
        second.communicate()

    assert has_waited and second.returncode == 0


def test_a_full_cache_fits_its_own_size_and_no_smaller_one(new_cluster, backup, tmp_path):
    cluster = new_cluster("hobbyist", "--memory", 48)
    client = cluster.client()

    def is_full():
        try:
            client.set(client.dbsize(), bytes(3 << 20))
        except redis.OutOfMemoryError:
            memory = client.info("memory")
            return client.dbsize() * (3 << 20) > memory["maxmemory"]

    wait_for("a full cache", is_full)
    backup("create", "--dir", cluster.dir)

    def restore(*size):
        target = ["--to", tmp_path / "new", "--port", free_port()]
        return backup("restore", *target, "--memory", *size, check=False)

    for size in [32], [47, "--source-memory", 48]:
        refused = restore(*size)
        assert refused.returncode == 1 and "choose a plan or size with at least" in refused.stderr
        assert not (tmp_path / "new").exists()

    done = restore(48)
    assert done.returncode == 0 and "the cache is full" in done.stdout, done


def test_a_restore_counts_the_indexes(new_cluster, backup, tmp_path):
    cluster = new_cluster("hobbyist", "--memory", 128)
    client = cluster.client()
    # The index keeps each one-byte element as a float, so it is four times as large as the data.
    field = "v VECTOR FLAT 6 TYPE UINT8 DIM 32768 DISTANCE_METRIC L2"
    wait_for("the index", lambda: client.execute_command(*f"FT.CREATE i SCHEMA {field}".split()))
    pipeline = client.pipeline(transaction=False)
    for number in range(250):
        pipeline.hset(number, "v", bytes([number]) * 32768)
    pipeline.execute()
    backup("create", "--dir", cluster.dir)

    target = ["--to", tmp_path / "new", "--port", free_port()]
    refused = backup("restore", *target, "--memory", 40, check=False)
    assert refused.returncode == 1 and "including 32 MiB of search indexes" in refused.stderr
    backup("restore", *target, "--memory", 64)


class Node:
    """A `pontoon node` that is configured by variables, as in cluster/nodes/."""

    def __init__(self, directory, variables):
        self.variables = variables
        self.log = directory.with_suffix(".log")

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([BIN, "node"], env=self.variables, stderr=log)

    def stop(self):
        stop_process(self.process)


class ManualCluster:
    """The certificates and configuration of two nodes. The CA outlives a change of cluster id."""

    def __init__(self, directory, cluster_id):
        self.id = cluster_id
        self.dir = directory / cluster_id
        self.certs = directory / "certs"
        self.peers = {node: f"127.0.0.1:{free_port()}" for node in (1, 2)}
        self.clients = {node: f"127.0.0.1:{free_port()}" for node in (1, 2)}

        for name in "admin", "gateway", "node-1", "node-2":
            (self.certs / f"{name}.pem").unlink(missing_ok=True)
        pontoon("certs", "--dir", self.certs, "--cluster-id", self.id, "--node", 1, "--node", 2)

        self.flags = ["--addr", self.peers[1], "--cluster-id", self.id]
        for flag, file in ("--ca", "ca.pem"), ("--cert", "admin.pem"), ("--key", "admin.key"):
            self.flags += [flag, self.certs / file]

    def variables(self, node):
        members = [
            f'{{ id = {n}, peer_addr = "{self.peers[n]}", client_addr = "{self.clients[n]}" }}'
            for n in self.peers
        ]
        keys = {
            "node_id": node,
            "cluster_id": self.id,
            "bootstrap": json.dumps(node == 1),
            "data_dir": self.dir / f"node-{node}",
            "client_addr": self.clients[node],
            "peer_addr": self.peers[node],
            "password_file": self.certs / "password",
            "tls_cert": self.certs / "server.pem",
            "tls_key": self.certs / "server.key",
            "peer_ca": self.certs / "ca.pem",
            "peer_cert": self.certs / f"node-{node}.pem",
            "peer_key": self.certs / f"node-{node}.key",
            "members": f"[{', '.join(members)}]",
            **dict(setting.split("=") for setting in STEADY),
        }
        return os.environ | {f"PONTOON_{key.upper()}": str(value) for key, value in keys.items()}

    def client(self, node):
        port = int(self.clients[node].split(":")[1])
        password = (self.certs / "password").read_text().strip()
        return connect(port, ssl=True, ssl_ca_certs=self.certs / "ca.pem", password=password)

    def admin(self, *args):
        return wait_for(f"admin {args[0]}", lambda: pontoon("admin", *args, *self.flags))


@pytest.mark.long
def test_nodes_started_by_hand_are_backed_up_and_restored(launch, backup, tmp_path):
    old = ManualCluster(tmp_path, "c-1")
    pontoon("node", "--init", env=old.variables(1))
    nodes = [launch(Node, old.variables(node)) for node in (1, 2)]
    wait_for("a write", lambda: old.client(1).set("first", 1))
    full = wait_for("a full backup", lambda: backup("create", *old.flags, "--output", "json"))
    wait_for("a write", lambda: old.client(1).set("second", 1))
    wait_for("the log", lambda: backup("archive", *old.flags))
    for node in nodes:
        node.stop()

    def restore(cluster, **options):
        return backup("restore", "--node", env=cluster.variables(1), **options)

    assert "choose a new one" in restore(old, check=False).stderr
    new = ManualCluster(tmp_path, "c-2")
    restore(new)
    assert (new.dir / "node-1").stat().st_mode & 0o077 == 0
    assert "is not empty" in restore(new, check=False).stderr

    for node in 1, 2:
        launch(Node, new.variables(node))
    new.admin("add", "--id", 2, "--peer-addr", new.peers[2], "--client-addr", new.clients[2])
    new.admin("promote", "--id", 2)
    assert sorted(wait_for("the data", lambda: new.client(2).keys())) == [b"first", b"second"]

    target = ["--to", tmp_path / "full", "--port", free_port(), "--output", "json"]
    restored = json.loads(backup("restore", "--full-backup", *target).stdout)
    assert restored["index"] == json.loads(full.stdout)["manifests"][0]["part"]["last"]["index"]
