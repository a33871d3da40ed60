"""No single damaged file, in an archive or in a node's store, costs a restore."""

import json
import os
import shutil
from pathlib import Path

import pytest

from damage import corrupt_value, flip_bit
from harness import pontoon, wait_for
from shards import KEYS, Sharded, free_ports_in_a_row

pytestmark = pytest.mark.long_lease

TIERED = ["--tiered", "--memory", 64]


def files_in(directory):
    return sorted(path for path in directory.rglob("*") if path.is_file())


def originals(archive):
    names = (path.relative_to(archive) for path in files_in(archive))
    return [name for name in names if name.parts[0] not in ("copy", "check")]


def assert_two_copies(archive):
    assert originals(archive) == originals(archive / "copy")
    for name in originals(archive):
        assert (archive / name).read_bytes() == (archive / "copy" / name).read_bytes(), name
        assert not (archive / name).samefile(archive / "copy" / name)


def young_archive(service, backup):
    """Takes one full backup and archives the log after it. Returns the data."""
    data = {}
    for verb in ("create", "archive"):
        # A reader has consumed several chunks by the time it reaches the middle of a file.
        added = {f"{{{key}}}{verb}": os.urandom(400_000) for key in KEYS}
        service.client().mset(added)
        data |= added
        backup(verb, "--dir", service.dir)
    return data


@pytest.mark.timeout(900)
@pytest.mark.parametrize("shards", [1, pytest.param(2, marks=pytest.mark.long)])
def test_each_file_of_an_archive_can_be_lost(launch, new_cluster, backup, tmp_path, shards):
    def start(**where):
        if shards == 1:
            return new_cluster(**where)
        return launch(Sharded, "hobbyist", shards, TIERED, **where)

    service = start()
    data = young_archive(service, backup)
    service.stop()
    backup("verify")
    store = tmp_path / "archive"
    intact = shutil.copytree(store, tmp_path / "intact")
    target = ["--to", tmp_path / "restored", "--port", free_ports_in_a_row(shards)]

    def restored_indexes():
        shutil.rmtree(tmp_path / "restored", ignore_errors=True)
        result = json.loads(backup("restore", *target, "--output", "json").stdout)
        return [shard["index"] for shard in result.get("shards", [result])]

    latest = restored_indexes()
    assert len(latest) == shards
    for path in files_in(store):
        for damage in (flip_bit, Path.unlink):
            damage(path)
            assert restored_indexes() == latest, path
            shutil.rmtree(store)
            shutil.copytree(intact, store)

    for archive in store.iterdir():
        for name in originals(archive):
            flip_bit(archive / name)
    assert restored_indexes() == latest
    assert start(directory=tmp_path / "restored").client().mget(list(data)) == list(data.values())


def test_backups_continue_and_repair_the_archive(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 2, [])
    young_archive(service, backup)
    archive = tmp_path / "archive" / service.shards[0].status()["cluster_id"]

    for side in (archive, archive / "copy"):
        for damage in (flip_bit, Path.unlink):
            for name in originals(archive):
                damage(side / name)
            verified = backup("verify")
            assert verified.stdout.count("checksum matches") == 2

            # An archive of an earlier release has no copies either, which is not damage.
            is_damage = side == archive or damage == flip_bit
            assert ("one copy of" in verified.stderr) == is_damage
            assert ("repaired" in backup("archive", "--dir", service.dir).stderr) == is_damage
            assert_two_copies(archive)
            assert "warning" not in backup("list").stderr

    backup("create", "--dir", service.dir)
    backup("prune", "--before", "2200-01-01T00:00:00Z")
    assert len(files_in(archive / "part")) == 1
    assert_two_copies(archive)


def test_a_rotation_covers_both_copies_of_the_key(new_cluster, backup, tmp_path):
    backup("create", "--dir", new_cluster().dir)
    [archive] = (tmp_path / "archive").iterdir()
    keys = [archive / "key", archive / "copy/key"]
    new = tmp_path / "new.key"
    pontoon("backup", "keygen", "--out", new)
    old = keys[0].read_bytes()

    def rotate():
        backup("rekey", "--new-master-key", new)
        assert "not the master key" in backup("list", check=False).stderr
        pontoon("backup", "list", "--store", archive.parent, "--master-key", new)
        assert_two_copies(archive)

    for key, other in (keys, keys[::-1]):
        for damage in (flip_bit, Path.unlink):
            damage(key)
            rotate()
            # An interrupted rotation has replaced only one file.
            key.write_bytes(old)
            rotate()
            key.write_bytes(old)
            other.write_bytes(old)


def wait_until_marked(node):
    marker = Path(node["dir"]) / "data/damaged"
    wait_for("the corruption marker", lambda: "checksum mismatch" in marker.read_text())


@pytest.mark.broken_disk
def test_a_backup_passes_over_a_corrupt_standby(new_cluster, backup):
    cluster = new_cluster("business")
    standby = cluster.standby()
    value = os.urandom(2000)
    # These keep the value away from the block that opening the store reads.
    cluster.client().mset({f"filler:{number}": os.urandom(2000) for number in range(200)})
    cluster.client().set("key", value)

    def is_corrupted():
        backup("create", "--dir", cluster.dir)
        return corrupt_value(standby, value)

    wait_for("the value to reach the standby's store", is_corrupted)
    backup("create", "--dir", cluster.dir)
    assert "201 keys" in backup("verify").stdout
    wait_until_marked(standby)


@pytest.mark.broken_disk
def test_a_corrupt_filter_of_a_tiered_store_fails_the_backup(new_cluster, backup, tmp_path):
    cluster = new_cluster("hobbyist", *TIERED)
    node = cluster.primary()

    def filtered_table():
        cluster.client().mset({f"key:{number}": number for number in range(5000)})
        backup("create", "--dir", cluster.dir)
        tables = Path(node["dir"]).glob("data/store/*/[0-9]*.sst")
        return next((path for path in tables if b"fullfilter." in path.read_bytes()), None)

    # The name of the filter is followed by its offset, as a varint.
    table = wait_for("a table with a filter", filtered_table)
    handle = table.read_bytes().rpartition(b"BloomFilter")[2]
    length = next(at for at, byte in enumerate(handle, 1) if byte < 128)
    flip_bit(table, sum((byte & 127) << 7 * at for at, byte in enumerate(handle[:length])))

    failed = backup("create", "--dir", cluster.dir, check=False)
    assert failed.returncode == 1 and "checksum mismatch" in failed.stderr

    # The only data node keeps running, so that its last writes can still be archived.
    assert cluster.client().set("last", "write")
    backup("archive", "--dir", cluster.dir)
    restored = tmp_path / "restored"
    backup("restore", "--to", restored, "--port", free_ports_in_a_row(1))
    assert cluster.primary()["pid"] == node["pid"]
    assert new_cluster(directory=restored).client().get("last") == b"write"
