"""A standby region follows a source with shards, and all of its shards are promoted at one time."""

import contextlib
import itertools
import os
import re
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import redis
from test_region_promotion import fork_unreplicated

import datasets
from harness import BIN, Cluster, wait_for
from regions import Link, cluster_id, dev, refusal, region
from shards import KEYS, Shard, Sharded, free_ports_in_a_row
from suspension import suspend


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def shards_of(service):
    return [Shard(directory) for directory in [service.dir, *sorted(service.dir.glob("shard-?"))]]


def start_pair(launch, stack, count, plan="hobbyist", *flags):
    east = launch(Sharded, plan, count, flags)
    west = Cluster(east.dir.with_name("west"), plan, flags)
    west.args[west.args.index("--port") + 1] = free_ports_in_a_row(3)
    link = stack.enter_context(contextlib.closing(Link(east, west)))
    stack.callback(west.stop)
    west.start()
    wait_equal(east, west)
    return east, west, link


def wait_equal(source, standby):
    def digests(service):
        return [shard.command("DEBUG", "DIGEST") for shard in shards_of(service)]

    def is_equal():
        status = dev("status", standby)
        assert status["region"]["role"] == "standby" and status["region"]["link_up"], status
        return "resharding_to" not in status and digests(source) == digests(standby)

    wait_for("all shards of the standby to catch up", is_equal)


def append(client, name, number):
    """Appends to a list on each of three shards, in one transaction."""
    transaction = client.pipeline()
    for key in KEYS:
        transaction.rpush(f"{{{key}}}{name}", number)
    transaction.execute()


def appended(service, name):
    """Returns the numbers in those lists, which must be equal."""
    client = service.client()
    first, *others = [client.lrange(f"{{{key}}}{name}", 0, -1) for key in KEYS]
    assert others == [first, first]
    return [int(number) for number in first]


def keep_appending(services, name, stop, is_shrinking):
    """Appends in whichever region accepts it. Returns the acknowledged numbers."""
    clients = [service.client() for service in services]
    acknowledged = []
    for number in itertools.count():
        if stop.is_set():
            return acknowledged
        try:
            append(clients[0], name, number)
            acknowledged.append(number)
        except redis.ResponseError as error:
            assert re.search("READONLY|read only|TRYAGAIN", str(error)), error
            clients.reverse()
            time.sleep(0.005)
        except redis.ConnectionError:
            # A removed shard closes its connections, after it has answered every request that ran.
            # This transaction must therefore be absent from the lists.
            if not is_shrinking():
                raise


def start_appending(stack, services, names, is_shrinking=lambda: False):
    """Returns a function that stops the writers, and returns what each has had acknowledged."""
    pool = stack.enter_context(ThreadPoolExecutor())
    stop = Event()
    stack.callback(stop.set)
    writers = {
        name: pool.submit(keep_appending, services, name, stop, is_shrinking) for name in names
    }

    def finish():
        stop.set()
        return {name: writer.result() for name, writer in writers.items()}

    return finish


def wait_growth(service, name):
    client = service.client()
    before = client.llen(f"{{a}}{name}")
    wait_for("transactions", lambda: client.llen(f"{{a}}{name}") > before + 5)


def received_index(shard):
    return int(re.search(r"slave_repl_offset:(\d+)", shard.command("INFO", "replication"))[1])


@pytest.mark.long_lease
@pytest.mark.parametrize("plan", ["hobbyist", pytest.param("premium", marks=pytest.mark.long)])
def test_planned_promotions_lose_and_tear_no_transaction(launch, stack, plan):
    east, west, _ = start_pair(launch, stack, 3, plan)
    ids = [cluster_id(shard) for shard in shards_of(east) + shards_of(west)]
    finish = start_appending(stack, [east, west], "xyz")

    for standby in [west, east] * 2:
        assert dev("promote", standby)["promoted"]
        wait_growth(standby, "x")
    acknowledged = finish()

    wait_equal(east, west)
    for name, numbers in acknowledged.items():
        assert appended(east, name) == appended(west, name) == numbers
    assert [cluster_id(shard) for shard in shards_of(east) + shards_of(west)] == ids

    # The standby serves reads across its shards, and refuses writes on each.
    standby = west.client()
    lengths = [len(acknowledged["x"])] * 3
    reads = standby.pipeline()
    script = standby.register_script("return redis.call('LLEN', KEYS[1])")
    for key in KEYS:
        reads.llen(f"{{{key}}}x")
        with pytest.raises(redis.ReadOnlyError):
            standby.set(key, 1)
    assert reads.execute() == [script([f"{{{key}}}x"]) for key in KEYS] == lengths
    total = "return redis.call('LLEN', KEYS[1]) + redis.call('LLEN', KEYS[2])"
    assert standby.eval_ro(total, 2, "{a}x", "{b}x") == 2 * lengths[0]
    assert "gets its shards from its source" in refusal("reshard", west, 2)
    assert "is one shard" in refusal("promote", shards_of(west)[1])

    dev("resync", west, "--yes")
    wait_equal(east, west)

    dev("detach", east, "--yes")
    assert all("region_role:none" in shard.command("INFO", "pontoon") for shard in east.shards)


@pytest.mark.long_lease
def test_a_forced_promotion_cuts_all_shards_at_one_time(launch, stack, new_cluster, tmp_path):
    east, west, link = start_pair(launch, stack, 3)
    source = east.client()
    old_id = cluster_id(east)
    append(source, "x", 0)
    wait_equal(east, west)

    # Two shards receive transactions that the third never gets.
    *ahead, behind = shards_of(west)
    pid = behind.primary()["pid"]
    before = [received_index(shard) for shard in ahead]
    suspend(pid)
    try:
        for number in range(1, 50):
            append(source, "x", number)
        for shard, index in zip(ahead, before, strict=True):
            wait_for("the log", lambda shard=shard, index=index: received_index(shard) > index + 40)
        link.cut()
    finally:
        os.kill(pid, signal.SIGKILL)

    dev("promote", west, "--force")
    assert appended(west, "x") == [0]
    append(west.client(), "x", 100)

    link.heal()
    wait_for("a new copy", lambda: cluster_id(east) != old_id)
    wait_equal(west, east)
    assert appended(east, "x") == [0, 100]

    fork = fork_unreplicated(east, new_cluster, tmp_path / "fork")
    assert appended(fork, "x") == list(range(50))


@pytest.mark.long_lease
@pytest.mark.parametrize("flags", [[], pytest.param(["--tiered"], marks=pytest.mark.long)], ids=str)
def test_a_standby_follows_each_change_of_the_shards(launch, stack, flags):
    east, west, _ = start_pair(launch, stack, 1, "hobbyist", "--unrestricted", *flags)
    for key in KEYS:
        datasets.fill(east.client(), f"{{{key}}}")
    first_id = cluster_id(west)
    shrinking = Event()
    finish = start_appending(stack, [east, west], "x", shrinking.is_set)

    east.reshard(3, "--force")
    dev("promote", west)
    shrinking.set()
    dev("reshard", west, 1)
    acknowledged = finish()

    wait_equal(west, east)
    assert appended(east, "x") == acknowledged["x"]
    assert datasets.snapshot(east, [0]) == datasets.snapshot(west, [0])
    assert (len(shards_of(east)), cluster_id(west)) == (1, first_id)


@pytest.mark.long
@pytest.mark.long_lease
@pytest.mark.parametrize(("count", "goal"), [(1, 3), (3, 2)])
def test_a_forced_promotion_during_a_resharding_keeps_every_slot(launch, stack, count, goal):
    east, west, link = start_pair(launch, stack, count)
    for batch in range(100):
        east.client().mset({f"{batch}:{number}": "x" * 200 for number in range(1000)})
    wait_equal(east, west)
    finish = start_appending(stack, [east], "xy", lambda: goal < count)

    def version(service):
        return service.client().info("cluster").get("cluster_slots_version", 0)

    command = [BIN, "dev", "reshard", str(goal), "--dir", east.dir, "--observe=0", "--force"]
    resharding = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    stack.callback(resharding.wait)
    stack.callback(resharding.kill)
    versions = {version(west)}
    wait_for("a move", lambda: versions.add(version(west)) or len(versions) > 1)
    link.cut()
    finish()

    dev("promote", west, "--force")
    dev("reshard", west, goal, "--observe=0")
    assert region(west)["role"] == "source" and len(shards_of(west)) == goal
    assert west.client().dbsize() == 100_000 + 6

    # The old source was started with another number of shards.
    link.heal()
    wait_equal(west, east)
    for name in "xy":
        assert appended(east, name) == appended(west, name)


@pytest.mark.long
@pytest.mark.long_lease
def test_a_standby_takes_the_shards_of_a_restored_source(launch, stack, backup):
    east, west, _ = start_pair(launch, stack, 3)
    append(east.client(), "x", 0)
    backup("create", "--dir", east.dir)
    append(east.client(), "x", 1)
    wait_equal(east, west)

    east.stop()
    backup("restore", "--in-place", east.dir, "--full-backup")
    east.start()
    east.reshard(2)
    wait_for("the problem", lambda: "was restored" in region(west)["problem"])
    assert appended(west, "x") == [0, 1]

    dev("resync", west, "--yes")
    wait_equal(east, west)
    dev("promote", west)
    append(west.client(), "x", 2)
    wait_equal(west, east)
    assert (appended(east, "x"), len(shards_of(west))) == ([0, 2], 2)


@pytest.mark.long
def test_the_link_is_reported_as_up_after_every_planned_promotion(launch, stack):
    """A shard can see the end of its old connection after its new standby has connected."""
    source, standby, _ = start_pair(launch, stack, 3)
    for _ in range(40):
        dev("promote", standby)
        source, standby = standby, source

        wait_equal(source, standby)
        wait_for("the source's link", lambda service=source: region(service)["link_up"])
