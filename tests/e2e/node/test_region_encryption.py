"""A pair of regions does not expose the data of an encrypted source."""

import contextlib
import json
import os
import pty
import shlex
import shutil
import subprocess

import pytest
from test_region_promotion import fork_unreplicated

from disk_keys import disk_key, drop_previous_keys, marked_files, name, new_key, replace_text, value
from harness import BIN, pontoon, wait_for
from ports import free_port
from regions import cluster_id, dev, region, start_standby, wait_equal


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def supersede(east, west, link):
    """Makes `east` archive a write that `west` lacks, and follow it."""
    old_id = cluster_id(east)
    link.cut()
    east.client().set(name(1), value(1))
    dev("promote", west, "--force")
    link.heal()
    wait_for("a new copy", lambda: cluster_id(east) != old_id)
    wait_equal(west, east)


def restore_stolen(east, stolen, *flags):
    """Restores the archive from a copy of the service's disk, on which no disk key is."""
    stolen.mkdir()
    for path in east.dir.glob("unreplicated*"):
        (shutil.copytree if path.is_dir() else shutil.copy)(path, stolen / path.name)

    command = region(east)["fork_command"].replace(str(east.dir), str(stolen))
    places = {"DIR": stolen / "fork", "PORT": free_port()}
    words = [places.get(word, word) for word in shlex.split(command)[1:]]
    return pontoon(*words, *flags, check=False)


def wait_encrypted(service, key_id):
    def is_encrypted():
        status = dev("status", service)["encryption"]
        return (status["state"], status["key_id"]) == ("encrypted", key_id)

    wait_for("all disks to have the key", is_encrypted)


def test_the_archive_of_unreplicated_writes_needs_the_disk_key(new_cluster, stack, tmp_path):
    key = new_key(tmp_path / "disk.key")
    east = new_cluster("hobbyist", "--disk-key", key)
    west, link = start_standby(stack, east, "hobbyist", "--disk-key", key)
    supersede(east, west, link)
    assert not region(west)["standby_unencrypted"]

    refused = restore_stolen(east, tmp_path / "stolen")
    assert refused.returncode != 0 and "is encrypted with its service's disk key" in refused.stderr

    wait_encrypted(east, disk_key("rotate", key))
    drop_previous_keys(key)
    fork = fork_unreplicated(east, new_cluster, tmp_path / "fork")
    assert fork.client().get(name(1)) == value(1)
    assert marked_files(fork.dir) == []


def test_every_archive_is_listed_and_survives_a_lost_key(new_cluster, stack, tmp_path):
    key = tmp_path / "disk.key"
    lost_id = disk_key("generate", key)
    east = new_cluster("hobbyist", "--disk-key", key)
    west, link = start_standby(stack, east, "hobbyist", "--disk-key", new_key(tmp_path / "w.key"))
    supersede(east, west, link)
    first = region(east)["fork_command"]

    dev("promote", east)
    wait_equal(east, west)
    supersede(east, west, link)
    status = region(east)
    assert status["fork_command"] != first
    assert (status["earlier_fork_commands"], status["archive_count"]) == ([first], 2)
    assert first in pontoon("dev", "status", "--dir", east.dir).stdout

    new_id = disk_key("generate", tmp_path / "next.key")
    replace_text(key, (tmp_path / "next.key").read_text())

    def has_new_key():
        disks = dev("status", east)["encryption"]["disks"]
        return all(d["key_id"] == new_id for d in disks if d["node"] == 0 or not d["retired"])

    wait_for("the node and the archive to have the new key", has_new_key)
    pontoon("disk-key", "retire", key, lost_id)
    assert region(east)["archive_needs_key"] is None
    fork = fork_unreplicated(east, new_cluster, tmp_path / "fork")
    assert fork.client().get(name(1)) == value(1)

    east.stop()
    replace_text(key, new_key(tmp_path / "unrelated.key").read_text())
    text = pontoon("dev", "status", "--dir", east.dir, check=False).stdout
    assert f"needs the disk key {new_id}" in text and "backup restore" not in text


@pytest.mark.long
def test_the_key_of_the_archive_follows_the_encryption_of_its_service(new_cluster, stack, tmp_path):
    """The unencrypted key is also what release 0.5.0 leaves beside an encrypted service."""
    key = tmp_path / "disk.key"
    key_id = disk_key("generate", key)
    east = new_cluster("hobbyist", "--disk-key", key)
    west, link = start_standby(stack, east, "hobbyist", "--disk-key", key)
    supersede(east, west, link)
    assert restore_stolen(east, tmp_path / "moved", "--disk-key", key).returncode == 0

    dev("decrypt", east)
    assert restore_stolen(east, tmp_path / "decrypted").returncode == 0
    plaintext = (east.dir / "unreplicated.key").read_bytes()
    dev("encrypt", east, "--disk-key", key)
    assert restore_stolen(east, tmp_path / "encrypted").returncode != 0

    east.stop()
    shutil.rmtree(east.dir / "unreplicated.disk")
    (east.dir / "unreplicated.key").write_bytes(plaintext)
    east.start()
    wait_encrypted(east, key_id)
    wait_for("the key", lambda: plaintext not in (east.dir / "unreplicated.key").read_bytes())
    fork = fork_unreplicated(east, new_cluster, tmp_path / "fork")
    assert fork.client().get(name(1)) == value(1)


def check_at_terminal(*args):
    leader, terminal = pty.openpty()
    with contextlib.closing(os.fdopen(leader, "rb", 0)) as screen:
        command = [BIN, "dev", "--check", "--port", free_port(), *args]
        streams = {"stdin": terminal, "stdout": terminal, "stderr": terminal}
        done = subprocess.run(list(map(str, command)), timeout=120, **streams)
        text = screen.read(4096).decode()
        os.close(terminal)
    return done.returncode, text


def wait_warned(*services, is_warned=True):
    for service in services:
        wait_for("the warning", lambda s=service: region(s)["standby_unencrypted"] == is_warned)
        text = pontoon("dev", "status", "--dir", service.dir).stdout
        assert ("stores the same data unencrypted" in text) == is_warned


def test_an_unencrypted_standby_of_an_encrypted_source_is_reported(new_cluster, tmp_path):
    east = new_cluster("hobbyist", "--disk-key", new_key(tmp_path / "disk.key"))
    file = tmp_path / "west.json"
    dev("invite", east, "--out", file)
    flags = ["--dir", tmp_path / "west", "--standby-of", file]

    code, text = check_at_terminal(*flags)
    assert code != 0 and "--allow-unencrypted" in text
    assert check_at_terminal(*flags, "--allow-unencrypted")[0] == 0
    in_script = pontoon("dev", "--check", "--port", free_port(), *flags, check=False)
    assert in_script.returncode != 0 and "--allow-unencrypted" in in_script.stderr

    # An invitation of release 0.5.0 lacks this field.
    invitation = json.loads(file.read_text())
    del invitation["encrypted_disks"]
    file.write_text(json.dumps(invitation))
    west = new_cluster("hobbyist", "--standby-of", file)
    wait_warned(west, east)
    assert "unencrypted" in west.log.read_text()


@pytest.mark.long
def test_a_source_that_is_encrypted_later_reports_its_standby(new_cluster, stack, tmp_path):
    east = new_cluster()
    west, _ = start_standby(stack, east, "hobbyist")
    wait_warned(west, east, is_warned=False)

    key = new_key(tmp_path / "disk.key")
    dev("encrypt", east, "--disk-key", key)
    wait_warned(west, east)

    dev("encrypt", west, "--disk-key", key)
    wait_equal(east, west)
    wait_warned(west, east, is_warned=False)
