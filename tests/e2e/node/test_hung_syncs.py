"""A primary answers reads while the disks of its standbys hang."""

import contextlib
import ctypes
import os
import time
from pathlib import Path

import pytest

from harness import metrics
from resp import Connections

PTRACE_DETACH = 17
PTRACE_SEIZE = 0x4206
PTRACE_INTERRUPT = 0x4207
WAIT_FOR_THREADS = 0x40000000
# Several times the length of a lease.
HANG_S = 0.8

libc = ctypes.CDLL(None, use_errno=True)


def ptrace(request, thread):
    return libc.ptrace(request, thread, None, None) == 0


@contextlib.contextmanager
def hung_log(node):
    """Stops the one thread that writes and syncs a node's log."""
    names = Path(f"/proc/{node['pid']}/task").glob("*/comm")
    (thread,) = [int(name.parent.name) for name in names if name.read_text() == "log-writer\n"]
    if not ptrace(PTRACE_SEIZE, thread):
        pytest.skip(f"cannot stop a thread: {os.strerror(ctypes.get_errno())}")
    try:
        assert ptrace(PTRACE_INTERRUPT, thread)
        os.waitpid(thread, WAIT_FOR_THREADS)
        yield
    finally:
        ptrace(PTRACE_DETACH, thread)


def commits(node):
    (line,) = [line for line in metrics(node).splitlines() if "commit_seconds_count" in line]
    return int(line.split()[1])


@pytest.mark.alone
def test_reads_are_answered_while_a_write_waits_for_hung_standbys(new_cluster):
    cluster = new_cluster("premium")
    primary = cluster.primary()
    with contextlib.closing(Connections(cluster)) as connections:
        reader = connections.open(primary)
        writer = connections.open(primary)
        assert writer.call("SET", "read", "1") == "+OK"
        assert writer.call("WAIT", 2, 0) == ":2"

        waits = []
        with contextlib.ExitStack() as stack:
            for standby in cluster.nodes("standby"):
                stack.enter_context(hung_log(standby))
            writer.send("INCR", "written")
            before = commits(primary)

            # Without a lease, a read would wait for a commit, and so until the hang ends.
            deadline = time.monotonic() + HANG_S
            while (sent := time.monotonic()) < deadline:
                assert reader.call("GET", "read") == "1"
                waits.append(time.monotonic() - sent)
                time.sleep(0.002)
            assert commits(primary) <= before + 1, "at most an earlier batch has committed"

        assert writer.reply() == ":1"
        print(f"longest GET / hang: {max(waits) / HANG_S:.3f}")
