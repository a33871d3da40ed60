"""A link is up only while the standby's data belongs to the source's history."""

import contextlib

import pytest
from test_region_shards import append, appended, shards_of, start_pair
from test_region_shards import wait_equal as wait_shards_equal

from harness import metrics, wait_for
from regions import (
    applied,
    cluster_id,
    cut_at_rest,
    dev,
    region,
    roll_back,
    save,
    start_standby,
    wait_diverged,
    wait_equal,
    write_past,
)

# It takes two log entries, so that the discarded history has fewer batches than entries.
LARGE = b"x" * (9 << 20)


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def assert_no_lag_is_reported(service):
    status = region(service)
    assert (status["lag_ms"], status["lag_bytes"], status["current_time_ms"]) == (None, None, 0)
    assert "region_lag_ms" not in service.client().info("pontoon")
    samples = [line.split() for line in metrics(service.primary()).splitlines()]
    assert [float(s[1]) for s in samples if s[0] == "pontoon_region_lag_seconds"] == [float("inf")]


@pytest.mark.parametrize(
    ("plan", "discarded", "further_writes"),
    [
        pytest.param("hobbyist", LARGE, 300, id="busy"),
        pytest.param("hobbyist", LARGE, 0, id="idle", marks=pytest.mark.long),
        pytest.param("hobbyist", b"small", 0, id="same-batch-numbers", marks=pytest.mark.long),
        pytest.param("premium", LARGE, 300, id="three-nodes", marks=pytest.mark.long),
    ],
)
def test_a_source_that_was_rolled_back_is_not_followed(
    plan, discarded, further_writes, new_cluster, stack
):
    east = new_cluster(plan)
    west, link = start_standby(stack, east, "hobbyist")
    old = save(east)
    east.client().set("discarded", discarded)
    wait_equal(east, west)

    position = cut_at_rest(link, west)
    roll_back(east, old)
    write_past(east, position + further_writes)
    link.heal()
    for service in (west, east):
        wait_diverged(service)
        assert_no_lag_is_reported(service)
    assert west.client().keys() == [b"discarded"]
    assert region(west)["source_index"] == position

    assert dev("resync", west, "--yes")["lag_ms"] is not None
    wait_equal(east, west)


@pytest.mark.long
def test_a_source_that_was_rolled_back_after_its_promotion_is_not_followed(new_cluster, stack):
    east = new_cluster()
    west, link = start_standby(stack, east, "hobbyist")
    dev("promote", west)
    wait_equal(west, east)
    old = save(west)
    west.client().set("discarded", LARGE)
    wait_equal(west, east)

    position = cut_at_rest(link, east)
    roll_back(west, old)
    write_past(west, position + 10)
    link.heal()
    wait_diverged(east)

    dev("promote", east, "--force")
    wait_equal(east, west)
    assert west.client().keys() == [b"discarded"]


@pytest.mark.long
def test_a_standby_that_was_rolled_back_follows_only_its_own_history(new_cluster, stack):
    east = new_cluster()
    west, link = start_standby(stack, east, "hobbyist")
    first_id = cluster_id(west)
    old_east = save(east)
    old_west = save(west)
    east.client().set("discarded", LARGE)
    wait_equal(east, west)

    roll_back(west, old_west)
    wait_equal(east, west)
    assert cluster_id(west) == first_id

    # This copy of the standby belongs to a history that the source then loses.
    old_west = save(west)
    position = applied(east)
    link.cut()
    roll_back(east, old_east)
    write_past(east, position + 10)
    link.heal()
    dev("resync", west, "--yes")
    roll_back(west, old_west)
    wait_diverged(west)
    assert west.client().keys() == [b"discarded"]


@pytest.mark.long
def test_a_source_with_shards_that_was_rolled_back_is_not_followed(launch, stack):
    east, west, link = start_pair(launch, stack, 3)
    old = save(east)
    append(east.client(), "list", 1)
    east.client().set("discarded", LARGE)
    wait_shards_equal(east, west)

    link.cut()
    position = max(applied(shard) for shard in shards_of(east))
    roll_back(east, old)
    for number in range(position + 10):
        append(east.client(), "list", -number)
    link.heal()
    wait_diverged(west)

    dev("promote", west, "--force")
    assert appended(west, "list") == [1]


def test_a_standby_that_stops_just_after_connecting_keeps_its_time(new_cluster, stack):
    east = new_cluster("hobbyist")
    # The delay makes the standby set its time back when it connects.
    west, link = start_standby(stack, east, "hobbyist", round_trip=0.05)
    link.cut()
    west.stop()

    clock = east.client()
    stopped, _ = clock.time()
    wait_for("the downtime to pass", lambda: clock.time()[0] > stopped + 4)
    west.start()

    before, _ = clock.time()
    assert before - 2 <= west.client().time()[0] <= clock.time()[0]
