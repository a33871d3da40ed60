"""A node returns the memory of deleted values, although the remaining ones are scattered."""

import pytest
import redis

from harness import wait_for

pytestmark = pytest.mark.heavy

MIB = 1 << 20
# Strings are packed into slabs. Hashes of this size depend on background defragmentation.
COMMANDS = {"string": ["SET"], "hash": ["HSET", "field"]}


def fill(client, kind, value_len):
    """Writes keys until the service is full, and returns their names."""
    command, *field = COMMANDS[kind]
    names = []
    while True:
        pipe = client.pipeline(transaction=False)
        for _ in range(200):
            names.append(f"{value_len}:{len(names)}")
            pipe.execute_command(command, names[-1], *field, b"v" * value_len)
        try:
            pipe.execute()
        except redis.exceptions.OutOfMemoryError:
            return names


@pytest.mark.parametrize("kind", COMMANDS)
@pytest.mark.parametrize("plan_mib", [64, pytest.param(256, marks=pytest.mark.long)])
def test_changing_value_sizes_leave_no_fragments(kind, plan_mib, new_cluster, record_property):
    client = new_cluster("hobbyist", "--memory", plan_mib).client()
    for value_len in (2500, 3500, 5000):
        names = fill(client, kind, value_len)
        del names[::5]
        for start in range(0, len(names), 500):
            client.delete(*names[start : start + 500])

    def settled():
        memory = client.info("memory")
        assert memory["allocator_resident"] < memory["used_memory"] + 32 * MIB
        return memory

    memory = wait_for("the unused pages to be returned", settled)
    record_property(
        "figure",
        f"{memory['used_memory_rss'] // MIB} MiB resident for {memory['used_memory'] // MIB} MiB",
    )
