"""What a transaction, script or pipeline holds until its commit stays within the node's memory.

The nodes run without a cgroup, so that a peak above the limit is measured instead of being fatal.
"""

import contextlib
import os
import random
import re
import signal
from pathlib import Path

import pytest
from redis.exceptions import OutOfMemoryError, ResponseError

from harness import Cluster, wait_for
from resp import Connections, encode
from shards import KEYS, Sharded

pytestmark = [pytest.mark.heavy, pytest.mark.long_lease]

MIB = 1 << 20
PLAN_MIB = 64
LIMIT_MIB = PLAN_MIB + 128
FLAGS = ["--memory", PLAN_MIB, "--unrestricted"]
SETBIT = ("SETBIT", "tmp", 7_000_000, 1)
DEL = ("DEL", "tmp")
COPY = ("COPY", "tmp", "other", "REPLACE")
# ARGV has the number of rounds, and then each command after its length. `#` is the round's number.
SCRIPT = """
for round = 1, ARGV[1] do
    local at = 2
    while ARGV[at] do
        local command = {unpack(ARGV, at + 1, at + ARGV[at])}
        for i, word in ipairs(command) do
            if word == '#' then command[i] = round end
        end
        redis.call(unpack(command))
        at = at + #command + 1
    end
end
"""


def peak_mib(node):
    status = Path(f"/proc/{node['pid']}/status").read_text()
    kib = {name: int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", status)}
    return (kib["VmHWM"] - kib["RssFile"]) // 1024


def peaks_during(cluster, action):
    """The peak memory of each data node in MiB before and after `action`, and its result."""
    nodes = cluster.nodes("primary") + cluster.nodes("standby")
    for node in nodes:
        Path(f"/proc/{node['pid']}/clear_refs").write_text("5")  # resets VmHWM
    before = [peak_mib(node) for node in nodes]
    result = action()
    wait_for("equal digests", lambda: cluster.admin("digest"))
    return before, [peak_mib(node) for node in nodes], result


def repeat(client, how, rounds, commands):
    """Counts one more in `runs`, and repeats the commands. Returns False if that was refused."""
    pipeline = client.pipeline(transaction=how != "pipeline").incr("runs")
    if how == "script":
        words = [word for command in commands for word in (len(command), *command)]
        pipeline.eval(SCRIPT, 0, rounds, *words)
    else:
        for number in range(rounds):
            for command in commands:
                pipeline.execute_command(*(number if word == "#" else word for word in command))

    try:
        pipeline.execute()
    except OutOfMemoryError as error:
        assert "nothing was changed" in str(error)
        return False
    return True


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("transactions") / "cluster", "business", FLAGS)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        yield cluster


@pytest.fixture
def client(shared):
    with shared.client() as client:
        client.flushall()
        yield client


TEMPORARIES = {
    "del": [SETBIT, DEL],
    "set": [("SETRANGE", "tmp", 900_000, "x"), ("SET", "tmp", "short")],
    "rename": [SETBIT, ("RENAME", "tmp", "other")],
    "copy": [SETBIT, COPY, ("PEXPIREAT", "tmp", 1)],
    "flushall": [SETBIT, ("SET", "small", "x"), ("FLUSHALL",)],
    "filter": [("BF.RESERVE", "tmp", 0.01, 600_000), ("UNLINK", "tmp")],
}
SHORT = {("transaction", "del"), ("pipeline", "del"), ("script", "flushall")}


@pytest.mark.parametrize(
    ("how", "kind"),
    [
        pytest.param(how, kind, marks=[] if (how, kind) in SHORT else pytest.mark.long)
        for how in ("transaction", "script", "pipeline")
        for kind in TEMPORARIES
    ],
)
def test_temporary_values_take_little_memory(shared, client, how, kind, record_property):
    before, peaks, ran = peaks_during(shared, lambda: repeat(client, how, 600, TEMPORARIES[kind]))
    record_property("figure", f"{before} MiB before, peak {peaks} MiB")
    assert ran
    assert max(peak - start for start, peak in zip(before, peaks, strict=True)) < 40


def test_a_replayed_transaction_takes_little_memory(new_cluster, record_property):
    cluster = new_cluster("hobbyist", *FLAGS)
    node = cluster.primary()
    assert repeat(cluster.client(), "transaction", 600, [SETBIT, DEL])
    os.kill(node["pid"], signal.SIGKILL)

    wait_for("a restart", lambda: cluster.primary()["pid"] not in (node["pid"], None))
    wait_for("the data", lambda: cluster.client().get("runs") == b"1")
    record_property("figure", f"peak {peak_mib(cluster.primary())} MiB")
    assert peak_mib(cluster.primary()) < 80


def test_repeated_flushes_take_little_memory_in_the_store(shared, client, record_property):
    def flush_often():
        assert repeat(client, "transaction", 5000, [("SADD", "set", "member"), ("FLUSHALL",)])
        shared.admin("snapshot")  # writes the store's queue to disk

    before, peaks, _ = peaks_during(shared, flush_often)
    record_property("figure", f"{before} MiB before, peak {peaks} MiB")
    assert peaks[0] - before[0] < 40


def add_sources(client):
    """Values of about a megabyte for the commands in AMPLIFIERS."""
    members = [f"{n}:".ljust(1000, "x") for n in range(900)]
    client.set("string", os.urandom(900_000))
    client.sadd("set", *members)
    client.zadd("zset", dict.fromkeys(members, 1))
    client.rpush("list", *members)
    client.set("zeros", bytes(900_000))
    return client.dump("zeros")


# Each round of these leaves about a megabyte behind.
AMPLIFIERS = {
    "setbit": [("SETBIT", "#", 7_000_000, 1)],
    "copy": [("COPY", "string", "#")],
    "publish": [("PUBLISH", "news", "x" * 900_000)],
    "notification": [("GET", "x" * 900_000)],
    "edited copy": [("COPY", "string", "tmp", "REPLACE"), ("APPEND", "tmp", "x"), COPY],
    "trimmed copy": [("COPY", "list", "tmp"), ("LTRIM", "tmp", 0, 0), DEL],
    "bitop": [("BITOP", "NOT", "tmp", "string")],
    "sunionstore": [("SUNIONSTORE", "tmp", "set")],
    "zrangestore": [("ZRANGESTORE", "tmp", "zset", 0, -1)],
    "sort": [("SORT", "list", "ALPHA", "STORE", "tmp")],
    "filter": [("BF.RESERVE", "#", 0.01, 600_000)],
}


def check_whole_or_refused(cluster, client, how, rounds, commands):
    """Returns whether the request ran."""
    state = client.get("runs"), client.dbsize()
    _, peaks, ran = peaks_during(cluster, lambda: repeat(client, how, rounds, commands))
    assert max(peaks) < LIMIT_MIB, f"{how} of {rounds} x {str(commands)[:300]}"
    assert ran or (client.get("runs"), client.dbsize()) == state
    return ran


@pytest.mark.parametrize(
    "kind",
    [
        pytest.param(kind, marks=[] if kind in ("setbit", "copy", "publish") else pytest.mark.long)
        for kind in AMPLIFIERS
    ],
)
def test_a_script_that_holds_too_much_is_refused_whole(shared, client, kind):
    add_sources(client)
    client.config_set("notify-keyspace-events", "Km" if kind == "notification" else "")
    assert check_whole_or_refused(shared, client, "script", 3, AMPLIFIERS[kind])
    client.delete(1, 2, 3)
    assert not check_whole_or_refused(shared, client, "script", 400, AMPLIFIERS[kind])


@pytest.mark.long
def test_the_rows_of_a_copied_list_are_counted(shared, client):
    for _ in range(600):
        client.eval("redis.call('RPUSH', 'list', string.byte(('\\1'):rep(7000), 1, -1))", 0)
    assert not check_whole_or_refused(shared, client, "transaction", 1, [("COPY", "list", "tmp")])


def test_a_script_cannot_catch_the_refusal(client):
    script = "for i = 1, 400 do redis.pcall('SETBIT', i, 7000000, 1) end redis.pcall('FLUSHALL')"
    client.set("kept", 1)
    with pytest.raises(OutOfMemoryError):
        client.eval(script, 0)
    assert client.keys() == [b"kept"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_random_transactions_and_scripts_stay_within_the_limit(shared, client, seed):
    rng = random.Random(seed)
    payload = add_sources(client)
    choices = [*TEMPORARIES.values(), *AMPLIFIERS.values(), [("RESTORE", "#", 0, payload)]]
    commands = [command for group in rng.sample(choices, 3) for command in group]
    how = rng.choice(["transaction", "script"])

    # Commands of different groups can fail on each other's keys, which undoes nothing.
    try:
        check_whole_or_refused(shared, client, how, rng.choice([10, 50, 300]), commands)
    except ResponseError:
        wait_for("equal digests", lambda: shared.admin("digest"))
        assert max(map(peak_mib, shared.nodes("primary") + shared.nodes("standby"))) < LIMIT_MIB


def test_subscriptions_are_counted_after_a_switchover(new_cluster):
    cluster = new_cluster("business", *FLAGS)
    cluster.command("CONFIG", "SET", "close-subscribers-on-failover", "no")
    old, new = cluster.primary(), cluster.standby()

    def clients_memory(node):
        info = cluster.command("--node", node["id"], "INFO", "memory")
        return int(re.search(r"mem_clients_normal:(\d+)", info)[1])

    def subscriber_memory():
        return [int(entry["tot-mem"]) for entry in cluster.client(new).client_list("pubsub")]

    with contextlib.closing(Connections(cluster)) as connections:
        subscribers = [connections.open(old) for _ in range(20)]
        for subscriber in subscribers:
            for command in ("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE"):
                assert subscriber.call(command, "x" * 20_000)[0] == command.lower()

        cluster.switch_over(new)
        wait_for("the subscribers to move", lambda: len(subscriber_memory()) == 20)
        assert min(subscriber_memory()) > 2 * 60_000
        assert clients_memory(old) > 20 * (60_000 + 40_000)


@pytest.mark.long
def test_a_pipeline_over_shards_can_read_more_than_their_memory(tmp_path):
    value = "x" * (4 * MIB)
    service = Sharded(tmp_path / "service", "hobbyist", 3, FLAGS)
    with contextlib.ExitStack() as stack:
        stack.callback(service.stop)
        service.start()
        connections = stack.enter_context(contextlib.closing(Connections(service)))
        connection = connections.open(service.primary())
        assert [connection.call("SET", key, value) for key in KEYS] == ["+OK"] * 3

        keys = KEYS * 40
        connection.write(b"".join(encode("GET", key) for key in keys))
        assert all(connection.reply() == value for _ in keys)
        assert max(peak_mib(shard.primary()) for shard in service.shards) < LIMIT_MIB
