"""Transactions across shards are refused while a shard has a node of release 0.4.0, and work once
the last one is upgraded. None takes partial effect in between.
"""

import re
import subprocess

import pytest
import redis

from bank import Bank
from harness import BIN, wait_for
from inputs import needs_release, release_binary
from shards import Sharded
from test_rolling import Writer, restart_with, use_program

# A key of each of two shards.
KEYS = ["b", "a"]
OLD_REFUSAL = "Keys in request don't hash to the same slot"
NEW_REFUSAL = "cluster version"


def increment_both(client):
    return client.pipeline().incr(KEYS[0]).incr(KEYS[1]).execute()


def assert_refused(shard, refusal):
    def is_refused():
        with pytest.raises(redis.ResponseError) as raised:
            increment_both(shard.client())
        return raised.match(refusal)

    # Only an outage is retried. A success fails the test at once.
    wait_for("the refusal", is_refused)
    # An MGET across shards would be a transaction too.
    assert [shard.client().get(key) for key in KEYS] == [None, None]


@needs_release("0.4.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["ascending", "descending"])
def test_transactions_start_to_work_with_the_last_node(order, tmp_path, request, record_property):
    old = release_binary("0.4.0")
    service = Sharded(tmp_path / "service", "business", 2, ["--program", old])
    request.addfinalizer(service.stop)
    service.process = subprocess.Popen([old, "dev", *map(str, service.args)])
    service.wait_healthy()

    writer = Writer(service.client())
    writer.start()
    request.addfinalizer(writer.stop)
    writer.wait_for_writes(20)

    use_program(service, "business", BIN)
    refusals = dict.fromkeys(service.shards, OLD_REFUSAL)
    with Bank(service, clients=2, pause=0.02) as bank:
        for shard in (service.shards[number] for number in order):
            for node in [*shard.nodes("witness"), shard.standby(), shard.primary()]:
                for entrance, refusal in refusals.items():
                    assert_refused(entrance, refusal)

                restarted = restart_with(shard, node["id"], BIN)
                if node["role"] == "standby":
                    shard.switch_over(restarted)
                    shard.wait_healthy()
                    refusals[shard] = NEW_REFUSAL
                writer.wait_for_writes(20)
        bank.wait_for_commits(10)

    assert [increment_both(shard.client()) for shard in service.shards] == [[1, 1], [2, 2]]
    assert [
        text for text in bank.refusals if not re.search(f"{OLD_REFUSAL}|{NEW_REFUSAL}", text)
    ] == []
    record_property("figure", f"{bank.check()}; refused with {sorted(bank.refusals)}")

    writer.stop()
    reads = service.client().pipeline(transaction=False)
    for number in writer.acknowledged:
        reads.hget(f"key:{number}", "field")
    assert reads.execute() == [b"%d" % number for number in writer.acknowledged]
