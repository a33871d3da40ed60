"""An API token has no more rights than its member, however the member loses them."""

import contextlib
import hashlib
import re
import shutil
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
from test_accounts import add_admin, call, cli, secret_from
from test_master_key import refusal
from test_pages import Session
from test_sso import csrf_token
from test_stored_secrets import FIXTURE, files_with, query, restart

from chromium import node_modules
from harness import Console, wait_for
from oidc import Provider, Visitor
from release_data import API_TOKEN, unpack

pytestmark = pytest.mark.long


def role_of(console, token):
    """The role with which `token` acts, or None if it is refused."""
    status, me, _ = call(console, token, "GET", "/me")
    assert status in (200, 401), me
    return me["role"] if status == 200 else None


def test_no_way_of_reducing_access_leaves_an_admin_token(new_console):
    console = new_console()
    me = Session(console)

    def patch(name, **fields):
        assert console.api("PATCH", f"/members/{name}", {"role": "viewer", **fields})[0] == 200

    def keep_on_command_line(name):
        cli(console, "set-role", "--name", name, "--role", "viewer", "--keep-tokens")

    ways = [
        (lambda name: console.api("DELETE", f"/members/{name}"), None),
        (patch, None),
        (lambda name: patch(name, revoke_tokens=False), "viewer"),
        (keep_on_command_line, "viewer"),
        (lambda name: me.post("/members", action="remove-member", name=name), None),
        (lambda name: me.post("/members", action="demote", name=name, role="viewer"), "viewer"),
    ]
    for number, (reduce_access, role) in enumerate(ways):
        name = f"admin{number}"
        token = secret_from(add_admin(console, name)[0], "add-token", name)
        child = call(console, token, "POST", "/tokens", {"name": "child", "role": "admin"})[1]
        reduce_access(name)

        for secret in token, child["secret"]:
            assert role_of(console, secret) == role, number
            regained = call(console, secret, "PATCH", f"/members/{name}", {"role": "admin"})
            assert regained[0] == (403 if role else 401)

    status, reply = console.api("DELETE", "/members/admin2?revoke_tokens=false")
    assert status == 409 and "cannot keep API tokens" in reply["message"]


def test_tokens_that_release_0_6_0_has_kept_lose_their_rights(new_console, tmp_path):
    directory = tmp_path / "console"
    unpack(FIXTURE, "console", directory)
    (directory / "token").write_text(API_TOKEN)
    query(directory, "INSERT INTO accounts (name, password) VALUES ('lee', 'x')")
    query(directory, "INSERT INTO accounts (name, issuer, subject) VALUES ('sam', 'i', 's')")
    for name, role in ("lee", "viewer"), ("sam", "admin"):
        query(directory, "INSERT INTO memberships VALUES (?, 'main', ?, 0, 0)", name, role)

    kept = {"demoted": ("lee", 0), "of-a-namesake": ("lee", 1), "unconfirmed": ("sam", 0)}
    for secret, owner in kept.items():
        sql = """INSERT INTO tokens
                 (id, name, org, role, hash, by, created_ms, owner, owner_removed)
                 VALUES (?1, ?1, 'main', 'admin', ?2, ?3, 0, ?3, ?4)"""
        query(directory, sql, secret, hashlib.sha256(secret.encode()).hexdigest(), *owner)

    console = new_console(directory=directory)
    assert [role_of(console, secret) for secret in kept] == ["viewer", None, None]
    assert "lee (removed)" in cli(console, "tokens")


@pytest.fixture
def site(tmp_path):
    console = Console(tmp_path / "console", [])
    url = f"https://localhost:{console.port}"
    provider = Provider(tmp_path / "provider", url)
    with provider.config.open("a") as config:
        config.write('[[mapping]]\ngroup = "leads"\norganization = "main"\nrole = "admin"\n')
    console.flags += ["--public-url", url, "--oidc", provider.config]

    with contextlib.ExitStack() as stack:
        for process in (provider, console):
            stack.callback(process.stop)
            process.start()
        yield SimpleNamespace(console=console, provider=provider)


def sign_in_and_create_token(site, user):
    visitor = Visitor(site.console, site.provider)
    assert visitor.sign_in(user).status == 200
    fields = {"action": "add-token", "name": user, "role": "admin"}
    fields["csrf"] = csrf_token(visitor, "/members")
    page = visitor.request("/members", urlencode(fields))
    if page.status == 303:
        page = visitor.request(page.location)
    return visitor, re.search(r'data-copy="([^"]*)"', page.text)[1]


@pytest.mark.downloads(install=node_modules)
def test_a_change_at_the_provider_needs_no_sign_in(site):
    console = site.console
    groups = {user: ["leads"] for user in ("demoted", "removed", "stays")}
    site.provider.behave(groups, refreshes=True)
    visitors, tokens = zip(*(sign_in_and_create_token(site, user) for user in groups), strict=True)

    def confirmed_until():
        listed = console.api("GET", "/tokens")[1]
        return next(t.get("confirmed_until_ms") for t in listed if t["name"] == "stays")

    def roles():
        return [role_of(console, token) for token in tokens]

    # The console asks at each start. The second time, it needs the refresh token's successor.
    site.provider.behave({"demoted": ["staff"], "stays": ["leads"]}, refreshes=True)
    for _ in range(2):
        before = confirmed_until()
        restart(console)
        wait_for("the refusals", lambda: roles() == [None, None, "admin"], 20)
        wait_for("the confirmation", lambda before=before: confirmed_until() > before)
    assert [visitor.is_signed_in() for visitor in visitors] == [False, False, True]

    [(stored,)] = query(console.dir, "SELECT refresh_token FROM accounts WHERE name = 'stays'")
    assert stored.startswith("encrypted-1:") and not files_with(console.dir, b"eyJ")

    copy = shutil.copytree(console.dir, console.dir.with_name("copy"))
    assert "the same sessions at the identity provider" in refusal(copy)

    # A refusal may only mean that the user has signed out at the provider.
    site.provider.behave(groups, refreshes=True)
    assert Visitor(console, site.provider).sign_in("removed").status == 200
    assert roles() == [None, "admin", "admin"]


@pytest.mark.downloads(install=node_modules)
def test_without_a_refresh_token_an_api_token_needs_a_recent_sign_in(site):
    console = site.console
    site.provider.behave({"ada": ["leads"]})
    visitor, token = sign_in_and_create_token(site, "ada")
    assert role_of(console, token) == "admin"

    twelve_hours_ms = 12 * 3600 * 1000
    sql = "UPDATE accounts SET confirmed_until_ms = confirmed_until_ms - ?"
    query(console.dir, sql, twelve_hours_ms)
    assert role_of(console, token) is None
    assert "refused until its creator signs in" in Session(console).get("/members").text

    assert visitor.sign_in("ada").status == 200
    assert role_of(console, token) == "admin"
