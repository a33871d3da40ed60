"""What kills, switchovers and shutdowns lose under a mix of synchronous and asynchronous writes.

All clients push unique elements to the same lists, so the lists show afterwards which writes
survived. A reply is the element's position, which is wrong if an earlier write was lost.
"""

import contextlib
import itertools
import os
import signal
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest
import redis

from harness import pontoon, wait_for
from resp import CLOSED, Connection, encode
from suspension import suspend

# The default of async-lag-ms.
LAG_LIMIT_MS = 100
# Acknowledged writes of each mode that the load makes before a fault, and again after it.
WRITES_AROUND_FAULT = 50
# How often the gate repeats a fault that coincided with an unplanned election.
ATTEMPTS_MAX = 5
UNAVAILABLE = ("-CLUSTERDOWN", "-LOADING", "-STALE", "-UNKNOWNOUTCOME", CLOSED)


@dataclass
class Write:
    key: str
    element: str
    position: int
    sent: float
    acknowledged: float


def receive(connection):
    reply = connection.reply()
    if reply and reply.startswith(UNAVAILABLE):
        raise ConnectionError(reply)
    assert not reply or not reply.startswith("-"), reply
    return reply


class Load:
    """Writers of both modes and synchronous readers, at the service endpoint and every node."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.status = cluster.status()
        self.keys = [uuid.uuid4().hex for _ in range(2)]
        self.numbers = itertools.count()
        self.stopping = threading.Event()
        # For each mode, the acknowledged writes of each connection.
        self.writes = {"sync": [], "async": []}
        self.elements_read = set()

    @contextlib.contextmanager
    def running(self):
        clients = []
        for node in [None, *self.status["nodes"]]:
            port = self.cluster.port(node)
            clients += [
                (port, "CLIENT DURABILITY SYNC", self.write, "sync", 1, 0.01),
                (port, "CLIENT DURABILITY ASYNC", self.write, "async", 8, 0.002),
                (port, "READONLY" if node else "PING", self.read),
            ]

        with ThreadPoolExecutor(len(clients)) as pool:
            futures = [pool.submit(self.run_client, *client) for client in clients]
            try:
                yield
            finally:
                self.stopping.set()
                for future in futures:
                    future.result()

    def run_client(self, port, setup, work, *args):
        while not self.stopping.wait(0.05):
            with (
                contextlib.suppress(OSError),
                contextlib.closing(Connection(port, self.status["ca"])) as connection,
            ):
                for words in (["AUTH", self.status["password"]], setup.split()):
                    connection.send(*words)
                    receive(connection)
                work(connection, *args)

    def write(self, connection, mode, depth, pause):
        writes = []
        self.writes[mode].append(writes)
        keys = itertools.cycle(self.keys)

        while not self.stopping.wait(pause):
            pushes = [(next(keys), str(next(self.numbers))) for _ in range(depth)]
            sent = time.monotonic()
            connection.write(b"".join(encode("RPUSH", *push) for push in pushes))
            for key, element in pushes:
                position = int(receive(connection)[1:]) - 1
                writes.append(Write(key, element, position, sent, time.monotonic()))

    def read(self, connection):
        while not self.stopping.wait(0.01):
            connection.send("LINDEX", self.keys[0], -1)
            if element := receive(connection):
                self.elements_read.add(element)

    def count(self, mode):
        return sum(map(len, self.writes[mode]))

    def wait_for_progress(self):
        targets = {mode: self.count(mode) + WRITES_AROUND_FAULT for mode in self.writes}
        wait_for("writes", lambda: all(self.count(mode) >= n for mode, n in targets.items()))

    def verify(self):
        """Checks what must hold after any number of failures, and returns the lost writes."""
        client = self.cluster.client(decode_responses=True)
        lists = wait_for("the lists", lambda: {key: client.lrange(key, 0, -1) for key in self.keys})
        with contextlib.suppress(redis.RedisError):
            client.delete(*self.keys)

        places = {
            element: (key, position)
            for key, elements in lists.items()
            for position, element in enumerate(elements)
        }
        assert len(places) == sum(map(len, lists.values())), "a write took effect twice"
        assert not self.elements_read - places.keys(), "a synchronous reader saw a lost write"

        lost = []
        for mode, connections in self.writes.items():
            for writes in connections:
                kept = list(itertools.takewhile(lambda write: write.element in places, writes))
                moved = [w for w in kept if places[w.element] != (w.key, w.position)]
                assert not moved, "a write survived although an earlier one in its list is lost"

                rest = writes[len(kept) :]
                assert mode == "async" or not rest, "a synchronous write is lost"
                continued = [write for write in rest if write.element in places]
                assert not continued, "a connection continued after one of its writes was lost"
                lost += rest
        return lost


def replace_process(cluster, old):
    """Waits for a stopped node to run again, without the supervisor's growing restart delay."""

    def pid():
        return next(node["pid"] for node in cluster.status()["nodes"] if node["id"] == old["id"])

    wait_for("the process to exit", lambda: pid() != old["pid"])
    if pid() is None:
        pontoon("cluster", "restart-node", "--dir", cluster.dir, "--node", old["id"])


# The faults. Each returns whether it took place.


def kill(cluster):
    primary = cluster.primary()
    os.kill(primary["pid"], signal.SIGKILL)
    replace_process(cluster, primary)
    return True


def kill_while_replication_stalls(cluster):
    """The worst case: the primary uses up the whole lag before it dies."""
    primary = cluster.primary()
    with contextlib.ExitStack() as stack:
        for standby in cluster.nodes("standby"):
            stack.callback(os.kill, standby["pid"], signal.SIGCONT)
            suspend(standby["pid"])
        time.sleep(3 * LAG_LIMIT_MS / 1000)
        os.kill(primary["pid"], signal.SIGKILL)

    replace_process(cluster, primary)
    return True


def switchover(cluster):
    old = cluster.primary()
    target = ["--to", cluster.standby()["id"]]
    if pontoon("admin", "transfer", "--dir", cluster.dir, *target, check=False).returncode != 0:
        return False

    # The status file lags, and an unplanned election may bring the old primary back.
    with contextlib.suppress(AssertionError):
        wait_for("the new primary", lambda: cluster.primary()["id"] != old["id"], 5)
    return True


def shutdown(cluster):
    """The supervisor stops the node with SIGTERM."""
    pontoon("cluster", "restart-node", "--dir", cluster.dir, "--node", cluster.primary()["id"])
    return True


def shutdown_of_all_nodes(cluster):
    cluster.stop()
    cluster.start()
    return True


def epochs_opened(cluster):
    logs = [Path(node["dir"], "log/node.log").read_text() for node in cluster.status()["nodes"]]
    return sum(log.count("promoted to primary") + log.count("epoch reopened") for log in logs)


def run_fault(cluster, fault):
    """Returns the load, its lost writes, and whether the fault took place."""
    cluster.wait_healthy()

    load = Load(cluster)
    with load.running():
        load.wait_for_progress()
        took_place = fault(cluster)
        load.wait_for_progress()

    return load, load.verify(), took_place


def check_loss(fault, lost):
    if not lost:
        return
    assert fault in (kill, kill_while_replication_stalls), f"{len(lost)} writes are lost"

    # A write ran between its two times, so a slow client can only make this window look shorter.
    window = max(write.sent for write in lost) - min(write.acknowledged for write in lost)
    assert window * 1000 <= LAG_LIMIT_MS


def loss_ms(lost):
    """The time from the first lost write's acknowledgement to the last one's."""
    times = [write.acknowledged for write in lost]
    return (max(times) - min(times)) * 1000 if times else 0


@pytest.mark.parametrize(
    ("plan", "faults"),
    [("premium", [switchover, kill_while_replication_stalls]), ("hobbyist", [shutdown])],
    ids=["three_nodes", "one_node"],
)
def test_each_fault_once(new_cluster, plan, faults):
    cluster = new_cluster(plan)
    for fault in faults:
        for _ in range(ATTEMPTS_MAX):
            epochs = epochs_opened(cluster)
            _, lost, took_place = run_fault(cluster, fault)
            if took_place and epochs_opened(cluster) == epochs + 1:
                break
        check_loss(fault, lost)


@pytest.mark.long
@pytest.mark.quiet
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("plan", "fault", "count"),
    [
        ("premium", kill, 30),
        ("premium", kill_while_replication_stalls, 3),
        ("premium", switchover, 30),
        ("premium", shutdown, 5),
        ("premium", shutdown_of_all_nodes, 3),
        ("hobbyist", kill, 3),
        ("hobbyist", shutdown, 5),
    ],
)
def test_repeated_faults(new_cluster, record_property, plan, fault, count):
    cluster = new_cluster(plan)
    totals = {"sync": 0, "async": 0}
    losses = []

    while count > 0:
        load, lost, took_place = run_fault(cluster, fault)
        check_loss(fault, lost)
        count -= took_place
        losses.append(lost)
        for mode in totals:
            totals[mode] += load.count(mode)

    if fault is kill_while_replication_stalls:
        assert any(losses), "nothing was lost, so no reply preceded its commit"

    record_property(
        "figure",
        f"{len(losses)} rounds with {totals['sync']} synchronous and {totals['async']} "
        f"asynchronous writes; {sum(map(bool, losses))} rounds lost asynchronous writes, at most "
        f"{max(map(len, losses))} writes and {max(map(loss_ms, losses)):.0f} ms",
    )
