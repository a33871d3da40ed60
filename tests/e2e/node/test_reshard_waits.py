"""A resharding waits out a change of primary, and does not wait for minutes on a standby region."""

import contextlib
import os
import re
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_region_shards import shards_of, start_pair
from test_region_shards import wait_equal as wait_shards_equal

from harness import BIN, Cluster, pontoon, wait_for
from regions import Link, dev, wait_equal
from shards import KEYS, Sharded, free_ports_in_a_row

pytestmark = pytest.mark.long


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def test_a_resharding_is_checked_through_a_switchover(new_cluster):
    cluster = new_cluster("premium")
    check = ["dev", "reshard", 2, "--check", "--dir", cluster.dir, "--observe"]

    with ThreadPoolExecutor() as pool:
        for _ in range(3):
            checking = pool.submit(pontoon, *check, 4)
            wait_for("the check to start", (cluster.dir / "reshard.lock").exists)
            cluster.admin("transfer")
            checking.result()
            (cluster.dir / "reshard.lock").unlink()


def test_admin_commands_wait_for_an_election(new_cluster):
    cluster = new_cluster("premium")
    os.kill(cluster.primary()["pid"], signal.SIGKILL)
    assert cluster.admin("command", "--timeout-ms", 60_000, "SET", "key", "value") == "OK"


def test_a_region_that_was_promoted_over_a_slow_link_is_resharded(launch, stack):
    east = launch(Sharded, "hobbyist", 1, [])
    west = Cluster(east.dir.with_name("west"), "hobbyist", [])
    west.args[west.args.index("--port") + 1] = free_ports_in_a_row(3)
    stack.enter_context(contextlib.closing(Link(east, west, round_trip=1.4)))
    stack.callback(west.stop)
    west.start()
    east.client().mset(dict.fromkeys(KEYS, "value"))
    east.client().set("lock", 1, ex=1000)
    wait_equal(east, west)

    # The standby's time is behind by the delay of the link, and a new shard's time is not.
    dev("promote", west)
    dev("reshard", west, 2, "--observe=0")

    logs = "".join(path.read_text() for path in west.dir.glob("node-*/log/node.log"))
    assert "clocks of the two shards differ" not in logs
    assert west.client().mget(KEYS) == [b"value"] * 3 and west.client().ttl("lock") > 800
    wait_shards_equal(west, east)


def test_a_standby_does_not_back_off_from_a_new_shard(launch, stack):
    east, west, _ = start_pair(launch, stack, 1)
    obstacle = west.dir / "shard-1"
    obstacle.write_text("")

    command = [BIN, "dev", "reshard", "2", "--dir", east.dir, "--observe=0"]
    resharding = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    stack.callback(resharding.kill)

    def delays():
        return re.findall(r"is repeated in (\d+) s", west.log.read_text())

    wait_for("three failures", lambda: len(delays()) >= 3)
    assert set(delays()) == {"2"}

    obstacle.unlink()
    assert resharding.wait(120) == 0
    wait_shards_equal(east, west)
    assert len(shards_of(west)) == 2
