"""Finds the processes that a test leaves behind, by a variable that they all inherit."""

import contextlib
import os
import signal
import time
import uuid
from pathlib import Path

import pytest

# A process that was just killed, or a browser's helper, takes a moment to exit.
EXIT_TIMEOUT = 15


def processes_with(variable):
    """The command lines, by pid, of the processes that have `variable` in their environment."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if variable.encode() in (process / "environ").read_bytes():
                found[int(process.name)] = (process / "cmdline").read_bytes().replace(b"\0", b" ")
    return found


@contextlib.contextmanager
def no_leftovers():
    """Kills every process that was started in the block and outlives it, and fails the test."""
    variable = f"E2E_OWNER_{uuid.uuid4().hex}"
    os.environ[variable] = "1"
    try:
        yield
    finally:
        del os.environ[variable]
        deadline = time.monotonic() + EXIT_TIMEOUT
        while (left := processes_with(variable)) and time.monotonic() < deadline:
            time.sleep(0.1)
        # A supervisor can start another node before it is killed itself.
        remaining, deadline = left, time.monotonic() + EXIT_TIMEOUT
        while remaining and time.monotonic() < deadline:
            for pid in remaining:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.1)
            remaining = processes_with(variable)
        if left:
            pytest.fail(f"processes left behind: {left}", pytrace=False)
