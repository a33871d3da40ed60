"""Transactions across shards stay strictly serializable while primaries are killed."""

import graphlib
import itertools
import json
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from bank import Bank, Transaction, check_order
from harness import wait_for
from records import RECORD_CLIENTS, Records
from shards import UNDER_LOAD, Sharded

pytestmark = [pytest.mark.chaos, pytest.mark.heavy]


def goal_of(service):
    return json.loads(service.command("RESHARD", "STATUS"))["map"]["goal"]


def kill_primary(shard, bank):
    shard.kill_primary()
    shard.wait_healthy()
    bank.wait_for_commits()


def assert_intact(service, bank, record_property):
    assert not bank.refusals
    record_property("figure", bank.check())

    client = service.client()
    wait_for("the end of all locks", lambda: client.info("cluster")["cluster_locked_keys"] == 0)


def test_the_primary_of_each_shard_is_killed(launch, record_property):
    service = launch(Sharded, "business", 2, UNDER_LOAD)
    service.wait_spread()
    with Bank(service) as bank, Records(service, RECORD_CLIENTS, pause=0.02) as records:
        bank.wait_for_commits()
        for shard in service.shards:
            kill_primary(shard, bank)
            records.wait_for_rounds(3)
    assert_intact(service, bank, record_property)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_30_kills_of_which_some_strike_during_resharding(launch, record_property):
    service = launch(Sharded, "business", 3)
    service.wait_spread()
    with Bank(service) as bank, ThreadPoolExecutor() as pool:
        bank.wait_for_commits()
        for shard in itertools.islice(itertools.cycle(service.shards), 24):
            kill_primary(shard, bank)

        for count in (2, 3):
            change = pool.submit(service.reshard, count)
            # The command refuses to start while a shard has no primary.
            wait_for("the new goal", lambda count=count: goal_of(service) == count)
            for _ in range(3):
                kill_primary(random.choice(service.shards[:2]), bank)
            change.result()
        bank.wait_for_commits()
    assert_intact(service, bank, record_property)


def test_the_check_finds_a_stale_and_a_torn_read():
    def check(call, reads):
        transfer = Transaction(0, call=1, end=5, writes=(0, 1))
        check_order([transfer, Transaction(1, call, call + 1, reads=reads)], [[0], [0]])

    check(2, {0: 0, 1: 0})
    check(2, {0: 1, 1: 1})
    for call, reads in (6, {0: 0}), (2, {0: 1, 1: 0}):
        with pytest.raises(graphlib.CycleError):
            check(call, reads)
