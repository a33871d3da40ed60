"""A full service of release 0.4.0 keeps its keys and the results of an HNSW index in an upgrade."""

import itertools
import random
import struct

import pytest

from harness import BIN, wait_for
from inputs import needs_release, release_binary
from test_rolling import old_service, restart_with, use_program
from test_rolling_full import has_newest_version

PLAN_MIB = 64
FILLER_LEN = 50_000
DIMENSIONS = 128
# With this many vectors and so few links, a query walks the graph instead of scanning.
VECTORS = 5000
CREATE = f"""FT.CREATE vectors PREFIX 1 v: SCHEMA vector VECTOR HNSW 10 TYPE FLOAT32
    DIM {DIMENSIONS} DISTANCE_METRIC L2 M 8 EF_CONSTRUCTION 40"""
QUERY = "*=>[KNN 5 @vector $query EF_RUNTIME 100 AS distance]"


def random_vectors(count):
    """Vectors that vary in only four directions, so that any graph finds the true neighbors."""
    generator = random.Random(count)
    for _ in range(count):
        point = [generator.random() for _ in range(4)]
        yield struct.pack("<4f", *point) * (DIMENSIONS // 4)


def search(service):
    """Waits for a complete graph, and returns the distance for each query and neighbor."""

    def is_linked():
        info = service.client().info("search")
        is_indexed = info["search_total_indexed_documents"] == VECTORS
        return is_indexed and info["search_unlinked_vectors"] == 0

    wait_for("a complete graph", is_linked)
    client = service.client()
    distances = {}
    for number, vector in enumerate(random_vectors(20)):
        options = ["RETURN", 1, "distance", "DIALECT", 2, "PARAMS", 2, "query", vector]
        reply = client.execute_command("FT.SEARCH", "vectors", QUERY, *options)
        for key, (_, distance) in zip(reply[1::2], reply[2::2], strict=True):
            distances[number, key] = float(distance)
    return distances


def fill(client):
    """Leaves less memory than half of what 8-bit copies of the vectors would take."""
    for number in itertools.count():
        client.set(f"filler:{number}", bytes(FILLER_LEN))
        memory = client.info("memory")
        if memory["maxmemory"] - memory["used_memory"] < VECTORS * DIMENSIONS / 2:
            return


@needs_release("0.4.0")
@pytest.mark.old_release
@pytest.mark.long
def test_a_full_service_keeps_its_keys_and_nearest_neighbors(tmp_path):
    flags = [f"--memory={PLAN_MIB}", "--set=maxmemory_policy=allkeys-lru"]
    with old_service(release_binary("0.4.0"), tmp_path / "cluster", "premium", *flags) as service:
        wait_for("cluster version 4", lambda: service.admin("status")["vocabulary"] == 4)
        pipeline = service.client().pipeline(transaction=False)
        pipeline.execute_command(*CREATE.split())
        for number, vector in enumerate(random_vectors(VECTORS)):
            pipeline.hset(f"v:{number}", "vector", vector)
        pipeline.execute()

        expected = search(service)
        assert len(expected) == 100
        fill(service.client())
        keys = service.client().dbsize()

        use_program(service, "premium", BIN, PLAN_MIB)
        nodes = service.nodes("standby") + service.nodes("primary")
        # The fourth restart builds the index under the new cluster version.
        for step, node in enumerate([*nodes, nodes[0]]):
            if step == len(nodes):
                wait_for("the new cluster version", lambda: has_newest_version(service))
            service.switch_over(restart_with(service, node["id"], BIN))
            assert search(service) == pytest.approx(expected, rel=1e-4)

            # This write would evict keys if the index had grown.
            service.client().set("filler:0", bytes(FILLER_LEN))
            assert service.client().dbsize() == keys
