"""A console that has a master key neither generates another one nor runs with another one."""

import subprocess

import pytest
from test_stored_secrets import FIXTURE, query

from disk_keys import new_key
from harness import BIN, pontoon, stop_process, wait_for
from ports import free_port
from release_data import unpack

pytestmark = pytest.mark.long


def keygen(file):
    pontoon("backup", "keygen", "--out", file)
    return file


def refusal(directory, *flags):
    command = [BIN, "console", "--dir", directory, "--listen", f"127.0.0.1:{free_port()}", *flags]
    result = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    assert result.returncode == 1, result.stderr
    return result.stderr


def back_up(console, service_id):
    status, reply = console.api("POST", f"/services/{service_id}/backups", {"base": True})
    assert status == 200, reply


@pytest.fixture
def keyed(new_console, tmp_path):
    """A running console, its master key, and its store, which has a backup of the database."""
    key, store = keygen(tmp_path / "right.key"), tmp_path / "store"
    console = new_console("--master-key", key, "--backup-store", store)
    wait_for("the database's backup", lambda: list(store.glob("console/db-*")))
    return console, key, store


def test_no_second_key_is_generated(keyed, tmp_path):
    console, _, store = keyed
    console.stop()
    old, empty = tmp_path / "old", tmp_path / "empty"
    unpack(FIXTURE, "console", old)
    (old / "master.key").unlink()
    query(old, "INSERT OR REPLACE INTO settings VALUES ('database-kept', '1')")

    for directory, *flags in (
        (console.dir, "--backup-store", store),
        (console.dir,),
        (console.dir, "--check"),
        (old,),
        (empty, "--backup-store", store),
    ):
        error = refusal(directory, *flags)
        assert "already has a master key" in error and "--master-key" in error
        assert not (directory / "master.key").exists()
    console.start()


def test_a_stray_key_is_told_from_the_one_in_use(keyed, tmp_path):
    console, key, store = keyed
    console.stop()
    flags = ["--disk-key", new_key(tmp_path / "disk.key"), "--backup-store", store, "--master-key"]
    inside = keygen(console.dir / "master.key")
    assert f"a stray key, and {key} is the one in use" in refusal(console.dir, *flags, key)

    other = inside.rename(tmp_path / "other.key")
    inside.write_text(key.read_text())
    assert f"a copy of {key}" in refusal(console.dir, *flags, key)
    assert "last ran with it" in refusal(console.dir, *flags, other)


def test_a_wrong_key_is_refused(keyed, new_console, tmp_path):
    console, _, store = keyed
    other = new_console()
    wait_for("the other's backup", lambda: list(other.dir.glob("archive/console/db-*")))
    other.stop()
    console.stop()
    wrong = ["--master-key", other.dir / "master.key"]

    for directory in console.dir, tmp_path / "empty":
        assert "does not open" in refusal(directory, *wrong, "--backup-store", store)
    for flags in [], ["--backup-store", other.dir / "archive"]:
        assert "is not the master key of this console" in refusal(console.dir, *wrong, *flags)
    console.start()


def test_a_rotation_retires_the_old_key_and_a_restored_database_follows(keyed, tmp_path):
    console, key, store = keyed
    service_id = console.create("hobbyist")
    back_up(console, service_id)
    stop_process(console.process)
    new = keygen(tmp_path / "new.key")
    place = ["--store", store, "--master-key", key]
    pontoon("backup", "rekey", *place, "--new-master-key", new)
    assert "does not open" in refusal(console.dir, *console.flags)

    new.replace(key)
    for file in console.dir.glob("console.db*"):
        file.unlink()
    pontoon("backup", "restore-console", *place, "--to", console.dir / "console.db")
    console.start()
    console.wait_running(service_id)
    back_up(console, service_id)


def test_a_lost_key_can_be_replaced(keyed, tmp_path):
    console, key, store = keyed
    service_id = console.create("hobbyist")
    back_up(console, service_id)
    stop_process(console.process)
    key.unlink()
    keygen(key)
    marker = console.dir / "master-key-lost"
    marker.touch()
    assert "does not open" in refusal(console.dir, *console.flags)

    store.rename(tmp_path / "unreadable")
    console.start()
    assert not marker.exists()
    console.wait_running(service_id)
    back_up(console, service_id)
    stop_process(console.process)
    console.start()
    console.wait_running(service_id)
    back_up(console, service_id)
