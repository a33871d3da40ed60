"""Measures how fast a live import applies renames, most of which cross shards."""

import contextlib
import functools
import signal
import tempfile
import time
from pathlib import Path

from backup.test_import_live import following
from shard_bench import compare, running

from harness import Peer
from shards import Sharded

RENAMES = 30_000
# Each rename replaces one of this many keys.
TARGETS = 1000


def rate(service: Sharded) -> float:
    """The import is stopped while the source is written, so that only its own speed counts."""
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        peer = Peer(directory / "source", "redis-8.8", [])
        stack.callback(peer.stop)
        peer.start()

        source, target = peer.client(), service.client()
        target.flushall()
        process = stack.enter_context(following(service))(peer.uri).process

        def await_mark(mark: bytes) -> None:
            source.set("mark", mark)
            while target.get("mark") != mark:
                assert process.poll() is None, "the import has failed"
                time.sleep(0.005)

        await_mark(b"copied")
        process.send_signal(signal.SIGSTOP)
        pipeline = source.pipeline(transaction=False)
        for number in range(RENAMES):
            pipeline.set("temporary", number).rename("temporary", f"key:{number % TARGETS}")
        pipeline.execute()

        started = time.monotonic()
        process.send_signal(signal.SIGCONT)
        await_mark(b"renamed")
        return RENAMES / (time.monotonic() - started)


def renames() -> None:
    with running(3) as three, running(1) as one:
        runs = [functools.partial(rate, service) for service in (three, one)]
        compare("imported renames per second, three shards / no shards", *runs)
