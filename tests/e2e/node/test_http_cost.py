"""Compares a node's CPU time for a GET over HTTP and over RESP, with TLS and without pipelining.

Only a release build gives meaningful figures.
"""

import base64
import contextlib
import os
from pathlib import Path
from statistics import median

import pytest
from peer_bench import cpu_microseconds

pytestmark = [pytest.mark.long, pytest.mark.alone]

TURNS = 7
REQUESTS_PER_TURN = 20_000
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


@pytest.mark.parametrize("connections", [1, 50])
def test_a_get_over_http_costs_at_most_twice_the_cpu(new_cluster, record_property, connections):
    cluster = new_cluster("hobbyist", "--set=http=yes")
    cluster.client().set("key", VALUE)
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

    record_property("figure", f"HTTP {median(http):.1f} µs, RESP {median(resp):.1f} µs")
    assert median(http) <= 2 * median(resp)
