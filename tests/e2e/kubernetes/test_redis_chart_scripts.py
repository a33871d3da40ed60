"""The scripts of the chart pontoon-redis, run with the real server but without Kubernetes."""

import contextlib
import os
import secrets
import signal
import socket
import subprocess

import pytest
import redis

from dropin import Server
from harness import BIN, REPOSITORY, wait_for
from ports import free_port

from .redis_chart import MASTER

PASSWORD = "a \"b\" \\x41 $c `d` 'é'\nport 1"


class Pod(Server):
    """The chart's command, with the pod's mounted files in a directory beside the data."""

    def __init__(self, directory, render, values, number, password):
        self.render, self.files = render, directory.with_name(f"{directory.name}-files")
        super().__init__(directory, ["sh", self.files / "server/start.sh"], free_port())
        master = {
            "containerPorts": {"redis": self.port},
            "persistence": {"path": str(directory)},
            "configuration": "bind 127.0.0.1",
        }
        self.values = values | {"master": master}
        self.write("secrets/pod-name", f"{MASTER}-{number}")
        self.write("secrets/password", password)
        self.upgrade()

        (self.files / "redis-server").symlink_to(BIN)
        path = f"{self.files}:{REPOSITORY / 'cluster'}:{os.environ['PATH']}"
        self.environment = os.environ | {"PATH": path, "SKIP_DROP_PRIVS": "1"}

    def write(self, name, text):
        """Replaces a file at once, as Kubernetes does."""
        path = self.files / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.with_suffix(".new").write_text(text.replace("/etc/pontoon", str(self.files)))
        path.with_suffix(".new").replace(path)

    def upgrade(self, **changes):
        objects = self.render(self.values | changes)
        for directory in "server", "members":
            data = objects["ConfigMap", f"shop-redis-{directory}"]["data"]
            for name, text in data.items():
                self.write(f"{directory}/{name}", "127.0.0.1" if name == "members" else text)

    def add_group_secret(self):
        self.write("secrets/group-secret", secrets.token_hex(32))

    def start(self):
        self.stop()
        return super().start(env=self.environment, start_new_session=True)

    def stop(self):
        """Also ends the script's background job, as the end of a container does."""
        if self.process:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
        super().stop()

    def probe(self, script="ready.sh"):
        command = ["sh", self.files / "server" / script]
        return subprocess.run(command, capture_output=True, text=True, timeout=30)


@pytest.fixture
def new_pod(launch, render):
    def start(values=None, number=0, password=PASSWORD):
        return launch(Pod, render, values or {}, number, password)

    return start


@pytest.mark.parametrize(
    ("auth", "password"),
    [({}, PASSWORD), ({"usePasswordFiles": False}, PASSWORD + "\n")],
    ids=["file", "variable"],
)
def test_a_final_newline_is_treated_as_in_bitnamis_chart(new_pod, auth, password):
    pod = new_pod({"auth": auth}, password=PASSWORD + "\n").wait_ready()
    assert pod.client(password=password).ping()
    with pytest.raises(redis.AuthenticationError):
        pod.client(password=password + "\n").ping()
    assert pod.probe().stdout == "PONG\n"

    # Kubernetes updates the file before the server restarts with the new password.
    pod.write("secrets/password", "new")
    assert pod.probe().returncode == 0


def test_one_node_loses_no_write_when_it_is_killed(new_pod):
    pod = new_pod().wait_ready()
    client = pod.client(password=PASSWORD)
    for _ in range(500):
        client.incr("counter")
    pod.stop()

    assert pod.start().wait_ready().client(password=PASSWORD).get("counter") == b"500"


def test_the_first_pod_restarts_to_join_a_group_and_to_leave_it(new_pod):
    pod = new_pod().wait_ready()

    def append():
        return pod.client(password=PASSWORD).append("key", "x")

    def is_member():
        with socket.socket() as peer:
            return peer.connect_ex(("127.0.0.1", pod.port + 10000)) == 0

    assert append() == 1 and not is_member()
    pod.upgrade(group={"members": 1})
    pod.wait_for_line("until this pod has the group's Secret")
    pod.add_group_secret()
    assert pod.process.wait(60) == 0

    pod.start().wait_ready()
    assert append() == 2 and is_member()
    pod.upgrade()
    assert pod.process.wait(60) == 0

    pod.start().wait_ready()
    assert append() == 3 and not is_member()


@pytest.mark.parametrize(
    ("auth", "password"), [({}, PASSWORD), ({"sentinel": False}, None)], ids=["on", "off"]
)
def test_the_sentinel_port_has_the_password_that_bitnamis_has(new_pod, auth, password):
    port = free_port()
    sentinel = {"enabled": True, "masterSet": "shop", "containerPorts": {"sentinel": port}}
    pod = new_pod({"replicaCount": 1, "sentinel": sentinel, "auth": auth}).wait_ready()

    client = redis.Redis("127.0.0.1", port, password=password)
    assert wait_for("a master", client.sentinel_masters)["shop"]["port"] == pod.port
    if password:
        with pytest.raises(redis.AuthenticationError):
            redis.Redis("127.0.0.1", port, retry=None).sentinel_masters()


def test_another_pod_never_runs_alone_and_is_not_ready_while_it_waits(new_pod):
    pod = new_pod(number=1)
    assert "group-secret" in pod.refusal()

    pod.add_group_secret()
    pod.write("members/members", f"127.0.0.1 127.0.0.1:{free_port()}")
    pod.start()
    assert pod.probe("alive.sh").returncode == 0
    wait_for("the server to answer", lambda: "LOADING" in pod.probe().stdout)
    assert pod.probe().returncode == 1
    assert pod.probe("alive.sh").returncode == 0
