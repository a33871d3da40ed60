"""Checks that this machine can run a cluster, and installs its programs in the cache directory.

Nothing is installed for the whole system, and an interrupted installation is repeated.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

from cgroup_tree import available_controllers, is_v2, parent_cgroup

from .layout import PROGRAMS
from .sandbox import hierarchies

CONDA = [f"kubernetes-{part}=1.34.3" for part in ("server", "node", "client")]
CONDA += ["kubernetes-helm=4.2.0", "coredns=1.8.4"]
DEBIAN = ["etcd-server", "containerd", "runc", "containernetworking-plugins", "busybox-static"]
# The S3 emulator, without the dependencies of moto's other services.
PYTHON = ["moto[s3]==5.2.7", "flask==3.*", "flask-cors==6.*"]

HOST_COMMANDS = "micromamba apt-get ip iptables unshare nsenter openssl strip redis-cli".split()
V1_CONTROLLERS = {"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "pids"}
V2_CONTROLLERS = {"cpu", "memory", "pids"}


class Unavailable(Exception):
    """This machine cannot run a cluster."""


def check_cgroups():
    if is_v2():
        missing = V2_CONTROLLERS - available_controllers(parent_cgroup())
    else:
        missing = V1_CONTROLLERS - {name for key in hierarchies() for name in key.split(",")}
    if missing:
        names = ", ".join(sorted(missing))
        raise Unavailable(f"Kubernetes needs these cgroup controllers: {names}")
    if not os.access(parent_cgroup("pids"), os.W_OK):
        raise Unavailable(f"Kubernetes needs write access to {parent_cgroup('pids')}")


def check_machine():
    if os.geteuid() != 0:
        raise Unavailable("Kubernetes needs root")
    if missing := [command for command in HOST_COMMANDS if not shutil.which(command)]:
        raise Unavailable(f"Kubernetes needs these commands: {', '.join(missing)}")
    check_cgroups()
    probe = "ip link add probe type bridge && test -e /proc/sys/net/bridge/bridge-nf-call-iptables"
    done = subprocess.run(["unshare", "--net", "--mount", "sh", "-c", probe], capture_output=True)
    if done.returncode != 0:
        raise Unavailable("Kubernetes needs namespaces, bridges and the br_netfilter module")


def install_conda(prefix, packages):
    create = ["micromamba", "create", "--quiet", "--yes", "--prefix", prefix]
    subprocess.run([*create, "-c", "conda-forge", *packages], check=True)


def install_debian(prefix, packages):
    prefix.mkdir()
    download = ["apt-get", "download", "-qq", "-o", "APT::Sandbox::User=root", *packages]
    if subprocess.run(download, cwd=prefix).returncode != 0:
        subprocess.run(["apt-get", "update", "-qq"], check=True)
        subprocess.run(download, cwd=prefix, check=True)
    for package in prefix.glob("*.deb"):
        subprocess.run(["dpkg", "--extract", package, prefix], check=True)
        package.unlink()


def install_python(prefix, packages):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    pip = [sys.executable, "-m", "pip", "--python", prefix / "bin/python", "install", "--quiet"]
    subprocess.run([*pip, "--disable-pip-version-check", "--no-compile", *packages], check=True)


def ensure(name, installer, packages):
    prefix, stamp = PROGRAMS / name, PROGRAMS / f"{name}.installed"
    PROGRAMS.mkdir(parents=True, exist_ok=True)
    with (PROGRAMS / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (stamp.exists() and stamp.read_text().split() == packages):
            stamp.unlink(missing_ok=True)
            shutil.rmtree(prefix, ignore_errors=True)
            installer(prefix, packages)
            stamp.write_text("\n".join(packages))


def install():
    """Raises Unavailable if this machine cannot run a cluster."""
    check_machine()
    with ThreadPoolExecutor() as pool:
        installations = [
            pool.submit(ensure, "conda", install_conda, CONDA),
            pool.submit(ensure, "debian", install_debian, DEBIAN),
            pool.submit(ensure, "s3", install_python, PYTHON),
        ]
        for installation in installations:
            installation.result()


def helm():
    """The path of Helm, which needs neither root nor a cluster."""
    if not shutil.which("micromamba"):
        raise Unavailable("install micromamba, which fetches Helm")
    ensure("conda", install_conda, CONDA)
    return PROGRAMS / "conda/bin/helm"


def busybox():
    # Its directory depends on the Debian release.
    return next((PROGRAMS / "debian").glob("**/bin/busybox"))
