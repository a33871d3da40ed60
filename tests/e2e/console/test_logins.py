"""Client certificates from the console, token rules on its pages, and users without a password."""

import base64
import contextlib
import json
import socket
import subprocess
import time

import pytest
import redis
from test_pages import HOSTILE, Session
from test_settings_form import Form

from harness import Console, pontoon, wait_for
from kube.certificates import Authority
from logins import Issuer

ISSUER = "https://id.test"


class Logins:
    """The logins of one service, through the API and real connections."""

    def __init__(self, console, service_id, directory):
        self.console, self.id, self.dir = console, service_id, directory
        self.service, self.path = console.service(service_id), f"/services/{service_id}"

    def api(self, method, path, status=200, **body):
        got, reply = self.console.api(method, self.path + path, body or None)
        assert got == status, reply
        return reply

    def add_user(self, name):
        reply = self.api("POST", "/users", 201, name=name, preset="all", without_password=True)
        assert reply == {"password": ""}

    def issue(self, user):
        return self.api("POST", "/client-certificates", 201, user=user)

    def revoke(self, issued, status=204):
        self.api("DELETE", f"/client-certificates/{issued['serial']}", status)

    def settings(self):
        return {setting["name"]: setting["value"] for setting in self.api("GET", "/settings")}

    def events(self):
        return json.dumps(self.console.events(self.id))

    def client(self, issued):
        file = self.dir / f"{time.monotonic_ns()}.pem"
        file.write_text(issued["certificate"] + issued["key"])
        return self.service.client(password=None, ssl_certfile=file)

    def user_of(self, issued):
        """The user as which a certificate signs in, or None."""
        try:
            with self.client(issued) as client:
                return client.client_info()["user"]
        except redis.ConnectionError:
            return None


@pytest.fixture(scope="module")
def logins(tmp_path_factory):
    directory = tmp_path_factory.mktemp("logins")
    console = Console(directory / "console", ())
    try:
        console.start()
        yield Logins(console, console.create("hobbyist"), directory)
    finally:
        console.stop()


def wait_closed(logins, client_id):
    with logins.service.client() as observer:
        wait_for("the disconnect", lambda: not observer.client_list(client_id=[client_id]))


def test_a_certificate_signs_in_until_it_is_revoked(logins, tmp_path):
    own = Authority(tmp_path)
    certificate, key = own.issue("own", "/CN=app")
    foreign = {"certificate": certificate.read_text(), "key": key.read_text()}
    own_text = "# Our CA\n" + own.certificate.read_text()
    logins.api("PATCH", "/settings", settings={"tls-client-ca": own_text})

    logins.api("POST", "/client-certificates", 404, user="app")
    logins.add_user("app")
    for days in (0, 826):
        assert "1 to 825" in str(
            logins.api("POST", "/client-certificates", 422, user="app", days=days)
        )
    first, second = logins.issue("app"), logins.issue("app")
    assert first["changed_settings"] == ["tls-auth-clients=optional", "tls-auth-clients-user=CN"]
    assert second["changed_settings"] == []
    assert first["expires_ms"] - first["issued_ms"] == 90 * 86_400_000
    assert [logins.user_of(c) for c in (first, second, foreign)] == ["app"] * 3

    trusted = logins.settings()["tls-client-ca"]
    assert trusted.startswith(own_text) and trusted.count("BEGIN CERTIFICATE") == 2
    line = first["key"].splitlines()[1].encode()
    files = [file for file in logins.console.dir.glob("console.*") if file.is_file()]
    assert files and not any(line in file.read_bytes() for file in files)

    connected = logins.client(first)
    client_id = connected.client_id()
    logins.revoke(first)
    logins.revoke(first)
    wait_closed(logins, client_id)
    assert [logins.user_of(c) for c in (first, second, foreign)] == [None, "app", "app"]
    listed = logins.api("GET", "/client-certificates")
    assert [c["revoked_ms"] is None for c in listed] == [False, True]
    assert "key" not in listed[0]

    # A later user of the same name must not inherit the certificates.
    logins.api("DELETE", "/users/app", 204)
    logins.add_user("app")
    assert [logins.user_of(c) for c in (first, second)] == [None, None]
    assert logins.settings()["tls-client-crl"].count("BEGIN X509 CRL") == 1
    assert first["serial"] in logins.events() and "BEGIN" not in logins.events()


def test_a_restore_keeps_revocations_and_a_fork_is_independent(logins):
    logins.add_user("shop")
    kept, revoked = logins.issue("shop"), logins.issue("shop")
    wait_for("a backup", lambda: logins.api("POST", "/backups", base=True))
    logins.revoke(revoked)

    logins.service.client().set("later", 1)
    logins.api("POST", "/restore", 202, full_backup=True)
    wait_for("the restore", lambda: not logins.service.client().exists("later"))
    logins.console.wait_running(logins.id)
    assert [logins.user_of(c) for c in (kept, revoked)] == ["shop", None]

    fork_id = logins.api("POST", "/fork", 201, name="copy", plan="hobbyist")["service"]["id"]
    logins.console.wait_running(fork_id)
    fork = Logins(logins.console, fork_id, logins.dir)
    later, own = logins.issue("shop"), fork.issue("shop")
    assert [fork.user_of(c) for c in (kept, revoked, later, own)] == ["shop", None, None, "shop"]

    fork.revoke(later, 404)
    fork.revoke(kept)
    assert fork.user_of(kept) is None
    assert [logins.user_of(c) for c in (kept, later, own)] == ["shop", "shop", None]


def test_the_page_issues_and_revokes(logins):
    browser, path = Session(logins.console), logins.path + "/users"
    browser.post(path, action="add", name="web", preset="all")
    page = browser.post(path, action="issue", name="web", days="never")
    assert page.refusal("days")[0] == "never"

    page = browser.post(path, action="issue", name="web", days=" 2 days")
    issued = {
        "certificate": page.find(r'<pre id="certificate">([^<]*)'),
        "key": page.find(r'<pre id="private-key">([^<]*)'),
    }
    assert logins.user_of(issued) == "web"
    page = browser.get(path + "?logins=web")
    assert "PRIVATE KEY" not in page.text

    revoke = {"action": "revoke", "name": "web", "target": page.find(r'"target" value="(\w+)"')}
    assert "Revoke certificate of web?" in browser.post(path, **revoke).text
    assert logins.user_of(issued) == "web"
    assert "Revoked" in browser.post(path, **revoke, confirm="yes").text
    assert logins.user_of(issued) is None


def test_a_password_can_be_removed(logins):
    password = logins.api("POST", "/users", 201, name="old", preset="all")["password"]
    logins.api("DELETE", "/users/old/password", 204)
    for attempt in (password, "anything"):
        with pytest.raises(redis.AuthenticationError):
            logins.service.client(username="old", password=attempt).ping()
    logins.api("DELETE", "/users/default/password", 422)
    logins.api("DELETE", "/users/nobody/password", 404)


def encode(data):
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


class Signer:
    """An issuer's RSA key."""

    def __init__(self, directory):
        self.file = directory / "issuer.key"
        self.openssl("genrsa", "-out", self.file, "2048")
        modulus = self.openssl("rsa", "-in", self.file, "-noout", "-modulus").decode()
        modulus = bytes.fromhex(modulus.removeprefix("Modulus="))
        self.keys = {"keys": [{"kty": "RSA", "kid": "1", "n": encode(modulus), "e": "AQAB"}]}

    def openssl(self, *args, data=None):
        return subprocess.run(
            ["openssl", *args], input=data, check=True, capture_output=True
        ).stdout

    def token(self, subject):
        claims = {"iss": ISSUER, "aud": "cache", "sub": subject, "exp": int(time.time()) + 600}
        parts = ({"alg": "RS256", "kid": "1"}, claims)
        signed = ".".join(encode(json.dumps(part).encode()) for part in parts)
        signature = self.openssl("dgst", "-sha256", "-sign", self.file, data=signed.encode())
        return f"{signed}.{encode(signature)}"


def test_token_rules_in_the_forms(logins, tmp_path):
    browser, path = Session(logins.console), logins.path + "/users"
    page = browser.post(path, action="add", name="job", preset="all", without_password="yes")
    assert "Token rules of job" in page.text

    # The document is longer than an ordinary request, and a browser sends it with CRLF.
    signer = Signer(tmp_path)
    rule = {"issuer": ISSUER, "audience": "cache", "keys": signer.keys}
    rules = [{**rule, "user": "job", "claims": {"sub": "nightly"}}]
    rules += [{**rule, "user": "other", "claims": {"sub": f"n{n}"}} for n in range(250)]
    text = json.dumps(rules, indent=2)
    assert len(text) > 128 * 1024
    typed = {"token-rules": text.replace("\n", "\r\n"), "was.token-rules": ""}
    form = Form(browser, logins.path + "/settings").save(typed)
    assert logins.settings()["token-rules"] == text
    assert "no changes" in form.save({"token-rules": typed["token-rules"]}).page.result
    assert f"a text of {len(text)} bytes" in logins.events() and "nightly" not in logins.events()

    connected = logins.service.client(username="job", password=signer.token("nightly"))
    client_id = connected.client_id()
    assert 'sub = "nightly"' in browser.get(path).text
    target = browser.get(path + "?logins=job").find(r'"target" value="(\w+)"')

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        keys_url = f"https://127.0.0.1:{closed.getsockname()[1]}/keys"
        new = {"action": "add-rule", "name": "job", "issuer": ISSUER, "keys_url": keys_url}
        new |= {"audience": HOSTILE, "claims": "sub = a*\r\ngroup=b\r\n"}
        assert "at least one claim" in browser.post(path, **{**new, "claims": ""}).text
        page = browser.post(path, **new)
        assert HOSTILE in page.text and HOSTILE not in page.source
        assert browser.post(path, **new).status == 409
        saved = json.loads(logins.settings()["token-rules"])
        assert saved[:-1] == rules and saved[-1]["claims"] == {"sub": "a*", "group": "b"}

        browser.post(path, action="remove-rule", name="job", target=target, confirm="yes")
        wait_closed(logins, client_id)
        with pytest.raises(redis.AuthenticationError):
            logins.service.client(username="job", password=signer.token("nightly")).ping()

        logins.api("DELETE", "/users/job", 204)
    assert json.loads(logins.settings()["token-rules"]) == rules[1:]

    (file := tmp_path / "rules.json").write_text(text, encoding="utf-8-sig")
    change = ["--set-file", f"token-rules={file}", "--dir", logins.console.dir]
    pontoon("service", "settings", logins.path.split("/")[-1], *change)
    assert logins.settings()["token-rules"] == text


def test_the_page_says_why_keys_cannot_be_fetched_and_takes_a_private_ca(logins, tmp_path):
    browser, path = Session(logins.console), logins.path + "/users"
    logins.api("PATCH", "/settings", settings={"token-rules": ""})
    logins.add_user("batch")

    with contextlib.closing(Issuer(tmp_path)) as issuer:
        rule = {"action": "add-rule", "name": "batch", "issuer": issuer.url, "audience": "pontoon"}
        browser.post(path, **rule, claims="sub=other")

        def page():
            return browser.get(path + "?logins=batch").text

        wait_for("the error", lambda: f"cannot fetch the keys of {issuer.url}" in page())
        assert "certificate" in page().partition("cannot fetch the keys")[2].partition("Until")[0]
        assert "Keys cannot be fetched" in browser.get(path).text

        refused = browser.post(path, **rule, claims="sub=web", ca="ca.pem")
        assert refused.status == 422 and "not its name" in refused.text
        browser.post(path, **rule, claims="sub=web", ca=issuer.ca.pem.replace("\n", "\r\n"))
        wait_for("the keys", lambda: "Fetched" in page())
        assert logins.service.client(username="batch", password=issuer.token()).ping()
