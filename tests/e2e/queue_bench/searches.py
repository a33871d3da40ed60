"""Measures the latency of text queries and the recall of vector queries, on generated documents."""

import functools
import itertools
import math
import random
import statistics
import struct
import time
from collections.abc import Iterable
from typing import Any

import redis
from shard_bench import OPTIONS, compare, running

from harness import wait_for
from shards import Sharded

BATCH = 1000
QUERIES = 200

# The words follow Zipf's law, as those of a natural language do.
WORDS = [f"w{rank}x" for rank in range(20_000)]
WEIGHTS = list(itertools.accumulate(1 / rank for rank in range(1, len(WORDS) + 1)))
WORDS_PER_DOCUMENT = 50
# The ranks of the words that each kind of query uses.
RANKS = {"two common words": range(10, 100), "two rare words": range(1000, 10_000)}

VECTORS = 20_000
DIMENSIONS = 32
NEIGHBORS = 10


def is_complete(client: redis.Redis) -> bool:
    """Until a vector is linked into the graph, queries compare it exactly, which raises recall."""
    words = client.execute_command("FT.INFO", "index")
    info = dict(zip(words[::2], words[1::2], strict=True))
    return int(info[b"indexing"]) == int(info[b"unlinked_vectors"]) == 0


def load(service: Sharded, schema: str, values: Iterable[Any]) -> redis.Redis:
    """Indexes the `values` as the field `f`, and returns a client that gets unparsed replies."""
    client = service.client(single_connection_client=True, protocol=2)
    client.response_callbacks.clear()
    client.execute_command("FT.CREATE", "index", "SCHEMA", "f", *schema.split())

    pipeline = service.client().pipeline(transaction=False)
    for number, value in enumerate(values):
        pipeline.hset(f"document:{number}", "f", value)
        if len(pipeline) == BATCH:
            pipeline.execute()
    pipeline.execute()

    wait_for("the index", lambda: is_complete(client), seconds=600)
    return client


def text() -> None:
    def microseconds(client: redis.Redis, queries: list[str]) -> float:
        times = []
        for query in queries:
            started = time.perf_counter()
            client.execute_command("FT.SEARCH", "index", query)
            times.append(time.perf_counter() - started)
        return statistics.median(times) * 1e6

    generator = random.Random(1)
    texts = [
        " ".join(generator.choices(WORDS, cum_weights=WEIGHTS, k=WORDS_PER_DOCUMENT))
        for _ in range(OPTIONS.documents)
    ]
    with running(3, "--memory", 1024) as three, running(1, "--memory", 1024) as one:
        clients = [load(service, "TEXT", texts) for service in (three, one)]
        for kind, ranks in RANKS.items():
            pairs = (generator.sample(ranks, 2) for _ in range(QUERIES))
            queries = [f"{WORDS[first]} | {WORDS[second]}" for first, second in pairs]
            runs = [functools.partial(microseconds, client, queries) for client in clients]
            compare(f"microseconds per query for {kind}, three shards / no shards", *runs)


def vectors() -> None:
    def draw() -> list[float]:
        return [generator.gauss(0, 1) for _ in range(DIMENSIONS)]

    def pack(vector: list[float]) -> bytes:
        return struct.pack(f"{DIMENSIONS}f", *vector)

    def recall(client: redis.Redis) -> float:
        found = 0
        for query, nearest in zip(queries, answers, strict=True):
            words = [f"*=>[KNN {NEIGHBORS} @f $v]", "PARAMS", 2, "v", pack(query), "DIALECT", 2]
            keys = client.execute_command("FT.SEARCH", "index", *words, "NOCONTENT")[1:]
            found += len(nearest.intersection(keys))
        return found / (QUERIES * NEIGHBORS)

    def exact(query: list[float]) -> set[bytes]:
        numbers = sorted(range(VECTORS), key=lambda number: math.dist(stored[number], query))
        return {b"document:%d" % number for number in numbers[:NEIGHBORS]}

    generator = random.Random(1)
    stored = [draw() for _ in range(VECTORS)]
    queries = [draw() for _ in range(QUERIES)]
    answers = list(map(exact, queries))

    schema = f"VECTOR HNSW 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2"
    with running(3) as three, running(1) as one:
        clients = [load(service, schema, map(pack, stored)) for service in (three, one)]
        runs = [functools.partial(recall, client) for client in clients]
        compare("recall of the ten nearest vectors, three shards / no shards", *runs)
