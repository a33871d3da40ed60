"""Measures how search shares a node: with other clients, among indexes, and with the linker.

Each figure is a ratio of two measurements on one node, and the median of several runs.
"""

import argparse
import functools
import json
import multiprocessing
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from multiprocessing.synchronize import Event

from compare import WRITES_PER_PIPELINE, Distribution, progress, running_cluster

from harness import Cluster, wait_for
from resp import Connection, Connections, encode

CLIENTS = 16
READERS = 4
SMALL_INDEXES = 300
DOCUMENTS_PER_SMALL_INDEX = 10
LINKING_SECONDS = 2
GROUP_BY = "FT.AGGREGATE orders * GROUPBY 1 @city REDUCE SUM 1 @price AS sum TIMEOUT 5000".split()


def connect(cluster: Cluster) -> Connection:
    return Connections(cluster).open(cluster.primary())


def load(connection: Connection, requests: Iterable[bytes]) -> None:
    batch = list(requests)
    for start in range(0, len(batch), WRITES_PER_PIPELINE):
        part = batch[start : start + WRITES_PER_PIPELINE]
        connection.write(b"".join(part))
        replies = [connection.reply() for _ in part]
        assert not any(reply.startswith("-") for reply in replies), replies


def figure(connection: Connection, name: str) -> int:
    text: str = connection.call("INFO", "search")
    return int(text.split(f"search_{name}:")[1].split()[0])


def timed(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def send_until(connections: list[Connection], requests: list[bytes], stop: Event) -> None:
    """Sends the requests on every connection, and repeats that after their replies."""
    while not stop.is_set():
        for connection in connections:
            connection.write(b"".join(requests))
        for connection in connections:
            for _ in requests:
                reply = connection.reply()
                assert isinstance(reply, list), reply


@contextmanager
def querying(cluster: Cluster, clients: int, requests: list[bytes]) -> Iterator[None]:
    """Runs the clients in another process, so that they do not delay this one's measurement."""
    context = multiprocessing.get_context("fork")
    stop = context.Event()
    connections = [connect(cluster) for _ in range(clients)]
    process = context.Process(target=send_until, args=(connections, requests, stop))
    process.start()
    try:
        yield
    finally:
        stop.set()
        process.join()
    assert process.exitcode == 0, "a query failed"


def longest_get(cluster: Cluster, clients: int, pipeline: int) -> float:
    """Returns the longest GET beside aggregations, divided by the time of one of them alone."""
    # Connections are spread over the node's threads, and each thread must stay responsive.
    readers = [connect(cluster) for _ in range(READERS)]
    alone = timed(lambda: readers[0].call(*GROUP_BY))
    longest = 0.0
    with querying(cluster, clients, [encode(*GROUP_BY)] * pipeline):
        end = time.monotonic() + clients * pipeline * alone
        while time.monotonic() < end:
            gets = (functools.partial(reader.call, "GET", "session") for reader in readers)
            longest = max(longest, *map(timed, gets))
    progress(f"one query takes {alone * 1000:.0f} ms, the longest GET {longest * 1000:.1f} ms")
    return longest / alone


def build_time(connection: Connection, indexes: int) -> float:
    """Returns the time from the end of a reload until all indexes are ready."""
    for name in connection.call("FT._LIST"):
        connection.call("FT.DROPINDEX", name)
    schema = ["SCHEMA", "n", "NUMERIC"]
    creations = (encode("FT.CREATE", n, "PREFIX", 1, f"s{n}:", *schema) for n in range(indexes))
    load(connection, creations)

    def wait_until_ready() -> None:
        while figure(connection, "indexes_building"):
            time.sleep(0.002)

    assert connection.call("DEBUG", "RELOAD") == "+OK"
    seconds = timed(wait_until_ready)
    progress(f"{indexes} indexes are ready after {seconds:.2f} s")
    return seconds


def linking_rate(connection: Connection) -> float:
    before = figure(connection, "unlinked_vectors")
    seconds = timed(lambda: time.sleep(LINKING_SECONDS))
    after = figure(connection, "unlinked_vectors")
    assert after > 0, "the graph is complete; raise --documents"
    progress(f"{(before - after) / seconds:.0f} vectors a second are linked")
    return (before - after) / seconds


def measure(cluster: Cluster, documents: int, runs: int) -> dict[str, list[float]]:
    connection = connect(cluster)
    wait_for("the search commands", lambda: connection.call("FT._LIST") == [])
    connection.call(*"FT.CREATE orders PREFIX 1 o: SCHEMA city TAG price NUMERIC".split())
    orders = (("city", f"City {n % 500}", "price", n % 97) for n in range(documents))
    load(connection, (encode("HSET", f"o:{n}", *fields) for n, fields in enumerate(orders)))

    ratios = {
        "GET beside clients": [longest_get(cluster, CLIENTS, 1) for _ in range(runs)],
        "GET beside a pipeline": [longest_get(cluster, 1, CLIENTS) for _ in range(runs)],
    }

    small = range(SMALL_INDEXES * DOCUMENTS_PER_SMALL_INDEX)
    load(connection, (encode("HSET", f"s{n % SMALL_INDEXES}:{n}", "n", n) for n in small))
    ratios["many indexes"] = [
        build_time(connection, SMALL_INDEXES) / build_time(connection, 1) for _ in range(runs)
    ]

    connection.call("FLUSHALL")
    vectors = Distribution(384).sample(documents)
    field = "v VECTOR HNSW 6 TYPE FLOAT32 DIM 384 DISTANCE_METRIC COSINE"
    connection.call("FT.CREATE", "vectors", "SCHEMA", *field.split())
    load(connection, (encode("HSET", n, "v", vector.tobytes()) for n, vector in enumerate(vectors)))

    options = ["NOCONTENT", "TIMEOUT", 5000, "DIALECT", 2, "PARAMS", 2, "v", vectors[0].tobytes()]
    knn = encode("FT.SEARCH", "vectors", "*=>[KNN 10 @v $v]", *options)
    ratios["linking beside KNN"] = []
    for _ in range(runs):
        alone = linking_rate(connection)
        with querying(cluster, 1, [knn]):
            ratios["linking beside KNN"].append(linking_rate(connection) / alone)
    return ratios


def main() -> None:
    program = "PONTOON_BIN=FILE python3 tests/e2e/vector_bench sharing"
    parser = argparse.ArgumentParser(prog=program, description=__doc__)
    parser.add_argument("--documents", type=int, default=200_000, help="number of documents")
    parser.add_argument("--runs", type=int, default=5, help="runs for each figure")
    parser.add_argument("--output", choices=["text", "json"], default="text", help="output format")
    options = parser.parse_args()

    with running_cluster(memory=2048) as cluster:
        ratios = measure(cluster, options.documents, options.runs)
    if options.output == "json":
        print(json.dumps(ratios))
        return
    for name, runs in ratios.items():
        print(f"{name:<24}{statistics.median(runs):.3f} ({min(runs):.3f} to {max(runs):.3f})")


if __name__ == "__main__":
    main()
