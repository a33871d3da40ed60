"""Whatever brings cold values into memory stays within the memory of the primary and its standbys.

The nodes run without a cgroup, so that a peak above the limit is measured instead of being fatal.
"""

import concurrent.futures
import contextlib
import os
import random
import signal

import pytest
from redis.exceptions import OutOfMemoryError, ResponseError
from test_transaction_memory import LIMIT_MIB, PLAN_MIB, peak_mib, peaks_during

from harness import Cluster, Service, wait_for
from shards import Sharded
from tiered_data import tiering, wait_tiered

pytestmark = [pytest.mark.heavy, pytest.mark.long_lease]

FLAGS = ["--tiered", "--memory", PLAN_MIB, "--unrestricted"]
# Together, the values are larger than a node's memory limit.
KEYS = 500
ELEMENTS = [f"{number}:".ljust(4000, "x") for number in range(100)]
NAMES = [f"key:{number}" for number in range(KEYS)]
TTL = 86_400
# ARGV has the first and the last number, and then commands in which `#` stands for the number.
SCRIPT = """
for number = tonumber(ARGV[1]), tonumber(ARGV[2]) do
    for at = 3, #ARGV do
        local words = {}
        for word in ARGV[at]:gsub('#', number):gmatch('%S+') do words[#words + 1] = word end
        redis.pcall(unpack(words))
    end
end
"""
VALUES = {
    "string": ("SET", "".join(ELEMENTS)),
    "set": ("SADD", *ELEMENTS),
    "list": ("RPUSH", *ELEMENTS),
    "hash": ("HSET", *(word for pair in enumerate(ELEMENTS) for word in pair)),
    "zset": ("ZADD", *(word for pair in enumerate(ELEMENTS) for word in pair)),
}
COMMANDS = {
    "string": ["APPEND key:# x", "SETBIT key:# 9 1", "BITCOUNT key:#", "BITOP NOT tmp key:#"],
    "set": ["SADD key:# x", "SPOP key:#", "SISMEMBER key:# x", "SINTERCARD 2 key:0 key:#"],
    "list": ["LPOP key:#", "LTRIM key:# 0 0", "LINDEX key:# 5", "LMOVE key:# tmp LEFT LEFT"],
    "hash": ["HSET key:# a b", "HDEL key:# 1", "HGET key:# 2", f"HEXPIRE key:# {TTL} FIELDS 1 3"],
    "zset": ["ZADD key:# 1 x", "ZPOPMIN key:#", "ZSCORE key:# x", "ZRANGESTORE tmp key:# 0 1"],
}
EXPIRE = f"EXPIRE key:# {TTL}"
GENERIC_COMMANDS = [EXPIRE, "COPY key:# tmp REPLACE"]
REMOVALS = ["RENAME key:# new:#", "DEL key:#"]


def fill(client, kind, names=NAMES):
    command, *args = VALUES[kind]
    client.execute_command(command, names[0], *args)
    pipeline = client.pipeline(transaction=False)
    for name in names[1:]:
        pipeline.copy(names[0], name)
    pipeline.execute()


def run(client, how, numbers, *commands):
    """Runs the commands for each number. Returns False if that was refused as a whole."""
    pipeline = client.pipeline(transaction=how == "transaction")
    for number in numbers:
        for command in commands:
            pipeline.execute_command(*command.replace("#", str(number)).split())

    try:
        if how == "script":
            client.eval(SCRIPT, 0, numbers[0], numbers[-1], *commands)
        else:
            pipeline.execute(raise_on_error=False)
    except ResponseError as error:
        assert isinstance(error, OutOfMemoryError) or "OOM" in str(error)
        return False
    return True


def within_limit(cluster, action):
    _, peaks, result = peaks_during(cluster, action)
    print(f"peaks {peaks} MiB")
    assert max(peaks) < LIMIT_MIB
    return result


def check_whole_or_refused(cluster, how, numbers, *commands):
    """Returns whether the request ran."""
    before = cluster.command("DEBUG", "DIGEST")
    ran = within_limit(cluster, lambda: run(cluster.client(), how, numbers, *commands))
    assert ran or cluster.command("DEBUG", "DIGEST") == before
    return ran


@pytest.fixture(scope="module")
def sets(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("tiered") / "cluster", "business", FLAGS)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        wait_tiered(cluster)
        fill(cluster.client(), "set")
        yield cluster


@pytest.fixture
def new_filled(new_cluster):
    def start(plan, kind):
        cluster = new_cluster(plan, *FLAGS)
        wait_tiered(cluster)
        fill(cluster.client(), kind)
        return cluster

    return start


def test_a_script_reads_an_undeclared_value_once(new_cluster):
    cluster = new_cluster("hobbyist", *FLAGS)
    wait_tiered(cluster)
    client = cluster.client()
    fill(client, "hash", ["hash"])
    client.config_set("debug-cool-values", "idle")
    wait_for("a cold hash", lambda: tiering(client)["keys_on_disk"] == 1)

    assert run(client, "script", range(50), "HGET hash #")
    # A script that turns out to be slow starts again, and may find the value cold again.
    assert tiering(client)["disk_reads_blocking"] in (1, 2)


def test_a_command_in_a_script_cannot_read_more_than_fits(sets):
    def union(names):
        return " ".join(["SUNIONSTORE union", *names])

    assert not check_whole_or_refused(sets, "script", [0], "INCR runs", union(NAMES))
    assert check_whole_or_refused(sets, "script", [0], union(NAMES[:30] * 20))
    assert sets.client().scard("union") == len(ELEMENTS)


def test_a_script_can_read_all_values_but_not_change_them(sets):
    assert check_whole_or_refused(sets, "script", range(KEYS), "SISMEMBER key:# x")
    assert not check_whole_or_refused(sets, "script", range(KEYS), EXPIRE)


def test_a_pipeline_can_change_all_values(sets):
    assert check_whole_or_refused(sets, "pipeline", range(KEYS), EXPIRE)
    assert sets.client().info("keyspace")["db0"]["expires"] == KEYS


@pytest.mark.long
def test_a_standby_that_holds_other_values_makes_room(new_cluster):
    plan_mib = 256
    cluster = new_cluster("business", "--tiered", "--memory", plan_mib)
    wait_tiered(cluster)
    client = cluster.client()
    fill(client, "set", [f"key:{number}" for number in range(2 * KEYS)])

    # The script brings its values into the primary's memory before the standby hears of them.
    before, peaks, ran = peaks_during(cluster, lambda: run(client, "script", range(400), EXPIRE))
    assert ran
    assert peaks[1] - before[1] < 80


@pytest.mark.long
def test_a_script_can_read_and_delete_all_values(new_filled):
    cluster = new_filled("business", "hash")
    assert check_whole_or_refused(cluster, "script", range(KEYS), "HGET key:# 1", "DEL key:#")
    assert cluster.client().dbsize() == 0


@pytest.mark.long
def test_expiring_fields_cannot_bring_all_hashes_into_memory(new_filled):
    cluster = new_filled("business", "hash")
    check_whole_or_refused(cluster, "pipeline", range(KEYS), f"HEXPIRE key:# {TTL} FIELDS 1 3")
    assert cluster.client().execute_command("HTTL key:0 FIELDS 1 3")[0] > 0


@pytest.mark.long
def test_sort_and_debug_hold_one_value_at_a_time(new_filled):
    cluster = new_filled("hobbyist", "hash")
    client = cluster.client()
    client.rpush("numbers", *range(KEYS))

    patterns = {"by": "key:*->1", "get": "key:*->2", "alpha": True}
    found = within_limit(cluster, lambda: client.sort("numbers", **patterns))
    assert found == [ELEMENTS[2].encode()] * KEYS
    within_limit(cluster, lambda: client.execute_command("DEBUG", "DIGEST-VALUE", *NAMES))


@pytest.mark.long
def test_a_restart_replays_changes_of_cold_values(new_filled):
    cluster = new_filled("hobbyist", "set")
    node = cluster.primary()
    assert run(cluster.client(), "pipeline", range(KEYS), EXPIRE)
    os.kill(node["pid"], signal.SIGKILL)

    wait_for("a restart", lambda: cluster.primary()["pid"] not in (node["pid"], None))
    wait_for("the data", lambda: cluster.client().ttl(NAMES[-1]) > 0)
    assert peak_mib(cluster.primary()) < LIMIT_MIB


@pytest.mark.long
def test_a_replica_follows_changes_of_cold_values(new_cluster, new_peer):
    peer = new_peer()
    cluster = new_cluster("hobbyist", *FLAGS)
    wait_tiered(cluster)
    client = cluster.client()
    fill(peer.client(), "set")
    cluster.command("REPLICAOF", "127.0.0.1", peer.port)
    wait_for("the copy", lambda: client.info("replication")["master_link_status"] == "up", 200)

    def expire_all():
        run(peer.client(), "pipeline", range(KEYS), EXPIRE)
        wait_for("the last change", lambda: client.ttl(NAMES[-1]) > 0)

    within_limit(cluster, expire_all)


@pytest.mark.long
def test_the_target_of_a_move_follows_changes_of_cold_values(launch):
    service = launch(Sharded, "hobbyist", 1, FLAGS)
    wait_tiered(service)
    client = service.client()
    # The slot of this tag moves to the new shard.
    fill(client, "set", [f"{{a}}{number}" for number in range(KEYS)])

    with concurrent.futures.ThreadPoolExecutor() as pool:
        moved = pool.submit(service.reshard, 2)
        target = Service(service.dir / "shard-1")
        wait_for("the copy to start", lambda: peak_mib(target.primary()) > PLAN_MIB, 200)
        run(client, "pipeline", range(KEYS), f"EXPIRE {{a}}# {TTL}")
        moved.result()

    assert service.own_keys() == [0, KEYS]
    assert max(peak_mib(shard.primary()) for shard in service.shards) < LIMIT_MIB


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_random_requests_over_cold_values_stay_within_the_limit(new_filled, seed):
    rng = random.Random(seed)
    kind = list(VALUES)[seed % len(VALUES)]
    cluster = new_filled("business", kind)

    for is_last in [False] * 5 + [True]:
        how = rng.choice(["script", "script", "transaction", "pipeline"])
        count = rng.choice([10, 60, 130, KEYS])
        first = rng.randrange(KEYS - count + 1)
        commands = rng.sample(COMMANDS[kind] + GENERIC_COMMANDS, rng.randint(1, 2))
        # An earlier removal would leave the other requests nothing to read.
        if is_last:
            commands.append(rng.choice(REMOVALS))
        print(how, first, count, commands)
        check_whole_or_refused(cluster, how, range(first, first + count), *commands)
        if rng.random() < 0.2:
            cluster.switch_over(cluster.standby())
