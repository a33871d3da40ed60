"""Compares a node's CPU time for a GET over HTTP and over RESP, with TLS and without pipelining.

    tests/e2e/run --http-bench

PONTOON_BIN should be a release build. The protocols take turns, and a ratio is the median of the
turns' ratios, with the lowest and the highest.
"""

import base64
import contextlib
import os
import tempfile
from pathlib import Path
from statistics import median

from peer_bench import cpu_microseconds

from harness import Cluster

TURNS = 7
REQUESTS_PER_TURN = 10_000
VALUE = b"v" * 100

RESP_GET = "*2\r\n$3\r\nget\r\n$3\r\nkey\r\n"
# A request with the headers that @upstash/redis has on Node.js.
HTTP_GET = """\
POST /pipeline HTTP/1.1
host: localhost
connection: keep-alive
Content-Type: application/json
authorization: Bearer {password}
Upstash-Encoding: base64
Upstash-Telemetry-Runtime: node@v20.20.2
Upstash-Telemetry-Platform: unknown
Upstash-Telemetry-Sdk: @upstash/redis@v1.38.2
upstash-sync-token: 1
accept: */*
accept-language: *
sec-fetch-mode: cors
user-agent: node
pragma: no-cache
cache-control: no-cache
accept-encoding: br, gzip, deflate
content-length: 15

[["get","key"]]""".replace("\n", "\r\n")


def exchange(sockets, request, ending):
    for socket in sockets:
        socket.sendall(request.encode())

    for socket in sockets:
        reply = b""
        while not reply.endswith(ending):
            received = socket.recv(4096)
            assert received, reply
            reply += received


@contextlib.contextmanager
def sharing_a_core(pid):
    """Makes a node run only once all requests are sent, so that it works as under full load.

    This client is too slow to keep a node busy, and a wake-up for each request would hide the
    difference between the protocols.
    """
    cores = os.sched_getaffinity(0)
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(task.name), {min(cores)})
            os.sched_setscheduler(int(task.name), os.SCHED_BATCH, os.sched_param(0))

    os.sched_setaffinity(0, {min(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def compare(cluster, connections):
    node = cluster.primary()
    password = cluster.status()["password"]

    def cost(request, ending, login=None):
        with contextlib.ExitStack() as stack:
            sockets = [stack.enter_context(cluster.socket(node)) for _ in range(connections)]
            if login:
                exchange(sockets, login, b"+OK\r\n")
            exchange(sockets, request, ending)

            before = cpu_microseconds(node["pid"])
            for _ in range(REQUESTS_PER_TURN // connections):
                exchange(sockets, request, ending)
            return (cpu_microseconds(node["pid"]) - before) / REQUESTS_PER_TURN

    resp = []
    http = []
    with sharing_a_core(node["pid"]):
        for _ in range(TURNS):
            resp.append(cost(RESP_GET, VALUE + b"\r\n", login=f"AUTH {password}\r\n"))
            http.append(cost(HTTP_GET.format(password=password), base64.b64encode(VALUE) + b'"}]'))

    ratios = [over_http / over_resp for over_http, over_resp in zip(http, resp, strict=True)]
    print(
        f"{connections:2} connections: HTTP {median(http):.1f} µs, RESP {median(resp):.1f} µs, "
        f"ratio {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
    )


def main():
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(Path(directory, "cluster"), "hobbyist", ["--set=http=yes"])
        try:
            cluster.start()
            cluster.client().set("key", VALUE)
            for connections in (1, 50):
                compare(cluster, connections)
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
