"""The commands and variables of the Compose file in cluster/nodes, run without containers."""

import os
import secrets
import socket
import ssl
import stat
import subprocess

import pytest
import yaml

from harness import BIN, REPOSITORY, stop_process, wait_for
from ports import free_port


class Project:
    """One node and a gateway, with directories in place of the volumes."""

    def __init__(self, top):
        self.top, self.processes = top, []
        self.cluster_id, self.port = f"c-{secrets.token_hex(4)}", free_port()
        text = (REPOSITORY / "cluster/nodes/docker-compose.yml").read_text()
        for written, meant in {
            "${PONTOON_CLUSTER_ID:-compose}": self.cluster_id,
            "$$": "$",
            "/etc/pontoon": f"{top}/config",
            "/var/lib/pontoon": f"{top}/volume",
            "0.0.0.0:6379": f"127.0.0.1:{self.port}",
        }.items():
            text = text.replace(written, meant)
        self.services = yaml.safe_load(text)["services"]

        (top / "volume").mkdir()
        (top / "bin").mkdir()
        (top / "bin/pontoon").symlink_to(BIN)

    def start(self, name, **variables):
        service = self.services[name]
        command = [*service.get("entrypoint", [BIN]), *service["command"]]
        path = {"PATH": f"{self.top}/bin:{os.environ['PATH']}"}
        env = os.environ | path | service["environment"] | variables
        self.processes.append(subprocess.Popen(command, env=env, umask=0o022))
        return self.processes[-1]

    def up(self, **node_variables):
        client, peer = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        assert self.start("setup", HOST="localhost").wait() == 0
        self.start(
            "node1",
            PONTOON_CLIENT_ADDR=client,
            PONTOON_PEER_ADDR=peer,
            PONTOON_MEMBERS=f'[{{ id = 1, peer_addr = "{peer}", client_addr = "{client}" }}]',
            **node_variables,
        )
        self.start("gateway", PONTOON_GATEWAY_NODES=f"1={client},{peer}")
        wait_for("the service", lambda: self.admits("127.0.0.1"))

    def admits(self, source):
        context = ssl.create_default_context(cafile=self.top / "config/ca.pem")
        with socket.create_connection(("127.0.0.1", self.port), 60, (source, 0)) as plain:
            try:
                context.wrap_socket(plain, server_hostname="localhost").close()
            except (ConnectionError, ssl.SSLEOFError, ssl.SSLZeroReturnError):
                return False
        return True


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    # Containers cannot pass sockets to each other. Taking the node's address for that has the same
    # effect, so the gateway proxies.
    with socket.socket(socket.AF_UNIX) as handoff:
        handoff.bind(f"\0pontoon/{project.cluster_id}/1")
        yield project
        for process in reversed(project.processes):
            stop_process(process)


def test_the_allow_list_sees_clients_and_not_the_gateway(project):
    project.up(PONTOON_ALLOW_LIST="127.0.0.1")
    assert not project.admits("127.0.0.2")
    assert project.admits("127.0.0.1")


def test_other_users_cannot_read_the_data(project):
    project.up()
    assert stat.S_IMODE((project.top / "volume/node").stat().st_mode) == 0o700
