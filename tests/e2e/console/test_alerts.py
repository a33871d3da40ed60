"""Threshold alerts reach their own organization's destinations, at allowed addresses only.

Every URL here leads to a loopback server that the test starts.
"""

import http.server
import json
import os
import signal
import threading

import pytest
from test_pages import Session
from test_webhooks import received

from busy_host import without_stalls
from harness import pontoon, wait_for
from suspension import suspend

HIDDEN = "s3cret-path"
NAME = "<img src=x> On-call"


class Receiver(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/slow":
            self.server.finished.wait()
            return

        status = 307 if self.path == "/moved" else self.server.status
        if status == 200:
            self.server.requests.append((self.path, self.headers, body))
        self.send_response(status)
        self.send_header("Location", "/target")
        self.end_headers()
        self.wfile.write(HIDDEN.encode())


@pytest.fixture
def receiver():
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.address = f"127.0.0.1:{server.server_port}"
        server.requests = []
        server.status = 200
        server.finished = threading.Event()
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield server
        server.finished.set()
        server.shutdown()


def add(console, name, url, **more):
    status, created = console.api("POST", "/destinations", {"name": name, "url": url, **more})
    assert status == 201, created
    return created


def history(console, destination):
    return console.api("GET", f"/destinations/{destination['id']}/deliveries")[1]


def cli(console, *args, **options):
    return pontoon("service", *args, "--dir", console.dir, **options)


def restart(console, *flags):
    console.process.kill()
    console.process.wait()
    console.flags = flags
    console.start()


def test_an_alert_reaches_its_own_organization(new_console, receiver):
    url = f"http://{receiver.address}"
    console = new_console("--allow-destination", receiver.address)
    service_id = console.create("hobbyist")
    tab = f"/services/{service_id}/alerts"
    me = Session(console)

    add(console, "slow", url + "/slow")
    add_flags = ("--name", NAME, "--url-file", "/dev/stdin", "--output", "json")
    added = cli(console, "add-destination", *add_flags, input=f"\ufeff{url}/{HIDDEN}\r\n")
    own = json.loads(added.stdout)
    own_page = f"/alerts/destinations/{own['id']}"

    warnings = add(console, "warnings", url + "/warnings", min_severity="Warning")
    outages = add(console, "outages", url + "/outages", min_severity="critical")

    _, created = console.api("POST", "/organizations", {"name": "Other", "admin": "eve"})
    other = Session(console, "eve", created["password"])
    page = other.post("/alerts/destinations", name="theirs", url=url + "/other")
    assert "Copy it now" in page.text and NAME not in page.text
    their_page = page.find(r'href="(/alerts/destinations/[^"]+)"')
    assert other.get(tab).status == other.post(own_page, action="remove").status == 404

    # A stale form stays stale after another error, and keeps its input.
    rule = {"connections": " 0 ", "connections_duration": "0"}
    assert me.post(tab, version=0, hit_ratio="90 %", hit_ratio_duration="0", **rule).result
    invalid = me.post(tab, version=0, memory="120")
    assert invalid.refusal("memory")[0] == "120"
    assert invalid.find(r'name="version" value="(\d+)"') == "0"
    stale = me.post(tab, version=0, memory="77")
    assert stale.status == 409 and 'value="77"' in stale.source

    def alerts():
        events = received(receiver, f"/{HIDDEN}", own["secret"].encode())
        return [(e["event"], e["alert"]["metric"]) for e in events if e["kind"] == "alert"]

    with console.service(service_id).client() as client:
        client.ping()
        wait_for("the alert", alerts)
    states = [alert["state"] for alert in console.api("GET", tab)[1]["alerts"]]
    assert states == ["off", "off", "no_data", "off", "firing"]
    for path in ("/", f"/services/{service_id}"):
        assert "1 alert firing" in me.get(path).text

    changed = cli(console, "alerts", "test", "--remove", "Connections", "--set", "Hit-Ratio=80%")
    assert "below 80%" in changed.stdout and " for " not in changed.stdout
    wait_for("its resolution", lambda: len(alerts()) > 1)
    assert alerts() == [("alert", "connections"), ("resolved", "connections")]
    assert "alert firing" not in me.get("/").text

    def warned():
        events = received(receiver, "/warnings", warnings["secret"].encode())
        return [event["event"] for event in without_stalls(events)]

    wait_for("both events at the warnings' destination", lambda: "resolved" in warned())
    assert warned() == ["alert", "resolved"] and history(console, outages) == []
    assert "Nothing has been sent yet" in other.get(their_page).text

    add(console, "moved", url + "/moved")
    moved = cli(console, "test-destination", "Moved", check=False)
    assert moved.returncode == 3 and "307" in moved.stdout
    assert me.post(own_page, action="test").result == "The test event was delivered."
    assert {request[0] for request in receiver.requests} == {f"/{HIDDEN}", "/warnings"}

    listed = cli(console, "deliveries", NAME).stdout + cli(console, "destinations").stdout
    assert "delivered: HTTP status 200" in listed
    pages = "".join(me.get(path).source for path in ("/alerts", own_page, "/events"))
    shown = pages + listed + console.log.read_text()
    assert HIDDEN not in shown and own["secret"] not in shown and "<img src=x" not in pages

    cli(console, "remove-destination", NAME)
    assert me.get(own_page).status == 404


@pytest.mark.long
def test_restarts_lose_nothing_and_apply_the_new_allow_list(new_console, receiver, monkeypatch):
    # A request through this proxy would have a whole URL as its path.
    monkeypatch.setenv("http_proxy", f"http://{receiver.address}")
    monkeypatch.delenv("HTTP_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.delenv("NO_PROXY", raising=False)
    by_name = f"http://localhost:{receiver.server_port}/json"
    by_address = f"http://{receiver.address}/slack"
    allowed = ("--allow-destination", receiver.address, "--public-url", "https://console.test")

    def refusal(url):
        status, error = console.api("POST", "/destinations", {"name": "new", "url": url})
        assert status == 422
        return error["message"]

    console = new_console()
    assert "--allow-destination" in Session(console).get("/alerts").text
    assert f"--allow-destination {receiver.address}" in refusal(by_address)

    restart(console, *allowed)
    receiver.status = 503
    hook = add(console, "hook", by_name)
    chat = add(console, "chat", by_address, format=" Slack ")
    service_id = console.create("hobbyist")
    tab = f"/services/{service_id}/alerts"
    client = console.service(service_id).client()
    client.ping()
    cli(console, "alerts", "test", "--set", "connections=0", "--for", "0")
    wait_for("the alert", lambda: any(d["event"] == "alert" for d in history(console, hook)))

    restart(console, "--allow-destination", "localhost")
    receiver.status = 200
    assert "private address" in refusal(by_name)
    wait_for("a refused name", lambda: "private address" in history(console, hook)[-1]["message"])
    wait_for("a refused address", lambda: "not allowed" in history(console, chat)[-1]["message"])
    assert not receiver.requests

    restart(console, *allowed)
    wait_for("a sample", lambda: console.api("GET", tab)[1]["alerts"][-1]["value"])
    assert console.api("DELETE", f"/services/{service_id}")[0] < 300
    client.close()

    def alerts():
        events = received(receiver, "/json", hook["secret"].encode())
        return [event for event in events if event["kind"] == "alert"]

    wait_for("the resolution", lambda: len(alerts()) > 1)
    fired, resolved = alerts()
    assert fired["url"] == "https://console.test" + tab
    assert "the service was deleted" in resolved["text"]
    assert history(console, hook)[-1]["attempts"] >= 3

    def messages():
        return b"".join(body for path, _, body in receiver.requests if path == "/slack").decode()

    wait_for("the link in Slack", lambda: fired["url"] in messages())


@pytest.mark.long
def test_every_metric_raises_its_alert(new_console):
    console = new_console()
    service_id = console.create("premium")
    path, service = f"/services/{service_id}/alerts", console.service(service_id)
    thresholds = {"memory": 50, "evictions": 1, "hit_ratio": 50, "lag": 20, "connections": 0}
    rules = [{"metric": m, "threshold": t, "duration_s": 0} for m, t in thresholds.items()]
    assert console.api("PATCH", path, {"set": rules})[0] == 200
    service.command("CONFIG", "SET", "maxmemory", "4mb", "maxmemory-policy", "allkeys-lru")
    client = service.client()

    def all_fire():
        for _ in range(20):
            client.set(os.urandom(8), bytes(10_000))
            client.get("absent")
        states = {
            alert["metric"]: alert["state"] for alert in console.api("GET", path)[1]["alerts"]
        }
        assert states == dict.fromkeys(thresholds, "firing")
        return True

    standby = service.standby()["pid"]
    suspend(standby)
    try:
        wait_for("the alerts", all_fire)
    finally:
        os.kill(standby, signal.SIGCONT)
