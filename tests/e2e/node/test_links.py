"""The sessions that a node forwards share a few connections, and all survive a switchover."""

import contextlib
import re
from pathlib import Path

import pytest

from resp import Connections

pytestmark = pytest.mark.long_lease

SESSIONS = 300


def open_files(node):
    return len(list(Path(f"/proc/{node['pid']}/fd").iterdir()))


def test_every_connection_survives_a_switchover_without_one_of_its_own(new_cluster):
    cluster = new_cluster("premium", "--set", "io_threads=2")
    former = cluster.primary()
    successor, standby = cluster.nodes("standby")

    with contextlib.closing(Connections(cluster)) as connections:
        clients = [connections.open(node) for node in [former, standby] * (SESSIONS // 2)]
        files = open_files(successor)

        for done, switches_over in enumerate([False, True, False]):
            if switches_over:
                cluster.switch_over(successor)
            for client in clients:
                client.send("INCR", "count")
            replies = sorted(int(client.reply()[1:]) for client in clients)
            assert replies == list(range(done * SESSIONS + 1, (done + 1) * SESSIONS + 1))

        connected = re.search(r"connected_clients:(\d+)", clients[0].call("INFO", "clients"))
        assert int(connected[1]) >= SESSIONS
        assert open_files(successor) < files + SESSIONS // 10
