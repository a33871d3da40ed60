"""Deleting a service archives its last writes, or keeps its disks until the loss is accepted."""

import contextlib
import os
import shutil
import signal

import pytest
from test_pages import Session

from damage import exchange
from harness import pontoon, stop_process, wait_for
from suspension import suspend


def write_keys(console, service_id):
    """Writes 200 keys, of which the backups have the first 100."""
    client = console.service(service_id).client()
    client.mset({f"archived:{n}": n for n in range(100)})
    backups = f"/services/{service_id}/backups"
    wait_for("a backup", lambda: console.api("POST", backups, {"base": True})[0] == 200)
    client.mset({f"late:{n}": n for n in range(100)})


def undeleted_keys(console, service_id):
    """Waits for the deletion, restores the service, and counts its keys."""
    wait_for("the deletion", lambda: console.api("GET", "/deleted-services")[1])
    cli(console, "undelete", service_id, "--plan", "startup", "--wait")
    (restored,) = console.api("GET", "/services")[1]
    return console.service(restored["service"]["id"]).client().dbsize()


def cli(console, *args, **options):
    return pontoon("service", *args, "--dir", console.dir, **options)


@contextlib.contextmanager
def broken_store(console, looks_empty=False):
    store, moved = console.dir / "archive", console.dir / "archive-moved"
    if looks_empty:
        moved.mkdir()
    else:
        moved.write_text("not a directory")
    exchange(store, moved)
    yield
    exchange(store, moved)


def destroy(nodes):
    # The disks go first, because the supervisor restarts a killed node at once.
    for node in nodes:
        os.rename(node["dir"], node["dir"] + "-gone")
    for node in nodes:
        os.kill(node["pid"], signal.SIGKILL)
        shutil.rmtree(node["dir"] + "-gone")


@pytest.mark.broken_disk
@pytest.mark.long_lease
def test_a_service_without_a_majority_is_archived_from_its_disk(new_console):
    console = new_console()
    service_id = console.create("premium")
    service, path = console.service(service_id), f"/services/{service_id}"
    write_keys(console, service_id)

    # The standby that survives must be one that has every write.
    wait_for("the standbys", lambda: service.admin("digest")["same"])
    destroy([service.primary(), service.standby()])
    wait_for("the outage", lambda: console.api("GET", path)[1]["health"] == "down")

    assert console.api("DELETE", path)[0] == 202
    assert undeleted_keys(console, service_id) == 200


@pytest.mark.long
def test_a_powered_off_service_is_archived_from_its_disk(new_console):
    console = new_console()
    service_id = console.create()
    write_keys(console, service_id)
    with broken_store(console):
        cli(console, "power", service_id, "off", "--wait")

    cli(console, "delete", service_id, "--yes", "--wait")
    assert undeleted_keys(console, service_id) == 200


@pytest.mark.parametrize("looks_empty", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_disks_are_kept_until_the_store_is_back(new_console, looks_empty):
    console = new_console()
    service_id = console.create()
    path = f"/services/{service_id}"
    write_keys(console, service_id)

    with broken_store(console, looks_empty):
        done = cli(console, "delete", service_id, "--yes", "--wait", check=False)
        assert done.returncode == 1 and "--accept-loss" in done.stderr, done.stdout
        stop_process(console.process)
        console.start()

        overview = console.api("GET", path)[1]
        assert overview["health"] == "deleting" and overview["deletion_blocked"]
        assert (console.service(service_id).dir / "node-1/data/log").exists()
        problems = [e["text"] for e in console.events(service_id) if e["kind"] == "problem"]
        assert sum("the deletion is blocked" in text for text in problems) == 1

    assert undeleted_keys(console, service_id) == 200


@pytest.mark.parametrize("interface", ["page", pytest.param("cli", marks=pytest.mark.long)])
def test_a_user_can_accept_the_loss(new_console, interface):
    console = new_console()
    service_id = console.create()
    path = f"/services/{service_id}"
    write_keys(console, service_id)

    with broken_store(console):
        console.api("DELETE", path)
        wait_for("the blocked deletion", lambda: console.api("GET", path)[1]["deletion_blocked"])

        if interface == "page":
            user = Session(console)
            assert "Delete anyway" in user.get(path).text
            question = user.get(path + "/delete")
            assert "cannot be archived" in question.text
            accepted = question.find(r'name="accept_loss" value="(\w+)"')
            user.post(path, action="delete", name="test", accept_loss=accepted)
        else:
            cli(console, "delete", service_id, "--yes", "--accept-loss", "--wait")
        wait_for("the deletion", lambda: console.api("GET", path)[0] == 404)

    events = console.api("GET", "/events?count=100")[1]
    assert any("the backups lack the last writes" in event["text"] for event in events)
    assert undeleted_keys(console, service_id) == 100


@pytest.mark.broken_disk
@pytest.mark.long_lease
def test_a_write_that_only_the_witness_still_has_is_archived(new_cluster, backup, tmp_path):
    cluster = new_cluster("business")
    primary, standby = cluster.primary(), cluster.standby()
    client = cluster.client(primary)
    client.set("early", 1)
    backup("create", "--dir", cluster.dir)
    suspend(standby["pid"])
    client.set("late", 1)

    cluster.process.kill()
    cluster.process.wait()
    for node in cluster.status()["nodes"]:
        os.kill(node["pid"], signal.SIGKILL)
    cluster.stop_nodes()
    shutil.rmtree(primary["dir"])

    backup("archive", "--stopped", "--dir", cluster.dir)
    backup("restore", "--to", tmp_path / "restored", "--port", cluster.port())
    restored = new_cluster("hobbyist", directory=tmp_path / "restored")
    assert restored.client().mget("early", "late") == [b"1", b"1"]
