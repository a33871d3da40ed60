"""The kernel's socket buffers are counted and limited, and a full node survives them.

The tests marked `cgroup_v2` need that version, because only it counts socket buffers and has
memory.high. Run them with --long -s to see each node's peak.
"""

import contextlib
import os
import resource
import socket
import ssl
from pathlib import Path

import pytest
import redis

from cgroup_tree import delegate
from cgroups import cgroup_dir, counter, memory_limit, oom_kills, remove_when_empty, write_launcher
from harness import Cluster, wait_for
from resp import encode

pytestmark = pytest.mark.long_lease

MIB = 1 << 20
MESSAGE = b"x" * 64_000
# On a busy host, the guest kernel needs minutes to deliver a message to every subscriber.
STEP_TIMEOUT = 300
CLOSED = (ConnectionError, ssl.SSLError)


def in_cgroup_v2(test):
    for mark in (
        pytest.mark.cgroup_v2,
        pytest.mark.heavy,
        pytest.mark.ci,
        pytest.mark.timeout(6 * STEP_TIMEOUT),
    ):
        test = mark(test)
    return test


class Sockets:
    """Opens authenticated connections that read only when a test says so."""

    def __init__(self, stack, cluster):
        self.stack, self.cluster = stack, cluster
        status = cluster.status()
        self.tls = ssl.create_default_context(cafile=status["ca"])
        self.auth = encode("AUTH", status["password"])

    def open(self, node, *command):
        """Returns the connection once the start of the command's reply has been read."""
        plain = socket.create_connection(("127.0.0.1", self.cluster.port(node)), STEP_TIMEOUT)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        secure = self.stack.enter_context(self.tls.wrap_socket(plain, server_hostname="localhost"))
        secure.sendall(self.auth + (encode(*command) if command else b""))
        assert secure.recv(5) == b"+OK\r\n"
        assert not command or secure.recv(100)[:1] not in (b"", b"-")
        return secure


def read(connection, length):
    """Reads `length` bytes, or all up to the end of the connection."""
    data = bytearray()
    while len(data) < length and (piece := connection.recv(min(length - len(data), MIB))):
        data += piece
    return data


@pytest.fixture
def stack():
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    with contextlib.ExitStack() as stack:
        yield stack


class LimitedNode:
    """An evicting node that starts in a cgroup below the one with its container's limit."""

    def __init__(self, stack, directory, plan_mib):
        stack.enter_context(memory_limit("node", (plan_mib + 128) * MIB))
        self.cgroup = cgroup_dir("node")
        delegate(self.cgroup, ["memory"])
        inner = self.cgroup / "inner"
        inner.mkdir()
        stack.callback(remove_when_empty, inner)

        flags = ["--memory", plan_mib, "--unrestricted", "--set=maxmemory_policy=allkeys-lru"]
        flags += ["--program", write_launcher(directory / "launcher", {1: [inner]})]
        cluster = Cluster(directory / "cluster", "hobbyist", flags)
        stack.callback(cluster.stop)
        cluster.start()

        self.node = cluster.primary()
        assert (inner / "cgroup.procs").read_text().split() == [str(self.node["pid"])]
        self.client = stack.enter_context(cluster.client(self.node, socket_timeout=STEP_TIMEOUT))
        self.sockets = Sockets(stack, cluster)
        # A kill also explains any other failure.
        stack.callback(self.check_alive)

    def open(self, *command):
        return self.sockets.open(self.node, *command)

    def write_megabyte(self):
        prefix = os.urandom(4).hex()
        self.client.mset({f"{prefix}:{n}": b"x" * 1000 for n in range(1000)})

    def fill(self):
        """Writes until keys are evicted."""
        evicted = self.client.info("stats")["evicted_keys"]
        while self.client.info("stats")["evicted_keys"] == evicted:
            self.write_megabyte()
        return self

    def check_alive(self):
        if oom_kills("node"):
            pytest.fail("the kernel killed the node", pytrace=False)

    def wait_for_evicted_clients(self):
        def has_evicted():
            self.check_alive()
            return self.client.info("stats")["evicted_clients"]

        wait_for("evicted clients", has_evicted, STEP_TIMEOUT)

    def check_serving(self):
        """The node still takes writes and evicts for them, and has kept its data."""
        for _ in range(5):
            self.write_megabyte()

        info = self.client.info()
        in_sockets = counter(self.cgroup / "memory.stat", "sock")
        print(f"\n{info['evicted_clients']} clients evicted, {in_sockets >> 20} MiB in sockets")
        assert info["used_memory_dataset"] > 0.9 * info["maxmemory"]
        self.check_alive()


@in_cgroup_v2
@pytest.mark.parametrize(
    ("plan_mib", "count", "run"),
    [(64, 1600, 1)]
    + [pytest.param(64, 1600, run, marks=pytest.mark.long) for run in range(2, 6)]
    + [pytest.param(256, 3000, 1, marks=pytest.mark.long)],
)
def test_a_full_node_survives_stalled_subscribers(stack, tmp_path, plan_mib, count, run):
    node = LimitedNode(stack, tmp_path, plan_mib).fill()
    for _ in range(count):
        node.open("SUBSCRIBE", "news")
    reader = node.open("SUBSCRIBE", "other")

    for _ in range(3):
        node.client.publish("news", MESSAGE)
    node.wait_for_evicted_clients()
    node.check_serving()

    assert node.client.publish("other", "text") == 1
    expected = encode("message", "other", "text")
    assert read(reader, len(expected)) == expected


@in_cgroup_v2
@pytest.mark.long
def test_a_full_node_survives_input_that_it_cannot_read(stack, tmp_path):
    node = LimitedNode(stack, tmp_path, 64).fill()
    senders = [node.open() for _ in range(800)]

    # The node reads what follows a blocked command only while it has memory for that.
    requests = encode("BLPOP", "empty", 0) + encode("SET", "key", b"x" * 300_000)
    for sender in senders:
        sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, len(requests))
        with contextlib.suppress(*CLOSED):
            sender.sendall(requests)

    node.wait_for_evicted_clients()
    node.check_serving()


@in_cgroup_v2
@pytest.mark.long
def test_a_full_node_survives_clients_that_quit_without_reading(stack, tmp_path):
    node = LimitedNode(stack, tmp_path, 64).fill()
    # The clients' buffers cannot take the whole reply, but the node's take the rest.
    node.client.set("value", b"x" * 200_000)
    for _ in range(2500):
        node.open().sendall(encode("GET", "value") + encode("QUIT"))

    node.check_serving()


@in_cgroup_v2
@pytest.mark.long
def test_data_stops_growing_below_memory_high_of_an_ancestor(stack, tmp_path):
    node = LimitedNode(stack, tmp_path, 256)
    high = 64 * MIB
    (node.cgroup / "memory.high").write_text(str(high))

    # Near its limit, the node would close a client that holds a megabyte.
    for batch in range(300):
        node.client.mset({f"{batch}:{n}": b"x" * 2000 for n in range(100)})
        assert counter(node.cgroup / "memory.stat", "anon") < high

    info = node.client.info()
    assert info["evicted_keys"] > 0
    assert info["used_memory_dataset"] > 10 * MIB


def unsent_bytes(connection):
    """What the other end of a connection has not delivered, or None if its socket is gone."""
    ports = [f"{end[1]:04X}" for end in connection.ends]
    for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:]:
        _, local, remote, _, queues, *_ = line.split()
        if [local[-4:], remote[-4:]] == ports:
            return int(queues.split(":")[0], 16)
    return None


def watched(connection):
    """Remembers a connection's addresses for `unsent_bytes`, because a reset removes them."""
    connection.ends = connection.getpeername(), connection.getsockname()
    return connection


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("sockets") / "cluster"
    cluster = Cluster(directory, "business", ["--memory", 64, "--unrestricted"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


def entrance(cluster, route):
    return {"direct": cluster.primary(), "forwarded": cluster.standby(), "gateway": None}[route]


@pytest.mark.parametrize("route", ["direct", "forwarded", "gateway"])
def test_a_subscriber_over_its_limit_leaves_nothing_in_the_kernel(stack, cluster, route):
    client = stack.enter_context(cluster.client())
    client.config_set("client-output-buffer-limit", "pubsub 2mb 0 0")
    sockets = Sockets(stack, cluster)
    subscriber = watched(sockets.open(entrance(cluster, route), "SUBSCRIBE", route))

    most = 0
    while client.publish(route, MESSAGE):
        most = max(most, unsent_bytes(subscriber) or 0)

    assert most > len(MESSAGE)
    wait_for("the socket to be freed", lambda: unsent_bytes(subscriber) is None, 20)


@pytest.mark.parametrize("route", ["direct", "forwarded", "gateway"])
def test_a_closed_connection_is_counted_until_its_last_reply_is_read(stack, cluster, route):
    value = os.urandom(400_000)
    node = entrance(cluster, route)
    client = stack.enter_context(cluster.client())
    client.set("value", value)
    observer = stack.enter_context(cluster.client(node))
    observer.execute_command("READONLY")

    def counted():
        return observer.info("memory")["mem_socket_buffers"]

    connection = watched(Sockets(stack, cluster).open(node, "CLIENT", "SETNAME", "leaving"))
    connection.sendall(encode("GET", "value") + encode("QUIT"))
    wait_for("the close", lambda: all(c["name"] != "leaving" for c in client.client_list()))
    wait_for("the reply to be counted", lambda: counted() >= unsent_bytes(connection) > 100_000, 20)

    assert read(connection, MIB) == b"$400000\r\n" + value + b"\r\n+OK\r\n"
    wait_for("the count to fall", lambda: counted() < 100_000)


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("route", "command"),
    [("direct", ["MONITOR"]), ("forwarded", ["SUBSCRIBE", "flood"])],
    ids=["monitors", "forwarded"],
)
def test_sockets_stay_within_the_plan_without_a_cgroup(stack, cluster, route, command):
    client = stack.enter_context(cluster.client())
    client.config_set("client-output-buffer-limit", "pubsub 0 0 0")
    sockets = Sockets(stack, cluster)
    readers = [watched(sockets.open(entrance(cluster, route), *command)) for _ in range(60)]

    for _ in range(100):
        with contextlib.suppress(redis.OutOfMemoryError):
            client.publish("flood", MESSAGE)

    def are_limited():
        unsent = [unsent_bytes(reader) for reader in readers]
        return None in unsent and sum(filter(None, unsent)) < 160 * MIB

    wait_for("some readers to be reset", are_limited, 20)
