"""The client that runs in a pod. It knows only the files of a cache's connection Secret.

It writes new keys in two streams: `steady` keeps one connection and reconnects after an error, and
`fresh` opens a connection every 100 ms without waiting for earlier ones. Nothing is retried, so
every error is recorded. The test reads the record over HTTP.
"""

import contextlib
import itertools
import json
import os
import signal
import sys
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

SECRET = Path("/connection")
PORT = 8000
STEADY_INTERVAL = 0.02
FRESH_INTERVAL = 0.1
CONNECT_TIMEOUT = 1
REPLY_TIMEOUT = 5
# Enough for every connection that can be waiting for a reply.
FRESH_CONNECTIONS_MAX = 64
# More than an hour of writes.
WRITES_MAX = 250_000


def connect(uri_key, timeout=REPLY_TIMEOUT):
    """Reads the Secret anew, as a client must for a changed password or CA to reach it."""
    uri = (SECRET / uri_key).read_text()
    tls = {"ssl_ca_certs": str(SECRET / "ca.crt")} if uri.startswith("rediss:") else {}
    return redis.Redis.from_url(
        uri,
        **tls,
        socket_connect_timeout=CONNECT_TIMEOUT,
        socket_timeout=timeout,
        retry=Retry(NoBackoff(), 0),
        decode_responses=True,
    )


class Load:
    """The two streams of writes. A key's value is its own name, reversed."""

    def __init__(self, name, uri_key):
        self.name, self.uri_key = name, uri_key
        self.numbers, self.writes = itertools.count(), []
        self.paused, self.threads = threading.Event(), []

    def write(self, stream, client, started):
        key, error = f"{self.name}:{next(self.numbers)}", None
        try:
            client.set(key, key[::-1])
        except (redis.RedisError, OSError) as failure:
            error = f"{type(failure).__name__}: {failure}"
        self.writes.append([stream, key, started, time.time(), error])
        return error is None

    def continues_after(self, seconds):
        return not self.paused.wait(seconds) and len(self.writes) < WRITES_MAX

    def steady(self):
        while self.continues_after(STEADY_INTERVAL):
            with connect(self.uri_key) as client:
                while self.write("steady", client, time.time()):
                    if not self.continues_after(STEADY_INTERVAL):
                        break

    def write_once(self, started):
        with connect(self.uri_key) as client:
            self.write("fresh", client, started)

    def fresh(self):
        with ThreadPoolExecutor(FRESH_CONNECTIONS_MAX) as pool:
            while self.continues_after(FRESH_INTERVAL):
                pool.submit(self.write_once, time.time())

    def resume(self):
        self.pause()
        self.paused.clear()
        self.threads = [threading.Thread(target=stream) for stream in (self.steady, self.fresh)]
        for thread in self.threads:
            thread.start()

    def pause(self):
        """Returns once no write is in progress."""
        self.paused.set()
        for thread in self.threads:
            thread.join()

    def record(self, skip):
        return self.writes[int(skip) :]

    def contents(self):
        with connect(self.uri_key, timeout=60) as client:
            keys = list(client.scan_iter(count=1000))
            batches = (keys[start : start + 1000] for start in range(0, len(keys), 1000))
            values = itertools.chain.from_iterable(map(client.mget, batches))
            return dict(zip(keys, values, strict=True))


class Handler(BaseHTTPRequestHandler):
    """The path names a method of the load, and the query has its arguments."""

    def do_POST(self):
        url = urllib.parse.urlsplit(self.path)
        try:
            method = getattr(self.server.load, url.path.lstrip("/"))
            status, reply = 200, method(**dict(urllib.parse.parse_qsl(url.query)))
        except redis.RedisError as error:
            status, reply = 502, repr(error)
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_):
        pass


if __name__ == "__main__":
    # PID 1 ignores a signal that it has no handler for.
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
    server = ThreadingHTTPServer(("", PORT), Handler)
    server.load = Load(*sys.argv[1:])
    server.serve_forever()
