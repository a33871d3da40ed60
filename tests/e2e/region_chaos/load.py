"""Clients that keep writing to both regions, whichever is the source, and a reader of the result.

Every name and value has a marker, which `secrecy` looks for in the files.
"""

import contextlib
import os
import threading

import redis

from disk_keys import NAME_MARK, VALUE_MARK
from harness import TRANSIENT

from .findings import Finding, Promise
from .ledger import Outcome

# With two shards, each has one of these hash tags.
TAGS = ("b", "a")
HISTORIES = [f"{{{tag}}}{NAME_MARK}:history" for tag in TAGS]
# A value of this size takes two log entries.
LARGE_VALUE_LEN = 9 << 20

REPLY_TIMEOUT = 10
WRITE_INTERVAL = 0.02
RETRY_INTERVAL = 0.1


def parse(text):
    return [int(entry.removeprefix(VALUE_MARK)) for entry in (text or b"").decode().split()]


def read_history(client):
    """The history in the first shard. A standby's shards may be at different points."""
    return parse(client.get(HISTORIES[0]))


def read_whole_history(site, client):
    """The history of a source, whose shards must have the same transactions."""
    transaction = client.pipeline()
    for key in HISTORIES:
        transaction.get(key)
    first, second = map(parse, transaction.execute())

    if first != second:
        evidence = f"{site} has {len(first)} and {len(second)} writes in two keys"
        raise Finding(Promise.DURABILITY, f"{evidence}, so a transaction is torn")
    return first


def write_large_values(client):
    """Gives each shard a batch that takes several log entries."""
    for tag in TAGS:
        value = VALUE_MARK.encode() + os.urandom(LARGE_VALUE_LEN)
        client.set(f"{{{tag}}}{NAME_MARK}:large", value)
    return True


class Writer(threading.Thread):
    """Appends to both histories of one region, in one transaction."""

    def __init__(self, site, ledger):
        super().__init__(daemon=True)
        self.site = site
        self.ledger = ledger
        self.client = site.service.client(socket_timeout=REPLY_TIMEOUT)
        self.turn = threading.Lock()
        self.stopping = threading.Event()

    def run(self):
        interval = 0
        while not self.stopping.wait(interval):
            with self.turn:
                interval = WRITE_INTERVAL if self.write() else RETRY_INTERVAL

    def write(self):
        write = self.ledger.begin(self.site)
        transaction = self.client.pipeline()
        for key in HISTORIES:
            transaction.append(key, f"{VALUE_MARK}{write.number} ")

        try:
            transaction.execute()
        except redis.ReadOnlyError:
            self.ledger.end(write, Outcome.REFUSED)
            return False
        except TRANSIENT:
            return False

        self.ledger.end(write, Outcome.ACKNOWLEDGED)
        return True

    def stop(self):
        self.stopping.set()
        self.join()


@contextlib.contextmanager
def paused(writers):
    """Waits for the writes that are under way, and starts no other."""
    with contextlib.ExitStack() as stack:
        for writer in writers:
            stack.enter_context(writer.turn)
        yield
