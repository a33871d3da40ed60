"""Namespaces and cgroups for the control plane and the machines, and their daemons' supervisor.

Always: a sandbox sees only its own cgroups, and can change no kernel setting outside its own
network namespace. Its first process is PID 1, so all its processes and mounts end with that one.
"""

import ctypes
import os
import shlex
import signal
import subprocess
import sys
import time
from pathlib import Path

from cgroup_tree import LEAF, available_controllers, delegate, is_v2, memberships, parent_cgroup
from cgroup_tree import ROOT as CGROUPS

PR_SET_PDEATHSIG = 1

# kubelet sets these for the whole host, even from a network namespace, unless they already have
# these values. It is shown ordinary files in their place.
KUBELET_SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/keys/root_maxbytes": 25_000_000,
}

libc = ctypes.CDLL(None, use_errno=True)


def run(*command):
    subprocess.run(list(map(str, command)), check=True)


def host_sysctls():
    return {name: Path("/proc/sys", name).read_text() for name in KUBELET_SYSCTLS}


def hierarchies():
    """This process's cgroup in each v1 hierarchy, by the hierarchy's list of controllers."""
    return {controllers: path for controllers, path in memberships().items() if controllers}


def mount_point(controllers):
    return CGROUPS / controllers.removeprefix("name=")


def child_cgroups(name):
    """The directories of a child of this process's cgroup, so that its limits still apply.

    The keys are lists of controllers. Cgroup v2 has one directory, which stands in for `pids`.
    """
    if is_v2():
        return {"pids": parent_cgroup() / name}
    return {c: mount_point(c) / path / name for c, path in hierarchies().items()}


def delegate_all():
    """Gives the children of this process's cgroup all its controllers, as v1 always does."""
    if is_v2():
        delegate(parent_cgroup(), available_controllers(parent_cgroup()))


def first_process(cgroup):
    """The ID of a daemon in the sandbox whose cgroup this is."""
    leaf = cgroup / LEAF if is_v2() else cgroup
    return int((leaf / "cgroup.procs").read_text().split()[0])


def spawn(name, module, *args, enter_network, log):
    """Starts a module of this package in new namespaces, and in a new cgroup called `name`."""
    delegate_all()
    cgroups = child_cgroups(name).values()
    for cgroup in cgroups:
        cgroup.mkdir()
        for file in ("cpuset.cpus", "cpuset.mems"):
            if not is_v2() and (cgroup / file).exists():
                (cgroup / file).write_text((cgroup.parent / file).read_text())

    # Only the new PID 1 joins the cgroup. Under v2 it must later move all processes out of it, and
    # could not move its parent, which is outside its PID namespace.
    joins = [f"echo 0 >{shlex.quote(str(cgroup / 'cgroup.procs'))}" for cgroup in cgroups]
    script = " && ".join([*joins, 'exec unshare --cgroup "$@"'])
    unshare = "unshare --mount --pid --uts --ipc --fork --kill-child --mount-proc".split()
    program = [sys.executable, "-m", f"{__package__}.{module}", *args]
    with log.open("ab") as output:
        return subprocess.Popen(
            [*enter_network, *unshare, "sh", "-c", script, "sh", *program],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            preexec_fn=lambda: libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL),
        )


def mount_v1():
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", CGROUPS)
    for controllers in hierarchies():
        target = mount_point(controllers)
        target.mkdir()
        options = f"none,{controllers}" if controllers.startswith("name=") else controllers
        run("mount", "-t", "cgroup", "-o", options, "cgroup", target)
        if "," in controllers:
            for controller in controllers.split(","):
                (CGROUPS / controller).symlink_to(target.name)

    # Only the root of a hierarchy has this file.
    if (CGROUPS / "pids/release_agent").exists():
        raise RuntimeError("the host's cgroups are still visible")


def mount_v2():
    run("mount", "-t", "cgroup2", "cgroup2", CGROUPS)
    # Only the root of the hierarchy lacks this file.
    if not (CGROUPS / "cgroup.type").exists():
        raise RuntimeError("the host's cgroups are still visible")
    delegate_all()


def seal(directory):
    """Hides the host's cgroups and kernel settings. Raises an error if that did not work."""
    if os.getpid() != 1:
        raise RuntimeError("this module runs only in a sandbox")
    run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    if is_v2():
        mount_v2()
    else:
        mount_v1()
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("mount", "--bind", "/proc/sys/net", "/proc/sys/net")
    run("mount", "--rbind", "/proc/sys", "/proc/sys")
    run("mount", "-o", "remount,bind,ro", "/proc/sys")
    for name, value in KUBELET_SYSCTLS.items():
        mask, sysctl = directory / name.replace("/", "."), Path("/proc/sys", name)
        mask.write_text(f"{value}\n")
        run("mount", "--bind", mask, sysctl)
        if not sysctl.samefile(mask):
            raise RuntimeError(f"{sysctl} is not masked")
    for path in ("/proc/sys/vm", "/proc/sys/kernel", "/sys/kernel"):
        if not os.statvfs(path).f_flag & os.ST_RDONLY:
            raise RuntimeError(f"{path} is still writable")


def flags(**options):
    return [f"--{name.replace('_', '-')}={value}" for name, value in options.items()]


class Supervisor:
    """Keeps daemons running, except those that the state directory marks as held."""

    def __init__(self, state):
        self.state, self.commands, self.pids = state, {}, {}

    def add(self, name, *command):
        self.commands[name] = list(map(str, command))

    def start(self, name):
        command, log = self.commands[name], self.state.logs / name
        output = (os.POSIX_SPAWN_OPEN, 1, log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        actions = [output, (os.POSIX_SPAWN_DUP2, 1, 2)]
        self.pids[name] = os.posix_spawnp(command[0], command, os.environ, file_actions=actions)
        (self.state.running / name).touch()

    def reap(self):
        """Also reaps the orphans that PID 1 inherits."""
        while self.pids and (pid := os.waitpid(-1, os.WNOHANG)[0]):
            for name in [name for name in self.pids if self.pids[name] == pid]:
                del self.pids[name]
                (self.state.running / name).unlink()

    def run(self, until=lambda: False):
        while not until():
            self.reap()
            held = os.listdir(self.state.held)
            for name in self.commands:
                if name in held and name in self.pids:
                    os.kill(self.pids[name], signal.SIGKILL)
                elif name not in held and name not in self.pids:
                    self.start(name)
            time.sleep(0.2)
