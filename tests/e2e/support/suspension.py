"""Suspends a process, as a test does to imitate a hang or to act behind its back."""

import os
import signal
import time
from pathlib import Path

TIMEOUT = 60
POLL_INTERVAL = 0.001
# The states of a thread, as /proc names them.
STOPPED = "T"
EXITED = {"Z", "X"}


def suspend(pid):
    """Sends SIGSTOP, and returns once it has taken effect.

    One thread receives the signal, and stops the others only when it next gets a core. On a busy
    machine they keep running for tens of milliseconds.
    """
    os.kill(pid, signal.SIGSTOP)

    deadline = time.monotonic() + TIMEOUT
    while (states := thread_states(pid) - EXITED) and STOPPED not in states:
        assert time.monotonic() < deadline, f"process {pid} did not stop: {states}"
        time.sleep(POLL_INTERVAL)


def thread_states(pid):
    states = set()
    for path in Path(f"/proc/{pid}/task").glob("*/stat"):
        try:
            states.add(path.read_text().rpartition(")")[2].split()[0])
        except (FileNotFoundError, ProcessLookupError):
            continue
    return states
