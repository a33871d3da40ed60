"""Starts a cluster, runs programs in its network, and injects faults into it.

Always: a fault ends with its `with` block, so the next test finds a whole cluster.
"""

import contextlib
import ctypes
import http.client
import os
import subprocess
import sys
import tempfile
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bulk_files import memory_directory

from . import images, programs
from .api import Api, has_condition, wait_for
from .layout import CONTEXT, MACHINES, S3_URL, SERVICE_NETWORK, State, machine_ip
from .sandbox import first_process, host_sysctls, libc

# The directory of a running cluster, which is then used instead of a new one.
REUSE = "PONTOON_KUBERNETES"
CLONE_NEWNET = 0x40000000
# For the rolling upgrade. Both name the same image.
TAGS = ("1", "2")


def enter_network(namespace):
    if libc.setns(namespace.fileno(), CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


class Kubernetes:
    """A running cluster. Except for `inside` and `load`, it is used from within `network()`."""

    context = CONTEXT
    machines = MACHINES

    def __init__(self, directory):
        self.state = State(directory)
        self.kubeconfig = self.state.kubeconfig
        self.network_path = f"/proc/{self.state.plane_pid.read_text()}/ns/net"
        self.api = Api(self.state)
        # Known only to the process that started the cluster.
        self.keeper = None

    @contextlib.contextmanager
    def network(self):
        """Moves this thread, and what it starts, into the control plane's network namespace."""
        with open("/proc/thread-self/ns/net") as previous, open(self.network_path) as inner:
            enter_network(inner)
            try:
                yield self
            finally:
                enter_network(previous)

    def inside(self, command):
        """A command line that runs `command` with the cluster's network, DNS and kubeconfig."""
        environment = self.state.environment()
        variables = [f"{name}={environment[name]}" for name in ("PATH", "HOME", "KUBECONFIG")]
        script = 'mount --bind "$0" /etc/resolv.conf && exec env "$@"'
        enter = ["nsenter", f"--net={self.network_path}", "unshare", "--mount", "sh", "-c", script]
        return list(map(str, [*enter, self.state.resolv_conf, *variables, *command]))

    def run(self, *command, check=True, timeout=300, **options):
        """Runs a host program inside, and returns the CompletedProcess with text output."""
        options = {"capture_output": True, "text": True, "timeout": timeout, **options}
        done = subprocess.run(self.inside(command), env=self.state.environment(), **options)
        assert not check or done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
        return done

    def kubectl(self, *args, **options):
        return self.run("kubectl", *args, **options)

    def helm(self, *args, **options):
        return self.run("helm", *args, **options)

    def ctr(self, *args):
        """Runs containerd's client for all machines at once."""

        def run_on(machine):
            socket = self.state.containerd_socket(machine)
            wait_for(f"containerd on {machine}", socket.exists)
            self.run("ctr", "--address", socket, "--namespace", "k8s.io", *args)

        with ThreadPoolExecutor() as pool:
            list(pool.map(run_on, MACHINES))

    def load(self, save, *args):
        """Puts an image on all machines. `save` is one of the functions in `images`."""
        with tempfile.TemporaryDirectory(dir=memory_directory()) as directory:
            archive = Path(directory, "image.tar")
            save(archive, *args)
            self.ctr("images", "import", archive)

    def load_pontoon(self, binary, tags):
        self.load(images.save_pontoon, binary, tags, self.state.pki / "ca.crt")

    def wait_machines_ready(self):
        def are_ready():
            nodes = [self.api.get("nodes", machine) or {} for machine in MACHINES]
            return all(has_condition(n, "Ready") and not n["spec"].get("taints") for n in nodes)

        wait_for("the machines to be ready", are_ready)

    @contextlib.contextmanager
    def cut_off(self, machine):
        """Disconnects a machine from the others and from the control plane. Its pods run on."""
        other = next(m for m in MACHINES if m != machine)
        self.run("ip", "route", "replace", SERVICE_NETWORK, "via", machine_ip(other))
        self.run("ip", "link", "set", machine, "down")
        try:
            yield
        finally:
            self.run("ip", "link", "set", machine, "up")

    @contextlib.contextmanager
    def stopped(self, daemon):
        """Kills a daemon, such as `apiserver` or `n2-kubelet`, and starts it after the block."""
        running = self.state.running / daemon
        assert running.exists(), f"{daemon} is not running"
        (self.state.held / daemon).touch()
        try:
            wait_for(f"{daemon} to stop", lambda: not running.exists())
            yield
        finally:
            (self.state.held / daemon).unlink()
            wait_for(f"{daemon} to start", lambda: running.exists() and self.api.is_ready())

    @contextlib.contextmanager
    def deleted(self, machine):
        """Removes a machine from the cluster. After the block, it registers again."""
        try:
            with self.stopped(f"{machine}-kubelet"), self.cut_off(machine):
                self.api.delete("nodes", machine)
                yield
        finally:
            self.wait_machines_ready()

    def routes(self, machine):
        """The rules that kube-proxy has installed on a machine."""
        pid = first_process(self.state.cgroup / machine)
        return self.run("nsenter", f"--net=/proc/{pid}/ns/net", "iptables-save", "-t", "nat").stdout

    def container_cgroup(self, pod):
        """The cgroup of a pod's container. The tests give sidecars names that come before it."""
        container = pod["status"]["containerStatuses"][-1]["containerID"].split("//")[1]
        root = self.state.cgroup.readlink()
        return next(root.glob(f"*/kubepods/**/{container}"))

    def pid_of(self, pod):
        """The host's ID of the first process in a pod's container."""
        return int((self.container_cgroup(pod) / "cgroup.procs").read_text().split()[0])

    def bucket(self):
        """Creates a bucket in the S3 emulator, and returns its URL and the variables for it."""
        (self.state.held / "s3").unlink(missing_ok=True)
        name = f"bucket-{uuid.uuid4().hex[:8]}"
        wait_for("the S3 emulator", lambda: fetch(f"{S3_URL}/{name}", "PUT") is not None)
        return f"s3://{name}/backups", {
            "AWS_ENDPOINT_URL": S3_URL,
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
        }


def fetch(url, method="GET", timeout=60):
    """The text of a successful reply. Unlike urllib, this ignores the host's proxy settings."""
    _, _, address, path = url.split("/", 3)
    with contextlib.closing(http.client.HTTPConnection(address, timeout=timeout)) as connection:
        connection.request(method, f"/{path}")
        response = connection.getresponse()
        text = response.read().decode()
    assert response.status == 200, f"{method} {url}: {response.status} {text}"
    return text


def print_logs(state, lines=15):
    for log in sorted(set(state.logs.iterdir()) - {state.audit_log}):
        tail = log.read_text(errors="replace").splitlines()[-lines:]
        print(f"--- {log.name}", *(line[:400] for line in tail), sep="\n")


def wait_started(state, binary):
    # The sandboxes write to their logs only when they fail.
    def has_network():
        failures = [
            log.read_text() for name in ("plane", *MACHINES) for log in state.logs.glob(name)
        ]
        if any("Traceback" in text for text in failures):
            raise RuntimeError("the cluster did not start")
        return all(state.containerd_socket(machine).exists() for machine in MACHINES)

    wait_for("the machines to start", has_network)
    cluster = Kubernetes(state.dir)
    cluster.load(images.save_pause)
    cluster.load_pontoon(binary, TAGS)
    cluster.load(images.save_client)
    with cluster.network():
        cluster.wait_machines_ready()
    return cluster


@contextlib.contextmanager
def started(binary):
    """A new cluster with the images of `binary`. Raises programs.Unavailable if none can run."""
    programs.install()
    sysctls = host_sysctls()
    # Not pytest's directory, whose path is too long for a Unix socket.
    state = State(tempfile.mkdtemp(prefix="pontoon-kube-", dir="/tmp"))
    state.create()
    command = [sys.executable, "-m", f"{__package__}.keeper", state.dir]
    options = {"stdin": subprocess.PIPE, "env": state.environment(), "start_new_session": True}
    with subprocess.Popen(command, **options) as keeper:
        try:
            cluster = wait_started(state, binary)
        except Exception:
            print_logs(state)
            raise
        cluster.keeper = keeper
        yield cluster
    assert keeper.returncode == 0, f"the cluster in {state.dir} was not removed"
    assert host_sysctls() == sysctls, "the cluster changed the host's kernel settings"


def reused():
    """The cluster that the environment names, if any."""
    directory = os.environ.get(REUSE)
    if directory and not State(directory).plane_pid.exists():
        raise SystemExit(f"{REUSE}={directory} is not the directory of a running cluster")
    return directory and Kubernetes(Path(directory))
