"""The expiry times of hash fields survive every way in which a service's data is carried over."""

import json
from pathlib import Path

import pytest

from harness import pontoon, wait_for
from ports import free_port

FAR_MS = 4_102_444_800_000
# The number of fields of a hash in the compact encoding, and of one in a table.
SIZES = {"small": 6, "large": 600}


def write_fields(client, prefix):
    """Writes hashes in which fields expire, were persisted, were overwritten and never expired."""
    for name, size in SIZES.items():
        key, pipeline = f"{prefix}:{name}", client.pipeline(transaction=False)
        for number in range(size):
            pipeline.hsetex(key, f"f{number}", number, pxat=FAR_MS + number)
        pipeline.hpersist(key, "f0").hset(key, "f1", "new").hdel(key, "f2").hset(key, "plain", 1)
        pipeline.copy(key, f"{key}:copy").execute()


def read_fields(client):
    """The value and expiry time of every field of every hash."""
    found = {}
    for key in client.scan_iter(_type="hash"):
        values = client.hgetall(key)
        times = client.hpexpiretime(key, *values)
        for (field, value), at in zip(values.items(), times, strict=True):
            found[key.decode(), field.decode()] = value, at
    return found


def test_times_survive_a_restart_and_a_restore(new_cluster, tmp_path):
    cluster = new_cluster()
    key = tmp_path / "master.key"
    key.write_text("0f" * 32)
    archive = ["--store", tmp_path / "archive", "--master-key", key]

    # Half of the data is in the full backup, and half in the log archive.
    write_fields(cluster.client(), "stored")
    pontoon("backup", "take", "--dir", cluster.dir, *archive)
    write_fields(cluster.client(), "logged")
    pontoon("backup", "archive", "--dir", cluster.dir, *archive)
    expected = read_fields(cluster.client())
    assert expected["logged:large:copy", "f599"] == (b"599", FAR_MS + 599)
    assert [expected["stored:small", field][1] for field in ("f0", "f1", "plain")] == [-1] * 3

    cluster.stop()
    cluster.start()
    assert read_fields(cluster.client()) == expected

    def restore(name, *flags):
        target = ["--to", tmp_path / name, "--port", free_port(), *flags]
        pontoon("backup", "restore", *archive, "--service", cluster.status()["cluster_id"], *target)
        return read_fields(new_cluster(directory=tmp_path / name).client())

    assert restore("restored") == expected
    shifted = restore("shifted", "--shift-expiry")
    by_ms = shifted["stored:small", "f3"][1] - expected["stored:small", "f3"][1]
    assert by_ms > 0
    assert shifted == {k: (v, at + by_ms * (at > 0)) for k, (v, at) in expected.items()}


@pytest.mark.long
def test_times_survive_a_failover_and_the_new_primary_expires_fields(new_cluster):
    cluster = new_cluster("business")
    # The very first write needs cluster version 2.
    write_fields(cluster.client(), "before")
    expected = read_fields(cluster.client())
    cluster.client().hsetex("brief", "field", 1, px=500)
    cluster.kill_primary()
    # DBSIZE counts what is stored, and reads no key.
    wait_for("active expiry", lambda: cluster.client().dbsize() == 2 * len(SIZES))
    assert read_fields(cluster.client()) == expected


@pytest.mark.long
def test_times_survive_a_snapshot_transfer(new_cluster):
    small_log = ["--set=log_segment_bytes=1048576", "--set=store_flush_interval_ms=200"]
    cluster = new_cluster("hobbyist", *small_log)
    client = cluster.client()
    write_fields(client, "before")
    expected = read_fields(client)
    [written] = (node["applied"] for node in cluster.admin("status")["nodes"])

    def purged():
        client.set("filler", "x" * 200_000)
        return cluster.admin("log")["nodes"][0]["purged"] >= written

    wait_for("the log to be purged", purged)
    new = json.loads(pontoon("cluster", "add-node", "--dir", cluster.dir, "--output=json").stdout)
    addresses = ["--peer-addr", new["peer_addr"], "--client-addr", new["client_addr"]]
    cluster.admin("add", "--id", new["id"], *addresses)
    wait_for("the promotion", lambda: cluster.admin("promote", "--id", new["id"]))
    cluster.switch_over(new)
    assert "installing a snapshot" in (Path(cluster.primary()["dir"]) / "log/node.log").read_text()
    assert read_fields(cluster.client()) == expected
    cluster.admin("digest")
