"""Under load one standby receives its entries in groups, and nothing depends on which one."""

import os
import re
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import metrics, wait_for
from suspension import suspend

WRITERS = 4
PIPELINE = 8


def syncs(node):
    return float(re.search(r"^pontoon_log_sync_seconds_count (\S+)", metrics(node), re.M)[1])


@pytest.mark.long
@pytest.mark.alone
def test_writes_wait_and_stalls_with_a_delayed_standby(new_cluster):
    cluster = new_cluster("premium")
    primary = cluster.primary()
    standbys = cluster.nodes("standby")
    client = cluster.client(primary)
    stop = threading.Event()

    def write():
        pipeline = cluster.client(primary).pipeline(transaction=False)
        acknowledged = 0
        while not stop.is_set():
            for _ in range(PIPELINE):
                pipeline.incr("count")
            acknowledged += len(pipeline.execute())
        return acknowledged

    def wait_for_writes():
        target = client.incrby("count", 0) + 200 * PIPELINE
        wait_for("more writes", lambda: int(client.get("count")) >= target)

    def one_is_delayed():
        before = [syncs(node) for node in standbys]
        wait_for_writes()
        added = [syncs(node) - start for node, start in zip(standbys, before, strict=True)]
        return 0 < min(added) < max(added) / 2

    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write) for _ in range(WRITERS)]
        try:
            for node in standbys:
                wait_for("a delayed standby", one_is_delayed)
                suspend(node["pid"])
                try:
                    wait_for_writes()
                finally:
                    os.kill(node["pid"], signal.SIGCONT)

            wait_for("a delayed standby", one_is_delayed)
            assert client.wait(2, 0) == 2
        finally:
            stop.set()

    acknowledged = sum(writer.result() for writer in writers)
    for node in standbys:
        cluster.switch_over(node)
        assert int(cluster.client(node).get("count")) == acknowledged
