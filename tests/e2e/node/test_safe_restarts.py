"""A restart neither drops a protection nor replaces lost data with an empty cluster."""

import os
import shutil
import subprocess

import pytest
import redis
import yaml
from test_encrypted_disks import Nodes

from harness import BIN, REPOSITORY, connect, pontoon, stop_process, wait_for
from ports import free_port

pytestmark = pytest.mark.long

REFUSAL = "would create an empty cluster"


class OnlyNode:
    """A node that bootstraps a cluster in which it is the only member."""

    def __init__(self, top, command=(BIN, "node")):
        self.config, self.volume, self.command = top / "config", top / "volume", command
        self.port, self.log = free_port(), top / "node.log"
        self.volume.mkdir()
        pontoon("certs", "--dir", self.config, "--cluster-id", "compose", "--node", 1)

        peer, client = f"127.0.0.1:{free_port()}", f"127.0.0.1:{self.port}"
        keys = {
            "node_id": 1,
            "cluster_id": "compose",
            "bootstrap": "true",
            "data_dir": self.volume / "node",
            "client_addr": client,
            "peer_addr": peer,
            "password_file": self.config / "password",
            "tls_cert": self.config / "server.pem",
            "tls_key": self.config / "server.key",
            "peer_ca": self.config / "ca.pem",
            "peer_cert": self.config / "node-1.pem",
            "peer_key": self.config / "node-1.key",
            "members": f'[{{ id = 1, peer_addr = "{peer}", client_addr = "{client}" }}]',
        }
        self.env = os.environ | {f"PONTOON_{k.upper()}": str(v) for k, v in keys.items()}

    def increment(self):
        """Runs the node for one INCR, and returns the reply, or None if the node refuses to run."""
        password = (self.config / "password").read_text().strip()
        tls = {"ssl": True, "ssl_ca_certs": self.config / "ca.pem", "password": password}
        client = connect(self.port, **tls)
        with self.log.open("w") as log:
            process = subprocess.Popen(self.command, env=self.env, stderr=log)
        try:
            wait_for("the node", lambda: process.poll() is not None or client.set("ready", 1))
            return None if process.poll() is not None else client.incr("starts")
        finally:
            client.close()
            stop_process(process)

    def assert_refuses_a_lost_disk(self):
        shutil.rmtree(self.volume)
        self.volume.mkdir()
        # A refused start must leave nothing that the next one takes for data.
        assert [self.increment(), self.increment()] == [None, None]
        assert REFUSAL in self.log.read_text()


def test_an_only_node_creates_its_cluster_once(tmp_path):
    node = OnlyNode(tmp_path)
    assert node.increment() is None
    assert "--init" in node.log.read_text()

    pontoon("node", "--init", env=node.env)
    assert [node.increment(), node.increment()] == [1, 2]
    assert "already in use" in pontoon("node", "--init", env=node.env, check=False).stderr
    node.assert_refuses_a_lost_disk()


def test_nodes_that_all_lose_their_disks_create_no_empty_cluster(launch, tmp_path):
    nodes = Nodes(tmp_path, "c-1", [1, 2, 3]).init()
    running = [nodes.start(launch, node) for node in (1, 2, 3)]
    wait_for("a write", lambda: nodes.client(1).set("key", "lost"))
    for number, node in enumerate(running, 1):
        node.stop()
        shutil.rmtree(nodes.data(number))

    for node in running:
        node.start()
    first = running[0].process
    wait_for("an outcome", lambda: first.poll() is not None or nodes.client(1).set("key", "new"))
    assert first.poll() is not None, "an empty cluster has acknowledged a write"
    assert REFUSAL in running[0].log.read_text()


def test_compose_creates_its_cluster_once_although_no_health_check_has_passed(tmp_path):
    compose = yaml.safe_load((REPOSITORY / "cluster/nodes/docker-compose.yml").read_text())

    def command(service):
        (script,) = compose["services"][service]["command"]
        script = script.replace("$$", "$").replace("/etc/pontoon", str(tmp_path / "config"))
        script = script.replace("/var/lib/pontoon", str(tmp_path / "volume"))
        return [*compose["services"][service]["entrypoint"], script]

    node = OnlyNode(tmp_path, command("node1"))
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/pontoon").symlink_to(BIN)
    node.env |= {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}", "HOST": "localhost", "PORT": "1"}
    del node.env["PONTOON_BOOTSTRAP"]

    for starts in 1, 2:
        subprocess.run(command("setup"), env=node.env, check=True)
        assert node.increment() == starts
    node.assert_refuses_a_lost_disk()
    subprocess.run(command("setup"), env=node.env, check=True)
    assert node.increment() is None


def test_settings_last_until_they_are_unset(new_cluster):
    settings = ["allow_list=127.0.0.1", "idle_timeout_s=777", "durability=async"]
    flags = [f"--set={setting}" for setting in settings]
    cluster = new_cluster("hobbyist", *flags)
    plain = cluster.args[: -len(flags)]

    def restart(*flags):
        cluster.stop()
        cluster.args = [*plain, *flags]
        cluster.start()

    restart()
    with pytest.raises(OSError):
        cluster.socket(source="127.0.0.2").close()
    assert "sync" in cluster.command("CONFIG", "GET", "durability")

    restart("--unset", "allow-list")
    restart()
    cluster.socket(source="127.0.0.2").close()
    assert "777" in cluster.command("CONFIG", "GET", "timeout")

    misspelled = pontoon("dev", "--dir", cluster.dir, "--check", "--unset=alow_list", check=False)
    assert 'unknown key "alow_list"' in misspelled.stderr


def test_a_client_cannot_add_a_line_to_an_admins_list(new_cluster):
    cluster = new_cluster()
    with pytest.raises(redis.AuthenticationError):
        cluster.client(username="guest\n2) forged", password="wrong").ping()

    def lines(*words):
        return pontoon("admin", "command", "--dir", cluster.dir, *words).stdout.splitlines()

    assert any(line.endswith(r") guest\n2) forged") for line in lines("ACL", "LOG"))
    assert "# Server" in lines("INFO")
