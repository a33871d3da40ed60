"""Transactions across shards stay whole through outages, failovers and restores."""

import concurrent.futures
import contextlib
import os
import shutil
import threading

import pytest
import redis

from harness import wait_for
from resp import Resp3, encode
from shards import KEYS, Sharded, free_ports_in_a_row, suspended
from tiered_data import tiering

# Shard 0 coordinates, shard 1 prepares, and shard 2 decides.
_, PREPARED, DECIDED = KEYS
NEIGHBOR = f"{{{PREPARED}}}:neighbor"


def own_view(shard):
    """A client whose INFO, CLIENT PAUSE and FLUSHALL cover only this shard."""
    client = shard.client(single_connection_client=True)
    client.execute_command("CLIENT", "CAPA", "SHARDS")
    return client


def locked_keys(shard):
    with own_view(shard) as client:
        return client.info("everything")["cluster_locked_keys"]


def increment(client):
    return client.pipeline().incr(PREPARED).incr(DECIDED).execute()


def serving(service):
    """A client, once all shards have their slot maps and the keys are unlocked."""
    client = service.shards[0].client()
    wait_for("all shards", lambda: client.mget(KEYS))
    return client


def send_transaction(connection, *commands):
    connection.write(b"".join(encode(*words) for words in [["MULTI"], *commands, ["EXEC"]]))


@contextlib.contextmanager
def in_doubt(service, *commands):
    """Prepares the `commands` on shard 1, while shard 2 hangs before it increments its key."""
    with Resp3(service.shards[0]) as connection:
        # Without an open session, the coordinator would know that it has not sent the commit.
        connection.call("EXISTS", DECIDED)
        decider = service.shards[2]
        with suspended(decider, decider.status()["nodes"]):
            send_transaction(connection, *commands, ["INCR", DECIDED])
            wait_for("the intent", lambda: locked_keys(service.shards[1]))
            yield


@pytest.mark.long_lease
def test_no_read_misses_a_decided_transaction(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    client = serving(service)
    _, participant, decider = [shard.client() for shard in service.shards]
    script = "return {redis.call('incr', KEYS[1]), redis.pcall('get', ARGV[1])}"
    increment(client)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        writer = pool.submit(lambda: [increment(client) for _ in range(100)])
        for count in range(1, 51):
            assert int(decider.get(DECIDED)) <= int(participant.get(PREPARED))

            decided = int(decider.get(DECIDED))
            runs, seen = participant.eval(script, 1, NEIGHBOR, PREPARED)
            assert runs == count and decided <= int(seen)
        assert writer.result()[-1] == [101, 101]


# This needs an idle machine, because the transaction is aborted after two seconds in doubt.
@pytest.mark.long
@pytest.mark.long_lease
def test_requests_wait_for_a_locked_key_and_see_the_outcome(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    shard = service.shards[1]
    client = shard.client()
    script = "redis.call('incr', KEYS[1]) return redis.pcall('llen', ARGV[1])"

    with Resp3(shard) as reader, Resp3(shard) as scripted, Resp3(shard) as worker:
        worker.send("BLPOP", PREPARED, 0)
        wait_for("the worker", lambda: own_view(shard).info()["blocked_clients"])

        with in_doubt(service, ["RPUSH", PREPARED, "first", "second"]):
            reader.send("LLEN", PREPARED)
            scripted.send("EVAL", script, 1, NEIGHBOR, PREPARED)
            assert client.get(NEIGHBOR) is None

        assert worker.reply() == [PREPARED, "first"]
        assert [reader.reply(), scripted.reply()] == [":1", ":1"]

    assert client.mget(NEIGHBOR, DECIDED) == [b"1", b"1"]
    assert locked_keys(shard) == 0


@pytest.mark.long
def test_an_intent_survives_a_failover_while_its_decider_is_unavailable(launch):
    service = launch(Sharded, "business", 3, ["--unrestricted"])
    shard = service.shards[1]
    assert increment(serving(service)) == [1, 1]
    assert shard.client().get(PREPARED) == b"1"

    with in_doubt(service, ["INCR", PREPARED]):
        # This write commits after the intent.
        assert shard.client().incr(NEIGHBOR) == 1
        shard.kill_primary()
        wait_for("the recovered intent", lambda: locked_keys(shard))

        for request in (["GET", PREPARED], ["DEL", PREPARED], ["FLUSHALL"], ["DBSIZE"]):
            with pytest.raises(redis.RedisError, match="waits for shard 2"):
                own_view(shard).execute_command(*request)
        assert shard.client().incr(NEIGHBOR) == 2

    wait_for("the outcome", lambda: locked_keys(shard) == 0)
    values = wait_for("both shards", lambda: shard.client().mget(PREPARED, DECIDED))
    assert values in ([b"1", b"1"], [b"2", b"2"])


@pytest.mark.long_lease
def test_archives_that_end_at_different_times_tear_no_transaction(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    client = serving(service)
    backup("create", "--dir", service.dir)
    increment(client)
    assert client.get(PREPARED) == b"1"

    # A restore that goes back omits the last millisecond of the shortest archive.
    backup("archive", "--dir", service.dir)
    client.set(NEIGHBOR, "later")
    backup("archive", "--dir", service.dir)

    increment(client)
    backup("archive", "--dir", service.shards[2].dir)

    done = backup("restore", "--to", tmp_path / "fork", "--port", free_ports_in_a_row(3))
    assert "shard 1 ends before its part" in done.stderr and "incomplete" not in done.stderr
    fork = launch(Sharded, "hobbyist", 3, ["--unrestricted"], directory=tmp_path / "fork")
    assert increment(serving(fork)) == [2, 2]

    service.stop()
    in_place = ["restore", "--in-place", service.dir, "--archive-only"]
    alone = [*in_place, "--shard", 1]
    refused = backup(*alone, check=False)
    assert refused.returncode == 1 and "--allow-partial-transactions" in refused.stderr
    assert "those are incomplete" in backup(*alone, "--allow-partial-transactions").stderr
    backup(*in_place)
    service.start()
    assert increment(serving(service)) == [2, 2]


@pytest.mark.long
@pytest.mark.long_lease
def test_full_backups_that_tear_a_transaction_are_restored_on_request(launch, backup, tmp_path):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    client = serving(service)
    backup("create", "--dir", service.dir)
    increment(client)
    assert client.get(PREPARED) == b"1"

    # Shard 2 keeps only a full backup from after the transaction.
    shard = service.shards[2]
    shutil.rmtree(tmp_path / "archive" / shard.status()["cluster_id"])
    refused = backup("create", "--dir", shard.dir, check=False)
    for record in refused.stderr.split("by deleting ")[1].strip().split(" and "):
        os.unlink(record)
    backup("create", "--dir", shard.dir)

    fork = ["restore", "--to", tmp_path / "fork", "--port", free_ports_in_a_row(3)]
    refused = backup(*fork, check=False)
    assert refused.returncode == 1 and "--allow-partial-transactions" in refused.stderr
    assert "may be incomplete" in backup(*fork, "--allow-partial-transactions").stderr


@pytest.mark.long
@pytest.mark.long_lease
def test_busy_keys_starve_no_writer_flush_or_removal_of_their_decider(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    client = service.shards[0].client()
    stop = threading.Event()

    @contextlib.contextmanager
    def repeated(transaction):
        def repeat():
            own = service.shards[0].client()
            results = []
            while not stop.is_set():
                results.append(transaction(own))
            return results

        stop.clear()
        with concurrent.futures.ThreadPoolExecutor() as pool:
            try:
                yield [pool.submit(repeat) for _ in range(4)]
            finally:
                stop.set()

    def enqueue(own):
        return own.pipeline().sadd(DECIDED, "queue").lpush(PREPARED, "job").execute()

    with repeated(enqueue) as workers:
        for request in (["SADD", DECIDED, "other"], ["FLUSHALL"], ["DBSIZE"]):
            wait_for("jobs", lambda: client.llen(PREPARED) > 200)
            assert client.execute_command(*request)
    assert all(worker.result() for worker in workers)

    client.flushall()
    with repeated(increment) as workers:
        service.reshard(2)
    results = sorted(result for worker in workers for result in worker.result())
    assert results == [[count, count] for count in range(1, len(results) + 1)]
    assert increment(client) == [len(results) + 1] * 2


@pytest.mark.long
@pytest.mark.long_lease
def test_cold_values_and_a_slow_script_commit_once(launch):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    client = service.shards[0].client()
    client.config_set("tiered", "yes")
    views = [own_view(shard) for shard in service.shards[1:]]
    wait_for("tiering", lambda: all(tiering(view)["tiered"] for view in views))
    client.config_set("debug-cool-values", "always")
    elements = [bytes([letter]) * 1000 for letter in b"abc"]

    for length, element in enumerate(elements, 1):
        both = client.pipeline().rpush(PREPARED, element).rpush(DECIDED, element)
        assert both.execute() == [length, length]
    assert client.lmove(PREPARED, DECIDED) == elements[0]

    slow = "for i = 1, 2e7 do end return redis.call('lmove', KEYS[1], KEYS[2], 'left', 'right')"
    assert client.eval(slow, 2, PREPARED, DECIDED) == elements[1]
    assert all(tiering(view)["disk_reads"] > 0 for view in views)

    service.stop()
    service.start()
    both = service.client().pipeline().lrange(PREPARED, 0, -1).lrange(DECIDED, 0, -1)
    assert both.execute() == [elements[2:], elements + elements[:2]]
