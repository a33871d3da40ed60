"""Nodes with a disk key leave no name or value in any file, and a wrong key harms nothing."""

import contextlib
import json
import os
import random
import resource
import signal
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from harness import BIN, connect, pontoon, stop_process, wait_for
from inputs import needs_release, release_binary
from ports import STEADY, free_port
from resp import encode

# Compression stores the first occurrence of a string as it is, unless a part of it came earlier.
NAME = b"QZJXKVWPYG"
VALUE = b"MHTRBDFLCN"
KEY_ERROR = 68


def name(number):
    return NAME + b":%d" % number


def value(number, length=8000):
    return VALUE + random.Random(number).randbytes(length)


def fill(client, numbers, length=8000):
    pipeline = client.pipeline(transaction=False)
    for number in numbers:
        pipeline.set(name(number), value(number, length))
    pipeline.execute()


def assert_filled(client, numbers):
    assert client.mget(map(name, numbers)) == list(map(value, numbers))


def new_key():
    return os.urandom(32).hex()


def write_keys(path, *keys):
    path.with_suffix(".new").write_text("".join(f"{key}\n" for key in keys))
    path.with_suffix(".new").replace(path)
    return path


def contents(directory):
    """The bytes of each file below a directory, which may be in use."""
    files = {}
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, file) for file in names):
            with contextlib.suppress(FileNotFoundError):
                files[path] = path.read_bytes()
    return files


def open_unnamed_file(pid, directory):
    """Opens a deleted file of a process, which then stays readable after that process closes it."""
    for link in Path(f"/proc/{pid}/fd").iterdir():
        target = os.readlink(link)
        if target.endswith(" (deleted)") and Path(target).parent == directory:
            return link.open("rb")


def is_marked(data):
    return NAME in data or VALUE in data


class Node:
    def __init__(self, directory, variables):
        self.variables = variables
        self.log = directory.with_suffix(".log")

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen([BIN, "node"], env=self.variables, stderr=log)

    def stop(self):
        stop_process(self.process)


class Nodes:
    """A cluster whose nodes are started by hand. All that they write is below `disks`."""

    def __init__(self, top, cluster_id, members, witness=None):
        self.id, self.members, self.witness = cluster_id, members, witness
        self.disks, self.certs = top / "disks", top / f"certs-{cluster_id}"
        (self.disks / "tmp").mkdir(parents=True, exist_ok=True)
        self.peers = {node: f"127.0.0.1:{free_port()}" for node in (1, 2, 3)}
        self.ports = {node: free_port() for node in (1, 2, 3)}

        nodes = ["--node", 1, "--node", 2, "--node", 3]
        pontoon("certs", "--dir", self.certs, "--cluster-id", self.id, *nodes)
        self.ca = self.certs / "ca.pem"
        self.password = (self.certs / "password").read_text().strip()
        self.flags = ["--addr", self.peers[1], "--cluster-id", self.id, "--ca", self.ca]
        self.flags += ["--cert", self.certs / "admin.pem", "--key", self.certs / "admin.key"]

    def data(self, node):
        return self.disks / f"{self.id}-{node}"

    def variables(self, node, **more):
        members = [
            f'{{ id = {n}, peer_addr = "{self.peers[n]}", data = {json.dumps(n != self.witness)}, '
            f'client_addr = "127.0.0.1:{self.ports[n]}" }}'
            for n in self.members
        ]
        keys = {
            "node_id": node,
            "cluster_id": self.id,
            "role": "witness" if node == self.witness else "data",
            "bootstrap": json.dumps(node == 1),
            "data_dir": self.data(node),
            "client_addr": f"127.0.0.1:{self.ports[node]}",
            "peer_addr": self.peers[node],
            "password_file": self.certs / "password",
            "tls_cert": self.certs / "server.pem",
            "tls_key": self.certs / "server.key",
            "peer_ca": self.ca,
            "peer_cert": self.certs / f"node-{node}.pem",
            "peer_key": self.certs / f"node-{node}.key",
            "members": f"[{', '.join(members)}]",
            "unrestricted": "true",
            "log_segment_bytes": 4 << 20,
            "disk_ballast_mib": 0,
            "store_flush_interval_ms": 200,
            **dict(setting.split("=") for setting in STEADY),
            **more,
        }
        variables = {f"PONTOON_{key.upper()}": str(value) for key, value in keys.items()}
        return os.environ | variables | {"TMPDIR": str(self.disks / "tmp")}

    def init(self):
        pontoon("node", "--init", env=self.variables(1))
        return self

    def start(self, launch, node, **more):
        return launch(Node, self.variables(node, **more), directory=self.data(node))

    def client(self, node):
        return connect(self.ports[node], ssl=True, ssl_ca_certs=self.ca, password=self.password)

    def admin(self, *args):
        run = lambda: pontoon("admin", *args, *self.flags, "--output", "json")  # noqa: E731
        return json.loads(wait_for(f"admin {args[0]}", run).stdout)

    def add(self, node):
        client_addr = f"127.0.0.1:{self.ports[node]}"
        self.admin(
            "add", "--id", node, "--peer-addr", self.peers[node], "--client-addr", client_addr
        )

    def primary(self):
        return next(node["id"] for node in self.admin("status")["nodes"] if node["serving"])

    def key_ids(self):
        return [node["disk_key_id"] for node in self.admin("status")["nodes"]]

    def other_key_ids(self):
        nodes = self.admin("status")["nodes"]
        return [node["previous_disk_key_ids"] + node["missing_disk_key_ids"] for node in nodes]

    def marked(self):
        """The parts of the nodes' disks that show a marked name or value, such as c-1-2/log."""
        paths = [path for path, data in contents(self.disks).items() if is_marked(data)]
        return {"/".join(path.relative_to(self.disks).parts[:2]) for path in paths}


def copy_from_redis(nodes, primary, process, source):
    """Runs REPLICAOF, and returns the temporary file of its full sync."""
    client = nodes.client(primary)
    client.execute_command("REPLICAOF", "127.0.0.1", source.port)
    with wait_for("the file", lambda: open_unnamed_file(process.pid, nodes.data(primary))) as file:
        wait_for("the sync", lambda: client.info("replication")["master_link_status"] == "up")
        client.execute_command("REPLICAOF", "NO", "ONE")
        return file.read()


def import_from_pipe(nodes, primary, numbers):
    """Imports an append-only file from a pipe, and returns the temporary copy of it."""
    uri = f"rediss://default:{nodes.password}@localhost:{nodes.ports[primary]}"
    command = [BIN, "import", "-", "--service", uri, "--ca", nodes.ca, "--merge"]
    variables = os.environ | {"TMPDIR": str(nodes.disks / "tmp")}
    with subprocess.Popen(command, stdin=subprocess.PIPE, env=variables) as process:
        process.stdin.write(b"".join(encode("SET", name(n), value(n)) for n in numbers))
        process.stdin.flush()
        file = wait_for("the file", lambda: open_unnamed_file(process.pid, nodes.disks / "tmp"))
    with file:
        assert process.returncode == 0
        return file.read()


def sync_a_slow_replica(nodes, primary):
    """Writes while a replica does not read its copy. Returns the marked places at that time."""
    client = nodes.client(primary)
    fill(client, range(1000, 1012), 1 << 20)

    plain = socket.socket()
    plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 << 10)
    plain.settimeout(60)
    plain.connect(("127.0.0.1", nodes.ports[primary]))
    context = ssl.create_default_context(cafile=nodes.ca)
    with context.wrap_socket(plain, server_hostname="localhost") as replica:
        replica.sendall(encode("AUTH", nodes.password) + encode("REPLCONF", "capa", "eof"))
        replica.sendall(encode("PSYNC", "?", -1))
        received = bytearray()
        while b"REDIS" not in received:
            received += replica.recv(4096)

        fill(client, range(2000, 2006), 1 << 20)
        client.set("last", "the end of the stream")
        spills = lambda: list(nodes.data(primary).glob("full-syncs/*/stream-*"))  # noqa: E731
        wait_for("a spill file", lambda: spills()[0].stat().st_size > 1 << 20)
        marked = nodes.marked() | {"spill" for path in spills() if is_marked(path.read_bytes())}

        while b"the end of the stream" not in received[-100_000:]:
            replica.sendall(encode("REPLCONF", "ACK", 0))
            received += replica.recv(1 << 16)
    assert all(value(number, 1 << 20) in received for number in range(2000, 2006))
    client.delete(*map(name, [*range(1000, 1012), *range(2000, 2006)]))
    return marked


@pytest.mark.parametrize(
    "is_encrypted", [True, pytest.param(False, marks=pytest.mark.long)], ids=["key", "no-key"]
)
def test_no_file_shows_a_name_or_value(launch, new_peer, backup, tmp_path, is_encrypted):
    def key():
        path = tmp_path / f"{new_key()[:8]}.key"
        return {"disk_key": write_keys(path, new_key())} if is_encrypted else {}

    old = Nodes(tmp_path, "c-1", [1, 2, 3], witness=3).init()
    running = {node: old.start(launch, node, **key()) for node in (1, 2, 3)}
    source = new_peer("redis-7.2", "--rdb-key-save-delay", 10_000)
    fill(source.client(), range(200))
    primary = old.primary()
    client = old.client(primary)
    wait_for("a write", lambda: client.set("first", 1))
    wait_for("every key id", lambda: list(map(bool, old.key_ids())) == [is_encrypted] * 3)

    unnamed = {
        "REPLICAOF": copy_from_redis(old, primary, running[primary].process, source),
        "import": import_from_pipe(old, primary, range(200, 250)),
    }
    assert all(len(data) > 50 * 8000 for data in unnamed.values())
    marked = {place for place, data in unnamed.items() if is_marked(data)}
    marked |= sync_a_slow_replica(old, primary)

    # Tiered values are read from the store.
    wait_for("tiering", lambda: client.config_set("tiered", "yes"))
    client.config_set("debug-cool-values", "idle")
    wait_for("cold values", lambda: client.info("tiering")["keys_on_disk"] >= 250)
    assert_filled(client, range(250))
    client.config_set("debug-cool-values", "no")

    old.admin("snapshot")
    backup("create", *old.flags)
    fill(client, range(250, 300))
    backup("archive", *old.flags)
    backup("verify", "--scratch", old.disks / "tmp")
    marked |= old.marked()
    for node in running.values():
        node.stop()

    # The restore needs none of the old keys. Its log is empty, so node 2 receives a snapshot.
    new = Nodes(tmp_path, "c-2", [1])
    first_key = key()
    backup("restore", "--node", env=new.variables(1, **first_key))
    new.start(launch, 1, **first_key)
    new.start(launch, 2, **key())
    new.add(2)
    new.admin("promote", "--id", 2)
    new.admin("transfer", "--to", 2)
    wait_for("the data", lambda: new.client(2).dbsize() >= 300)
    assert_filled(new.client(2), range(300))
    marked |= new.marked()

    if is_encrypted:
        assert marked == set()
    else:
        stores = {f"{node}/store" for node in ("c-1-1", "c-1-2", "c-2-1", "c-2-2")}
        logs = {f"c-1-{node}/log" for node in (1, 2, 3)}
        of_primary = {f"c-1-{primary}/full-syncs", f"c-1-{primary}/snapshots"}
        assert marked >= stores | logs | of_primary | {"spill", "REPLICAOF"}


def test_a_key_changes_online_and_a_wrong_one_harms_nothing(launch, tmp_path):
    first, second, third = new_key(), new_key(), new_key()
    file = write_keys(tmp_path / "disk.key", first)
    nodes = Nodes(tmp_path, "c-1", [1, 2]).init()
    encrypted = nodes.start(launch, 1, disk_key=file, scrub_interval_s=1)
    unencrypted = nodes.start(launch, 2)
    wait_for("a write", lambda: nodes.client(1).set("first", 1))
    fill(nodes.client(1), range(50))
    assert resource.prlimit(encrypted.process.pid, resource.RLIMIT_CORE)[1] <= 1
    wait_for("both nodes", lambda: nodes.key_ids()[1] == "")
    first_id = nodes.key_ids()[0]
    assert f"node 1 has {first_id}" in pontoon("admin", "status", *nodes.flags).stdout

    # A running node outlasts an unreadable key, and then follows the next one.
    file.unlink()
    wait_for("a warning", lambda: "keeping the current disk key" in encrypted.log.read_text())
    fill(nodes.client(1), range(50, 100))
    write_keys(file, second, first)
    second_id = wait_for("the new key", lambda: (set(nodes.key_ids()) - {first_id, ""}).pop())
    write_keys(file, second)
    wait_for("the end of the first key", lambda: nodes.other_key_ids() == [[], []])
    wait_for("a scrub", lambda: "scrub found no corruption" in encrypted.log.read_text())
    encrypted.process.send_signal(signal.SIGKILL)
    encrypted.process.wait()
    unencrypted.stop()

    before = contents(nodes.disks)
    for node, settings, expected in [
        (1, {}, f"the disk key is missing: {nodes.data(1)} is encrypted with key {second_id}"),
        (1, {"disk_key_command": f"echo {first}"}, f"but {first_id} was given"),
        (1, {"disk_key_command": f"echo {second}; exit 7"}, "failed with exit status: 7"),
        (1, {"disk_key_command": f"echo {second}0"}, "line 1 is not a key"),
        (1, {"disk_key": tmp_path / "absent"}, "cannot read the disk key"),
        (2, {"disk_key": file}, "is not encrypted; start this node without the key"),
    ]:
        for flags in [], ["--check"]:
            done = pontoon("node", *flags, env=nodes.variables(node, **settings), check=False)
            assert done.returncode == KEY_ERROR and expected in done.stderr, done.stderr
            assert first not in done.stderr and second not in done.stderr
    done = pontoon("node", env=nodes.variables(1, disk_key=second), check=False)
    assert "this is a key, not a path" in done.stderr and second not in done.stderr
    assert contents(nodes.disks) == before

    # The key changed again while the node was stopped.
    nodes.start(launch, 1, disk_key_command=f"cat {write_keys(file, third, second)}")
    nodes.start(launch, 2)
    wait_for("the data", lambda: nodes.client(1).dbsize() == 101)
    assert_filled(nodes.client(1), range(100))
    assert nodes.key_ids()[0] not in ("", first_id, second_id)
    assert not any(place.startswith("c-1-1") for place in nodes.marked())
    assert "c-1-2/log" in nodes.marked()


@pytest.mark.long
@needs_release("0.4.0")
def test_an_earlier_release_does_not_spoil_an_encrypted_node(launch, tmp_path):
    key = write_keys(tmp_path / "disk.key", new_key())
    nodes = Nodes(tmp_path, "c-1", [1]).init()
    node = nodes.start(launch, 1, disk_key=key)
    wait_for("a write", lambda: nodes.client(1).set("first", 1))
    fill(nodes.client(1), range(50))
    node.stop()

    def is_marked_by_old_release():
        command = [release_binary("0.4.0"), "node"]
        assert subprocess.run(command, env=nodes.variables(1), timeout=60).returncode == 1
        return (nodes.data(1) / "damaged").exists()

    # The log or the store may fail first, and only the store's error counts as corruption.
    wait_for("the marker", is_marked_by_old_release)
    nodes.start(launch, 1, disk_key=key)
    wait_for("the data", lambda: nodes.client(1).dbsize() == 51)
    assert_filled(nodes.client(1), range(50))


def test_a_lost_data_key_is_corruption(launch, tmp_path):
    key = {"disk_key": write_keys(tmp_path / "disk.key", new_key())}
    nodes = Nodes(tmp_path, "c-1", [1]).init()
    node = nodes.start(launch, 1, **key)
    wait_for("a write", lambda: nodes.client(1).set("first", 1))
    node.stop()

    (nodes.data(1) / "data-key").unlink()
    for settings in key, {}:
        done = pontoon("node", env=nodes.variables(1, **settings), check=False)
        assert done.returncode == 1 and "data-key is missing or corrupt" in done.stderr, done.stderr
    assert "data-key" in (nodes.data(1) / "damaged").read_text()
    assert not (nodes.data(1) / "data-key").exists()
