"""Measures job queues without hash tags, transactions, imports and searches on three shards.

    tests/e2e/run --queue-bench bullmq dramatiq lists --backlog 1000000
    tests/e2e/run --queue-bench pipelines renames text vectors

Each figure is the median of pairs of runs, which alternate on an otherwise idle machine.
"""

import argparse
import functools
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import redis
from apps.environments import node_modules, python, variables
from queue_bench.imports import renames
from queue_bench.searches import text, vectors
from shard_bench import OPTIONS, compare, running

from resp import Resp3, encode
from shards import KEYS, Sharded

HERE = Path(__file__).parent
BATCH = 10_000
PIPELINE_LEN = 500

# The scripts of a queue like Laravel's: a list of jobs, a list that wakes the workers, and a sorted
# set of the jobs that are running.
PUSH = "redis.call('rpush', KEYS[1], ARGV[1]) redis.call('rpush', KEYS[2], 1)"
RESERVE = """local job = redis.call('lpop', KEYS[1])
    redis.call('zadd', KEYS[3], 0, job) redis.call('lpop', KEYS[2]) return job"""


def backlog() -> Iterator[range]:
    for first in range(0, OPTIONS.backlog, BATCH):
        yield range(first, min(first + BATCH, OPTIONS.backlog))


def run_driver(service: Sharded, command: list[Any], queue: str) -> float:
    """Runs a program that sends and completes jobs, and prints their number per second."""
    status = service.status()
    environment = variables(service) | {
        "NODE_PATH": str(node_modules("libraries")),
        "NODE_EXTRA_CA_CERTS": status["ca"],
        "SERVICE_URI": status["uri"],
    }
    words = map(str, [*command, queue, OPTIONS.seconds])
    return float(subprocess.check_output(list(words), env=environment))


def compare_backlogs(
    name: str, rate: Callable[[Sharded, str], float], fill: Callable[[redis.Redis], None]
) -> None:
    """`fill` gives the queue `long` its backlog."""
    with running(3, "--memory", 1024) as three, running(1, "--memory", 1024) as one:
        for service in three, one:
            fill(service.client())

        long = functools.partial(rate, three, "long")
        new = functools.partial(rate, three, "new")
        unsharded = functools.partial(rate, one, "long")
        compare(f"{name}: jobs per second, with the backlog / without", long, new)
        compare(f"{name}: jobs per second, three shards / no shards", long, unsharded)


def bullmq() -> None:
    def fill(client: redis.Redis) -> None:
        for numbers in backlog():
            client.zadd("bull:long:completed", {f"old-{number}": number for number in numbers})

    def rate(service: Sharded, queue: str) -> float:
        return run_driver(service, ["node", HERE / "bullmq.js"], queue)

    compare_backlogs("BullMQ", rate, fill)


def dramatiq() -> None:
    def fill(client: redis.Redis) -> None:
        message = (
            '{"queue_name":"long","actor_name":"job","args":[],"kwargs":{},'
            '"options":{"redis_message_id":"%d"},"message_id":"old","message_timestamp":0}'
        )
        for numbers in backlog():
            client.rpush("dramatiq:long", *numbers)
            client.hset("dramatiq:long.msgs", mapping={n: message % n for n in numbers})

    def rate(service: Sharded, queue: str) -> float:
        return run_driver(service, [python("libraries"), HERE / "with_dramatiq.py"], queue)

    compare_backlogs("Dramatiq", rate, fill)


def lists() -> None:
    def keys_of(queue: str) -> list[str]:
        return [f"{{{tag}}}{queue}" for tag in KEYS]

    def fill(client: redis.Redis) -> None:
        for numbers in backlog():
            for key in keys_of("long")[:2]:
                client.rpush(key, *numbers)

    def rate(service: Sharded, queue: str) -> float:
        client, keys = service.client(), keys_of(queue)
        jobs, started = 0, time.monotonic()
        while (elapsed := time.monotonic() - started) < OPTIONS.seconds:
            client.eval(PUSH, 2, *keys[:2], "job")
            client.zrem(keys[2], client.eval(RESERVE, 3, *keys))
            jobs += 1
        return jobs / elapsed

    compare_backlogs("A queue of lists", rate, fill)


def pipelines() -> None:
    def rate(connection: Resp3, key: str) -> float:
        requests = (encode("MULTI") + encode("INCR", key) + encode("EXEC")) * PIPELINE_LEN
        transactions, started = 0, time.monotonic()
        while (elapsed := time.monotonic() - started) < OPTIONS.seconds:
            connection.write(requests)
            replies = [connection.reply() for _ in range(3 * PIPELINE_LEN)]
            assert isinstance(replies[-1], list), replies[-1]
            transactions += PIPELINE_LEN
        return transactions / elapsed

    with running(3) as service, Resp3(service.shards[1]) as connection:
        runs = [functools.partial(rate, connection, key) for key in (KEYS[2], KEYS[1])]
        compare("pipelined transactions per second, another shard / the own", *runs)


def main() -> None:
    functions = bullmq, dramatiq, lists, pipelines, renames, text, vectors
    parts = {part.__name__: part for part in functions}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="+", choices=parts)
    parser.add_argument("--backlog", type=int, default=1_000_000, help="waiting or finished jobs")
    parser.add_argument("--documents", type=int, default=100_000, help="in the text index")
    parser.add_argument("--pairs", type=int, default=5, help="more give a steadier median")
    parser.add_argument("--seconds", type=float, default=2, help="the measured time of a run")
    parser.parse_args(namespace=OPTIONS)

    for name in OPTIONS.parts:
        parts[name]()


main()
