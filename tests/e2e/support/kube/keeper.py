"""Runs a cluster until standard input is closed or SIGTERM arrives, and then removes it.

Always: no process, mount, cgroup or file of the cluster outlives this process. It has a session of
its own, so it also cleans up after a parent that was killed.
"""

import os
import shutil
import signal
import sys
import time

from .layout import State
from .sandbox import child_cgroups, spawn

REMOVAL_TIMEOUT = 60
# The scheduler gives a cgroup the weight of one process, which would starve the cluster's hundred
# processes while other tests run.
# These are the files of cgroup v1 and v2, each with four times its default.
CPU_WEIGHTS = {"cpu.shares": 4096, "cpu.weight": 400}


def remove_cgroup(cgroup):
    """A cgroup can be removed only when its processes have exited."""
    deadline = time.monotonic() + REMOVAL_TIMEOUT
    while cgroup.exists():
        try:
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def main(state):
    # Closing standard input ends the read below, and never interrupts the removal.
    signal.signal(signal.SIGTERM, lambda *_: os.dup2(os.open(os.devnull, os.O_RDONLY), 0))
    state.keeper_pid.write_text(str(os.getpid()))
    cgroups, plane = child_cgroups(state.dir.name), None
    try:
        network, log = ["unshare", "--net"], state.logs / "plane"
        plane = spawn(state.dir.name, "plane", state.dir, enter_network=network, log=log)
        state.plane_pid.write_text(str(plane.pid))
        state.cgroup.symlink_to(cgroups["pids"])
        for cgroup in cgroups.values():
            for file, weight in CPU_WEIGHTS.items():
                if (cgroup / file).exists():
                    (cgroup / file).write_text(str(weight))
        os.read(0, 1)
    finally:
        if plane:
            plane.kill()
            plane.wait()
        for cgroup in cgroups.values():
            remove_cgroup(cgroup)
        shutil.rmtree(state.dir)


if __name__ == "__main__":
    main(State(sys.argv[1]))
