"""Webhooks are signed, classify their events, survive downtime, and can be tested."""

import hmac
import http.server
import json
import os
import signal
import threading
import time

import pytest

from harness import pontoon, wait_for
from ports import free_port
from suspension import suspend

NAME = "<!channel> & <b>"


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.server.is_down:
            self.server.refused.append(json.loads(body))
            self.send_error(503)
            return

        self.server.requests.append((self.path, self.headers, body))
        self.send_response(404 if self.path.startswith("/missing") else 204)
        self.end_headers()


@pytest.fixture
def receiver():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.url, server.requests = f"http://127.0.0.1:{server.server_port}", []
        server.is_down = False
        server.refused = []
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def received(receiver, path, secret):
    """The bodies of the requests to `path`, each verified as the manual describes."""
    bodies = []
    for _, headers, body in (request for request in receiver.requests if request[0] == path):
        timestamp = headers["Pontoon-Timestamp"]
        digest = hmac.new(secret, timestamp.encode() + b"." + body, "sha256").hexdigest()
        assert headers["Pontoon-Signature"] == "sha256=" + digest
        assert abs(time.time() - int(timestamp)) < 300
        bodies.append(json.loads(body))
    return bodies


def test_a_switchover_is_told_from_a_failover(new_console, receiver):
    flags = ("--webhook", receiver.url + "/json", "--slack-webhook", receiver.url + "/slack")
    console = new_console(*flags)
    secret = (console.dir / "webhook-secret").read_bytes().strip()
    service_id = console.create("business", NAME)
    service, path = console.service(service_id), f"/services/{service_id}"

    def changes():
        return [e for e in received(receiver, "/json", secret) if e["kind"] == "failover"]

    first = service.primary()["id"]
    wait_for("a switchover", lambda: console.api("POST", path + "/switchover", {})[0] == 200)
    wait_for("its webhook", changes)
    wait_for("the supervisor to see it", lambda: service.primary()["id"] != first)
    service.wait_healthy()
    primary = service.primary()["pid"]
    # A node that hangs still looks healthy for a moment.
    suspend(primary)
    try:
        wait_for("the failover's webhook", lambda: len(changes()) > 1, 60)
    finally:
        os.kill(primary, signal.SIGCONT)

    found = [(e["event"], e["severity"], e["service"], e["service_name"]) for e in changes()]
    assert found[:2] == [
        ("switchover", "info", service_id, NAME),
        ("failover", "warning", service_id, NAME),
    ]
    outage = changes()[1]["outage"]
    assert outage["cause"] == "failover" and outage["started_ms"] <= outage["ended_ms"]

    def markers():
        return [marker["event"] for marker in console.api("GET", path + "/metrics")[1]["markers"]]

    wait_for("both markers", lambda: markers()[:2] == ["switchover", "failover"])
    title = f"[info] &lt;!channel&gt; &amp; &lt;b&gt; ({service_id}): switchover\n"
    wait_for(
        "the Slack message",
        lambda: any(m["text"].startswith(title) for m in received(receiver, "/slack", secret)),
    )


@pytest.mark.parametrize(
    "downtime", [0, pytest.param(600, marks=[pytest.mark.long, pytest.mark.timeout(900)])]
)
def test_events_wait_for_a_receiver_across_a_restart(downtime, new_console, receiver):
    receiver.is_down = True
    console = new_console("--webhook", receiver.url + "/hidden")
    secret = (console.dir / "webhook-secret").read_bytes().strip()
    service_id = console.create("hobbyist")
    for value in 11, 12, 13:
        pontoon("service", "settings", service_id, f"--set=timeout={value}", "--dir", console.dir)

    def settings(events):
        return [event["text"] for event in events if event["kind"] == "setting"]

    expected = settings(reversed(console.events(service_id)))
    assert len(expected) == 3
    wait_for("a failed attempt", lambda: receiver.refused)

    console.process.kill()
    console.process.wait()
    # The queue follows the URL, not its position.
    console.flags = ("--webhook", receiver.url + "/added", *console.flags)
    console.start()
    time.sleep(downtime)
    receiver.is_down = False

    wait_for("the events", lambda: settings(received(receiver, "/hidden", secret)) == expected)
    assert received(receiver, "/hidden", secret)[0] == receiver.refused[0]
    assert not settings(received(receiver, "/added", secret))
    assert all(b"/hidden" not in file.read_bytes() for file in console.dir.glob("console.db*"))


def test_a_test_reports_each_result_without_the_url(new_console, receiver, tmp_path):
    secret = b"a secret that the operator chose"
    (tmp_path / "secret").write_bytes(secret + b"\r\n")
    urls = [receiver.url, receiver.url + "/missing", f"http://127.0.0.1:{free_port()}"]
    flags = [word for url in urls for word in ("--webhook", url + "/hidden")]
    console = new_console(*flags, "--webhook-secret-file", tmp_path / "secret")

    status, results = console.api("POST", "/webhooks/test")
    assert status == 200, results
    found = [(result["number"], result["delivered"], result["status"]) for result in results]
    assert found == [(1, True, 204), (2, False, 404), (3, False, None)]
    assert "refused" in results[2]["message"]
    (event,) = received(receiver, "/hidden", secret)
    assert (event["kind"], event["severity"], event["service"]) == ("test", "info", None)
    listed = console.api("GET", "/webhooks")[1]
    host = receiver.url.removeprefix("http://")
    assert listed[0] == {"number": 1, "host": host, "format": "json"}
    assert "hidden" not in json.dumps([results, listed]) + console.log.read_text()
