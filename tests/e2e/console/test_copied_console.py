"""A copy of a console's directory leaves the original's nodes and backups alone."""

import re
import shutil

import pytest
from test_browser import DOCKER_HOSTS
from test_master_key import refusal
from test_standby_regions import Side, create_standby, wait_following
from test_stored_secrets import query

from harness import pontoon, wait_for

pytestmark = pytest.mark.long


def expire_deleted_services(console):
    query(console.dir, "UPDATE graves SET until_ms = 0")
    wait_for("the clean-up", lambda: not query(console.dir, "SELECT * FROM graves"))


def events(console):
    return "\n".join(event["text"] for event in console.api("GET", "/events?count=100")[1])


def test_a_copy_neither_deletes_nor_replaces_backups(new_console, tmp_path):
    store = tmp_path / "store"
    original = new_console("--backup-store", store)
    for name in "recorded", "of-an-earlier-release":
        path = f"/services/{original.create('hobbyist', name)}"
        assert original.api("POST", path + "/backups", {"base": True})[0] == 200
        assert original.api("DELETE", path)[0] == 202
    wait_for("the deletions", lambda: original.api("GET", "/services")[1] == [], 120)
    wait_for("the database's backup", lambda: list(store.glob("console/db-*")))
    original.stop()

    clusters = [cluster for (cluster,) in query(original.dir, "SELECT cluster FROM timelines")]
    query(original.dir, "DELETE FROM settings WHERE name = ?", f"archive-owner/{clusters[1]}")
    query(original.dir, "DELETE FROM settings WHERE name = 'database-kept'")

    def archives():
        return [(store / cluster).exists() for cluster in clusters]

    def database_backups():
        return {file: file.read_bytes() for file in store.glob("console/db-*")}

    before = database_backups()
    directory = shutil.copytree(original.dir, tmp_path / "copy")
    copy = new_console("--backup-store", store, directory=directory)
    expire_deleted_services(copy)
    assert archives() == [True, True]
    assert f"kept the expired archive {clusters[0]}" in events(copy)
    assert "deleted the expired backups" not in events(copy)
    wait_for("the refusal", lambda: "take-over-console" in events(copy))
    assert database_backups() == before

    place = ["--store", store, "--master-key", copy.dir / "master.key"]
    pontoon("backup", "take-over-console", *place, "--dir", copy.dir)
    wait_for("the copy's backup", lambda: database_backups() != before)

    original.start()
    expire_deleted_services(original)
    assert archives() == [False, False]


def test_a_copy_with_a_standby_region_starts_only_on_request(new_console, tmp_path):
    original = new_console()
    east = Side(original, original.create("hobbyist", "east"))
    wait_following(east, create_standby(original, standby_of=east.id))
    original.stop()

    # Without the original's directory, the copy is as on another machine.
    directory = shutil.copytree(original.dir, tmp_path / "copy", symlinks=True)
    renamed = original.dir.rename(tmp_path / "renamed")
    error = refusal(directory)
    assert f"{original.dir}, and would control the same standby regions" in error
    confirmation = re.search(r"--take-over \S+", error)[0].split()

    # The confirmation applies to no other copy, and a renamed directory needs none.
    other = shutil.copytree(renamed, tmp_path / "other")
    assert "would control" in refusal(other, *confirmation)
    new_console(directory=renamed).stop()
    shutil.rmtree(renamed / "services")

    new_console(*confirmation, directory=directory).stop()
    new_console(directory=directory).wait_running(east.id)


def test_a_copy_with_docker_hosts_is_refused(new_console, tmp_path):
    hosts = tmp_path / "engines.toml"
    hosts.write_text(DOCKER_HOSTS.format(tmp_path / "absent.sock"))
    original = new_console("--engines", hosts)
    assert original.api("POST", "/services", {"name": "shop", "plan": "hobbyist"})[0] == 201
    original.stop()

    directory = tmp_path / "copy"
    shutil.copytree(original.dir, directory, ignore=shutil.ignore_patterns("services"))
    assert "the same containers on Docker hosts" in refusal(directory, "--engines", hosts)
