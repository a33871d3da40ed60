"""With the default timeouts, a slow link or a saturated host causes no election.

PONTOON_ELECTION_SECONDS is how long each test keeps its clients busy.
"""

import contextlib
import os
import subprocess
import time

import pytest

from delayed_links import delayed
from harness import connect, stop_process, wait_for
from shards import Sharded

SECONDS = int(os.environ.get("PONTOON_ELECTION_SECONDS", 20))
READS_PER_WRITE = 50
SPINNERS_PER_CORE = 4

pytestmark = [pytest.mark.long, pytest.mark.alone, pytest.mark.timeout(SECONDS + 300)]


def use_without_election(client, record_property):
    """Reads and writes at the primary. Any election raises the term, or closes the connection."""
    term = client.info("pontoon")["term"]
    reads = []
    deadline = time.monotonic() + SECONDS
    while time.monotonic() < deadline:
        count = client.incr("count")
        for _ in range(READS_PER_WRITE):
            started = time.monotonic()
            assert int(client.get("count")) == count
            reads.append(time.monotonic() - started)

    assert client.info("pontoon")["term"] == term
    reads.sort()
    median, tail = (1000 * reads[int(len(reads) * share)] for share in (0.5, 0.999))
    record_property("figure", f"{len(reads)} reads: median {median:.2f} ms, p99.9 {tail:.2f} ms")


@pytest.mark.parametrize("round_trip_ms", [2, 10, 50])
def test_a_slow_link_causes_no_election(launch, record_property, round_trip_ms):
    service = launch(Sharded, "premium", 1)
    status = service.status()
    login = {"ssl": True, "ssl_ca_certs": status["ca"], "password": status["password"]}

    with delayed(service, round_trip_ms / 1000) as [ports]:

        def find_primary():
            for port in ports:
                client = connect(port, single_connection_client=True, **login)
                # Otherwise a standby would forward INFO to the primary.
                client.readonly()
                if client.info("pontoon")["node_role"] == "primary" and client.readwrite():
                    return client
                client.close()
            return None

        primary = wait_for("a primary", find_primary)
        wait_for("both standbys", lambda: primary.set("count", 0) and primary.wait(2, 1000) == 2)
        use_without_election(primary, record_property)


def test_a_saturated_host_causes_no_election(new_cluster, record_property):
    cluster = new_cluster("premium")
    # The spinners stop by themselves if this process is killed.
    spin = ["timeout", str(SECONDS + 60), "sh", "-c", "while :; do :; done"]

    with contextlib.ExitStack() as stack:
        for _ in range(SPINNERS_PER_CORE * len(os.sched_getaffinity(0))):
            stack.callback(stop_process, subprocess.Popen(spin))
        use_without_election(cluster.client(cluster.primary()), record_property)
