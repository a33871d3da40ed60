"""Reads what the processes of a region have logged since a moment."""

import contextlib

from failure_logs import find_logs


class NewLines:
    """The lines that the logs below some directories gain after this object's creation."""

    def __init__(self, *directories):
        self.directories = directories
        self.offsets = {}
        for log in self.logs():
            with contextlib.suppress(OSError):
                self.offsets[log] = log.stat().st_size

    def logs(self):
        return [log for directory in self.directories for log in find_logs(directory)]

    def matching(self, pattern):
        """Returns the last line of each log that matches a compiled pattern."""
        found = {}
        for log in self.logs():
            # A supervisor deletes the logs of nodes that it has replaced.
            with contextlib.suppress(OSError), log.open("rb") as file:
                file.seek(self.offsets.get(log, 0))
                for line in file.read().decode(errors="replace").splitlines():
                    if pattern.search(line):
                        found[log] = line.strip()
        return found
