"""Tries every route of the console as each role, anonymously, and from other organizations.

The list of routes comes from the OpenAPI document and the routers' source. routes.txt states who
may use each one. Everything in braces there belongs to one organization, the owner.
"""

import contextlib
import http.client
import itertools
import json
import re
import socket
import sqlite3
import ssl
from collections import namedtuple
from pathlib import Path

import pytest
from test_pages import Session

from harness import REPOSITORY, wait_for

ROLES = ["anyone", "viewer", "operator", "admin", "main"]
PLACEHOLDER = re.compile(r"\{(\w+)\}")
# Part of the name of everything that the owner has, and the value of its key.
PRIVATE_NAME = "owners-own"
PRIVATE_VALUE = "confidential-value"

Rule = namedtuple("Rule", "role statuses method path body", defaults=[""])
LINES = Path(__file__).with_name("routes.txt").read_text().splitlines()
RULES = [Rule(*line.split(maxsplit=4)) for line in LINES if line and not line.startswith("#")]


class Caller:
    """A member with a browser session and an API token of the same role, or else nobody."""

    def __init__(self, console, role="anyone", session=None, token=""):
        self.console, self.role, self.session, self.token = console, role, session, token
        self.context = ssl.create_default_context(cafile=console.dir / "ca.pem")

    def send(self, method, path, body=""):
        """Returns the status and the text. Any kind of demand to sign in counts as 401."""
        if path.startswith("/api/") or path in ("/metrics", "/openapi.json"):
            headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        else:
            headers = {"Content-Type": "application/x-www-form-urlencoded"}
            if self.session:
                headers["Cookie"] = "__Host-pontoon=" + self.session.cookies["__Host-pontoon"]
            if self.session and method == "POST":
                body += "&csrf=" + re.search(r'"csrf" value="(\w+)"', self.send("GET", "/")[1])[1]

        connection = http.client.HTTPSConnection(
            "localhost", self.console.port, timeout=120, context=self.context
        )
        with contextlib.closing(connection):
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            if response.headers["Content-Type"] == "text/event-stream":
                return first_update(response)
            if response.headers["Location"] == "/sign-in" and not self.session:
                return 401, ""
            return response.status, response.read().decode(errors="replace")

    def api(self, method, path, **body):
        status, text = self.send(method, "/api/v1" + path, json.dumps(body) if body else "")
        assert status < 300, text
        return json.loads(text) if text else None

    def add_member(self, name, role):
        password = self.api("POST", "/members", name=name, role=role)["password"]
        token = self.api("POST", "/tokens", name=name, role=role)["secret"]
        return Caller(self.console, role, Session(self.console, name, password), token)

    def add_organization(self, name):
        """Returns its admin."""
        password = self.api("POST", "/organizations", name=name, admin=f"{name}-admin")["password"]
        session = Session(self.console, f"{name}-admin", password)
        page = session.post("/members", action="add-token", name="first", role="admin")
        return Caller(self.console, "admin", session, page.find(r'data-copy="([^"]*)"'))


def first_update(stream):
    """Reads a page's live updates up to the first signal, which stands for a status."""
    text = ""
    for line in stream:
        text += line.decode()
        for signal, status in (("ping", 200), ("reload", 401), ("gone", 404)):
            if line.decode() == f"event: {signal}\n":
                return status, text
    return 500, text


class Possessions:
    """What the placeholders stand for. Whatever a request may remove is created for each use."""

    def __init__(self, admin, webhook):
        self.admin, self.webhook, self.numbers = admin, webhook, itertools.count()
        console = admin.console
        service, deleted = self.new_service(), self.new_service()
        for service_id in (service, deleted):
            path = f"/services/{service_id}/backups"
            wait_for("a backup", lambda path=path: admin.api("GET", path), 120)
        admin.api("DELETE", f"/services/{deleted}")
        wait_for("the deletion", lambda: admin.api("GET", "/deleted-services"), 120)

        self.path = f"/services/{service}"
        self.password = console.service(service).status()["password"]
        with console.service(service).client() as client:
            client.hset("key", "field", PRIVATE_VALUE)
            client.execute_command("FT.CREATE", "index", "SCHEMA", "field", "TAG")

        self.lasting = {
            "organization": admin.api("GET", "/me")["org"],
            "service": service,
            "deleted": deleted,
            "node": 1,
            "absent": 99,
            "deletion": admin.api("POST", self.path + "/data/deletions", pattern="none")["id"],
        }
        self.export = "none"

    def ready_export(self):
        """An export lasts until its download, and a service can have only two."""
        exports = self.path + "/data/exports"
        if self.admin.send("GET", f"/api/v1{exports}/{self.export}")[0] != 200:
            self.export = self.admin.api("POST", exports)["id"]
        wait_for("the export", lambda: self.admin.api("GET", f"{exports}/{self.export}")["bytes"])
        return self.export

    def new_service(self):
        place = {"cloud": "aws", "region": "us-east-1"}
        return self.admin.api("POST", "/services", name=self.name(), plan="startup", **place)["id"]

    def name(self):
        return f"{PRIVATE_NAME}-{next(self.numbers)}"

    def get(self, kind):
        api, name = self.admin.api, self.name()
        match kind:
            case "spare":
                return self.new_service()
            case "export":
                return self.ready_export()
            case "token":
                return api("POST", "/tokens", name=name, role="viewer")["token"]["id"]
            case "destination":
                url = f"{self.webhook}/{name}"
                return api("POST", "/destinations", name=name, format="json", url=url)["id"]
            case "member" | "invitation":
                api("POST", f"/{kind}s", name=name, role="operator")
            case "user":
                api("POST", self.path + "/users", name=name, preset="read-only")
            case "certificate":
                return api("POST", self.path + "/client-certificates", user="default")["serial"]
            case "restriction":
                # Only single sign-on leads to a restriction, and this test has no provider.
                row = (name, self.lasting["organization"])
                database = sqlite3.connect(self.admin.console.dir / "console.db", 60)
                with contextlib.closing(database), database:
                    database.execute("INSERT INTO member_restrictions VALUES (?, ?, NULL)", row)
            case _:
                return self.lasting[kind]
        return name

    def fill(self, rule):
        """Returns the rule's path and body."""
        texts = (rule.path, rule.body)
        return [PLACEHOLDER.sub(lambda found: str(self.get(found[1])), text) for text in texts]


@pytest.fixture
def closed_port():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


def route(method, path):
    return method.upper(), PLACEHOLDER.sub("1", path.partition("?")[0])


def test_every_route_has_a_rule(new_console):
    console = new_console()
    document = json.loads(console.request("GET", "/openapi.json")[1])
    served = {route(method, path) for path, item in document["paths"].items() for method in item}

    for file in (REPOSITORY / "src/console").rglob("*.rs"):
        source = file.read_text().partition("#[cfg(test)]\nmod tests {")[0]
        for argument in re.findall(r"\.route\(\s*([^,]*),", source):
            assert argument.startswith('"'), f"{file}: write the path {argument} as a literal"
            for method in ("GET", "POST", "PUT", "PATCH", "DELETE"):
                candidate = route(method, argument.strip('"'))
                # The ACME challenges have a listener of their own.
                if file.parent.name != "acme" and console.request(*candidate)[0] != 405:
                    served.add(candidate)

    assert served == {route(rule.method, rule.path) for rule in RULES}


def test_every_route_obeys_its_rule(new_console, closed_port):
    console = new_console("--allow-destination", f"127.0.0.1:{closed_port}")
    main = Caller(console, "main", Session(console), (console.dir / "token").read_text().strip())
    admin = main.add_organization("owner")
    members = [admin.add_member(f"{PRIVATE_NAME}-{role}", role) for role in ("viewer", "operator")]
    members.append(admin)
    # With a second admin, the token file cannot reset the first one's password.
    admin.api("POST", "/members", name="second-admin", role="admin")
    outsiders = [main.add_organization("other"), main.add_member("main-operator", "operator"), main]
    owned = Possessions(admin, f"http://127.0.0.1:{closed_port}")
    problems = []

    for rule in RULES:
        is_owned = PLACEHOLDER.search(rule.path + rule.body)
        # The main organization's members see all organizations, and its admins manage them.
        is_organization = rule.path.startswith("/api/v1/organizations/")
        request = None
        for caller in (Caller(console), *outsiders, *members):
            is_member = caller in members
            refusals = set()
            if ROLES.index(caller.role) < ROLES.index(rule.role):
                refusals.add(403 if caller.session else 401)
            if is_owned and caller in (outsiders[:1] if is_organization else outsiders):
                refusals.add(404)

            # The first authorized request reuses the refused one's object, so it must still exist.
            request = request or owned.fill(rule)
            status, text = caller.send(rule.method, *request)
            who = f"{'member' if is_member else 'outsider'} ({caller.role})"
            what = f"{rule.method} {rule.path} {rule.body} as {who}"
            if status not in (refusals or map(int, rule.statuses.split(","))):
                problems.append(f"{what}: status {status}")

            hidden = []
            if not is_member or caller.role == "viewer":
                hidden += [owned.password, PRIVATE_VALUE]
            if not is_member and PRIVATE_NAME not in str(request):
                hidden.append(PRIVATE_NAME)
            problems += [f"{what}: reveals {secret}" for secret in hidden if secret in text]

            # A member can get a 404 too, but not because the service is unknown.
            if caller in outsiders and "{service}" in rule.path and rule.statuses == "404":
                assert f"{owned.lasting['service']} was not found" in text, what
            if not refusals:
                request = None

    assert not problems, "\n".join(problems)
