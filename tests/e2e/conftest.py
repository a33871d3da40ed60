"""Fixtures that start processes for a test and stop them afterwards, whatever the outcome."""

import contextlib
import itertools

import pytest

from harness import Cluster, Console, Peer


@pytest.fixture
def launch(tmp_path):
    """Starts a harness process in a directory of its own. A failed test shows the log's end."""
    numbers = itertools.count(1)

    def stop(process):
        process.stop()
        if process.log.exists():
            lines = process.log.read_text(errors="replace").splitlines()
            print(f"--- {process.log}", *lines[-30:], sep="\n")

    with contextlib.ExitStack() as stack:

        def start(kind, *args, directory=None):
            process = kind(directory or tmp_path / f"{kind.__name__.lower()}{next(numbers)}", *args)
            stack.callback(stop, process)
            process.start()
            return process

        yield start


@pytest.fixture
def new_cluster(launch):
    """new_cluster("premium", "--unrestricted") returns a healthy Cluster."""
    return lambda plan="hobbyist", *flags, **where: launch(Cluster, plan, flags, **where)


@pytest.fixture
def new_console(launch):
    """new_console("--webhook", url) returns a running Console."""
    return lambda *flags, **where: launch(Console, flags, **where)


@pytest.fixture
def new_peer(launch):
    """new_peer("redis-8.8", "--requirepass", "secret") returns a listening Peer."""
    return lambda name="redis-7.2", *flags: launch(Peer, name, flags)
