"""A pair of regions with shards: in consoles, and in clusters that have started their console."""

import json
import os
import signal
from datetime import UTC, datetime

import pytest
import redis
from test_standby_regions import Side, create_standby

import harness
from harness import Console, stop_process, wait_for
from inputs import needs_release, release_binary
from regions import cluster_id, dev, digest, refusal
from shards import KEYS, Sharded, free_ports_in_a_row

pytestmark = [pytest.mark.separate, pytest.mark.long_lease]


def shards_of(side):
    """The shards that the console lists."""
    ids = [shard["id"] for shard in side.api("GET")["shards"]] or [side.id]
    return [side.console.service(shard) for shard in ids]


def wait_settled(side, count):
    def is_settled():
        overview = side.api("GET")
        state = (overview["health"], overview["resharding"], len(overview["shards"]) or 1)
        assert state == ("running", None, count), overview
        return "goal" not in layout(side)

    wait_for(f"{count} running shards", is_settled, 120)


def layout(side):
    file = side.service.dir / "shards.json"
    return json.loads(file.read_text()) if file.exists() else {}


def wait_following(source, standby, count):
    def is_following():
        pairs = [source.pair(), standby.pair()]
        states = [pair and (pair["role"], pair["link_up"], pair["problem"]) for pair in pairs]
        assert states == [("source", True, None), ("standby", True, None)], pairs
        digests = [[digest(shard) for shard in shards_of(side)] for side in (source, standby)]
        return digests[0] == digests[1]

    wait_for("the standby to follow", is_following, 120)
    wait_settled(source, count)
    wait_settled(standby, count)


def write(side, value):
    side.client().mset(dict.fromkeys(KEYS, value))


def wait_values(side, value):
    wait_for(f"the value {value}", lambda: side.client().mget(KEYS) == [value.encode()] * 3)


def reshard(side, count):
    side.api("POST", "/reshard", {"shards": count, "observe_seconds": 0})


def bundled(cluster):
    """The cluster as the console that it has started shows it."""
    console = Console(cluster.dir / "console", [])
    console.port = cluster.args[cluster.args.index("--console") + 1]
    wait_for("the console", lambda: console.api("GET", "/services/dev")[0] == 200)
    return Side(console, "dev")


def test_a_pair_with_shards_on_one_console(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east", shards=2))
    wait_for("the shards", lambda: write(east, "first") or True)
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west, 2)
    wait_values(west, "first")
    for key in KEYS:
        with pytest.raises(redis.ReadOnlyError):
            west.client().set(key, 1)

    # The service that was created as the standby adds a shard, which its old source copies.
    west.api("POST", "/standby/promote", {})
    write(west, "second")
    reshard(west, 3)
    wait_following(west, east, 3)
    wait_values(east, "second")
    assert "number of shards from its source" in east.refusal("POST", "/reshard", {"shards": 2})

    replaced = {cluster_id(shard) for shard in shards_of(east)}
    east.api("POST", "/standby/resync", expect=202)
    east.wait_event("replaced with a new copy from")
    wait_following(west, east, 3)
    assert not replaced & {cluster_id(shard) for shard in shards_of(east)}
    assert len(east.events("replaced with a new copy from")) == 1

    east.delete()
    wait_for("the detachment", lambda: west.pair() is None)
    assert all("region_role:none" in s.command("INFO", "pontoon") for s in shards_of(west))
    assert not console.service(east.id).dir.exists()


@pytest.mark.long
def test_an_old_source_takes_the_shards_of_its_successor(new_console):
    consoles = [new_console(), new_console()]
    east = Side(consoles[0], consoles[0].create("hobbyist", "east", shards=3))
    wait_for("the shards", lambda: write(east, "replicated") or True)
    invitation = east.api("POST", "/standby/invitation")["invitation"]
    west = create_standby(consoles[1], standby_invitation=invitation)
    wait_following(east, west, 3)

    west.power("off")
    east.api("POST", "/backups", {"base": True})
    write(east, "lost")
    east.console.stop()
    west.power("on")
    west.api("POST", "/standby/promote", {"force": True})
    wait_values(west, "replicated")
    reshard(west, 2)
    wait_settled(west, 2)

    east.console.start()
    east.wait_event("to recover them, fork")
    wait_following(west, east, 2)
    wait_values(east, "replicated")

    request = {"name": "lost", "plan": "hobbyist"}
    request["timeline"] = east.pair()["unreplicated"]["timeline"]
    fork = Side(east.console, east.api("POST", "/fork", request, 201)["service"]["id"])
    wait_settled(fork, 3)
    wait_values(fork, "lost")


@pytest.mark.long
def test_a_standby_follows_pontoon_dev_while_its_console_is_down(new_console, launch, tmp_path):
    first = free_ports_in_a_row(3)
    console = new_console("--service-ports", f"{first}-{first + 2}")
    east = launch(Sharded, "hobbyist", 1)
    east.client().mset(dict.fromkeys(KEYS, "first"))
    dev("invite", east, "--out", tmp_path / "invitation.json")
    west = create_standby(console, standby_invitation=(tmp_path / "invitation.json").read_text())

    stop_process(console.process)
    east.reshard(3)
    dev("resync", west.service, "--yes")
    console.start()
    wait_settled(west, 3)
    wait_values(west, "first")
    assert [shard.port() for shard in shards_of(west)] == [first, first + 1, first + 2]
    assert Side(console, f"{west.id}-shard-2").api("GET")["service"]["name"] == "west"

    east.reshard(1)
    wait_settled(west, 1)
    dev("resync", west.service, "--yes")
    west.api("POST", "/standby/promote", {})
    write(west, "second")
    wait_for("the write", lambda: east.client().get(KEYS[0]) == b"second")


@pytest.mark.long
@pytest.mark.broken_disk
def test_a_standby_that_has_lost_one_shard_takes_a_new_copy(new_console, tmp_path):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east", shards=2))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west, 2)

    node = shards_of(west)[1].primary()
    os.rename(node["dir"], tmp_path / "lost")
    os.kill(node["pid"], signal.SIGKILL)
    west.wait_event("the disks of this standby region are lost")
    write(east, "later")

    west.api("POST", "/standby/resync", expect=202)
    west.wait_event("replaced with a new copy from")
    wait_following(east, west, 2)
    wait_values(west, "later")


@pytest.mark.long
def test_a_switch_that_was_interrupted_starts_no_shard_without_a_copy(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east", shards=2))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west, 2)
    replaced = {cluster_id(shard) for shard in shards_of(west)}

    west.power("off")
    wait_for("all shards to stop", lambda: not any(s.status()["running"] for s in shards_of(west)))
    (west.service.dir / "copy-incomplete").write_text(west.pair()["peer"])
    write(east, "later")
    east.power("off")
    west.api("PATCH", "", {"power": "on"})
    west.wait_event("cannot copy the source's data")
    assert not any(shard.status()["running"] for shard in shards_of(west))

    east.power("on")
    wait_following(east, west, 2)
    wait_values(west, "later")
    assert not replaced & {cluster_id(shard) for shard in shards_of(west)}


@pytest.mark.long
def test_a_forced_promotion_during_a_resharding_finishes_it(new_console):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    for batch in range(50):
        east.client().mset({f"{batch}:{number}": "x" * 200 for number in range(1000)})
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west, 1)

    reshard(east, 3)
    wait_for("a slot map", lambda: west.client().info("cluster").get("cluster_slots_version"), 120)
    west.api("POST", "/standby/promote", {"force": True})

    east.wait_event("replaced with a new copy from")
    wait_following(west, east, 3)
    assert west.client().dbsize() == east.client().dbsize() == 50_000


@pytest.mark.long
def test_a_standby_takes_the_shards_of_a_restored_source(new_console):
    console = new_console()
    east = Side(console, console.create("startup", "east"))
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west, 1)
    write(east, "restored")
    east.api("POST", "/backups", {"base": True})
    before = datetime.now(UTC).isoformat()
    reshard(east, 2)
    wait_following(east, west, 2)
    write(east, "discarded")
    wait_values(west, "discarded")

    east.api("POST", "/restore", {"time": before}, 202)
    east.wait_event("restored to log index")
    wait_settled(east, 1)
    west.api("POST", "/standby/resync", expect=202)
    wait_following(east, west, 1)
    wait_values(west, "restored")


@pytest.mark.long
@pytest.mark.old_release
@needs_release("0.5.0")
def test_a_standby_that_release_0_5_0_has_started_asks_for_a_restart(new_console, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(harness, "BIN", release_binary("0.5.0"))
        console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    write(east, "first")
    west = create_standby(console, standby_of=east.id)
    wait_for("the link", lambda: west.pair()["link_up"])
    stop_process(console.process)
    console.start()
    console.wait_running(east.id)

    reshard(east, 2)
    wait_for("the problem", lambda: "power it off and on" in str(west.pair()["problem"]))
    for side in (west, east):
        side.power("off")
        side.api("PATCH", "", {"power": "on"})
    wait_following(east, west, 2)
    wait_values(west, "first")


def test_clusters_with_their_own_consoles_have_shards_and_a_standby(launch, new_cluster):
    source = launch(Sharded, "hobbyist", 2, ["--console", free_ports_in_a_row(1)])
    east = bundled(source)
    assert f"https://localhost:{east.console.port}" in source.log.read_text()
    write(east, "first")
    standby = new_cluster(
        "hobbyist", "--standby-of", source.dir, "--console", free_ports_in_a_row(1)
    )
    west = bundled(standby)
    wait_following(east, west, 2)

    assert "console's backup store" in refusal("reshard", source, 3, "--observe", 0)
    source.reshard(3, "--without-archive")
    wait_following(east, west, 3)
    assert "pontoon cluster reshard" in east.api("POST", "/reshard", {"shards": 2}, 409)["message"]

    west.api("POST", "/standby/promote", {})
    write(west, "second")
    dev("reshard", standby, 1, "--without-archive")
    wait_following(west, east, 1)
    wait_values(east, "second")
    assert east.problems() == west.problems() == []
