"""The addresses of a cluster, and the files in its state directory.

Every cluster has network namespaces of its own, so all clusters use the same addresses.
"""

import os
from pathlib import Path

MACHINES = ("n1", "n2", "n3")
PLANE_IP = "10.77.0.1"
API_PORT = 6443
S3_URL = f"http://{PLANE_IP}:9000"
POD_NETWORK = "10.78.0.0/16"
SERVICE_NETWORK = "10.79.0.0/24"
API_SERVICE_IP = "10.79.0.1"
CONTEXT = "test"
OPERATOR_NAMESPACE = "pontoon-system"
PAUSE = "localhost/pause:1"
PROVISIONER = "pontoon.dev/test"

PROGRAMS = Path(os.environ["PONTOON_CACHE"]) / "kubernetes"


def machine_ip(machine):
    return f"10.77.0.1{machine[1:]}"


def machine_pods(machine):
    return f"10.78.{machine[1:]}.0/24"


class State:
    """A cluster's state directory."""

    def __init__(self, directory):
        self.dir = Path(directory)
        # Certificates and a kubeconfig for each identity.
        self.pki = self.dir / "pki"
        self.kubeconfig = self.pki / "admin.conf"
        # A log for each daemon, and the API server's record of the operator's requests.
        self.logs = self.dir / "log"
        self.audit_log = self.logs / "audit.json"
        # A daemon is stopped while `held` has a file of its name, and has one in `running` if not.
        self.held = self.dir / "held"
        self.running = self.dir / "running"
        # A directory for each PersistentVolume.
        self.volumes = self.dir / "volumes"
        self.keeper_pid = self.dir / "keeper.pid"
        # A process in the control plane's network namespace.
        self.plane_pid = self.dir / "plane.pid"
        # The cluster's cgroup; under v1, that in the pids hierarchy.
        self.cgroup = self.dir / "cgroup"
        self.api_ready = self.dir / "api-ready"
        self.resolv_conf = self.dir / "resolv.conf"

    def create(self):
        for directory in (self.pki, self.logs, self.held, self.running, self.volumes):
            directory.mkdir()
        # Most tests need no object store.
        (self.held / "s3").touch()
        self.resolv_conf.write_text(f"nameserver {PLANE_IP}\nsearch cluster.local\n")

    def containerd_socket(self, machine):
        return self.dir / machine / "containerd.sock"

    def environment(self):
        """What the cluster's programs need. It names no proxy and no credentials of the host's."""
        directories = ["conda/bin", "debian/usr/bin", "debian/usr/sbin"]
        path = [str(PROGRAMS / directory) for directory in directories]
        return {
            "PATH": ":".join([*path, "/usr/sbin:/usr/bin:/sbin:/bin"]),
            "HOME": str(self.dir / "home"),
            "KUBECONFIG": str(self.kubeconfig),
            "PONTOON_CACHE": str(PROGRAMS.parent),
            "PYTHONPATH": str(Path(__file__).resolve().parents[1]),
            "PYTHONDONTWRITEBYTECODE": "1",
        }
