"""Cluster time follows wall clocks that have agreed for a while, without being asked.

A managed node's certificate is not valid before it is issued, so its clock never goes behind the
true time.
"""

import contextlib
import time

import pytest

from clocks import DAY, HOUR, Clocks
from dropin import Group
from harness import wait_for
from regions import dev, wait_equal
from shards import Sharded

pytestmark = [pytest.mark.long, pytest.mark.separate]

BACK_WAIT_S, FORWARD_WAIT_S = 60, 300
# A node needs a moment to notice its clock, and longer on a busy machine.
MARGIN_S = 15


@pytest.fixture
def new_clocks(tmp_path):
    """new_clocks(HOUR) returns clocks that are an hour ahead."""
    with contextlib.ExitStack() as stack:

        def create(ahead_s, name="clocks", **options):
            clocks = Clocks(tmp_path / name, **options)
            stack.callback(clocks.remove_shared_memory)
            clocks.set(ahead_s)
            return clocks

        yield create


def is_ahead(client, ahead_s):
    """The margin allows for the slew, which adds up during the wait."""
    return abs(client.time()[0] - time.time() - ahead_s) < 10


def assert_stays(seconds, *expectations):
    """Each expectation is a client, and how far its TIME is ahead of the true time."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for client, ahead_s in expectations:
            assert is_ahead(client, ahead_s)
        time.sleep(1)


def wait_ahead(client, ahead_s, seconds):
    wait_for("the correction", lambda: is_ahead(client, ahead_s), seconds + 2 * MARGIN_S)


def log_of(service):
    return (service.dir / "node-1/log/node.log").read_text()


@pytest.mark.quiet
def test_a_group_follows_a_lasting_majority_through_a_failover(new_clocks, spawn, tmp_path):
    clocks, nodes = new_clocks(HOUR), iter((1, 2, 3))

    def spawn_with_clock(*arguments, **options):
        return spawn(*arguments, program=clocks.server_command(next(nodes)), **options)

    group = Group(spawn_with_clock, tmp_path)
    group.start_all()
    old = group.primary()
    others = [index + 1 for index in range(3) if index != old]
    client = group.members[others[0] - 1].client()
    client.set("lock", "held", ex=600)
    locked_at = time.monotonic()

    clocks.set(2 * HOUR)
    assert_stays(5, (client, HOUR))
    clocks.set(HOUR)
    clocks.set(0, others)
    assert_stays(BACK_WAIT_S - MARGIN_S, (client, HOUR))

    group.members[old].stop()
    wait_ahead(client, 0, MARGIN_S)
    assert abs(600 - client.ttl("lock") - (time.monotonic() - locked_at)) < 3


def test_the_clock_of_a_witness_counts(new_clocks, new_cluster):
    clocks = new_clocks(HOUR)
    cluster = new_cluster("business", "--program", clocks.program)
    clocks.step(cluster, 0, [cluster.standby()["id"], cluster.nodes("witness")[0]["id"]])
    wait_ahead(cluster.client(), 0, BACK_WAIT_S)


def test_one_node_steps_forward_late_and_not_while_it_replicates(new_clocks, new_cluster, new_peer):
    clocks, source = new_clocks(0), new_peer()
    flags = ["--unrestricted", "--program", clocks.program]
    alone, replica = (new_cluster("hobbyist", *flags) for _ in range(2))
    for client in alone.client(), source.client():
        client.set("key", "value", ex=1000)
    replica.client().execute_command("REPLICAOF", "127.0.0.1", source.port)
    wait_for("the copy", lambda: replica.client().exists("key"))

    clocks.set(HOUR)
    assert_stays(FORWARD_WAIT_S - MARGIN_S, (alone.client(), 0))
    wait_ahead(alone.client(), HOUR, MARGIN_S)
    wait_for("the reason", lambda: "keys are being copied" in log_of(replica))
    assert is_ahead(replica.client(), 0)

    replica.client().execute_command("REPLICAOF", "NO", "ONE")
    wait_ahead(replica.client(), HOUR, 0)
    assert all(600 < service.client().ttl("key") < 710 for service in (alone, replica))


def test_a_step_back_resumes_a_paused_replication(new_clocks, new_cluster, new_peer):
    clocks, source = new_clocks(HOUR), new_peer()
    source.client().set("key", "value", ex=1000)
    cluster = new_cluster("hobbyist", "--unrestricted", "--program", clocks.program)
    client = cluster.client()
    client.execute_command("REPLICAOF", "127.0.0.1", source.port)
    wait_for("the first copy", lambda: client.info("replication")["master_link_status"] == "up")

    clocks.step(cluster, 0)
    wait_ahead(client, 0, BACK_WAIT_S)
    wait_for("the second copy", lambda: 800 < client.ttl("key") < 1000)


def test_shards_step_only_together(new_clocks, launch):
    clocks = new_clocks(HOUR)
    # The nodes of shard 1 read another file than node 1 of shard 0.
    wrapper = clocks.program.read_text()
    choice = 'case "$*" in *shard-1/node-1/node.toml*) id=2 ;; esac\nif [ -e'
    clocks.program.write_text(wrapper.replace("if [ -e", choice))
    service = launch(Sharded, "hobbyist", 2, ["--program", clocks.program])

    def errors_s():
        texts = (shard.command("INFO", "pontoon") for shard in service.shards)
        values = (text.split("cluster_time_error_ms:")[1].split()[0] for text in texts)
        return [round(int(value) / 1000, -1) for value in values]

    clocks.set(0, [1])
    reason = "the clocks of shard 1 have not confirmed the time"
    wait_for("the reason", lambda: reason in log_of(service), BACK_WAIT_S + 2 * MARGIN_S)
    assert errors_s() == [HOUR, 0]

    clocks.set(0)
    time.sleep(BACK_WAIT_S - MARGIN_S)
    assert errors_s() == [HOUR, HOUR]
    wait_for("both corrections", lambda: errors_s() == [0, 0], 3 * MARGIN_S)


def test_a_standby_region_follows_its_clocks_only_after_a_promotion(new_clocks, new_cluster):
    east_clocks, west_clocks = new_clocks(HOUR, "east-clocks"), new_clocks(HOUR, "west-clocks")
    east = new_cluster("hobbyist", "--program", east_clocks.program)
    west = new_cluster("hobbyist", "--program", west_clocks.program, "--standby-of", east.dir)
    east.client().set("lock", "held", ex=1000)
    wait_equal(east, west)

    west_clocks.step(west, 0)
    assert_stays(BACK_WAIT_S + MARGIN_S, (west.client(), HOUR))
    wait_equal(east, west)

    dev("promote", west)
    assert_stays(MARGIN_S, (west.client(), HOUR))
    wait_ahead(west.client(), 0, BACK_WAIT_S)
    assert 750 < west.client().ttl("lock") < 900
    wait_equal(west, east)
    wait_ahead(east.client(), 0, 0)


@pytest.mark.quiet
@pytest.mark.parametrize("days", [-3000, 5000])
def test_a_wrong_clock_at_the_start_shuts_no_member_out(new_clocks, spawn, tmp_path, days):
    clocks = new_clocks(days * DAY)
    group = Group(spawn, tmp_path)
    program = clocks.server_command()
    group.members[0] = spawn(*group.flags, port=group.ports[0], program=program)
    group.start_all(order=(1, 2))
