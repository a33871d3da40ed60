"""No read at a standby with shards, and no fork of its backup, sees a part of a transaction."""

import contextlib
import itertools
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from threading import Event

import pytest
import redis
from test_region_shards import shards_of, start_pair, wait_equal

from harness import wait_for
from regions import dev, region
from shards import KEYS, Sharded, free_ports_in_a_row
from suspension import suspend

ACCOUNTS = [f"{{{key}}}account:{number}" for key in KEYS for number in range(4)]
TOTAL = 1000 * len(ACCOUNTS)
WRITERS = range(4)

SUM_OF_KEYS = "local s = 0 for _, k in ipairs(KEYS) do s = s + redis.call('GET', k) end return s"
SUM_OF_ARGUMENTS = SUM_OF_KEYS.replace("KEYS", "ARGV")


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def counters(writer):
    """One key on each shard, all of which count the writer's transfers."""
    return [f"{{{key}}}transfers:{writer}" for key in KEYS]


def transfer(client, writer):
    source, target = random.sample(ACCOUNTS, 2)
    amount = random.randint(1, 100)
    transaction = client.pipeline().decrby(source, amount).incrby(target, amount)
    for counter in counters(writer):
        transaction.incr(counter)
    if writer == 0:
        for key in KEYS:
            transaction.xadd(f"{{{key}}}journal", {"amount": amount})
    transaction.execute()


def check_mget(client):
    assert sum(map(int, client.mget(ACCOUNTS))) == TOTAL


def check_multi(client):
    transaction = client.pipeline()
    for account in ACCOUNTS:
        transaction.get(account)
    assert sum(map(int, transaction.execute())) == TOTAL


def check_scripts(client):
    assert client.eval_ro(SUM_OF_KEYS, len(ACCOUNTS), *ACCOUNTS) == TOTAL
    assert client.eval(SUM_OF_KEYS, len(ACCOUNTS), *ACCOUNTS) == TOTAL
    assert client.eval(SUM_OF_ARGUMENTS, 0, *ACCOUNTS) == TOTAL


def check_successive_reads(client):
    """A transfer that one shard has shown is not missing from the next, however it is read."""
    for writer in WRITERS:
        first, second, third = random.sample(counters(writer), 3)
        seen = [
            client.get(first),
            client.eval_ro("return redis.call('GET', KEYS[1])", 1, second),
            client.pipeline().get(third).execute()[0],
            client.get(first),
        ]
        seen = [int(count or 0) for count in seen]
        assert seen == sorted(seen)


def check_blocked_read(client):
    first, second = (f"{{{key}}}journal" for key in random.sample(KEYS, 2))
    # Only one client appends, so the newest entry that is seen has at least this position.
    newest = client.pipeline().xlen(first).xrevrange(first, count=1).execute()
    length, last_id = newest[0], newest[1][0][0]
    for _, entries in client.xread({first: last_id}, block=50):
        assert client.xlen(second) >= length + len(entries)


CHECKS = [check_mget, check_multi, check_scripts, check_successive_reads, check_blocked_read]


def check_at_rest(service):
    """Returns the number of transfers, which all shards must agree on."""
    with service.client() as client:
        for check in CHECKS:
            check(client)
        assert sum(int(client.get(account)) for account in ACCOUNTS) == TOTAL
        counts = [{int(client.get(key)) for key in counters(writer)} for writer in WRITERS]
    assert all(len(count) == 1 for count in counts), counts
    return sum(count.pop() for count in counts)


def count_transfers(client):
    return sum(int(client.get(counters(writer)[0])) for writer in WRITERS)


class Loops:
    """Repeats each of some actions on a thread of its own."""

    def __init__(self, stack, actions, tolerated=()):
        self.tolerated = tolerated
        self.is_stopped = Event()
        self.rounds = [0] * len(actions)
        pool = stack.enter_context(ThreadPoolExecutor(len(actions)))
        stack.callback(self.is_stopped.set)
        self.futures = [pool.submit(self.repeat, *numbered) for numbered in enumerate(actions)]

    def repeat(self, number, action):
        while not self.is_stopped.is_set():
            with contextlib.suppress(*self.tolerated):
                action()
                self.rounds[number] += 1

    def wait_rounds(self, count):
        """Waits until each action has succeeded `count` more times. Raises the error of any."""
        goals = [rounds + count for rounds in self.rounds]

        def is_reached():
            has_failed = any(future.done() for future in self.futures)
            return has_failed or all(map(int.__ge__, self.rounds, goals))

        wait_for(f"{count} more rounds", is_reached)
        for future in self.futures:
            if future.done():
                future.result()

    def stop(self):
        self.is_stopped.set()
        for future in self.futures:
            future.result()


def open_bank(launch, stack, *plan_and_flags):
    east, west, link = start_pair(launch, stack, 3, *plan_and_flags)
    client = east.client()
    client.mset(dict.fromkeys(ACCOUNTS, 1000))
    for writer in WRITERS:
        transfer(client, writer)
    wait_equal(east, west)
    return east, west, link


def start_transfers(stack, service, tolerated=()):
    client = service.client()
    return Loops(stack, [lambda each=each: transfer(client, each) for each in WRITERS], tolerated)


def start_checks(stack, service, tolerated=()):
    client = service.client()
    return Loops(stack, [lambda check=check: check(client) for check in CHECKS], tolerated)


def wait_progress(standby, count=20):
    client = standby.client()
    # After a failover, the endpoint closes connections until it has found the new primary.
    goal = wait_for("the standby to answer", lambda: count_transfers(client)) + count
    wait_for("transfers at the standby", lambda: count_transfers(client) >= goal)


def cut_amid_transfers(link, standby):
    """Cuts the link at a moment when the standby has an unfinished transaction."""
    for _ in range(50):
        link.heal()
        wait_progress(standby)
        link.cut()
        wait_for("the link to be down", lambda: not region(standby)["link_up"])
        if standby.client().info("cluster")["cluster_locked_keys"]:
            return
    raise AssertionError("no cut has fallen within a transaction")


def kill_primary(shard):
    shard.kill_primary()
    shard.wait_healthy()


@pytest.mark.long_lease
def test_reads_see_whole_transactions_while_the_standby_follows(launch, stack):
    east, west, _ = open_bank(launch, stack)
    transfers = start_transfers(stack, east)
    checks = start_checks(stack, west)

    wait_progress(west, 300)
    checks.wait_rounds(30)
    checks.stop()
    transfers.stop()

    wait_equal(east, west)
    assert check_at_rest(west) == check_at_rest(east)


@pytest.mark.long_lease
def test_reads_see_whole_transactions_while_the_link_is_down(launch, stack):
    east, west, link = open_bank(launch, stack)
    transfers = start_transfers(stack, east)
    for _ in range(5):
        cut_amid_transfers(link, west)
        count = check_at_rest(west)
    transfers.stop()

    # A new primary has forgotten the outcomes of its intents, and shard 0 those of all.
    for shard in shards_of(west)[:2]:
        kill_primary(shard)
    assert wait_for("reads", lambda: count_transfers(west.client())) == check_at_rest(west) == count

    dev("promote", west, "--force")
    assert check_at_rest(west) == count


@pytest.mark.long_lease
@pytest.mark.parametrize(
    ("times", "flags"),
    [(2, []), pytest.param(8, ["--tiered"], marks=pytest.mark.long)],
    ids=["short", "tiered"],
)
def test_a_fork_of_the_standby_has_whole_transactions(
    launch, stack, backup, tmp_path, times, flags
):
    east, west, link = open_bank(launch, stack, "hobbyist", *flags)
    numbers = itertools.count()

    def count_in_fork(*target):
        directory = tmp_path / f"fork-{next(numbers)}"
        backup("restore", "--to", directory, "--port", free_ports_in_a_row(3), *target)
        fork = launch(Sharded, "hobbyist", 3, directory=directory)
        count = check_at_rest(fork)
        fork.stop()
        return count

    backup("create", "--dir", west.dir)
    transfers = start_transfers(stack, east)
    source = east.client()
    moments = []
    for _ in range(times):
        wait_progress(west)
        least = count_transfers(source)
        transfers.wait_rounds(2)
        moment = datetime.now(UTC).isoformat(timespec="milliseconds")
        transfers.wait_rounds(2)
        moments.append((moment, range(least, count_transfers(source) + 1)))

    # The shards are archived one after another, so their archives end at different transfers.
    wait_progress(west)
    backup("archive", "--dir", west.dir)
    cut_amid_transfers(link, west)
    transfers.stop()
    assert count_in_fork() >= moments[-1][1].start

    # A time stands for the source's data at that time, however late the standby has applied it.
    for (moment, counts), shift in zip(moments, itertools.cycle([[], ["--shift-expiry"]])):
        assert count_in_fork("--time", moment, *shift) in counts

    backup("archive", "--dir", west.dir)
    assert count_in_fork() == check_at_rest(west)


@pytest.mark.long_lease
def test_first_full_backups_that_tear_a_transaction_are_refused(launch, stack, backup, tmp_path):
    east, west, _ = open_bank(launch, stack)
    transfers = start_transfers(stack, east)
    wait_progress(west)
    backup("create", "--dir", west.dir)
    transfers.stop()

    to = ["--to", tmp_path / "fork", "--port", free_ports_in_a_row(3)]
    done = backup("restore", *to, check=False)
    # On a stalled machine, the standby may have stood still between the backups.
    if done.returncode != 0:
        assert "ends before its part of a transaction" in done.stderr
        wait_equal(east, west)
        backup("archive", "--dir", west.dir)
        backup("restore", *to)
    check_at_rest(launch(Sharded, "hobbyist", 3, directory=tmp_path / "fork"))


@pytest.mark.long
@pytest.mark.parametrize("flags", [[], ["--tiered"]], ids=str)
def test_reads_see_whole_transactions_through_failovers_and_promotions(launch, stack, flags):
    east, west, link = open_bank(launch, stack, "premium", *flags)
    errors = (redis.ResponseError, redis.ConnectionError)
    loops = [start_checks(stack, west, errors)]
    writers = [start_transfers(stack, service, errors) for service in (east, west)]

    def wait_checks(standby):
        wait_progress(standby)
        for checks in loops:
            checks.wait_rounds(5)

    for shard in shards_of(west):
        kill_primary(shard)
        wait_checks(west)

    # The other nodes of a shard do not know which keys their primary hides.
    shard = shards_of(west)[1]
    node = next(node for node in shard.status()["nodes"] if node["pid"] != shard.primary()["pid"])
    replica = shard.client(node, single_connection_client=True)
    replica.readonly()
    client = west.client()
    for _ in range(100):
        first, second, _ = counters(0)
        assert int(client.get(first)) <= int(replica.get(second))

    loops.append(start_checks(stack, east, errors))
    for source, standby in [(west, east), (east, west)]:
        dev("promote", source)
        wait_checks(standby)

    cut_amid_transfers(link, west)
    dev("promote", west, "--force")
    wait_checks(west)
    for each in loops + writers:
        each.stop()


@pytest.mark.long
@pytest.mark.long_lease
@pytest.mark.parametrize(("count", "size"), [(1, 1 << 21), (20_000, 1)])
def test_reads_see_whole_transactions_that_are_large(launch, stack, count, size):
    east, west, _ = open_bank(launch, stack)
    source, standby = east.client(), west.client()
    versions = itertools.count()
    names = [f"{{{key}}}{number}" for key in KEYS for number in range(count)]

    def write():
        value = f"{next(versions):08}" + "x" * size
        source.pipeline().mset(dict.fromkeys(names, value)).execute()

    def read():
        last = names[count - 1 :: count]
        assert len(set(standby.mget(last))) == 1
        seen = [standby.getrange(name, 0, 7) for name in random.sample(last, 3)]
        assert seen == sorted(seen)

    loops = Loops(stack, [write, read])
    loops.wait_rounds(15)
    loops.stop()


@pytest.mark.long
@pytest.mark.long_lease
def test_a_read_gets_an_error_while_its_outcome_is_unknown(launch, stack):
    _, west, _ = open_bank(launch, stack)
    first, restarted, stopped = shards_of(west)
    pid = stopped.primary()["pid"]
    suspend(pid)
    try:
        kill_primary(restarted)
        with pytest.raises(redis.ResponseError, match="have not all applied a transaction"):
            restarted.client().get(counters(0)[1])
        assert first.client().get(counters(0)[0]) == b"1"
    finally:
        os.kill(pid, signal.SIGCONT)
    wait_for("reads", lambda: count_transfers(west.client()))
    check_at_rest(west)
