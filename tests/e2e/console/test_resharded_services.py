"""What a console shows and forks while a service's number of shards changes."""

import time
from datetime import UTC, datetime

import pytest
from test_sharded_services import Wide, lose_directory

from harness import wait_for
from shards import KEYS, unavailable_archive

pytestmark = pytest.mark.long_lease

DATA = {f"key:{number}": b"%d" % number for number in range(2000)}


def filled(console, count):
    service = Wide(console, console.create("startup", "wide", shards=count))
    service.client().mset(DATA)
    service.call("POST", "/backups", {"base": True})
    return service


def start_move(service, goal):
    """Returns once the first keys are copied, and wait for an archive that is unavailable."""
    service.call("POST", "/reshard", {"shards": goal, "observe_seconds": 0})
    failure = "cannot change the number of shards"
    wait_for("the copy", lambda: failure in str(service.texts("problem")), 120)


def assert_fork_is_whole(service, moment):
    request = {"name": "fork", "plan": "startup"}
    request["time"] = datetime.fromtimestamp(moment, UTC).isoformat()
    fork = Wide(service.console, service.call("POST", "/fork", request, 201)["service"]["id"])

    assert fork.client().dbsize() == len(DATA), request
    assert fork.client().mget(list(DATA)) == list(DATA.values())
    return fork


@pytest.mark.long
def test_a_flush_during_a_move_concerns_one_database(new_console):
    service = filled(new_console(), 2)
    for db in (1, 2):
        service.client(db=db).mset(DATA)

    def sizes():
        listed = service.call("GET", "/data/keys")["databases"]
        assert [service.client(db=size["db"]).dbsize() for size in listed] == [len(DATA)] * len(
            listed
        )
        return {size["db"]: size["keys"] for size in listed}

    with unavailable_archive(service.console):
        start_move(service, 1)
        assert sizes() == dict.fromkeys([0, 1, 2], len(DATA))
        service.client(db=1).flushdb()
        assert sizes() == dict.fromkeys([0, 2], len(DATA))

    wait_for("the resharding", lambda: service.call("GET")["resharding"] is None, 120)
    assert sizes() == dict.fromkeys([0, 2], len(DATA))
    assert service.client(db=2).mget(list(DATA)) == list(DATA.values())


def test_a_fork_within_a_shrink_keeps_its_shards_until_their_slots_have_moved(new_console):
    service = filled(new_console(), 3)
    with unavailable_archive(service.console):
        start_move(service, 1)
        moment = time.time()

    assert assert_fork_is_whole(service, moment).call("GET")["shards"] == []


@pytest.mark.long
def test_a_search_ignores_the_copies_of_moving_keys_and_works_in_a_fork(new_console):
    service = filled(new_console(), 2)
    client = service.client()
    client.execute_command(*"FT.CREATE notes SCHEMA text TEXT number NUMERIC".split())
    for number in range(20):
        client.hset(f"note:{number}", mapping={"text": "word " * (1 + number), "number": number})

    def results(client):
        found = client.execute_command(
            "FT.SEARCH", "notes", "word | wo*", "WITHSCORES", "NOCONTENT"
        )
        return found, int(client.ft("notes").info()["num_docs"])

    expected = results(client)
    page = service.call("GET", "/data/index/search?index=notes")
    assert page["total"] == len(page["keys"]) == expected[1] == 20

    with unavailable_archive(service.console):
        start_move(service, 1)
        assert client.info("search")["search_total_indexed_documents"] > 20
        assert results(client) == expected
        moment = time.time()

    request = {"name": "fork", "plan": "startup"}
    request["time"] = datetime.fromtimestamp(moment, UTC).isoformat()
    fork = Wide(service.console, service.call("POST", "/fork", request, 201)["service"]["id"])
    assert results(fork.client()) == expected


@pytest.mark.parametrize("is_earlier", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_restore_in_place_interrupts_a_change(new_console, is_earlier):
    service = filled(new_console(), 2)
    before = datetime.now(UTC).isoformat()
    service.client().set("later", 1)
    service.call("POST", "/reshard", {"shards": 3})
    wait_for("a move", lambda: service.call("GET")["resharding"]["slots_moved"])

    service.restore(**{"time": before} if is_earlier else {})
    assert "interrupts the change to 3 shards" in str(service.texts("restore"))
    overview = service.call("GET")
    assert (overview["resharding"], len(overview["shards"])) == (None, 2 if is_earlier else 3)
    assert service.client().mget(list(DATA)) == list(DATA.values())
    assert service.client().exists("later") != is_earlier


def test_the_warnings_of_a_fork_are_events(new_console):
    """Two archives end at different times, with a transaction across both in between."""
    console = new_console()
    service = filled(console, 3)
    service.write("archived")
    service.call("POST", "/backups", {})
    # A fork that goes back omits the last millisecond of the shortest archive.
    service.client().set(f"{{{KEYS[1]}}}later", 1)
    service.call("POST", "/backups", {})

    # Shard 0 coordinates, shard 1 prepares, and shard 2 decides.
    first = service.shards[0]
    first.client(first.primary()).pipeline().set(KEYS[1], "torn").set(KEYS[2], "torn").execute()
    lose_directory(service.shards[1], console.dir / "lost")
    created = service.call("POST", "/fork", {"name": "fork", "plan": "startup"}, 201)
    fork = Wide(console, created["service"]["id"])
    assert "shard 1 ends before its part of a transaction" in str(fork.texts("problem"))
    assert fork.values() == ["archived"] * 3


@pytest.mark.long
def test_a_growing_service_reports_what_its_shards_have_now(new_console):
    service = filled(new_console(), 1)
    start_ms = service.call("GET", "/recovery-window")["from_ms"]

    def figures():
        shards = service.call("GET")["shards"]
        return [(shard["slots"], shard["nodes"][0]["keys"]) for shard in shards]

    with unavailable_archive(service.console):
        start_move(service, 2)
        wait_for("the owners", lambda: figures() == [(16384, len(DATA)), (0, 0)], 30)
        assert [shard["planned_slots"] for shard in service.call("GET")["shards"]] == [8192] * 2
        wait_for("the progress", lambda: 0 < service.call("GET")["resharding"]["percent"] < 100)

    service.console.wait_running(service.id)
    assert service.call("GET")["resharding"] is None
    window = service.call("GET", "/recovery-window")
    assert window["from_ms"] == start_ms

    def limit(query):
        series = service.call("GET", "/metrics" + query)["series"]
        values = next(one["values"] for one in series if one["name"] == "maxmemory")
        return max(value or 0 for value in values)

    wait_for("the total", lambda: limit("?total=true") == 2 * limit("") > 0)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("count", "goal"), [(3, 1), (1, 3), (3, 2)])
def test_each_stage_of_a_change_can_be_forked(new_console, count, goal):
    service = filled(new_console(), count)
    service.call("POST", "/reshard", {"shards": goal, "observe_seconds": 0})
    moments = {}

    def has_finished():
        overview = service.call("GET")
        slots = tuple(shard["slots"] for shard in overview["shards"])
        moments.setdefault((slots, "archiving" in overview["doing"]), time.time())
        return overview["health"] == "running"

    wait_for("the change", has_finished, 300)
    end = time.time()
    for moment in [end, *moments.values()]:
        assert_fork_is_whole(service, moment).call("DELETE", status=202)

    service.client().delete(*DATA)
    service.restore(time=datetime.fromtimestamp(end, UTC).isoformat())
    assert service.client().dbsize() == len(DATA)


@pytest.mark.long
def test_a_restore_that_removed_a_shard_can_be_undone_after_a_failed_attempt(new_console):
    service = filled(new_console(), 1)
    before = datetime.now(UTC).isoformat()
    service.call("POST", "/reshard", {"shards": 2, "observe_seconds": 1})
    service.console.wait_running(service.id)
    service.write("later")
    first, second = (shard.status()["cluster_id"] for shard in service.shards[:2])
    service.restore(time=before)
    wait_for("its last writes", (service.shards[0].dir / "replaced" / second / "archived").exists)

    files = (service.console.dir / "archive" / second).glob("**/part/*-base-*")
    intact = {file: file.read_bytes() for file in files}
    for file in intact:
        file.write_text("")
    service.restore(timeline=first)
    assert "shard 1" in str(service.texts("problem"))
    assert service.call("GET")["shards"] == [] and service.client().dbsize() == len(DATA)

    for file, content in intact.items():
        file.write_bytes(content)
    service.restore(timeline=first)
    assert len(service.call("GET")["shards"]) == 2 and service.values() == ["later"] * 3
