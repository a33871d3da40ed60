"""A console's database reveals no secret, and an encrypted console's directory no backup."""

import contextlib
import socket
import sqlite3

import pytest
from test_standby_regions import request_standby
from test_webhooks import received, receiver  # noqa: F401

from disk_keys import new_key
from harness import pontoon, wait_for
from ports import free_port
from release_data import API_TOKEN, RELEASES, unpack

pytestmark = pytest.mark.long

FIXTURE = RELEASES / "3067781c"
ALLOW = ("--allow-destination", "127.0.0.1")


def query(directory, sql, *values):
    with contextlib.closing(sqlite3.connect(directory / "console.db", 60)) as database, database:
        return database.execute(sql, values).fetchall()


def files_with(directory, secret):
    return [file.name for file in directory.glob("console.db*") if secret in file.read_bytes()]


def restart(console, meanwhile=lambda: None):
    console.process.terminate()
    console.process.wait()
    meanwhile()
    console.start()


def assert_delivers(console, destination_id, server, secret):
    before = len(server.requests)
    status, delivery = console.api("POST", f"/destinations/{destination_id}/test")
    assert (status, delivery["status"]) == (200, "delivered")
    assert len(server.requests) > before and received(server, "/hidden-path", secret)


def test_a_destination_is_encrypted_and_outlasts_a_rotation(new_console, receiver, tmp_path):  # noqa: F811
    console = new_console(*ALLOW)
    request = {"name": "ops", "url": receiver.url + "/hidden-path"}
    status, created = console.api("POST", "/destinations", request)
    assert status == 201, created
    secret = created["secret"].encode()
    assert files_with(console.dir, b"hidden-path") + files_with(console.dir, secret) == []
    wait_for("the database's backup", lambda: list(console.dir.glob("archive/console/db-*")))

    key, new = console.dir / "master.key", tmp_path / "new.key"
    right = key.read_text()
    pontoon("backup", "keygen", "--out", new)

    # A wrong master key is refused, and destroys nothing.
    console.stop()
    key.write_text(new.read_text())
    start = ["console", "--dir", console.dir, "--listen", f"127.0.0.1:{free_port()}"]
    assert "does not open" in pontoon(*start, check=False).stderr

    def rotate():
        key.write_text(right)
        store = ["--store", console.dir / "archive", "--master-key", key]
        pontoon("backup", "rekey", *store, "--new-master-key", new)
        new.rename(key)

    restart(console, rotate)
    assert_delivers(console, created["id"], receiver, secret)


def test_an_import_and_an_invitation_are_encrypted(new_console, new_cluster, tmp_path):
    console = new_console()
    service_id = console.create("hobbyist")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        source = f"redis://:hidden-password@127.0.0.1:{silent.getsockname()[1]}"
        status, reply = console.api("POST", f"/services/{service_id}/import", {"source": source})
        assert status < 300, reply
        assert query(console.dir, "SELECT 1 FROM settings WHERE name = ?", f"import/{service_id}")
        assert files_with(console.dir, b"hidden-password") == []

    file = tmp_path / "invitation.json"
    pontoon("cluster", "invite", "--dir", new_cluster().dir, "--out", file)
    status, standby = request_standby(console, standby_invitation=file.read_text())
    assert status == 201, standby
    assert "-----BEGIN" in file.read_text() and files_with(console.dir, b"-----BEGIN") == []
    console.wait_running(standby["id"])


def test_the_secrets_of_release_0_6_0_are_encrypted(new_console, receiver, tmp_path):  # noqa: F811
    directory = tmp_path / "console"
    unpack(FIXTURE, "console", directory)
    (directory / "token").write_text(API_TOKEN)
    sql = "INSERT INTO destinations VALUES ('d-1', 'main', 'old', 'json', ?, ?, 'ada', 0)"
    query(directory, sql, receiver.url + "/hidden-path", "hidden-secret")
    for name in "import/s-1", "standby-invitation/s-1":
        query(directory, "INSERT INTO settings VALUES (?, 'hidden-setting')", name)

    console = new_console(*ALLOW, directory=directory)
    assert files_with(directory, b"hidden-") == []
    assert_delivers(console, "d-1", receiver, b"hidden-secret")


def test_a_disk_key_requires_a_master_key_elsewhere(new_console, tmp_path):
    console = new_console()
    console.stop()
    inside, outside = console.dir / "master.key", tmp_path / "master.key"
    disk_key = ["--disk-key", new_key(tmp_path / "disk.key")]

    def refusal(directory, *flags):
        listen = ["--listen", f"127.0.0.1:{free_port()}"]
        command = ["console", "--dir", directory, *listen, *disk_key, *flags]
        assert pontoon(*command, "--check", check=False).returncode != 0
        return pontoon(*command, check=False).stderr

    assert "needs a master key outside" in refusal(tmp_path / "new")
    assert "would reveal" in refusal(console.dir)
    assert "would reveal" in refusal(console.dir, "--master-key", inside)
    outside.write_text(inside.read_text())
    assert "would reveal" in refusal(console.dir, "--master-key", outside)

    inside.unlink()
    console.flags = [*disk_key, "--master-key", outside]
    console.start()
    assert not inside.exists()


def test_the_console_of_an_encrypted_cluster_needs_it_too(new_cluster, tmp_path):
    disk_key = ["--disk-key", new_key(tmp_path / "disk.key")]
    start = ["cluster", "start", "--check", "--dir", tmp_path / "new", "--console", free_port()]
    assert "needs a master key outside" in pontoon(*start, *disk_key, check=False).stderr

    cluster = new_cluster("hobbyist", "--console", free_port())
    inside = cluster.dir / "console/master.key"
    wait_for("the console", (cluster.dir / "console/token").exists)
    encrypt = ["cluster", "encrypt", "--dir", cluster.dir, *disk_key]
    assert "would reveal" in pontoon(*encrypt, check=False).stderr

    inside.symlink_to(inside.rename(tmp_path / "master.key"))
    assert "encrypted with key" in pontoon(*encrypt).stdout
