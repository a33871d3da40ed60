"""A pytest plugin that decides which tests overlap under `-n`.

Every test belongs to a lane. One worker runs a lane's tests in order, and lanes run side by side.

- A test marked `alone` never overlaps with another test.
- Tests marked `downloads` or `heavy` share the lane that stays in the host's network. The heavy
  ones come last, when most other tests are done.
- The Kubernetes tests share a lane and a cluster, which has network namespaces of its own.
- The Compose test has a lane to itself, because it spends minutes waiting for health checks.
- The other tests mostly wait, and have a lane per area. Each of these lanes runs in a private
  network namespace, because a stopped node expects its ports to be free when it starts again.
  Without root, which a namespace needs, they do not overlap at all.
"""

import contextlib
import ctypes
import fcntl
import os
import signal
import subprocess
from pathlib import Path

import pytest

from harness import PEERS, peer_binary

CLONE_NEWNET = 0x40000000
HOST_NETWORK_LANES = ("host", "docker", "kubernetes")

libc = ctypes.CDLL(None)


def lane_of(item):
    markers = [marker.name for marker in item.iter_markers()]
    if "alone" in markers:
        return "alone"
    if "kubernetes" in markers:
        return "kubernetes"
    if "docker" in markers:
        return "docker"
    if "heavy" in markers or "downloads" in markers:
        return "host"
    # The small areas join the node lane, so that the three take about the same time.
    return next((area for area in ("backup", "console") if area in markers), "node")


class Worker:
    """Holds the lock and the network namespace of the lane that this process is running."""

    def __init__(self, lock_path):
        self.lock = lock_path.open("w")
        self.host_network = os.open("/proc/self/ns/net", os.O_RDONLY)
        self.lane, self.isolated = None, False

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, items):
        items.sort(key=lambda item: item.get_closest_marker("heavy") is not None)
        for item in items:
            item.add_marker(pytest.mark.xdist_group(lane_of(item)))

    # The outermost wrapper, so that waiting for the lock does not count against a test's timeout.
    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item, nextitem):
        if self.lane is None:
            self.enter(lane_of(item))
        try:
            return (yield)
        finally:
            if nextitem is None or lane_of(nextitem) != self.lane:
                self.leave()

    def enter(self, lane):
        self.lane = lane
        overlaps = lane in HOST_NETWORK_LANES or (lane != "alone" and self.isolate())
        fcntl.flock(self.lock, fcntl.LOCK_SH if overlaps else fcntl.LOCK_EX)

    def isolate(self):
        """Moves this thread, and so the processes that it starts, into a new network namespace."""
        try:
            for name in PEERS:
                peer_binary(name)
        except (pytest.skip.Exception, subprocess.CalledProcessError):
            # The tests that need the missing server will report it.
            return False
        self.isolated = libc.unshare(CLONE_NEWNET) == 0
        if self.isolated:
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        return self.isolated

    def leave(self):
        if self.isolated and libc.setns(self.host_network, CLONE_NEWNET) != 0:
            raise OSError("cannot return to the host's network namespace")
        self.lane, self.isolated = None, False
        fcntl.flock(self.lock, fcntl.LOCK_UN)


class Controller:
    """Gives each worker its own session, because Linux's autogroups share the CPU by session.

    Backups and exports run at a low priority. Within one session, they would yield to the
    processes of every other lane, and take ten times as long on a busy machine.
    """

    def __init__(self):
        self.worker_pids = []

    def pytest_xdist_newgateway(self, gateway):
        channel = gateway.remote_exec("import os; os.setsid(); channel.send(os.getpid())")
        self.worker_pids.append(channel.receive())
        channel.waitclose()

    def pytest_keyboard_interrupt(self):
        # The terminal sends Ctrl-C only to processes in its own session.
        for pid in self.worker_pids:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGINT)


def pytest_configure(config):
    if hasattr(config, "workerinput"):
        # Each worker's temporary directory is a child of the run's.
        run_directory = Path(config.option.basetemp).parent
        config.pluginmanager.register(Worker(run_directory / "lanes.lock"))
    else:
        config.pluginmanager.register(Controller())
