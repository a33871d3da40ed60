"""Looks at a region's directory as someone would who has its disk, but not its key.

Such a person can read every file, and can try whatever looks like a key on every archive.
"""

import collections
import contextlib
import os
import re
from pathlib import Path

from disk_keys import NAME_MARK, VALUE_MARK
from harness import pontoon

from .findings import Finding, Promise

KEY = re.compile(rb"(?<![0-9a-f])[0-9a-f]{64}(?![0-9a-f])", re.IGNORECASE)
KEY_LEN = 32
# Larger files are data, logs and databases. Those are searched only for known secrets.
KEY_FILE_LEN_MAX = 16 << 10


def archives(directory):
    """The store and the service ID of each archive below a directory."""
    found = (Path(parent) for parent, children, _ in os.walk(directory) if "manifest" in children)
    return sorted((archive.parent, archive.name) for archive in found)


def opens(archive, key, scratch):
    store, service_id = archive
    file = scratch / "guessed.key"
    file.write_bytes(key)
    file.chmod(0o600)

    arguments = ["--store", store, "--service", service_id, "--master-key", file]
    return pontoon("backup", "list", *arguments, check=False).returncode == 0


class Thief:
    """Reads each version of a file once, and tries each key on each archive once."""

    def __init__(self, scratch):
        self.scratch = scratch
        self.versions = set()
        # For each directory, whatever has looked like a key in it, and the file that had it.
        self.guesses = collections.defaultdict(dict)
        self.attempts = set()

    def check(self, site):
        secrets = {NAME_MARK.encode(): "a name", VALUE_MARK.encode(): "a value"}
        for key in KEY.findall(site.key.read_bytes()):
            secrets |= dict.fromkeys([key, bytes.fromhex(key.decode())], "the disk key")

        guesses = self.guesses[site.root]
        for path, content in self.changed_files(site.root):
            for secret, what in secrets.items():
                if secret in content:
                    raise Finding(Promise.SECRECY, f"{path} has {what} in plain text")

            if len(content) == KEY_LEN:
                guesses[content.hex().encode()] = path
            elif len(content) <= KEY_FILE_LEN_MAX:
                guesses |= dict.fromkeys(KEY.findall(content), path)

        for archive in archives(site.root):
            self.try_keys(archive, guesses)

    def changed_files(self, directory):
        # Unlike `rglob`, `walk` allows for a directory that is deleted meanwhile.
        paths = (Path(parent, name) for parent, _, names in os.walk(directory) for name in names)
        for path in paths:
            # A running node deletes files.
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                version = (status.st_ino, status.st_size, status.st_mtime_ns)
                if path.is_file() and version not in self.versions:
                    self.versions.add(version)
                    yield path, path.read_bytes()

    def try_keys(self, archive, guesses):
        for key, path in guesses.items():
            if (archive, key) not in self.attempts and opens(archive, key, self.scratch):
                store, service_id = archive
                raise Finding(Promise.SECRECY, f"{path} opens the archive {store / service_id}")
            self.attempts.add((archive, key))
