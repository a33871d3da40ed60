"""Real memory limits and CPU shares for processes that a test has started.

Each limit is a child of the test's own cgroup, so limits on the test itself still apply.
"""

import contextlib
import os
from pathlib import Path

import pytest

from harness import wait_for

ROOT = Path("/sys/fs/cgroup")


def own_cgroup(controller="memory"):
    """The directory of this process's cgroup for a controller, and whether that is cgroup v1."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {name: path.lstrip("/") for _, names, path in lines for name in names.split(",")}
    if controller in paths:
        return ROOT / controller / paths[controller], True
    return ROOT / paths.get("", ""), False


def cgroup_dir(name, controller="memory"):
    """The directory of the cgroup that `memory_limit` or `cpu_share` creates for `name`."""
    return own_cgroup(controller)[0] / f"pontoon-test-{os.getpid()}-{name}"


def remove_when_empty(directory):
    def remove():
        if directory.exists():
            directory.rmdir()
        return True

    wait_for(f"{directory} to be empty", remove)


@contextlib.contextmanager
def cpu_share(name):
    """Creates a cgroup whose threads compete for the CPU as one, as those of a container do."""
    directory = cgroup_dir(name, "cpu")
    # With cgroup v2, this is the directory of the memory limit.
    directory.mkdir(exist_ok=True)
    try:
        yield
    finally:
        remove_when_empty(directory)


@contextlib.contextmanager
def memory_limit(name, limit):
    """Yields a function that puts a pid under a limit of `limit` bytes, without swap.

    The processes must have exited when the block ends.
    """
    parent, v1 = own_cgroup()
    directory = cgroup_dir(name)
    required, optional = {"memory.max": limit}, {"memory.swap.max": 0}
    if v1:
        required = {"memory.limit_in_bytes": limit}
        optional = {"memory.memsw.limit_in_bytes": limit}

    try:
        try:
            directory.mkdir()
            for file, value in {**required, **optional}.items():
                if file in required or (directory / file).exists():
                    (directory / file).write_text(str(value))
        except OSError as error:
            pytest.skip(f"cannot create a memory cgroup in {parent}: {error}")
        yield lambda pid: (directory / "cgroup.procs").write_text(str(pid))
    finally:
        remove_when_empty(directory)
