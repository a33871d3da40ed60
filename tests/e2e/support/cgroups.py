"""Real memory limits for processes that a test has started.

Each limit is a child of the test's own cgroup, so limits on the test itself still apply.
"""

import contextlib
import os
from pathlib import Path

import pytest

from harness import wait_for

ROOT = Path("/sys/fs/cgroup")


def own_cgroup():
    """The directory of this process's memory cgroup, and whether that is cgroup v1."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {controllers: path.lstrip("/") for _, controllers, path in lines}
    if "memory" in paths:
        return ROOT / "memory" / paths["memory"], True
    return ROOT / paths.get("", ""), False


def cgroup_dir(name):
    """The directory of the cgroup that `memory_limit` creates for `name`."""
    return own_cgroup()[0] / f"pontoon-test-{os.getpid()}-{name}"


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

    def remove():
        if directory.exists():
            directory.rmdir()
        return True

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
        wait_for(f"{directory} to be empty", remove)
