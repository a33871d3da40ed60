"""The API as programs use it: its document, safe creation, events and organizations."""

import contextlib
import csv
import json
import re
import socket
import sqlite3
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from test_pages import Session

from clusters import installed
from harness import pontoon, wait_for

pytestmark = pytest.mark.separate

GENERATORS = ["openapi-python-client==0.29.1", "openapi-spec-validator==0.9.0"]
PROGRAM = """
import ssl, sys, time
from generated import AuthenticatedClient
from generated.api.services import create, show
from generated.models import Create

url, token, ca = sys.argv[1:]
client = AuthenticatedClient(url, token, verify_ssl=ssl.create_default_context(cafile=ca))
service = create.sync(client=client, body=Create("shop", "hobbyist"), idempotency_key="first")
while (overview := show.sync(service.id, client=client)).health != "running":
    time.sleep(0.1)
print(overview.connection.uri, overview.connection.ca, sep="\\n")
"""


def generators():
    return installed("openapi", GENERATORS) + "/venv/bin/"


def events(console, query):
    status, found = console.api("GET", f"/events?{query}")
    assert status == 200, found
    return found


@pytest.mark.ci
@pytest.mark.heavy
@pytest.mark.downloads(install=generators)
def test_a_generated_client_creates_and_uses_a_service(new_console, tmp_path):
    def run(program, *args):
        command = [generators() + program, *args]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=240)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    console = new_console()
    (tmp_path / "api.json").write_text(console.request("GET", "/openapi.json")[1])
    run("openapi-spec-validator", "api.json")

    (tmp_path / "options.yaml").write_text("post_hooks: []")
    options = ["--meta=none", "--config=options.yaml", "--output-path=generated"]
    run("openapi-python-client", "generate", "--path=api.json", "--fail-on-warning", *options)

    url, token = f"https://localhost:{console.port}", (console.dir / "token").read_text().strip()
    uri, ca = run("python", "-c", PROGRAM, url, token, console.dir / "ca.pem").split("\n", 1)
    assert redis.Redis.from_url(uri, ssl_ca_data=ca).set("key", "value")


def test_a_service_has_its_settings_before_its_first_connection(new_console):
    console = new_console()
    request = {"name": "shop", "plan": "hobbyist"}
    for fields, reason in [
        ({"regoin": "us-east-1"}, 'did you mean "region"'),
        ({"allow_list": ["10.0.0.0/33"]}, "allow-list"),
        ({"allow_list": [""]}, "empty entry"),
        ({"allow_list": " "}, "empty entry"),
        ({"settings": {"databases": "many"}}, "databases"),
        ({"settings": {"timeout": 300}}, "settings.timeout"),
    ]:
        status, refusal = console.api("POST", "/services", request | fields)
        assert status == 422 and reason in refusal["message"], refusal

    request |= {"allow_list": ["127.0.0.1"], "settings": {"Timeout": "5m"}, "team": "web"}
    key = {"Idempotency-Key": "shop"}
    with ThreadPoolExecutor(8) as pool:
        replies = list(pool.map(lambda _: console.api("POST", "/services", request, key), range(8)))
    status, created = replies[0]
    assert status == 201 and created["warnings"] == ['the unknown field "team" was ignored']
    assert {reply["id"] for _, reply in replies} == {created["id"]}

    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE

    def stranger_is_dropped():
        address, source = ("127.0.0.1", created["port"]), ("127.0.0.2", 0)
        with socket.create_connection(address, 5, source) as plain:
            try:
                context.wrap_socket(plain).close()
            except OSError:
                return True
        pytest.fail("an address outside the allow-list has completed a handshake")

    path = f"/services/{created['id']}"
    wait_for(
        "the service", lambda: stranger_is_dropped() and console.api("GET", path)[1]["connection"]
    )
    settings = {s["name"]: s["value"] for s in console.api("GET", path + "/settings")[1]}
    assert (settings["timeout"], settings["reported-version"]) == ("300", "7.4.0")

    console.process.kill()
    console.process.wait()
    console.start()
    assert console.api("POST", "/services", request, key)[1]["id"] == created["id"]
    status, refusal = console.api("POST", "/services", request | {"name": "other"}, key)
    assert status == 422 and "different request" in refusal["message"]
    assert len(console.api("GET", "/services")[1]) == 1


def test_a_protected_service_is_not_deleted_and_password_reads_are_recorded(new_console):
    console = new_console()
    request = {"name": "shop", "plan": "hobbyist", "deletion_protection": True}
    path = "/services/" + console.api("POST", "/services", request)[1]["id"]

    def overview():
        return console.api("GET", path + "?connection=false")[1]

    wait_for("the service", lambda: overview()["health"] == "running")
    assert overview()["connection"] is None and events(console, "kind=password-read") == []

    me = Session(console)
    for _ in range(3):
        assert console.api("GET", path)[1]["connection"]["password"]
        assert "Allow deletion" in me.get(path).text
    readers = [event["by"] for event in events(console, "kind=Password_Read")]
    assert readers == ["token file"], "opening the overview does not read the password"

    assert console.api("DELETE", path)[0] == 409
    assert me.post(path, action="delete", name="shop").status == 409
    pontoon("service", "protect", "shop", "off", "--dir", console.dir)
    assert console.api("DELETE", path)[0] == 202


def test_events_are_paged_filtered_and_exported(new_console):
    console = new_console()
    for number in range(3):
        console.api("POST", "/tokens", {"name": f'=token "{number}"', "role": "viewer"})
    # More events than a page holds would take long to cause.
    database = sqlite3.connect(console.dir / "console.db", 60)
    with contextlib.closing(database), database:
        names = [row[1] for row in database.execute("PRAGMA table_info(events)")]
        columns = ", ".join(f'"{name}"' for name in names if name != "id")
        last = f"SELECT {columns} FROM events WHERE kind = 'members' ORDER BY id DESC LIMIT 1"
        database.executemany(f"INSERT INTO events ({columns}) {last}", [()] * 2500)

    ids, path = [], "/api/v1/events?kind=members&count=1000"
    while path:
        response, text = console.exchange("GET", path)
        ids += [event["id"] for event in json.loads(text)]
        path = (link := response.headers["Link"]) and re.match("<(.*)>", link)[1]
    assert len(ids) == 2503 and ids == sorted(set(ids), reverse=True)

    lines = console.request("GET", "/api/v1/events/export?kind=members")[1].splitlines()
    assert [json.loads(line)["id"] for line in lines] == ids
    export = ["events", "--kind", "members", "--export", "csv", "--dir", console.dir]
    rows = list(csv.DictReader(pontoon("service", *export).stdout.splitlines()))
    assert [int(row["id"]) for row in rows] == ids and '=token "0"' in rows[-1]["text"]

    assert events(console, "until=1h+ago") == events(console, "kind=failover") == []
    assert len(events(console, "since=1h+ago&count=7")) == 7
    assert console.api("GET", "/events?since=soon")[0] == 422


def test_an_organization_is_managed_without_a_browser(new_console):
    console = new_console()
    assert console.api("GET", "/health", None, {"Authorization": ""}) == (200, {"status": "ok"})

    request = {"name": "Payments", "admin": "eve", "token_name": "first"}
    created = console.api("POST", "/organizations", request)[1]
    theirs = {"Authorization": f"Bearer {created['first_token']['secret']}"}
    path = f"/organizations/{created['organization']['id']}"
    assert console.api("PATCH", path, {"name": "Billing"}, theirs)[1]["name"] == "Billing"

    reset = ["reset-admin-password", "billing", "--dir", console.dir, "--output", "json"]
    password = json.loads(pontoon("service", *reset).stdout)["password"]
    assert password != created["password"]
    assert "Billing" in Session(console, "eve", password).get("/members").text

    service = console.api("POST", "/services", {"name": "a", "plan": "hobbyist"}, theirs)[1]
    status, refusal = console.api("DELETE", path)
    assert status == 409 and "service" in refusal["message"]
    console.api("DELETE", f"/services/{service['id']}?accept_loss=true", None, theirs)
    wait_for("the deletion", lambda: console.api("DELETE", path)[0] == 204)
    assert console.api("GET", "/me", None, theirs)[0] == 401
    assert console.api("DELETE", "/organizations/main")[0] == 409
