"""Shapes of cached data, and a pipelined writer that is cheap enough to fill a service with them.

A shape turns a key's number into requests. Every reply to them is a single line, so the writer only
counts lines.
"""

import collections
import random
import re
import threading

from harness import wait_for
from resp import encode

BATCH_BYTES = 64 << 10
# Longer than any test, so that only eviction removes keys.
TTL_SECONDS = 86_400
# What a request may get while the primary changes.
FAILOVER_ERRORS = ("-CLUSTERDOWN", "-UNKNOWNOUTCOME", "-LOADING", "disconnected")
NOISE = random.Random(0).randbytes(8 << 20)


def key(number, length):
    """Consecutive numbers give keys that are far apart in the store."""
    return b"%0*x" % (length, number * 0x9E3779B97F4A7C15 % (1 << 64))


def value(number, length):
    """Bytes that do not compress."""
    start = number * 104_729 % (len(NOISE) - length)
    return NOISE[start : start + length]


def template(command):
    """A request as a format string, in which a word such as <8> takes an argument of 8 bytes."""
    words = [
        f"${word[1:-1]}\r\n%b\r\n" if word[0] == "<" else f"${len(word)}\r\n{word}\r\n"
        for word in command.split()
    ]
    return f"*{len(words)}\r\n{''.join(words)}".encode()


def strings(key_length, value_length):
    request = template(f"SET <{key_length}> <{value_length}> EX {TTL_SECONDS}")
    return lambda number: [request % (key(number, key_length), value(number, value_length))]


def expiring(*commands):
    """Takes turns with `commands`, which have a key and then a value, and gives each key a TTL."""
    requests = [template(command) for command in commands]
    expire = template(f"EXPIRE <24> {TTL_SECONDS}")

    def shape(number):
        name = key(number, 24)
        return [requests[number % len(requests)] % (name, value(number, 12)), expire % name]

    return shape


def counters():
    increment = template("INCR <44>")
    expire = template(f"EXPIRE <44> {TTL_SECONDS}")
    return lambda number: [increment % key(number, 44), expire % key(number, 44)]


def changing_sizes():
    """Changes the size every 50,000 keys. A fifth of the previous size's keys stay in use, so that
    eviction leaves their pages partly filled."""
    period = 50_000
    sizes = [strings(36, length) for length in (2500, 3500, 5000, 300, 20_000, 1200)]
    touch = template("TOUCH <36>")

    def shape(number):
        turn = number // period
        kept = (turn - 1) * period + number * 5 % period
        return [*sizes[turn % len(sizes)](number), touch % key(kept, 36)]

    return shape


SHAPES = {
    "small_strings": strings(44, 37),
    "median_strings": strings(36, 224),
    "large_strings": strings(36, 12_000),
    "counters": counters(),
    "small_collections": expiring(
        "HSET <24> token <12> user 1234567 role viewer seen 1700000000",
        "ZADD <24> 1 <12> 2 second-member 3 another-member",
        "RPUSH <24> <12> the-second-entry and-a-third-entry",
        "SADD <24> <12> second-member another-member",
        "HSETEX <24> EX 86400 FIELDS 2 token <12> role viewer",
    ),
    "changing_sizes": changing_sizes(),
}


def batches(shape, numbers):
    """Groups the requests for the keys `numbers` into pipelines."""
    batch = []
    size = 0
    for number in numbers:
        requests = shape(number)
        batch += requests
        size += len(requests[0])
        if size >= BATCH_BYTES:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def send(connection, batch):
    """Sends a pipeline, and returns the errors among its replies."""
    connection.sendall(b"".join(batch))
    replies = b""
    while replies.count(b"\n") < len(batch):
        received = connection.recv(1 << 16)
        if not received:
            raise ConnectionResetError
        replies += received
    return re.findall(r"^-[^\r]*", replies.decode(), re.MULTILINE)


def login(service, db):
    return [encode("AUTH", service.status()["password"]), encode("SELECT", db)]


class Load(threading.Thread):
    """Sends each batch until it is acknowledged, for the duration of a `with` block."""

    def __init__(self, service, pipelines, db=0):
        super().__init__(daemon=True)
        self.service = service
        self.pipelines = pipelines
        self.db = db
        self.connection = None
        self.stopping = threading.Event()
        # The number of batches, which have about the same size for every shape.
        self.acknowledged = 0
        self.errors = collections.Counter()

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.join()
        self.disconnect()

    def run(self):
        for batch in self.pipelines:
            while errors := self.attempt(batch):
                self.errors.update(errors)
                self.disconnect()
                if self.stopping.wait(0.05):
                    return

            self.acknowledged += 1
            if self.stopping.is_set():
                return

    def attempt(self, batch):
        try:
            if not self.connection:
                self.connection = self.service.socket()
                if errors := send(self.connection, login(self.service, self.db)):
                    return errors
            return send(self.connection, batch)
        except TimeoutError:
            return ["timed out"]
        except OSError:
            return ["disconnected"]

    def disconnect(self):
        if self.connection:
            self.connection.close()
            self.connection = None

    def wait_for_writes(self):
        goal = self.acknowledged + 25
        wait_for("more acknowledged writes", lambda: self.acknowledged >= goal)

    def forgive_failover(self):
        """Waits until writes succeed again, and forgets the errors that a failover explains."""
        self.wait_for_writes()
        for error in list(self.errors):
            if error.startswith(FAILOVER_ERRORS):
                del self.errors[error]
