"""One scenario with the same results under `pontoon dev`, the console and the operator.

A driver starts with a service that has no shards and a full backup. Its methods return once the
service is ready: `grow(count)`, `restore(time, count)` in place, and `delete_and_undelete()`.
`command(*words)` returns a decoded reply, `client()` a new client, and `count()` the shards.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import redis

KEYS = [f"key:{number}" for number in range(500)]
# The shards' clocks differ from the test's by less than this.
CLOCK_MARGIN = 0.3


def write(service, value):
    service.command("MSET", *(word for key in KEYS for word in (key, value)))
    time.sleep(CLOCK_MARGIN)


def mark_time():
    moment = datetime.now(UTC).isoformat(timespec="milliseconds")
    time.sleep(CLOCK_MARGIN)
    return moment


def state(service):
    assert service.command("DBSIZE") == len(KEYS)
    return set(service.command("MGET", *KEYS)), service.count()


def has_slots(service):
    """Whether the log has a slot map, as it does from the start of the first move."""
    try:
        with service.client() as client:
            version = client.info("cluster").get("cluster_slots_version", 0)
            # INFO shows a map before its log entry has a time. A write waits for that entry.
            return version > 0 and client.set(KEYS[0], "during")
    except redis.RedisError:
        return False


def grow(service):
    """Returns a time during the change."""
    with ThreadPoolExecutor() as pool:
        growing = pool.submit(service.grow, 2)
        while not has_slots(service):
            if growing.done():
                growing.result()
                assert has_slots(service)
            time.sleep(0.01)
        moment = mark_time()
        growing.result()
    return moment


def run(service):
    times = {}
    write(service, "before")
    times["before"] = mark_time()
    write(service, "during")
    times["during"] = grow(service)
    write(service, "after")
    times["after"] = mark_time()
    write(service, "discarded")

    # These restores finish the change, remove its shard, and add that again.
    for name, count in [("during", 2), ("before", 1), ("after", 2)]:
        service.restore(times[name], count)
        assert state(service) == ({name}, count)

    write(service, "last")
    service.delete_and_undelete()
    assert state(service) == ({"last"}, 2)
