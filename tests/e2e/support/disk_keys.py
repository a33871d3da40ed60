"""Key files, a writer of marked data, and a search for that data in files."""

import contextlib
import hashlib
import itertools
import json
import threading
from pathlib import Path

import redis

from harness import pontoon, wait_for

NAME_MARK = "Qx7MarkedNameZ4"
VALUE_MARK = "Jw3MarkedValueK8"


def disk_key(verb, path):
    """Runs `pontoon disk-key VERB` and returns the current key's fingerprint."""
    return json.loads(pontoon("disk-key", verb, path, "--output", "json").stdout)["key_id"]


def new_key(path):
    disk_key("generate", path)
    return path


def replace_text(path, text):
    """Changes a key file so that no node reads half of it."""
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def drop_previous_keys(path):
    replace_text(path, path.read_text().splitlines()[0])


def marked_files(directory):
    """The files below `directory` that contain a marked name or value."""
    found = []
    for path in Path(directory).rglob("*"):
        # A running node deletes files.
        with contextlib.suppress(FileNotFoundError):
            content = path.read_bytes() if path.is_file() else b""
            if NAME_MARK.encode() in content or VALUE_MARK.encode() in content:
                found.append(path)
    return found


def name(number):
    return f"{NAME_MARK}:{number}"


def value(number):
    return VALUE_MARK.encode() + hashlib.sha512(b"%d" % number).digest()


def missing(client, numbers):
    reads = client.pipeline(transaction=False)
    for number in numbers:
        reads.get(name(number))
    return [n for n, found in zip(numbers, reads.execute(), strict=True) if found != value(n)]


class MarkedWriter(threading.Thread):
    """Writes marked keys from `with` until its end, and records the acknowledged ones."""

    interval = 0.005

    def __init__(self, service, first=0):
        super().__init__(daemon=True)
        self.service, self.first = service, first
        self.acknowledged, self.stopping = [], threading.Event()

    def __enter__(self):
        self.start()
        self.wait_for_writes()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.join()

    def run(self):
        client = self.service.client(socket_timeout=10)
        for number in itertools.count(self.first):
            if self.stopping.wait(self.interval):
                return
            with contextlib.suppress(redis.RedisError):
                client.set(name(number), value(number))
                self.acknowledged.append(number)

    def wait_for_writes(self, count=30):
        goal = len(self.acknowledged) + count
        wait_for("more acknowledged writes", lambda: len(self.acknowledged) >= goal)

    def assert_nothing_lost(self, service=None):
        numbers = list(self.acknowledged)
        read = wait_for("the keys", lambda: [missing((service or self.service).client(), numbers)])
        assert read == [[]]
