"""A restore never makes a second source, and a standby without a primary can take a new copy."""

import contextlib
import os
import shutil
import signal

import pytest
import redis
import test_region_shards as sharded
from test_region_promotion import fork_unreplicated

from disk_keys import new_key
from harness import pontoon, wait_for
from regions import cluster_id, dev, refusal, region, start_standby, wait_equal, wait_problem

pytestmark = [pytest.mark.long_lease, pytest.mark.separate]


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def restore(service, backup):
    service.stop()
    restored = backup("restore", "--in-place", service.dir)
    service.start()
    return restored.stdout


def assert_read_only(service):
    with pytest.raises(redis.ReadOnlyError):
        service.client().set("refused", 1)


def lose_key(service, key):
    """Leaves the service with a new key in the place of its own, and with no running node."""
    nodes = service.status()["nodes"]
    key.unlink()
    for node in nodes:
        os.kill(node["pid"], signal.SIGKILL)
    wait_for("the errors", lambda: all(n["disk_key_error"] for n in service.status()["nodes"]))
    new_key(key)


def lose_disks(service):
    nodes = service.status()["nodes"]
    # The disks go first, because the supervisor restarts a killed node at once.
    for node in nodes:
        os.rename(node["dir"], node["dir"] + "-gone")
    for node in nodes:
        os.kill(node["pid"], signal.SIGKILL)
        shutil.rmtree(node["dir"] + "-gone")


def test_a_restored_source_writes_only_while_its_standby_is_one(new_cluster, stack, backup):
    east = new_cluster()
    west, link = start_standby(stack, east, "hobbyist")
    backup("create", "--dir", east.dir)

    link.cut()
    printed = restore(east, backup)
    assert_read_only(east)
    assert "refuses writes until the other region confirms" in printed
    wait_problem(east, "the other region may be the source")

    link.heal()
    wait_for("the confirmation", lambda: east.client().set("restored", 1))
    wait_problem(west, "the source was restored")

    dev("promote", west, "--force")
    west.client().set("promoted", 1)
    wait_equal(west, east)
    assert east.client().keys() == [b"promoted"]


@pytest.mark.long
def test_a_restored_source_follows_a_standby_that_was_promoted_out_of_its_reach(
    new_cluster, stack, backup, tmp_path
):
    east = new_cluster()
    # This backup knows nothing about the pair.
    east.client().set("early", 1)
    backup("create", "--dir", east.dir)
    west, link = start_standby(stack, east, "hobbyist")

    link.cut()
    dev("promote", west, "--force")
    west.client().set("promoted", 1)
    restore(east, backup)
    assert_read_only(east)

    link.heal()
    wait_equal(west, east)
    assert east.client().get("promoted") == b"1"
    assert fork_unreplicated(east, new_cluster, tmp_path / "fork").client().keys() == [b"early"]


@pytest.mark.long
def test_a_restored_source_can_be_promoted_without_its_standby(new_cluster, stack, backup):
    east = new_cluster()
    west, link = start_standby(stack, east, "hobbyist")
    backup("create", "--dir", east.dir)
    east.client().set("later", 1)
    wait_equal(east, west)

    link.cut()
    restore(east, backup)
    dev("promote", east, "--force")
    east.client().set("new", 1)

    link.heal()
    wait_problem(west, "the source was restored")
    assert west.client().keys() == [b"later"]
    dev("resync", west, "--yes")
    wait_equal(east, west)


@pytest.mark.long
def test_an_unused_invitation_does_not_stop_a_restored_service(new_cluster, backup, tmp_path):
    service = new_cluster()
    dev("invite", service, "--out", tmp_path / "unused.json")
    backup("create", "--dir", service.dir)
    wait_for("the role", (service.dir / "region-role.json").exists)

    restore(service, backup)
    assert service.client().set("key", 1)


@pytest.mark.wrong_disk_key
def test_a_standby_that_has_lost_its_key_takes_a_new_copy(new_cluster, stack, tmp_path):
    key = new_key(tmp_path / "disk.key")
    east = new_cluster()
    west, _ = start_standby(stack, east, "hobbyist", "--disk-key", key)

    lose_key(west, key)
    east.client().set("later", 1)
    assert dev("resync", west, "--yes")["link_up"]
    wait_equal(east, west)


@pytest.mark.long
@pytest.mark.broken_disk
def test_a_stopped_standby_without_disks_takes_a_new_copy(new_cluster, stack):
    east = new_cluster()
    west, link = start_standby(stack, east, "business")
    lose_disks(west)
    east.client().set("later", 1)

    link.cut()
    old_id = cluster_id(west)
    assert "does not answer" in refusal("resync", west, "--yes")
    assert cluster_id(west) == old_id

    link.heal()
    west.stop()
    dev("resync", west, "--yes")
    west.start()
    wait_equal(east, west)


@pytest.mark.long
@pytest.mark.wrong_disk_key
def test_the_disks_of_a_promoted_standby_are_not_discarded(new_cluster, stack, tmp_path):
    key = new_key(tmp_path / "disk.key")
    east = new_cluster()
    west, link = start_standby(stack, east, "hobbyist", "--disk-key", key)
    link.cut()
    dev("promote", west, "--force")
    west.client().set("only here", 1)
    old_id = cluster_id(west)

    lose_key(west, key)
    link.heal()
    assert "may hold the only copy" in refusal("resync", west, "--yes")
    assert cluster_id(west) == old_id

    # Without a record of its role, as in a directory of release 0.5.0, the disks are kept.
    (west.dir / "region-role.json").unlink()
    copied = pontoon("dev", "resync", "--dir", west.dir, "--yes")
    assert f"kept in {west.dir}/replaced/{old_id}" in copied.stderr
    assert (west.dir / "replaced" / old_id / "node-1/data/cluster").exists()


@pytest.mark.long
@pytest.mark.broken_disk
@pytest.mark.parametrize("lost", [0, 1])
def test_a_standby_that_has_lost_a_shard_takes_a_new_copy(launch, stack, lost):
    east, west, _ = sharded.start_pair(launch, stack, 2)
    lose_disks(sharded.shards_of(west)[lost])
    sharded.append(east.client(), "x", 0)

    dev("resync", west, "--yes")
    sharded.wait_equal(east, west)


@pytest.mark.long
def test_no_shard_of_a_restored_source_writes_before_it_is_confirmed(launch, stack, backup):
    east, west, link = sharded.start_pair(launch, stack, 2)
    backup("create", "--dir", east.dir)

    link.cut()
    restore(east, backup)
    for key in sharded.KEYS:
        with pytest.raises(redis.ReadOnlyError):
            east.client().set(key, 1)

    link.heal()
    wait_for("all shards", lambda: all(east.client().set(key, 1) for key in sharded.KEYS))
    assert region(east)["role"] == "none"

    dev("promote", west, "--force")
    sharded.wait_equal(west, east)
