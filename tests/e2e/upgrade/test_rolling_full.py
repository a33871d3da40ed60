"""A rolling upgrade of a full service under load loses and evicts nothing.

PONTOON_FULL_MIB is the plan's memory.
"""

import itertools
import os

import pytest

from cache_load import SHAPES, Load, batches, key, login, send, template, value
from harness import BIN, wait_for
from inputs import needs_release, release_binary
from release_data import READERS, edit_long_values, read_data, write_data, write_expiring_fields
from resp import encode
from test_rolling import NEWEST_VERSION, old_service, restart_with, use_program

PLAN_MIB = int(os.environ.get("PONTOON_FULL_MIB", 256))
FILLER_DB = 10
LOAD_DB = 11
HOT_KEYS = 200
ROUNDS_MAX = 1_000_000
SAMPLED_KEYS = 500


def overwrites():
    """Rounds of writes that take no more memory. Each sets a bit, so that a lost round shows."""
    request = template("SET <36> <224> EX 86400")
    for number in range(ROUNDS_MAX):
        writes = [request % (key(n, 36), value(number + n, 224)) for n in range(HOT_KEYS)]
        yield [*writes, encode("SETBIT", "rounds", number, 1)]


def fill(service, shape):
    """Fills the service to within half a percent of maxmemory."""
    client = service.client()
    with service.socket() as connection:
        assert send(connection, login(service, FILLER_DB)) == []
        for batch in batches(shape, itertools.count()):
            assert send(connection, batch) == []
            memory = client.info("memory")
            if memory["used_memory"] >= 0.995 * memory["maxmemory"]:
                return memory["used_memory"]


def read_filler(service, names):
    """The number of keys and of expiring keys, and the contents of some."""
    client = service.client(db=FILLER_DB)
    assert client.info("stats")["evicted_keys"] == 0
    counts = client.info("keyspace")[f"db{FILLER_DB}"]
    sample = [(READERS[client.type(n)](client, n), client.pexpiretime(n)) for n in names]
    return counts["keys"], counts["expires"], sample


def has_newest_version(service):
    return service.admin("status")["vocabulary"] == NEWEST_VERSION


def check_overwrites(service, rounds):
    client = service.client(db=LOAD_DB)
    assert client.bitpos("rounds", 0) == rounds
    found = client.mget([key(n, 36) for n in range(HOT_KEYS)])
    assert found == [value(rounds - 1 + n, 224) for n in range(HOT_KEYS)]


@pytest.mark.alone
@needs_release("0.2.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.timeout(4 * max(PLAN_MIB, 256))
@pytest.mark.parametrize("shape", SHAPES)
def test_a_full_service_is_upgraded(shape, tmp_path, record_property):
    flags = [f"--memory={PLAN_MIB}", "--set=maxmemory_policy=allkeys-lru"]
    with old_service(release_binary("0.2.0"), tmp_path / "cluster", "premium", *flags) as service:
        write_data(service, "old")
        write_expiring_fields(service, "old")
        service.client(db=LOAD_DB).setbit("rounds", ROUNDS_MAX, 0)

        with Load(service, overwrites(), LOAD_DB) as load:
            load.wait_for_writes()
            used_before = fill(service, SHAPES[shape])
            names = service.client(db=FILLER_DB).scan(count=SAMPLED_KEYS)[1]
            filler = read_filler(service, names)

            use_program(service, "premium", BIN, PLAN_MIB)
            nodes = service.nodes("standby") + service.nodes("primary")
            # The fourth restart loads rows that were written under the new cluster version.
            for step, node in enumerate([*nodes, nodes[0]]):
                if step == len(nodes):
                    wait_for("the new cluster version", lambda: has_newest_version(service))
                edit_long_values(service, "old", step + 2)
                data = read_data(service, databases=FILLER_DB)

                # The upgraded node becomes the primary, which decides what is evicted.
                service.switch_over(restart_with(service, node["id"], BIN))
                load.forgive_failover()
                assert read_filler(service, names) == filler
                assert read_data(service, databases=FILLER_DB) == data

        assert not load.errors
        check_overwrites(service, load.acknowledged)
        wait_for("equal digests", lambda: service.admin("digest"))
        used = service.client().info("memory")["used_memory"]
        record_property(
            "figure",
            f"kept {filler[0]} keys and {load.acknowledged * HOT_KEYS} writes; "
            f"used_memory went from {used_before >> 20} to {used >> 20} MiB",
        )
