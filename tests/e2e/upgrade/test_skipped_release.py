"""An upgrade that skips a release is refused while nodes run, and works after a stop."""

import pytest

from harness import BIN, pontoon, wait_for
from inputs import needs_release, release_binary
from test_version import VERSION

RELEASE = "0.5.0"
WAYS_ON = "upgrade one release at a time, or stop all nodes and start them with the new release"

pytestmark = [needs_release(RELEASE), pytest.mark.old_release, pytest.mark.long]


def test_a_release_is_skipped_only_with_a_stop(new_cluster):
    cluster = new_cluster("business", "--program", release_binary(RELEASE))
    cluster.client().set("key", "kept")
    definition = (cluster.dir / "cluster.json").read_text()
    pids = [node["pid"] for node in cluster.status()["nodes"]]

    flags = "--plan", "business", "--memory", cluster.status()["memory_mib"], "--program", BIN
    refused = pontoon("cluster", "set-plan", "--dir", cluster.dir, *flags, check=False)
    assert refused.returncode != 0 and WAYS_ON in refused.stderr
    assert (cluster.dir / "cluster.json").read_text() == definition
    assert [node["pid"] for node in cluster.status()["nodes"]] == pids

    cluster.stop()
    cluster.args[-1] = BIN
    cluster.start()
    cluster.wait_healthy()
    wait_for("the release", lambda: cluster.client().info("server")["pontoon_version"] == VERSION)
    assert cluster.client().get("key") == b"kept"
