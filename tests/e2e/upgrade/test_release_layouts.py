"""Tiered stores, shards with a move in progress, and their archives open whole after a release."""

import json

import pytest

from harness import pontoon, wait_for
from ports import free_port
from release_data import (
    RELEASES,
    archive_flags,
    cool_values,
    edit_documents,
    edit_long_values,
    read_data,
    read_rules,
    unpack,
)
from shards import Sharded, free_ports_in_a_row
from tiered_data import tiering


@pytest.fixture(params=sorted(RELEASES.glob("*/shards.json")), ids=lambda file: file.parent.name)
def release(request):
    return request.param.parent


def restore(tmp_path, points, *flags):
    source = [*archive_flags(tmp_path), "--service", points["service"]]
    pontoon("backup", "verify", *source)
    pontoon("backup", "restore", *source, "--to", tmp_path / "restored", *flags)
    return tmp_path / "restored"


def assert_tiered_data(cluster, expected):
    assert tiering(cluster.client())["tiered"]
    assert read_data(cluster) == expected["data"]
    assert read_rules(cluster) == expected["rules"]


def wait_serving(service):
    """A shard answers PING before it has heard from the others. DBSIZE needs all of them."""
    wait_for("all shards", lambda: all(shard.client().dbsize() for shard in service.shards))


def assert_move_finishes(service, expected):
    wait_serving(service)
    assert read_data(service, has_shards=True) == expected["data"]
    assert service.own_keys() == expected["own_keys"]

    service.reshard(3)
    assert read_data(service, has_shards=True) == expected["data"]
    assert sum(service.own_keys()) == sum(expected["own_keys"])
    assert service.own_keys()[2] > expected["own_keys"][2] > 0
    for shard in service.shards:
        assert read_rules(shard) == expected["rules"]
        libraries = shard.command("FUNCTION", "LIST")
        assert sorted(library[1] for library in libraries) == expected["data"]["functions"]


def test_a_tiered_store_opens_after_a_crash(release, new_cluster, tmp_path):
    expected = unpack(release, "tiered", tmp_path / "tiered")
    cluster = new_cluster(directory=tmp_path / "tiered")
    assert_tiered_data(cluster, expected)
    cool_values(cluster)
    assert_tiered_data(cluster, expected)

    # Rows that this release writes over the old ones load again, and deleted elements stay away.
    for tag in "plain", "stored":
        edit_long_values(cluster, tag, 3)
    edit_documents(cluster, "stored", 3)
    cluster.client().sadd("stored:large-set", *(f"new-{n}" for n in range(300)))
    edited = read_data(cluster)
    cluster.stop()
    cluster.start()
    assert read_data(cluster) == edited


def test_a_tiered_backup_restores(release, new_cluster, tmp_path):
    points = unpack(release, "tiered-backups", tmp_path / "archive")
    cluster = new_cluster(directory=restore(tmp_path, points, "--port", free_port()))
    assert_tiered_data(cluster, json.loads((release / "tiered.json").read_text()))


def test_shards_open_after_a_crash_and_finish_their_move(release, launch, tmp_path):
    expected = unpack(release, "shards", tmp_path / "shards")
    service = launch(Sharded, "hobbyist", 3, directory=tmp_path / "shards")
    assert_move_finishes(service, expected)


def test_shards_restore_to_a_time_before_their_move(release, launch, tmp_path):
    points = unpack(release, "shards-backups", tmp_path / "archive")
    flags = ["--port", free_ports_in_a_row(3), "--time", points["before"]["time"]]
    service = launch(Sharded, "hobbyist", 2, directory=restore(tmp_path, points, *flags))
    wait_serving(service)
    assert read_data(service, has_shards=True) == points["before"]["data"]


def test_shards_restore_to_a_time_during_their_move_and_finish_it(release, launch, tmp_path):
    points = unpack(release, "shards-backups", tmp_path / "archive")
    flags = ["--port", free_ports_in_a_row(3), "--time", points["during"]]
    service = launch(Sharded, "hobbyist", 3, directory=restore(tmp_path, points, *flags))
    assert_move_finishes(service, json.loads((release / "shards.json").read_text()))
