"""Kills a controller with SIGKILL at an exact stage of an operation.

The preloaded stepping.c holds a thread of the controller after each change of a file, until the
test has read the records. A stage is therefore never missed, however short it is.
"""

import contextlib
import os
import select
import signal
import socket
import struct
import subprocess
import threading
import uuid
from concurrent.futures import Future, wait
from pathlib import Path

import pytest

import harness

SOURCE = Path(__file__).with_suffix(".c")
STAGE_TIMEOUT = 180
EXIT_TIMEOUT = 60
PEER_CREDENTIALS = struct.Struct("3i")


class Stepper:
    """A context manager that lets the stepped processes run freely, except during `kill_at`."""

    def __init__(self, directory):
        self.library = directory / "stepping.so"
        self.name = f"pontoon-stepping-{uuid.uuid4().hex}"
        self.listener = socket.socket(socket.AF_UNIX)
        self.thread = threading.Thread(target=self.serve, daemon=True)
        # A pidfd for each stepped process, by pid.
        self.processes = {}
        self.children = []
        self.on_step = None

    def __enter__(self):
        subprocess.run(["cc", "-shared", "-fPIC", "-o", self.library, SOURCE, "-ldl"], check=True)
        self.listener.bind(f"\0{self.name}")
        self.listener.listen(socket.SOMAXCONN)
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.thread.join()
        self.listener.close()

        for child in self.children:
            child.kill()
            child.wait()
        for pidfd in self.processes.values():
            os.close(pidfd)

    @contextlib.contextmanager
    def stepping(self, *commands):
        """Steps these subcommands, if they or their ancestors are started in the block."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LD_PRELOAD", str(self.library))
            patch.setenv("STEPPED_SOCKET", self.name)
            patch.setenv("STEPPED_COMMANDS", " ".join(commands))
            yield

    def start(self, *args):
        """Starts a stepped command in the background."""
        with self.stepping(args[0]):
            self.children.append(subprocess.Popen([harness.BIN, *map(str, args)]))

    def serve(self):
        while True:
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return

            with connection, contextlib.suppress(ProcessLookupError):
                size = PEER_CREDENTIALS.size
                peer = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
                pid, _, _ = PEER_CREDENTIALS.unpack(peer)
                if pid not in self.processes:
                    self.processes[pid] = os.pidfd_open(pid)
                if on_step := self.on_step:
                    on_step()

    @contextlib.contextmanager
    def kill_at(self, wanted, stages, records, only=None):
        """Kills the stepped processes, or `only` that one, at the stage `wanted` of an operation.

        The block starts the operation. `stages` has a predicate of `records` for each stage, in
        order, and the operation is at the last stage whose predicate holds.
        """
        names = list(stages)
        killed = Future()

        def current():
            candidates = reversed(names[names.index(wanted) :])
            return next((name for name in candidates if stages[name](records)), None)

        def on_step():
            try:
                if stage := current():
                    self.on_step = None
                    self.kill([only.pid] if only else list(self.processes))
                    killed.set_result(stage)
            except Exception as error:
                self.on_step = None
                killed.set_exception(error)

        self.on_step = on_step
        try:
            yield
            assert wait([killed], STAGE_TIMEOUT).done, f"the operation did not reach {wanted}"
        finally:
            self.on_step = None

        assert killed.result() == wanted, "the operation has skipped the stage"
        # A process that is spared continues the operation.
        assert only or current() == wanted, "the operation has continued after the kill"

    def kill(self, pids):
        pidfds = [self.processes[pid] for pid in pids]
        for pidfd in pidfds:
            with contextlib.suppress(ProcessLookupError):
                signal.pidfd_send_signal(pidfd, signal.SIGKILL)
        for pidfd in pidfds:
            assert select.select([pidfd], [], [], EXIT_TIMEOUT)[0], "a killed process is running"
