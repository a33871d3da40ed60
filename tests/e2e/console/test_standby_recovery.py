"""A console restores no second source, and gives a standby without a primary a new copy."""

import contextlib
import os
import signal

import pytest
import redis
from test_deletion import destroy
from test_standby_regions import Side, create_standby, wait_following

from disk_keys import new_key
from harness import stop_process, wait_for
from regions import cluster_id, dev

pytestmark = [pytest.mark.long_lease, pytest.mark.separate]


@pytest.mark.broken_disk
def test_a_returning_console_restores_a_lost_source_as_the_standby(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)

    east.client().set("archived", 1)
    east.api("POST", "/backups", {"base": True})
    lost_id = cluster_id(east.service)

    stop_process(console.process)
    destroy(east.service.status()["nodes"])
    dev("promote", west.service, "--force")
    west.service.client().set("promoted", 1)

    def is_following():
        with contextlib.suppress(redis.RedisError):
            east.service.client().set("second source", 1)
            pytest.fail("both regions accept writes")
        return cluster_id(east.service) != lost_id and east.pair()["link_up"]

    console.start()
    wait_for("the old source to follow", is_following, 120)
    wait_following(west, east)
    assert east.client().get("promoted") == b"1"

    timeline = wait_for("the old data", lambda: east.pair()["unreplicated"])["timeline"]
    fork = {"name": "lost", "plan": "hobbyist", "timeline": timeline}
    fork = Side(console, east.api("POST", "/fork", fork, 201)["service"]["id"])
    console.wait_running(fork.id)
    assert fork.client().keys() == [b"archived"]


@pytest.mark.long
@pytest.mark.wrong_disk_key
def test_a_standby_that_has_lost_its_key_is_resynced(new_console, tmp_path):
    key = new_key(tmp_path / "disk.key")
    consoles = [new_console(), new_console("--disk-key", key)]
    east = Side(consoles[0], consoles[0].create("hobbyist", "east"))
    invitation = east.api("POST", "/standby/invitation")["invitation"]
    west = create_standby(consoles[1], standby_invitation=invitation, encrypted_disks=True)
    wait_following(east, west)

    key.unlink()
    os.kill(west.service.primary()["pid"], signal.SIGKILL)
    wait_for("the advice", lambda: "resync it" in (west.pair()["problem"] or ""))
    east.client().set("later", 1)
    assert "put a new one in its place" in west.refusal("POST", "/standby/resync")

    new_key(key)
    west.api("POST", "/standby/resync", expect=202)
    wait_following(east, west)
    assert west.client().get("later") == b"1"


@pytest.mark.long
def test_an_old_source_is_not_powered_on_before_its_successor(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)

    east.power("off")
    west.api("POST", "/standby/promote", {"force": True})
    west.power("off")
    assert "was promoted in its place" in east.refusal("PATCH", "", {"power": "on"})

    west.power("on")
    east.api("PATCH", "", {"power": "on"})
    wait_following(west, east)
