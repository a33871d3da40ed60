"""Compares KNN queries on an HNSW index with faiss, each at its smallest ef with recall@10 of 0.95.

The comparison is repeated after half of Pontoon's vectors were replaced. faiss cannot delete from
a graph, so it gets a new graph of the same vectors. The ratio is Pontoon's time in INFO
commandstats divided by faiss's time in one batch, so that neither includes Python's time. The CPU
ratio counts all of the node's CPU time, which includes the socket and TLS.
"""

import argparse
import bisect
import functools
import json
import re
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

import faiss
import numpy as np
from numpy.typing import NDArray

from harness import BIN, CACHE, Cluster, wait_for
from resp import Connection, Connections, encode

Vectors = NDArray[np.float32]
Numbers = NDArray[np.int64]

NEIGHBORS = 10
RECALL_MIN = 0.95
EF_MAX = 5120
CLUSTERS = 100
# Text embeddings vary in a few dozen directions, whatever their length. Independent elements would
# make all vectors almost equally distant.
INTRINSIC_DIMENSIONS = 32
NOISE = 0.1
# With the inner product, lengths are log-normal with this sigma, as in recommender systems.
LENGTH_SIGMA = 0.8
METRICS = {
    "cosine": faiss.METRIC_INNER_PRODUCT,
    "ip": faiss.METRIC_INNER_PRODUCT,
    "l2": faiss.METRIC_L2,
}
WRITES_PER_PIPELINE = 500
PROGRESS_STEP = 10_000
PROGRESS_SECONDS = 5
STALL_SECONDS_MAX = 120


def progress(text: str) -> None:
    print(f"bench: {text}", file=sys.stderr, flush=True)


class Distribution:
    """Overlapping clusters of vectors, near a subspace with few dimensions."""

    def __init__(self, dimensions: int, metric: str = "cosine") -> None:
        self.metric = metric
        self.random = np.random.default_rng(1)
        self.centers = self.normal(CLUSTERS, INTRINSIC_DIMENSIONS)
        self.basis = self.normal(INTRINSIC_DIMENSIONS, dimensions) / INTRINSIC_DIMENSIONS**0.5

    def normal(self, *shape: int) -> Vectors:
        return self.random.standard_normal(shape, dtype=np.float32)

    def sample(self, count: int) -> Vectors:
        centers = self.random.choice(self.centers, count)
        vectors = (centers + self.normal(*centers.shape)) @ self.basis
        vectors += NOISE * self.normal(*vectors.shape)
        if self.metric != "l2":
            faiss.normalize_L2(vectors)
        if self.metric == "ip":
            vectors *= np.exp(LENGTH_SIGMA * self.normal(count, 1))
        return vectors


class Embeddings:
    """The rows of a NumPy file in random order, each used once."""

    def __init__(self, path: str, metric: str) -> None:
        self.random = np.random.default_rng(1)
        self.unused = self.random.permutation(np.load(path)).astype(np.float32)
        if metric == "cosine":
            faiss.normalize_L2(self.unused)

    def sample(self, count: int) -> Vectors:
        assert count <= len(self.unused), "the file has too few embeddings; lower --vectors"
        vectors, self.unused = np.split(self.unused, [count])
        return vectors


@dataclass
class Answers:
    """The neighbors of each query, and the mean time of a query."""

    neighbors: Numbers
    search_us: float
    client_us: float
    cpu_us: float


class Pontoon:
    def __init__(self, connection: Connection, options: argparse.Namespace) -> None:
        self.connection = connection
        wait_for("the search commands", lambda: connection.call("FT._LIST") == [])
        self.pid = self.info("server", "process_id:")

        create = f"""FT.CREATE vectors PREFIX 1 v: SCHEMA vector VECTOR HNSW 10 TYPE FLOAT32
            DIM {options.dimensions} DISTANCE_METRIC {options.metric}
            M {options.m} EF_CONSTRUCTION {options.ef_construction}"""
        reply = connection.call(*create.split())
        assert reply == "+OK", reply

    def info(self, section: str, pattern: str) -> int:
        """Returns the number that follows `pattern` in a section of INFO."""
        text = self.connection.call("INFO", section)
        found = re.search(pattern + r"(\d+)", text)
        assert found, f"INFO {section} lacks {pattern}: {text}"
        return int(found[1])

    def cpu_seconds(self) -> float:
        # INFO counts CPU time in ticks. This is the clock that clock_getcpuclockid(3) returns.
        return time.clock_gettime(~self.pid << 3 | 2)

    def write(self, vectors: Vectors, numbers: Numbers) -> None:
        for start in range(0, len(numbers), WRITES_PER_PIPELINE):
            if start % PROGRESS_STEP == 0:
                progress(f"pontoon: {start} of {len(numbers)} vectors written")

            batch = numbers[start : start + WRITES_PER_PIPELINE]
            requests = (encode("HSET", f"v:{n}", "vector", vectors[n].tobytes()) for n in batch)
            self.connection.write(b"".join(requests))
            replies = {self.connection.reply() for _ in batch}
            assert replies <= {":0", ":1"}, replies

    def wait_until_complete(self, vectors: Vectors) -> None:
        self.wait_until_linked()
        indexed = self.info("search", "search_total_indexed_documents:")
        assert indexed == len(vectors), f"only {indexed} vectors are indexed; raise --memory"

    def wait_until_linked(self) -> None:
        reported = None
        reported_at = time.monotonic()
        while unlinked := self.info("search", "search_unlinked_vectors:"):
            waited = time.monotonic() - reported_at
            assert waited < STALL_SECONDS_MAX, f"linking stalled with {unlinked} vectors left"

            if waited >= PROGRESS_SECONDS and unlinked != reported:
                progress(f"pontoon: {unlinked} vectors left to link")
                reported = unlinked
                reported_at = time.monotonic()
            time.sleep(0.2)

    def search(self, queries: Vectors, ef: int) -> Answers:
        knn = f"*=>[KNN {NEIGHBORS} @vector $query EF_RUNTIME {ef}]"
        words = ["FT.SEARCH", "vectors", knn, "NOCONTENT", "DIALECT", 2, "PARAMS", 2, "query"]
        requests = [encode(*words, query.tobytes()) for query in queries]
        assert self.connection.call("CONFIG", "RESETSTAT") == "+OK"

        replies = []
        cpu_before = self.cpu_seconds()
        started = time.perf_counter()
        for request in requests:
            self.connection.write(request)
            replies.append(self.connection.reply())
        client_us = (time.perf_counter() - started) * 1e6
        cpu_us = (self.cpu_seconds() - cpu_before) * 1e6

        for reply in replies:
            assert isinstance(reply, list) and len(reply) == 1 + NEIGHBORS, reply
        neighbors = [[int(key.removeprefix("v:")) for key in reply[1:]] for reply in replies]
        count = len(queries)
        search_us = self.info("commandstats", rf"cmdstat_ft\.search:calls={count},usec=")
        return Answers(np.array(neighbors), search_us / count, client_us / count, cpu_us / count)


class Faiss:
    def __init__(self, index: faiss.IndexHNSWFlat) -> None:
        self.index = index

    def with_vectors(self, vectors: Vectors) -> "Faiss":
        """Returns a copy of the index that also has `vectors`."""
        index = faiss.clone_index(self.index)
        for start in range(0, len(vectors), PROGRESS_STEP):
            progress(f"faiss: {start} of {len(vectors)} vectors added")
            index.add(vectors[start : start + PROGRESS_STEP])
        return Faiss(index)

    def search(self, queries: Vectors, ef: int) -> Answers:
        self.index.hnsw.efSearch = ef
        cpu_before = time.process_time()
        started = time.perf_counter()
        _, neighbors = self.index.search(queries, NEIGHBORS)
        query_us = (time.perf_counter() - started) * 1e6 / len(queries)
        cpu_us = (time.process_time() - cpu_before) * 1e6 / len(queries)
        return Answers(neighbors, query_us, query_us, cpu_us)


@dataclass
class Side:
    name: str
    ef: int
    recall: float
    search_us: float
    client_us: float
    cpu_us: float


@dataclass
class Comparison:
    sides: list[Side]
    ratio: dict[str, float]
    cpu_ratio: dict[str, float]


Search = Callable[[Vectors, int], Answers]


def recall(answers: Answers, exact: Numbers) -> float:
    is_found = (exact[:, :, None] == answers.neighbors[:, None, :]).any(axis=2)
    return float(is_found.mean())


def smallest_ef(name: str, search: Search, queries: Vectors, exact: Numbers) -> int:
    def is_enough(ef: int) -> bool:
        reached = recall(search(queries, ef), exact)
        progress(f"{name}: recall {reached:.3f} at ef {ef}")
        return reached >= RECALL_MIN

    low = high = NEIGHBORS
    while not is_enough(high):
        assert high < EF_MAX, f"{name} does not reach a recall of {RECALL_MIN}; raise --m"
        low = high + 1
        high *= 2
    return bisect.bisect_left(range(high), True, lo=low, key=is_enough)


def compare(
    searches: dict[str, Search], vectors: Vectors, queries: Vectors, options: argparse.Namespace
) -> Comparison:
    _, exact = faiss.knn(queries, vectors, NEIGHBORS, METRICS[options.metric])
    efs = {name: smallest_ef(name, search, queries, exact) for name, search in searches.items()}

    runs: dict[str, list[Answers]] = {name: [] for name in searches}
    for pair in range(options.pairs):
        progress(f"pair {pair + 1} of {options.pairs}")
        for name in sorted(searches, reverse=pair % 2 == 1):
            runs[name].append(searches[name](queries, efs[name]))

    sides = [
        Side(
            name,
            efs[name],
            recall=min(recall(run, exact) for run in runs[name]),
            search_us=statistics.median(run.search_us for run in runs[name]),
            client_us=statistics.median(run.client_us for run in runs[name]),
            cpu_us=statistics.median(run.cpu_us for run in runs[name]),
        )
        for name in searches
    ]
    paired = list(zip(runs["pontoon"], runs["faiss"], strict=True))
    ratios = [ours.search_us / theirs.search_us for ours, theirs in paired]
    cpu_ratios = [ours.cpu_us / theirs.cpu_us for ours, theirs in paired]
    return Comparison(sides, spread(ratios), spread(cpu_ratios))


def spread(ratios: list[float]) -> dict[str, float]:
    return {"median": statistics.median(ratios), "least": min(ratios), "most": max(ratios)}


def measure(pontoon: Pontoon, options: argparse.Namespace) -> dict[str, Comparison]:
    if options.embeddings:
        distribution = Embeddings(options.embeddings, options.metric)
    else:
        distribution = Distribution(options.dimensions, options.metric)
    vectors = distribution.sample(options.vectors)
    queries = distribution.sample(options.queries)
    half = options.vectors // 2

    # Both of faiss's graphs start from one graph of the vectors that are never replaced.
    empty = faiss.IndexHNSWFlat(options.dimensions, options.m, METRICS[options.metric])
    empty.hnsw.efConstruction = options.ef_construction
    kept = functools.cache(lambda: Faiss(empty).with_vectors(vectors[:half]))

    def write_and_compare(first: int) -> Comparison:
        # The random order spreads the replaced vectors over old and new parts of the graph.
        pontoon.write(vectors, distribution.random.permutation(np.arange(first, len(vectors))))

        # Pontoon links its graph while faiss builds its own.
        peer = kept().with_vectors(vectors[half:])
        pontoon.wait_until_complete(vectors)
        searches = {"pontoon": pontoon.search, "faiss": peer.search}
        return compare(searches, vectors, queries, options)

    fresh = write_and_compare(0)
    if options.fresh_only:
        return {"fresh": fresh}
    vectors[half:] = distribution.sample(len(vectors) - half)
    return {"fresh": fresh, "replaced": write_and_compare(half)}


@contextmanager
def running_cluster(memory: int) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="vector-bench-", dir=CACHE) as directory:
        flags = ["--unrestricted", "--memory", memory]
        cluster = Cluster(Path(directory) / "pontoon", "hobbyist", flags)
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()


def report(options: argparse.Namespace, results: dict[str, Comparison]) -> None:
    if options.output == "json":
        states = {state: asdict(comparison) for state, comparison in results.items()}
        print(json.dumps({"options": vars(options), "faiss_version": faiss.__version__, **states}))
        return

    print(
        f"Pontoon and faiss {faiss.__version__}: {options.vectors} vectors of "
        f"{options.dimensions} dimensions, {options.metric}, M {options.m}, "
        f"ef_construction {options.ef_construction}"
    )
    for state, comparison in results.items():
        print(f"\n{state:<9}   ef  recall  search us  client us     CPU us")
        for side in comparison.sides:
            times = f"{side.search_us:>11.0f}{side.client_us:>11.0f}{side.cpu_us:>11.0f}"
            print(f"{side.name:<9}{side.ef:>5}{side.recall:>8.3f}{times}")
        print("ratio {median:.2f} ({least:.2f} to {most:.2f})".format(**comparison.ratio))
        print("CPU ratio {median:.2f} ({least:.2f} to {most:.2f})".format(**comparison.cpu_ratio))


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="PONTOON_BIN=FILE python3 tests/e2e/vector_bench",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )

    def add_number(flag: str, default: int, least: int, description: str) -> None:
        def number(text: str) -> int:
            if int(text) < least:
                raise argparse.ArgumentTypeError(f"{text} is too small; use at least {least}")
            return int(text)

        parser.add_argument(flag, type=number, default=default, metavar="N", help=description)

    add_number("--vectors", 100_000, 100, "number of vectors")
    add_number("--dimensions", 384, 2, "dimensions of each vector")
    add_number("--m", 16, 4, "the graphs' parameter M")
    add_number("--ef-construction", 200, 1, "search width while the graphs are built")
    add_number("--queries", 500, 1, "queries in each run")
    add_number("--pairs", 7, 1, "pairs of timed runs")
    add_number("--memory", 2048, 64, "memory of the node, in MiB")
    parser.add_argument("--metric", choices=METRICS, default="cosine", help="distance metric")
    parser.add_argument("--embeddings", metavar="FILE", help="take the vectors from a .npy file")
    parser.add_argument("--fresh-only", action="store_true", help="replace no vectors")
    parser.add_argument("--output", choices=["text", "json"], default="text", help="output format")

    options = parser.parse_args()
    if not shutil.which(BIN):
        parser.error(f"PONTOON_BIN is {BIN!r}; set it to the path of a release build of Pontoon")
    if options.embeddings:
        options.dimensions = np.load(options.embeddings, mmap_mode="r").shape[1]
    return options


def main() -> None:
    options = parse_options()
    with running_cluster(options.memory) as cluster:
        connection = Connections(cluster).open(cluster.primary())
        report(options, measure(Pontoon(connection, options), options))


if __name__ == "__main__":
    main()
