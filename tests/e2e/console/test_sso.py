"""Single sign-on with a real provider: a team's journey behind nginx, and every refusal."""

import contextlib
import http.server
import itertools
import json
import re
import threading
from types import SimpleNamespace
from urllib.parse import parse_qs, urlencode, urlsplit

import pytest
import redis

from chromium import DESKTOP, PHONE, Browser, node_modules
from harness import Console, pontoon, wait_for
from nginx import Nginx
from oidc import CLIENT_SECRET, Provider, Visitor

pytestmark = [pytest.mark.downloads(install=node_modules), pytest.mark.step(name="browser")]

STAFF = {"ada": ["staff"]}
# Each visitor has its own address, by which its events are found.
ADDRESSES = (f"127.0.1.{number}" for number in itertools.count(1))
WATCH_WARNING = """
const warning = document.getElementById("offline");
window.wasWarned = !warning.hidden;
const observer = new MutationObserver(() => (window.wasWarned ||= !warning.hidden));
observer.observe(warning, { attributes: true });
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    top = tmp_path_factory.mktemp("sso")
    console = Console(top / "console", ["--allow-destination", "127.0.0.1"])
    nginx = Nginx(top / "nginx", console.port)
    provider = Provider(top / "provider", nginx.url)
    console.flags += ["--public-url", nginx.url, "--oidc", provider.config]

    with contextlib.ExitStack() as stack:
        for process in (console, nginx, provider):
            stack.callback(process.stop)
            process.start()
        yield SimpleNamespace(console=console, nginx=nginx, provider=provider)


@pytest.fixture
def visitor(site):
    site.provider.behave(STAFF)
    return new_visitor(site)


@pytest.fixture
def destination():
    """A webhook receiver: its `url`, and the bodies that it has `received`."""
    received = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            received.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            self.send_response(204)
            self.end_headers()

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield SimpleNamespace(url=f"http://127.0.0.1:{server.server_port}/", received=received)
        server.shutdown()


@pytest.fixture
def me(site, tmp_path):
    """A browser that reaches the console through nginx."""
    browser = Browser(site.nginx, tmp_path)
    with browser.driver:
        yield browser


def new_visitor(site):
    return Visitor(site.console, site.provider, next(ADDRESSES))


def sign_in_locally(visitor, name, password):
    fields = {"csrf": csrf_token(visitor, "/sign-in"), "name": name, "password": password}
    visitor.request("/sign-in", urlencode(fields))
    assert visitor.is_signed_in()


def csrf_token(visitor, path):
    return re.search(r'name="csrf" value="(\w+)"', visitor.request(path).text)[1]


def last_event(console, visitor):
    events = console.api("GET", "/events?count=100")[1]
    texts = (event["text"] for event in events if event["kind"] == "sign-in")
    return next(text for text in texts if re.search(rf"from {visitor.source}\b", text))


def assert_refused(site, visitor, callback, reason, status=403):
    reply = visitor.request(callback)
    assert reply.status == status and reason in reply.text.lower(), reply
    assert not visitor.is_signed_in()
    assert reason in last_event(site.console, visitor).lower()

    # Every JSON Web Token starts with "eyJ".
    shown = reply.text + site.console.log.read_text()
    for secret in (CLIENT_SECRET, "eyJ", *parse_qs(urlsplit(callback).query).get("code", [])):
        assert secret not in shown


def audit(me):
    me.emulate(PHONE, "dark")
    assert me.width() <= PHONE and me.accessibility_violations() == []
    me.emulate(DESKTOP, "light")


def switch_to(me, organization):
    me.choose("#organization", organization)
    me.follow("Switch")


def create_limited_user(me, service):
    """Creates a user for the keys app:*, and returns a client that connects as that user."""
    me.follow("Users", "Add a limited user")
    me.fill("#user-name", "app")
    me.fill("#keys", "app:*")
    me.follow("Create user")
    return service.client(username="app", password=me.text(".notice.success code"))


@pytest.mark.browser
def test_a_team_member_works_behind_nginx_until_removed(site, me, destination):
    console = site.console
    status, created = console.api("POST", "/organizations", {"name": "Payments", "admin": "lead"})
    assert status == 201, created
    payments = created["organization"]["id"]
    site.provider.behave({"grace": ["staff", "payments"]})

    me.go("/")
    audit(me)
    me.follow("Sign in with Example ID")
    assert me.path.startswith(site.provider.issuer)
    me.fill("#user", "grace")
    me.press("Continue")
    me.sees("Services", "h1")
    assert "grace" in me.text("header") and "Create a service" not in me.text()

    switch_to(me, payments)
    audit(me)
    me.follow("Alerts")
    me.fill("[name=name]", "on-call")
    me.fill("[name=url]", destination.url)
    me.follow("Add destination")

    me.follow("Services", "Create a service")
    me.fill("#name", "checkout")
    me.click("[name=tier][value=hobbyist]")
    me.follow("Create")
    me.sees_status("running")
    overview = me.path
    service = console.service(overview.removeprefix("/services/"))

    with create_limited_user(me, service) as client:
        assert client.set("app:1", "yes") and client.get("app:1") == b"yes"
        with pytest.raises(redis.exceptions.NoPermissionError):
            client.get("other")

    me.go(f"{overview}/alerts")
    me.fill("#connections", "5")
    me.fill("[name=connections_duration]", "0")
    me.follow("Save alerts")

    # The alert fires after the page has loaded, so only a live update through nginx can show it.
    me.go(overview)
    me.script(WATCH_WARNING)
    clients = [service.client() for _ in range(6)]
    assert all(client.ping() for client in clients)
    alert = wait_for("an alert", lambda: [b for b in destination.received if "alert" in b][0])
    assert alert["alert"]["metric"] == "connections"
    assert alert["url"].startswith(site.nginx.url + overview)
    me.sees(alert["text"])
    assert me.script("return window.wasWarned") is False
    assert me.errors() == []

    # A link from another site arrives without the session cookie.
    me.driver.get(site.provider.issuer + "/.well-known/openid-configuration")
    me.script("location = arguments[0]", alert["url"])
    me.sees("checkout", "h1")

    lead = new_visitor(site)
    sign_in_locally(lead, "lead", created["password"])
    removal = {"csrf": csrf_token(lead, "/members"), "action": "remove-member", "name": "grace"}
    assert lead.request("/members", urlencode(removal)).status == 200
    me.go(overview)
    me.sees("Sign in", "h1")
    assert me.path == "/sign-in"

    # The provider still reports both groups, but only the main organization remains.
    me.press("Sign in with Example ID")
    me.sees("Service not found", "h1")
    assert me.path == overview and "Payments" not in me.text("header")

    assert console.api("DELETE", "/members/grace")[0] == 204
    me.go("/")
    me.follow("Sign in with Example ID")
    me.sees("Your account has no access")
    audit(me)


@pytest.mark.parametrize(
    "token",
    [None, {"claims": {}}, {"claims": {"aud": ["console", "api"], "azp": "console"}}],
    ids=["untouched", "signed-again", "shared-audience"],
)
def test_a_valid_token_signs_in(site, visitor, token):
    site.provider.behave(STAFF, token=token)
    assert visitor.sign_in("ada").status == 200
    assert visitor.is_signed_in()
    assert "signed in" in last_event(site.console, visitor)


@pytest.mark.parametrize(
    ("reason", "token"),
    [
        ("wrong issuer", {"claims": {"iss": "https://localhost/other"}}),
        ("wrong audience", {"claims": {"aud": "other"}}),
        ("wrong audience", {"claims": {"aud": ["console", "other"]}}),
        ("wrong audience", {"claims": {"azp": "other"}}),
        ("wrong nonce", {"claims": {"nonce": "other"}}),
        ("wrong nonce", {"claims": {"nonce": None}}),
        ("token has expired", {"claims": {"exp": 1_700_000_000}}),
        ("invalid signature", {"key": "second"}),
        ("invalid signature", {"header": {"alg": "none"}}),
        ("a list of strings", {"claims": {"groups": 7}}),
    ],
)
def test_an_invalid_token_is_refused(site, visitor, reason, token):
    site.provider.behave(STAFF, token=token)
    assert_refused(site, visitor, visitor.authorize("ada"), reason)


@pytest.mark.parametrize(
    "habit",
    [
        {"response": {"expires_in": "3599", "scope": ["openid"]}},
        {"token": {"claims": {"groups": {"staff": {"1": "example.com"}}}}},
        {"token": {"claims": {"groups": ["staff"]}}, "redirected": "/me"},
    ],
    ids=["number-in-a-string", "roles-as-an-object", "failing-userinfo"],
)
def test_the_habits_of_real_providers_are_accepted(site, visitor, habit):
    site.provider.behave(STAFF, **habit)
    assert visitor.sign_in("ada").status == 200 and visitor.is_signed_in()


@pytest.mark.parametrize(
    ("claims", "reason"),
    [
        ({"groups": ["Staff", "guests"]}, 'has "Staff", "guests"'),
        ({"groups": "staff", "groups_verified": False}, "has not verified"),
    ],
)
def test_a_refusal_says_what_was_received(site, visitor, claims, reason):
    site.provider.behave({"carol": []}, token={"claims": claims})
    assert visitor.sign_in("carol").status == 403
    assert reason in last_event(site.console, visitor)


def test_a_state_works_once_and_only_in_its_browser(site, visitor):
    callback = visitor.authorize("ada")
    assert_refused(site, visitor, callback.replace("state=", "state=1"), "invalid state")
    assert_refused(site, visitor, callback.replace("state=", "other="), "invalid state")

    other = new_visitor(site)
    assert_refused(site, other, callback, "invalid state")
    other.redirect("/sign-in/sso")
    assert_refused(site, other, callback, "invalid state")

    # Neither those attempts nor a sign-in in a second tab have invalidated the first one.
    visitor.redirect("/sign-in/sso")
    assert visitor.request(callback).status == 200 and visitor.is_signed_in()
    del visitor.cookies["localhost"]["__Host-pontoon"]
    assert_refused(site, visitor, callback, "already used")


def test_a_foreign_or_negative_response_is_refused(site, visitor):
    assert_refused(site, visitor, visitor.authorize("ada").replace("iss=", "iss=x"), "wrong issuer")
    assert_refused(site, visitor, visitor.authorize("stranger"), "access_denied")

    # PKCE makes the provider refuse the code of another sign-in.
    code = re.compile(r"code=[^&]+")
    foreign = code.search(new_visitor(site).authorize("ada"))[0]
    assert_refused(site, visitor, code.sub(foreign, visitor.authorize("ada")), "invalid_grant")


@pytest.mark.parametrize(
    ("cause", "fault"),
    [
        ("Invalid subject", {"userinfo": {"sub": "other"}}),
        ("exceeds the limit", {"userinfo": {"padding": "x" * 2**20}}),
        ("unexpected HTTP status", {"redirected": "/me"}),
    ],
)
def test_invalid_userinfo_is_refused(site, visitor, cause, fault):
    site.provider.behave(STAFF, **fault)
    assert_refused(site, visitor, visitor.authorize("ada"), "invalid response", 502)
    assert cause in last_event(site.console, visitor)


def test_a_rotated_key_is_fetched_and_the_old_one_is_dropped(site, visitor):
    assert new_visitor(site).sign_in("ada").status == 200
    rotated = {"key": "second", "header": {"kid": "second"}}
    site.provider.behave(STAFF, published="second", token=rotated)
    assert new_visitor(site).sign_in("ada").status == 200

    site.provider.behave(STAFF, published="second")
    assert_refused(site, visitor, visitor.authorize("ada"), "invalid signature")


def test_access_follows_the_groups_of_the_latest_sign_in(site, visitor):
    site.provider.behave({"bob": ["guests"]}, token={"claims": {"groups": "staff"}})
    assert visitor.sign_in("bob").status == 200 and visitor.is_signed_in()

    site.provider.behave({"bob": ["guests"]})
    assert new_visitor(site).sign_in("bob").status == 403
    assert not visitor.is_signed_in()


def test_a_provider_cannot_sign_in_as_a_local_account(site, visitor):
    site.provider.behave({"operator": ["staff"]})
    assert visitor.sign_in("operator").status == 200
    assert visitor.request("/alerts").status == 403
    roles = {member["name"]: member["role"] for member in site.console.api("GET", "/members")[1]}
    assert (roles["operator"], roles["operator~2"]) == ("admin", "viewer")


def test_local_accounts_work_while_the_provider_is_down(site, new_console):
    site.provider.stop()
    try:
        console = new_console(*site.console.flags)
        visitor = Visitor(console, site.provider)
        assert visitor.request("/sign-in/sso").status == 502
        assert "discovery failed" in last_event(console, visitor)
        password = (console.dir / "operator-password").read_text().strip()
        sign_in_locally(visitor, "operator", password)
    finally:
        site.provider.start()

    site.provider.behave(STAFF)
    wait_for("a sign-in", lambda: Visitor(console, site.provider).sign_in("ada").status == 200)


def test_admins_see_the_configuration_without_the_secret(site):
    show = ["service", "sso", "--dir", site.console.dir]
    text = pontoon(*show).stdout
    assert site.provider.redirect_uri in text and re.search(r"payments +Payments +admin", text)

    output = pontoon(*show, "--output", "json").stdout
    assert json.loads(output)["provider"]["issuer"] == site.provider.issuer
    assert CLIENT_SECRET not in text + output


def test_check_validates_the_file(site):
    file = site.provider.dir / "checked.toml"
    valid = site.provider.config.read_text()
    command = ["console", "--check", "--dir", site.console.dir, "--oidc", file]
    command += ["--listen", f"127.0.0.1:{site.console.port}"]

    file.write_text("\ufeff" + valid.replace("\n", "\r\n").replace('"admin"', '" Admin "'))
    assert "requires --public-url" in pontoon(*command, check=False).stderr
    command += ["--public-url", site.nginx.url]
    pontoon(*command)

    for old, new, message in [
        ("https:", "ftp:", "must use https"),
        ("client-secret", "absent", "cannot read client_secret_file"),
        ("ca.pem", "client-secret", "no certificate found"),
        ("viewer", "owner", "unknown role"),
    ]:
        file.write_text(valid.replace(old, new))
        done = pontoon(*command, check=False)
        assert done.returncode != 0 and message in done.stderr
