"""The web console's pages over HTTP: tabs, confirmations, results, refused forms and snippets.

What needs a browser (layout, scripts, accessibility) is in the browser tests.
"""

import contextlib
import html
import http.client
import http.cookies
import re
import ssl
import subprocess
import sys
import urllib.parse

from harness import wait_for

HOSTILE = "<img src=x> \"&' $(id)"
TABS = {
    "": "Overview",
    "/metrics": "Metrics",
    "/alerts": "Alerts",
    "/backups": "Backups",
    "/data": "Data",
    "/users": "Users",
    "/logs": "Logs",
    "/slow": "Logs",
    "/clients": "Logs",
    "/settings": "Advanced settings",
}


class Page:
    """A response, with the parts of its markup that the tests look at."""

    def __init__(self, response):
        self.status, self.headers = response.status, response.headers
        self.source = response.read().decode()
        self.text = html.unescape(re.sub(r"<[^>]*>", "", self.source))

    def find(self, pattern):
        found = re.search(pattern, self.source, re.DOTALL)
        return found and html.unescape(found.group(1))

    @property
    def result(self):
        return self.find(r'<p class="notice success" role="status">([^<]*)')

    def refusal(self, field_id):
        """The value and the error of a field that is marked as invalid."""
        tag = re.search(rf'<input id="{field_id}"[^>]*>', self.source).group()
        assert 'aria-invalid="true"' in tag, tag
        value = html.unescape(re.search(r' value="([^"]*)"', tag).group(1))
        return value, self.find(rf'id="{field_id}-error"[^>]*>([^<]*)')

    def snippet(self, name):
        return self.find(rf"<summary>{name}</summary>.*?<pre><span[^>]*>([^<]*)")


class Session:
    """A signed-in user. Like a browser, it keeps cookies and follows redirects."""

    def __init__(self, console, name="operator", password=None):
        self.port, self.cookies = console.port, {}
        self.context = ssl.create_default_context(cafile=console.dir / "ca.pem")
        password = password or (console.dir / "operator-password").read_text().strip()
        self.csrf = self.get("/sign-in").find(r'name="csrf" value="(\w+)"')
        home = self.post("/sign-in", name=name, password=password)
        self.csrf = home.find(r'name="csrf" value="(\w+)"')

    def get(self, path):
        return self.request("GET", path, None)

    def post(self, path, **fields):
        return self.request("POST", path, urllib.parse.urlencode({"csrf": self.csrf, **fields}))

    def request(self, method, path, body):
        headers = {
            "Cookie": "; ".join(f"{name}={value}" for name, value in self.cookies.items() if value),
            "Content-Type": "application/x-www-form-urlencoded",
        }
        connection = http.client.HTTPSConnection(
            "localhost", self.port, timeout=60, context=self.context
        )
        with contextlib.closing(connection):
            connection.request(method, path, body, headers)
            page = Page(connection.getresponse())
        for header in page.headers.get_all("Set-Cookie", []):
            self.cookies.update({k: v.value for k, v in http.cookies.SimpleCookie(header).items()})
        return self.get(page.headers["Location"]) if page.status == 303 else page


def test_a_service_page(new_console, tmp_path):
    console = new_console()
    service_id = console.create("startup", HOSTILE)
    me, path = Session(console), f"/services/{service_id}"

    def state():
        return console.api("GET", path)[1]

    # Each tab marks itself, and the name stays text.
    for suffix, label in TABS.items():
        page = me.get(path + suffix)
        assert page.status == 200, suffix
        assert page.find(r'<nav class="tabs".*?aria-current="page">([^<]*)') == label
        assert HOSTILE in page.text and "<img src=x" not in page.source, suffix

    # The password is masked, and the snippets run with the downloaded certificate.
    connection, overview = state()["connection"], me.get(path)
    assert connection["password"] not in overview.source
    revealed = me.get(path + "?reveal=yes")
    assert connection["uri"] in revealed.text
    assert "This machine" in overview.text and "AWS" not in overview.text
    download, file_name = me.get(path + "/ca.pem"), f"img-src-x-id-{service_id}-ca.pem"
    assert download.headers["Content-Disposition"] == f'attachment; filename="{file_name}"'
    (tmp_path / file_name).write_text(download.source)
    for shell, name, reply in (("sh", "redis-cli", "PONG"), (sys.executable, "Python", "True")):
        command = [shell, "-c", revealed.snippet(name)]
        output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=30)
        assert output.strip() == reply

    # A viewer gets neither the password nor the forms.
    password = console.api("POST", "/members", {"name": "ada", "role": "viewer"})[1]["password"]
    viewer = Session(console, "ada", password)
    assert connection["password"] not in viewer.get(path + "?reveal=yes").source
    for suffix in ("/ca.pem", "/resize", "/power-off", "/delete", "/logs", "/data"):
        assert viewer.get(path + suffix).status == 403, suffix
    assert viewer.post(path, action="off").status == 403

    # A refused form comes back filled in.
    long = "x" * 61
    for suffix, fields, field_id, sent, error in (
        ("", {"action": "rename", "name": long}, "service-name", long, "1 to 60 characters"),
        ("", {"action": "delete", "name": "other"}, "confirm", "other", "nothing was deleted"),
        ("/settings", {"name": "timeout", "value": "soon"}, "timeout", "soon", "soon"),
        ("/users", {"action": "add", "name": "a b", "preset": "ALL"}, "user-name", "a b", "a b"),
        ("/data", {"action": "import", "source": "nowhere"}, "source", "nowhere", "redis://"),
    ):
        page = me.post(path + suffix, **fields)
        value, message = page.refusal(field_id)
        assert (page.status, value) == (422, sent) and error in message, message

    # A result is shown once.
    assert me.post(path, action="rename", name=" shop ").result == "The service is now named shop."
    assert me.get(path).result is None
    assert "Sunday 15:00 UTC" in me.post(path, action="window", day=" SUNDAY", hour="3pm").result
    assert state()["service"]["window"] == {"day": "sunday", "hour": 15}

    # Questions change nothing.
    question = me.post(path + "/resize", plan="HOBBYIST")
    assert "Downgrade shop from Startup to Hobbyist?" in question.text
    assert "history" in question.find(r'<form class="card confirm".*?<ul>(.*?)</ul>')
    assert "All clients are disconnected" in me.get(path + "/power-off").text
    assert "kept for 7 days" in me.get(path + "/delete").text
    assert (state()["service"]["plan"], state()["service"]["wanted"]) == ("startup", "on")

    # What the console stores can be changed while the service is off.
    assert "powered off" in me.post(path, action="off").result
    wait_for("the node to stop", lambda: me.get(path + "/users").status == 409)
    assert 'id="service-name"' in me.get(path + "/settings").source
    assert '<nav class="tabs"' in me.get(path + "/users").source
    assert me.post(path, action="delete", name=" shop ").result == "shop is being deleted."


def test_the_pages_without_a_service(new_console):
    console = new_console()
    me = Session(console)

    form = me.get("/new")
    for words in ("Nodes", "Failover", "Backup history", "Connection limit", "Premium-16"):
        assert words in form.text
    assert "$" not in form.text and "Frankfurt" not in form.text
    page = me.post("/new", name="x" * 61, place="azure/eastus", plan="startup-4")
    assert page.status == 422 and page.refusal("name")[0] == "x" * 61
    assert re.findall(r'<option value="([^"]*)" selected', page.source) == ["azure", "azure/eastus"]
    assert page.find(r'name="plan" value="([^"]*)"[^>]* checked') == "startup-4"
    page = me.post("/new", name="shop", place="aws/us-east-1", plan="huge")
    assert page.status == 422 and "huge" in page.find(r'"field-error" role="alert">([^<]*)')
    assert console.api("GET", "/services")[1] == []

    page = me.post("/members", action="add-token", name="ci", role="Viewer", days="soon")
    assert page.status == 422 and page.refusal("token-days")[0] == "soon"
    page = me.post("/members", action="add-token", name="ci", role="Viewer", days="30 days")
    assert "it will not be shown again" in page.text
    token = next(t for t in console.api("GET", "/tokens")[1] if t["name"] == "ci")
    assert "Revoke the API token ci?" in me.get(f"/members?revoke={token['id']}").text
    assert "revoked" in me.post("/members", action="remove-token", id=token["id"]).result

    # Paging through the events shows each of them once.
    for number in range(110):
        console.api("POST", "/tokens", {"name": f"token {number}", "role": "viewer"})
    newest = me.get("/events")
    older = me.get(newest.find(r'href="([^"]*)">Older events'))
    shown = [int(n) for n in re.findall(r'id="event-(\d+)"', newest.source + older.source)]
    assert shown == [event["id"] for event in console.api("GET", "/events?count=1000")[1]]
    assert "Older events" not in older.text
