"""Members and managed nodes find each other although their name server is slow, absent or stale."""

import json
import secrets
import subprocess

import pytest

from dropin import PONTOON, Group, Server
from harness import BIN, connect, pontoon, stop_process, wait_for
from ports import free_port

# The members have the default election timeouts, which a busy machine would exceed.
pytestmark = [pytest.mark.quiet, pytest.mark.separate, pytest.mark.root]

NAMES = ["a.group.test", "b.group.test", "c.group.test"]


class Member(Server):
    """A server on a loopback address of its own, which may change between its starts."""

    def __init__(self, directory, command, port, address):
        super().__init__(directory, command, port)
        self.arguments, self.address = command, address

    def start(self, **options):
        self.command = [*self.arguments, "--bind", self.address]
        return super().start(**options)

    def client(self, **options):
        return connect(self.port, host=self.address, **options)


@pytest.fixture
def group(launch, name_server, tmp_path):
    group, port = Group(None, tmp_path), free_port()
    flags = ["--pontoon-members", *NAMES, "--pontoon-secret-file", group.secret]
    command = [*name_server.prefix, *PONTOON, *flags]
    for index, name in enumerate(NAMES):
        address = name_server.records[name] = f"127.0.0.{index + 2}"
        group.members[index] = launch(Member, command, port, address, directory=tmp_path / name[0])

    for member in group.members.values():
        member.wait_ready()
    group.wait_complete()
    return group


def require_service(*members):
    for member in members:
        value = secrets.token_hex(8)
        client = member.client(socket_timeout=2)
        wait_for(f"a write at {member.address}", lambda c=client, v=value: c.set("key", v), 30)
        assert "pontoon-recover" not in member.output()


@pytest.mark.parametrize("delay", [None, pytest.param(2, marks=pytest.mark.long)])
def test_a_failover_and_a_restart_need_no_name_server(group, name_server, delay):
    name_server.delay = delay
    primary = group.members[group.primary()]
    primary.stop()
    require_service(*group.running())
    require_service(primary.start().wait_ready())


@pytest.mark.long
def test_a_group_forms_although_every_lookup_is_slow(name_server, request):
    name_server.delay = 2
    require_service(*request.getfixturevalue("group").members.values())


@pytest.mark.long
def test_members_that_swap_addresses_serve_while_dns_is_stale_and_afterwards(group, name_server):
    first, second = group.members[0], group.members[1]
    for member in first, second:
        member.terminate()
    first.address, second.address = second.address, first.address
    for member in [first.start(), second.start()]:
        member.wait_ready()
    require_service(*group.members.values())

    name_server.records |= {NAMES[0]: first.address, NAMES[1]: second.address}
    for _ in range(3):
        primary = group.members[group.primary()]
        primary.stop()
        require_service(*group.running())
        primary.start().wait_ready()
        group.wait_complete()


class Node:
    """A managed node that is started by hand."""

    def __init__(self, directory, command):
        self.command = [*map(str, command), f"--data-dir={directory}"]
        self.log = directory.with_suffix(".log")

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(self.command, stdout=log, stderr=log)

    def stop(self):
        stop_process(self.process)


@pytest.mark.long
def test_a_managed_service_fails_over_without_its_name_server(launch, name_server, tmp_path):
    certs = tmp_path / "certs"
    pontoon("certs", "--dir", certs, "--cluster-id", "c-1", *(f"--node={n}" for n in (1, 2, 3)))
    name_server.records = dict.fromkeys(NAMES, "127.0.0.1")
    ports = {node: (free_port(), free_port()) for node in (1, 2, 3)}
    members = ", ".join(
        f'{{ id = {node}, peer_addr = "{NAMES[node - 1]}:{peer}", '
        f'client_addr = "localhost:{port}" }}'
        for node, (port, peer) in ports.items()
    )

    nodes, clients = {}, {}
    for node, (port, peer) in ports.items():
        settings = {
            "node_id": node,
            "cluster_id": "c-1",
            "bootstrap": node == 1,
            "client_addr": f"127.0.0.1:{port}",
            "peer_addr": f"127.0.0.1:{peer}",
            "password_file": f"{certs}/password",
            "tls_cert": f"{certs}/server.pem",
            "tls_key": f"{certs}/server.key",
            "peer_ca": f"{certs}/ca.pem",
            "peer_cert": f"{certs}/node-{node}.pem",
            "peer_key": f"{certs}/node-{node}.key",
            "log_segment_bytes": 4 << 20,
            "disk_ballast_mib": 0,
        }
        lines = [f"{name} = {json.dumps(value)}\n" for name, value in settings.items()]
        config = tmp_path / f"{node}.toml"
        config.write_text("".join(lines) + f"members = [{members}]\n")
        directory = tmp_path / f"node-{node}"
        if node == 1:
            pontoon("node", "--init", "--config", config, "--data-dir", directory)
        command = [*name_server.prefix, BIN, "node", f"--config={config}"]
        nodes[node] = launch(Node, command, directory=directory)
        password = (certs / "password").read_text().strip()
        tls = {"ssl": True, "ssl_ca_certs": certs / "ca.pem", "password": password}
        clients[node] = connect(port, socket_timeout=2, **tls)

    for client in clients.values():
        wait_for("a write", lambda client=client: client.set("key", "before"))
    name_server.delay = None

    def find_primary():
        for node, client in clients.items():
            with client.client() as own:
                own.execute_command("READONLY")
                if own.info("pontoon")["node_role"] == "primary":
                    return node

    primary = wait_for("a primary", find_primary)
    nodes[primary].process.kill()
    del clients[primary]
    for client in clients.values():
        wait_for("a failover", lambda client=client: client.set("key", "after"), 30)
