"""Data for tiered services, whose values can be recomputed."""

from cache_load import value
from harness import wait_for

VALUE_BYTES = 4000
BATCH_KEYS = 250


def name(number):
    return f"cold:{number}"


def content(number, version=0):
    return value(number + 7919 * version, VALUE_BYTES)


def keys_for(mib):
    return (mib << 20) // VALUE_BYTES


def batches(count, first=0):
    return (range(n, min(count, n + BATCH_KEYS)) for n in range(first, count, BATCH_KEYS))


def fill(client, count, version=0, first=0):
    for numbers in batches(count, first):
        pipeline = client.pipeline(transaction=False)
        for number in numbers:
            pipeline.set(name(number), content(number, version))
        pipeline.execute()


def assert_filled(client, count, version=0):
    for numbers in batches(count):
        found = client.mget(map(name, numbers))
        wrong = [n for n, got in zip(numbers, found, strict=True) if got != content(n, version)]
        assert wrong == []


def tiering(client):
    return client.info("tiering")


def local_client(service, node):
    """A client whose INFO is not forwarded to the primary."""
    client = service.client(node, single_connection_client=True)
    client.execute_command("READONLY")
    return client


def wait_tiered(service):
    wait_for("the service to be tiered", lambda: tiering(service.client())["tiered"])


def wait_indexed(client):
    """The indexer would read a document under the lock if it had left memory first."""

    def is_idle():
        info = client.info("search")
        return info["search_indexes_building"] == info["search_backlog"] == 0

    wait_for("the indexer", is_idle)


def assert_within_memory(client):
    memory = client.info("memory")
    assert memory["used_memory"] < 1.05 * memory["maxmemory"]
