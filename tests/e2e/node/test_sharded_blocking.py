"""Blocking commands wait on the keys of several shards."""

import concurrent.futures
import contextlib
import itertools
import threading

import pytest
import redis

from harness import wait_for
from resp import CLOSED, Resp3
from shards import KEYS, Sharded

pytestmark = [pytest.mark.quiet, pytest.mark.long_lease]


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    sharded = Sharded(
        tmp_path_factory.mktemp("shards") / "service", "hobbyist", 3, ["--unrestricted"]
    )
    try:
        sharded.start()
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture
def client(service):
    client = service.client()
    client.flushall()
    wait_for("no blocked client", lambda: not client.info("clients")["blocked_clients"])
    return client


def wait_for_places(service, count):
    """Waits until `count` sessions are blocked on each shard that no such client has entered at."""
    for shard in service.shards[1:]:
        with shard.client(single_connection_client=True) as own:
            own.execute_command("CLIENT", "CAPA", "SHARDS")
            wait_for("the places", lambda own=own: own.info("clients")["blocked_clients"] == count)


def test_keys_are_served_in_their_order(client):
    for keys in itertools.permutations([*KEYS, "{b}more"]):
        for key in keys:
            client.rpush(key, "job")
        assert [client.brpop(keys, 60)[0].decode() for _ in keys] == list(keys)

    assert client.blpop(KEYS, 0.01) is None
    client.set(KEYS[1], "text")
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        client.blpop(KEYS, 60)
    with pytest.raises(redis.ResponseError, match="timeout is negative"):
        client.blpop(KEYS, -1)


@pytest.mark.parametrize(
    ("command", "write", "reply"),
    [
        ("BLPOP b d a 0", "RPUSH a x y", ["a", "x"]),
        ("BRPOP a d b 0", "RPUSH b x y", ["b", "y"]),
        ("BLMPOP 0 3 b d a RIGHT COUNT 5", "RPUSH d x y", ["d", ["y", "x"]]),
        ("BZPOPMIN b d a 0", "ZADD a 1 x 2 y", ["a", "x", ",1"]),
        ("BZPOPMAX b d a 0", "ZADD d 1 x 2 y", ["d", "y", ",2"]),
        ("BZMPOP 0 2 d a MAX", "ZADD a 1 x 2 y", ["a", [["y", ",2"]]]),
        ("BLMOVE d a LEFT RIGHT 0", "RPUSH d x y", "x"),
        ("BRPOPLPUSH a b 0", "RPUSH a x y", "y"),
        ("XREAD BLOCK 0 STREAMS b d a $ $ $", "XADD d 1-1 f v", ["d", [["1-1", ["f", "v"]]]]),
    ],
)
def test_each_command_waits_and_is_served(service, client, command, write, reply):
    with Resp3(service.shards[0]) as worker:
        worker.send(*command.split())
        worker.send("PING")
        wait_for("a blocked client", lambda: client.info("clients")["blocked_clients"])
        client.execute_command(*write.split())
        assert [worker.reply(), worker.reply()] == [reply, "+PONG"]

    if isinstance(reply, str):
        assert client.lrange(command.split()[2], 0, -1) == [reply.encode()]


# A stall of 250 ms passes a turn on, so CI checks the order in unit tests instead.
@pytest.mark.long
def test_clients_are_served_in_their_order_and_count_once(service, client):
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(Resp3(service.shards[0])) for _ in range(6)]
        for count, worker in enumerate(workers, 1):
            worker.send("BLPOP", *KEYS, 0)
            wait_for_places(service, count)
        assert client.info("clients")["blocked_clients"] == len(workers)

        for worker, key in zip(workers, itertools.cycle(KEYS[1:])):
            client.rpush(key, "job")
            assert worker.reply() == [key, "job"]


def test_a_client_that_is_unblocked_or_leaves_takes_nothing(service, client):
    with Resp3(service.shards[0]) as worker:
        identity = worker.call("CLIENT", "ID")[1:]
        for reply in [None, "-UNBLOCKED client unblocked via CLIENT UNBLOCK"]:
            worker.send("BLPOP", *KEYS, 0)
            wait_for_places(service, 1)
            assert client.info("clients")["blocked_clients"] == 1
            assert client.client_unblock(identity, error=bool(reply))
            assert worker.reply() == reply
            wait_for_places(service, 0)

        worker.send("BLPOP", *KEYS, 0)
        wait_for_places(service, 1)

    wait_for_places(service, 0)
    assert [client.rpush(key, "job") + client.llen(key) for key in KEYS] == [2] * 3


@pytest.mark.parametrize("protocol", [2, 3])
def test_streams_are_merged_in_the_order_of_their_keys(service, client, protocol):
    reader = service.client(protocol=protocol)
    keys = [b"a", b"b", b"{a}more", b"d"]
    for key in keys:
        client.xadd(key, {"f": "v"})
    for key in keys[:-1]:
        client.xgroup_create(key, "group", 0)
    assert list(dict(reader.xread(dict.fromkeys(keys, 0)))) == keys

    new = dict.fromkeys(keys, ">")
    with pytest.raises(redis.ResponseError, match="NOGROUP"):
        reader.xreadgroup("group", "reader", new)
    client.xgroup_create(keys[-1], "group", "$")
    assert list(dict(reader.xreadgroup("group", "reader", new))) == keys[:-1]

    with concurrent.futures.ThreadPoolExecutor() as pool:
        read = pool.submit(reader.xreadgroup, "group", "reader", new, block=60_000)
        wait_for("a blocked client", lambda: client.info("clients")["blocked_clients"])
        client.xadd(keys[-1], {"f": "v"})
        assert list(dict(read.result())) == keys[-1:]


@contextlib.contextmanager
def working(shards):
    """Runs workers that enter at `shards`, and yields the list of the jobs that they have taken."""
    taken, stop = [], threading.Event()

    def work(client, timeout):
        while not stop.is_set():
            if job := client.brpop(KEYS, timeout):
                taken.append(int(job[1]))

    with concurrent.futures.ThreadPoolExecutor(9) as pool:
        forms = itertools.product(shards, [0.002, 0.02, 0.3])
        workers = [pool.submit(work, shard.client(), timeout) for shard, timeout in forms]
        try:
            yield taken
        finally:
            stop.set()
            for worker in workers:
                worker.result()


def test_no_job_is_lost_or_repeated_at_a_timeout(service, client):
    with working(service.shards) as taken:
        for number in range(100):
            client.lpush(KEYS[number % 3], number)
        wait_for("all jobs", lambda: len(taken) >= 100)
    assert sorted(taken) == list(range(100))


@pytest.mark.long
def test_no_job_is_lost_or_repeated_while_slots_move(launch):
    service = launch(Sharded, "hobbyist", 1)
    client, count = service.shards[0].client(), 0
    with working(service.shards) as taken, concurrent.futures.ThreadPoolExecutor() as pool:
        moves = pool.submit(lambda: [service.reshard(goal, "--force") for goal in (3, 2, 1)])
        while not moves.done():
            client.lpush(KEYS[count % 3], count)
            count += 1
        moves.result()
        wait_for("all jobs", lambda: len(taken) >= count)
    assert sorted(taken) == list(range(count))


@pytest.mark.long
def test_a_job_wakes_one_of_many_workers(service, client):
    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(Resp3(service.shards[0])) for _ in range(300)]
        for worker in workers:
            worker.send("BLPOP", *KEYS, 0)
        wait_for_places(service, len(workers))

        monitor = stack.enter_context(Resp3(service.shards[2]))
        assert monitor.call("MONITOR") == "+OK"
        for number in range(len(workers)):
            client.rpush(KEYS[2], number)
        assert sorted(int(worker.reply()[1]) for worker in workers) == list(range(len(workers)))

        # MONITOR also shows the attempts that find nothing. A slow worker's turn can expire.
        client.llen(KEYS[2])
        lines = itertools.takewhile(lambda line: "LLEN" not in line, iter(monitor.reply, CLOSED))
        attempts = sum("BLPOP" in line for line in lines)
        print(f"{attempts} attempts")
        assert len(workers) <= attempts < 2 * len(workers)
