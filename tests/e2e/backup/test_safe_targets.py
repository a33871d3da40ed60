"""A restore or an export harms nothing that is in its place, and says what its result lacks."""

import os
import shutil
import threading

import pytest

from harness import pontoon
from interrupted_restores import stored_values, write
from ports import free_port
from shards import Sharded

pytestmark = pytest.mark.long


@pytest.mark.parametrize("counts", [[3], [1, 2]], ids=["added", "replaced"])
def test_a_restore_in_place_changes_nothing_if_a_shard_has_no_archive(launch, backup, counts):
    service = launch(Sharded, "hobbyist", 2)
    restore = ["restore", "--in-place", service.dir, "--service", service.status()["cluster_id"]]
    write(service, "archived")
    backup("create", "--dir", service.dir)
    for count in counts:
        service.reshard(count, "--without-archive")
    write(service, "only on disk")
    service.stop()

    refused = backup(*restore, check=False)
    assert refused.returncode == 1 and "nothing was changed" in refused.stderr, refused.stderr
    service.start()
    assert stored_values(service) == {"only on disk"}

    assert f"pontoon backup archive --dir {service.dir}" in refused.stderr
    backup("archive", "--dir", service.dir)
    write(service, "last")
    service.stop()
    backup(*restore)
    service.start()
    assert stored_values(service) == {"last"}


def test_an_export_replaces_only_a_regular_file(new_cluster, tmp_path):
    cluster = new_cluster()
    cluster.client().set("key", 1)
    files = tmp_path / "files"
    (files / "volume").mkdir(parents=True)

    def export(name, *flags):
        return pontoon("export", files / name, "--dir", cluster.dir, *flags, check=False)

    target = files / "volume/target"
    target.write_text("old")
    (files / "link").symlink_to("volume/target")
    assert "already exists" in export("link").stderr and target.read_text() == "old"
    assert export("link", "--force").returncode == 0
    assert (files / "link").is_symlink() and target.read_bytes().startswith(b"REDIS")

    os.mkfifo(files / "fifo")
    links = {"to-fifo": "fifo", "dangling": "missing", "new.part": "volume/target"}
    for name, destination in links.items():
        (files / name).symlink_to(destination)
    before = sorted(files.rglob("*"))
    for name in "fifo", "to-fifo", "dangling", "volume", "new":
        refused = export(name, "--force")
        assert refused.returncode == 1 and "not a regular file" in refused.stderr
    assert (files / "fifo").is_fifo() and all((files / name).is_symlink() for name in links)
    assert sorted(files.rglob("*")) == before


def test_a_fork_says_that_it_is_unencrypted(new_cluster, backup, tmp_path):
    backup("create", "--dir", new_cluster().dir)
    key = tmp_path / "disk.key"
    pontoon("disk-key", "generate", key)

    def says_so(name, *flags):
        done = backup("restore", "--to", tmp_path / name, "--port", free_port(), *flags)
        return "the restored data is not encrypted" in done.stderr

    assert says_so("plain")
    assert not says_so("confirmed", "--allow-unencrypted")
    assert not says_so("encrypted", "--disk-key", key)


def test_an_older_copy_of_a_store_is_restored_only_on_request(new_cluster, backup, tmp_path):
    cluster = new_cluster()
    cluster.client().set("earlier", 1)
    backup("create", "--dir", cluster.dir)
    shutil.copytree(tmp_path / "archive", tmp_path / "older")
    cluster.client().set("later", 1)
    backup("archive", "--dir", cluster.dir)
    shutil.copytree(tmp_path / "archive", tmp_path / "current")

    def run(verb, store, *flags):
        place = ["--store", tmp_path / store, "--master-key", tmp_path / "master.key"]
        return pontoon("backup", verb, *place, *flags, check=False)

    def to(name):
        return ["--to", tmp_path / name, "--port", free_port()]

    cluster.stop()
    assert run("restore", "current", *to("from-current")).returncode == 0
    in_place = ["restore", "--in-place", cluster.dir, "--full-backup"]
    for verb, *flags in ["restore", *to("fork")], ["list"], ["verify"], in_place:
        refused = run(verb, "older", *flags)
        assert refused.returncode == 1 and "pass --allow-older-copy" in refused.stderr, verb
        assert run(verb, "older", *flags, "--allow-older-copy").returncode == 0
    assert run("restore", "older", *to("from-older"), "--archive-only").returncode == 0
    assert new_cluster(directory=tmp_path / "from-older").client().keys() == [b"earlier"]


def test_a_backup_fails_if_it_cannot_be_recorded_anywhere(new_cluster, backup, tmp_path):
    cluster = new_cluster()
    key = tmp_path / "master.key"
    env = {**os.environ, "XDG_STATE_HOME": str(key)}
    backup("create", "--dir", cluster.dir, env=env)
    older = shutil.copytree(tmp_path / "archive", tmp_path / "older")
    cluster.client().set("later", 1)
    backup("archive", "--dir", cluster.dir, env=env)

    # The records are beside the master key. A key from a pipe has no such place.
    listed = pontoon("backup", "list", "--store", older, "--master-key", key, env=env, check=False)
    assert listed.returncode == 1 and "older copy" in listed.stderr
    os.mkfifo(pipe := tmp_path / "pipe")
    threading.Thread(target=pipe.write_text, args=[key.read_text()], daemon=True).start()
    place = ["--store", tmp_path / "archive", "--master-key", pipe]
    failed = pontoon("backup", "archive", *place, "--dir", cluster.dir, env=env, check=False)
    assert failed.returncode == 1 and "set XDG_STATE_HOME" in failed.stderr
