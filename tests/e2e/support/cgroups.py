"""Real memory limits and CPU shares for processes that a test has started, under cgroup v1 and v2.

Each limit is a child of the test's own cgroup, so limits on the test itself still apply.
"""

import contextlib
import os
import re
import shlex

import pytest

from cgroup_tree import delegate, is_v2, parent_cgroup
from harness import BIN, wait_for


def cgroup_dir(name, controller="memory"):
    """The directory of the cgroup that `memory_limit` or `cpu_share` creates for `name`."""
    return parent_cgroup(controller) / f"pontoon-test-{os.getpid()}-{name}"


def remove_when_empty(directory):
    def remove():
        if directory.exists():
            directory.rmdir()
        return True

    wait_for(f"{directory} to be empty", remove)


@contextlib.contextmanager
def new_cgroup(name, controller):
    """Yields the directory of a cgroup. Under v2, all controllers share that of one name."""
    directory = cgroup_dir(name, controller)
    try:
        delegate(directory.parent, [controller])
        directory.mkdir(exist_ok=True)
    except OSError as error:
        pytest.skip(f"cannot create a {controller} cgroup in {directory.parent}: {error}")

    try:
        yield directory
    finally:
        remove_when_empty(directory)


def cpu_share(name):
    """Creates a cgroup whose threads compete for the CPU as one, as those of a container do."""
    return new_cgroup(name, "cpu")


@contextlib.contextmanager
def memory_limit(name, limit):
    """Yields a function that puts a pid under a limit of `limit` bytes, without swap.

    The processes must have exited when the block ends.
    """
    if is_v2():
        memory_file, swap_file, swap_limit = "memory.max", "memory.swap.max", 0
    else:
        memory_file, swap_file = "memory.limit_in_bytes", "memory.memsw.limit_in_bytes"
        swap_limit = limit

    with new_cgroup(name, "memory") as directory:
        (directory / memory_file).write_text(str(limit))
        if (directory / swap_file).exists():
            (directory / swap_file).write_text(str(swap_limit))
        yield lambda pid: (directory / "cgroup.procs").write_text(str(pid))


def write_launcher(path, cgroups):
    """Writes a `--program` that starts each node in its cgroups: a list of directories by node id.

    A process that is moved later leaves its memory behind, and runs without limits after a restart.
    """

    def join(directories):
        files = (shlex.quote(str(directory / "cgroup.procs")) for directory in directories)
        return "; ".join(f"echo $$ >{file}" for file in files)

    cases = "".join(f"*/node-{node}/*) {join(dirs)} ;;\n" for node, dirs in cgroups.items())
    path.write_text(f'#!/bin/sh -e\ncase "$*" in\n{cases}esac\nexec {shlex.quote(BIN)} "$@"\n')
    path.chmod(0o755)
    return path


def counter(file, name):
    """A number in a file such as memory.stat."""
    return int(re.search(rf"^{name} (\d+)", file.read_text(), re.MULTILINE)[1])


def oom_kills(name):
    """The number of processes that the kernel has killed in the cgroup of `memory_limit`."""
    file = "memory.events" if is_v2() else "memory.oom_control"
    return counter(cgroup_dir(name) / file, "oom_kill")
