"""A group's archive, the commands that an operator runs on it, and the checks of its state."""

import os
import secrets
import subprocess
from collections.abc import Callable
from pathlib import Path

from harness import BIN

from .findings import Promise, require
from .members import Member

# How long a backup, a verification or a restore may take, in seconds.
BACKUP_TIMEOUT = 60


class Backups:
    def __init__(self, directory: Path, wait: Callable[[Callable[[], object], float], bool]):
        self.directory = directory
        self.wait = wait
        self.archive = directory / "archive"
        self.archive.mkdir()
        self.key = directory / "backup-key"
        self.key.write_text(secrets.token_hex(32))
        self.directives = [f"pontoon-backup {self.archive}", f"pontoon-backup-key-file {self.key}"]

        self.outputs: dict[subprocess.Popen[bytes], Path] = {}
        self.restores = 0
        # The restores that were still in progress when their primary had been killed.
        self.interrupted = 0

    def start(self, member: Member, *arguments: object) -> subprocess.Popen[bytes]:
        """Starts a command on a member's machine."""
        output = self.directory / f"command-{len(self.outputs)}.log"
        command = [*member.machine.enter, BIN, *map(str, arguments)]
        environment = {**os.environ, "XDG_STATE_HOME": str(self.directory / "state")}
        with output.open("wb") as log:
            process = subprocess.Popen(
                command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.outputs[process] = output
        return process

    def admin(self, member: Member, *arguments: object) -> subprocess.Popen[bytes]:
        return self.start(member, "admin", *arguments, "--dir", member.dir)

    def finish(
        self, process: subprocess.Popen[bytes], promise: Promise, succeeds: bool | None = True
    ) -> None:
        """Waits until a command exits. If `succeeds` is None, it may exit with any status."""
        has_exited = self.wait(lambda: process.poll() is not None, BACKUP_TIMEOUT)
        command = " ".join(process.args[process.args.index(BIN) + 1 :])
        output = self.outputs[process].read_text().strip()
        detail = f"the exit status of `{command}` is {process.returncode}: {output}"
        require(has_exited and succeeds in (None, process.returncode == 0), promise, detail)

    def expect_status(self, members: list[Member], status: str, promise: Promise) -> None:
        found = {}

        def has_status() -> bool:
            for member in members:
                info = member.info()
                found[member.name] = info["backup_status"], info.get("backup_last_error")
            return all(reported == status for reported, _ in found.values())

        is_reached = self.wait(has_status, BACKUP_TIMEOUT)
        require(is_reached, promise, f"backup_status is not {status}: {found}")

    def timelines(self) -> list[str]:
        return sorted(path.name for path in self.archive.glob("group-*"))

    def verify(self, member: Member, promise: Promise) -> None:
        """Archives the latest writes, and checks the chain and the last full backup."""
        self.finish(self.admin(member, "backup", "--log-only"), promise)
        archive = "--store", self.archive, "--master-key", self.key
        for command in "list", "verify":
            arguments = "backup", command, *archive, "--service", self.timelines()[-1]
            self.finish(self.start(member, *arguments), promise)

    def close(self) -> None:
        for process in self.outputs:
            process.kill()
            process.wait()

    def summary(self) -> str:
        return f"{self.restores} restores, {self.interrupted} of them interrupted"
