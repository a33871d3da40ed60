"""One region of a pair, with the actions of its operator, under `pontoon dev` or a console.

Everything that a region stores is below `root`. Its keys are outside, as the manual advises.
"""

import contextlib
import json
import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

from harness import BIN, Cluster, pontoon, wait_for
from regions import dev
from shards import Shard

# How long anything may take that has no limit of its own. Tests share their machine.
TIMEOUT = 180


class Refused(AssertionError):
    """The product has refused an operator's request. `wait_for` repeats such a request."""


class UnawaitedCluster(Cluster):
    """A cluster whose start returns at once, because a fault may keep it from becoming healthy."""

    def wait_healthy(self):
        pass


class Site:
    """What both kinds of region have in common."""

    def __init__(self, name, service, root, key):
        self.name = name
        self.service = service
        self.root = root
        self.key = key
        self.lost_key_ids = set()
        # The cluster ID that this region had when it last gave way, and the writes that only the
        # archive of that cluster has.
        self.superseded_id = None
        self.left_behind = set()

    def __str__(self):
        return self.name

    def shards(self):
        directories = [self.service.dir, *sorted(self.service.dir.glob("shard-?"))]
        return [Shard(directory) for directory in directories]

    def nodes(self):
        return [node for shard in self.shards() for node in shard.status()["nodes"]]

    def digests(self):
        return [shard.command("DEBUG", "DIGEST") for shard in self.shards()]

    def status(self):
        """The output of `pontoon dev status`, which also works without a primary."""
        arguments = ["--dir", self.service.dir, "--output", "json"]
        return json.loads(pontoon("dev", "status", *arguments, check=False).stdout)

    def region(self):
        return self.status()["region"]

    def kill_processes(self):
        """Kills the supervisor, and then the nodes and gateways. Returns how many there were."""
        pids = [self.status()["supervisor"]]
        for shard in self.shards():
            listed = json.loads((shard.dir / "processes.json").read_text())
            pids += [process["pid"] for process in listed.values()]

        killed = [pid for pid in pids if kill(pid)]
        wait_for("the killed processes to exit", lambda: not any(map(is_running, killed)), TIMEOUT)
        return len(killed)

    def save(self):
        """Copies the stopped region's directory, and returns the copy."""
        copy = self.root.with_name(f"{self.name}-copy")
        subprocess.run(["cp", "--archive", "--sparse=always", self.root, copy], check=True)
        return copy

    def roll_back(self, copy):
        """Gives the stopped region's directory the contents of a copy, and keeps the logs."""
        discarded = self.root.with_name(f"{self.name}-discarded")
        shutil.rmtree(discarded, ignore_errors=True)
        discarded.mkdir()

        # The directory itself stays, as in a snapshot's rollback. A console would refuse a copy.
        for origin, target in (self.root, discarded), (copy, self.root):
            for path in list(origin.iterdir()):
                path.rename(target / path.name)
        copy.rmdir()


class DevSite(Site):
    """A region that `pontoon dev` runs."""

    def __init__(self, name, cluster, key):
        super().__init__(name, cluster, cluster.dir, key)

    def start(self):
        self.service.start()

    def stop(self):
        self.service.stop()

    def crash(self):
        killed = self.kill_processes()
        self.service.process.wait()
        return killed

    def promote(self, is_forced=False):
        dev("promote", self.service, *(["--force"] if is_forced else []))

    def resync(self):
        dev("resync", self.service, "--yes")

    def rebuild(self, pair):
        """Gives a stopped standby whose disks cannot be read a new copy, and starts it."""
        pair.insist("a new copy", self.resync)
        self.start()

    def fork_command(self):
        """The command that restores the data which this region had when it last gave way."""
        return [BIN, *shlex.split(self.region()["fork_command"])[1:]]


class ConsoleSite(Site):
    """A service of a console. Stopping the region stops the console too, as its machine would."""

    def __init__(self, name, console, service_id, key):
        super().__init__(name, console.service(service_id), console.dir, key)
        self.console = console
        self.id = service_id

    def request(self, method, path="", body=None):
        status, reply = self.console.api(method, f"/services/{self.id}{path}", body)
        if status >= 300:
            raise Refused(f"{method} {path} at {self} returned {status}: {reply}")
        return reply

    def start(self):
        self.console.start()

    def stop(self):
        self.console.stop()

    def kill_console(self):
        self.console.process.kill()
        self.console.process.wait()

    def crash(self):
        self.kill_console()
        return 1 + self.kill_processes()

    def promote(self, is_forced=False):
        self.request("POST", "/standby/promote", {"force": is_forced})

    def resync(self):
        self.request("POST", "/standby/resync")

    def rebuild(self, pair):
        self.start()
        pair.insist("a new copy", self.resync)


def kill(pid):
    """Returns whether the process existed."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
        return True
    return False


def is_running(pid):
    """A zombie has released its ports and locks once it has no other thread."""
    try:
        threads = list(Path(f"/proc/{pid}/task").iterdir())
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state != "Z" or len(threads) > 1
