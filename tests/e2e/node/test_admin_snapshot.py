"""`pontoon admin snapshot` succeeds only if the node has a snapshot of its current data."""

import subprocess
from pathlib import Path

import pytest

from harness import pontoon


def test_a_snapshot_that_is_up_to_date_is_not_waited_for(new_cluster):
    cluster = new_cluster()
    cluster.client().set("key", "value")
    applied = cluster.admin("status")["nodes"][0]["applied"]

    # The node's own timeout is 60 seconds.
    for _ in range(3):
        pontoon("admin", "snapshot", "--dir", cluster.dir, timeout=30)
    assert cluster.admin("snapshot")["index"] >= applied


@pytest.mark.root
@pytest.mark.long
@pytest.mark.full_disk
def test_a_timeout_is_a_failure(new_cluster):
    cluster = new_cluster()
    cluster.client().set("key", "value")

    # The node retries a snapshot for as long as it does not fit.
    snapshots = Path(cluster.primary()["dir"]) / "data/snapshots"
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4k", "full", snapshots], check=True)
    try:
        done = pontoon("admin", "snapshot", "--dir", cluster.dir, check=False)
    finally:
        subprocess.run(["umount", "--lazy", snapshots], check=True)

    assert done.returncode == 1, done.stdout
    assert "was not complete after 60 s" in done.stderr
