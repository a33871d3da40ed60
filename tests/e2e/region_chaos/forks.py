"""Recovers the writes that a forced promotion has left behind, as the manual describes."""

import contextlib
import shutil
import subprocess

from ports import free_port

from .findings import Finding, NoEffect, Promise
from .ledger import describe
from .load import read_whole_history
from .secrecy import archives
from .sites import TIMEOUT, ConsoleSite, UnawaitedCluster


def check_left_behind(pair, site):
    """Forks the data that a region had when it last gave way, and looks for its own writes."""
    if not archives(site.root):
        raise NoEffect(f"no archive was found in {site.root}, so no key was tried on one")

    fork = console_fork if isinstance(site, ConsoleSite) else dev_fork
    with fork(pair, site) as service:

        def read():
            return read_whole_history(f"the fork of {site}", service.client())

        history = pair.wait(f"the fork of {site} to start", read)

    if lost := site.left_behind - set(history):
        evidence = f"the archive of {site} lacks these writes: {describe(lost)}"
        raise Finding(Promise.DURABILITY, evidence)


@contextlib.contextmanager
def dev_fork(pair, site):
    directory = pair.directory / "fork"
    values = {"DIR": str(directory), "PORT": str(free_port())}
    command = pair.wait(f"{site} to name its archive", site.fork_command)
    command = [values.get(word, word) for word in command]

    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    if done.returncode != 0:
        evidence = f"the archive of {site} cannot be restored: {done.stderr.strip()}"
        raise Finding(Promise.RIGHT_KEY, evidence)

    cluster = UnawaitedCluster(directory, "hobbyist", [])
    cluster.start()
    try:
        yield cluster
    finally:
        cluster.stop()
    shutil.rmtree(directory)


@contextlib.contextmanager
def console_fork(pair, site):
    def fork():
        unreplicated = site.request("GET")["standby"]["unreplicated"] or {}
        # Until the console has noticed the new copy, it names an earlier timeline.
        assert unreplicated["timeline"] == site.superseded_id, unreplicated

        request = {"name": "fork", "plan": "hobbyist", "timeline": site.superseded_id}
        return site.request("POST", "/fork", request)["service"]["id"]

    fork_id = pair.wait(f"a fork of the old data of {site}", fork)
    yield site.console.service(fork_id)

    path = f"/services/{fork_id}"
    pair.wait("the fork's deletion to start", lambda: site.console.api("DELETE", path)[0] == 202)
    pair.wait("the fork's deletion", lambda: site.console.api("GET", path)[0] == 404)
