"""The replica URI lasts as long as its service, and outages of the endpoint raise events."""

import contextlib
import fcntl
import http.server
import json
import os
import shutil
import signal
import threading

import pytest
import redis

from busy_host import without_stalls
from harness import wait_for


class Webhook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if event["kind"] == "problem":
            self.server.problems.extend(e["text"] for e in without_stalls([event]))
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def webhook():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Webhook) as server:
        server.url, server.problems = f"http://127.0.0.1:{server.server_port}/", []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def problem_events(console, service_id):
    return [e for e in without_stalls(console.events(service_id)) if e["kind"] == "problem"]


def problems(console, service_id):
    """The texts of the service's problem events, oldest first."""
    return [e["text"] for e in reversed(problem_events(console, service_id))]


def supervisor_of(service):
    return int((service.dir / "lock").read_text())


def signal_gateways(service, number):
    for gateway in service.status()["gateways"]:
        os.kill(gateway["pid"], number)


@pytest.mark.broken_disk
def test_the_replica_uri_lasts_and_planned_stops_raise_no_problem(new_console):
    console = new_console()
    service_id = console.create("business")
    service, path = console.service(service_id), f"/services/{service_id}"
    connection = console.api("GET", path)[1]["connection"]
    uri = connection["replica_uri"]
    options = {"ssl_ca_data": connection["ca"], "protocol": 2, "socket_timeout": 10}

    def read():
        """The role of the node behind the replica URI, and the value that it has."""
        with redis.Redis.from_url(uri, single_connection_client=True, **options) as client:
            client.readonly()
            info = client.info()
            assert info["role"] == "slave"
            roles = {node["pid"]: node["role"] for node in service.status()["nodes"]}
            return roles[info["process_id"]], client.get("key")

    def wait_for_role(role):
        wait_for(f"a {role} at the replica URI", lambda: read() == (role, b"value"), 30)
        assert console.api("GET", path)[1]["connection"]["replica_uri"] == uri

    service.client().set("key", "value")
    wait_for_role("standby")

    standby = service.standby()
    os.rename(standby["dir"], standby["dir"] + "-gone")
    os.kill(standby["pid"], signal.SIGKILL)
    shutil.rmtree(standby["dir"] + "-gone")
    wait_for("a new standby", lambda: service.nodes("standby")[0]["id"] != standby["id"])
    wait_for_role("standby")

    assert console.api("PATCH", path, {"plan": "startup"})[0] == 200
    wait_for("a single node", lambda: len(service.status()["nodes"]) == 1)
    console.wait_running(service_id)
    wait_for_role("primary")

    console.api("PATCH", path, {"power": "off"})
    wait_for("the stop", lambda: any(e["kind"] == "stop" for e in console.events(service_id)))
    console.api("PATCH", path, {"power": "on"})
    wait_for_role("primary")

    def is_loading():
        with contextlib.suppress(redis.BusyLoadingError):
            read()
            return False
        return True

    wait_for("a backup", lambda: console.api("POST", path + "/backups", {"base": True})[0] == 200)
    # The restore ends by editing cluster.json, so it lasts for as long as this lock is held.
    with (service.dir / "edit").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert console.api("POST", path + "/restore", {})[0] == 202
        wait_for("LOADING at the replica URI", is_loading)
    wait_for_role("primary")
    console.wait_running(service_id)
    assert problems(console, service_id) == []


def test_outages_of_the_gateway_and_the_supervisor_raise_events(new_console, webhook):
    console = new_console("--webhook", webhook.url)
    service_id = console.create("business")
    service, expected = console.service(service_id), []

    def expect(*starts):
        expected.extend(starts)
        wait_for(starts, lambda: len(problems(console, service_id)) >= len(expected), 30)
        found = problems(console, service_id)
        assert len(found) == len(expected) and all(map(str.startswith, found, expected)), found
        wait_for("the webhook", lambda: webhook.problems == found)

    signal_gateways(service, signal.SIGKILL)
    expect("the gateway exited unexpectedly", "resolved: the gateway")

    signal_gateways(service, signal.SIGSTOP)
    try:
        expect("the service endpoint does not answer")
        path = f"/services/{service_id}"
        wait_for("degraded health", lambda: console.api("GET", path)[1]["health"] == "degraded")
    finally:
        signal_gateways(service, signal.SIGCONT)
    expect("resolved: the gateway")
    end, start, *_ = [e["outage"] for e in problem_events(console, service_id)]
    assert start == {**end, "cause": "gateway", "ended_ms": None}
    assert end["ended_ms"] > end["started_ms"]

    # What the loss of the console's machine does, except that the standby survives.
    primary = service.primary()
    console.process.kill()
    console.process.wait()
    os.kill(supervisor_of(service), signal.SIGKILL)
    signal_gateways(service, signal.SIGKILL)
    os.kill(primary["pid"], signal.SIGKILL)
    console.start()
    expect("the supervisor exited unexpectedly and no gateway", "resolved: the supervisor")
    service.wait_healthy()
