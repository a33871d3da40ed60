"""Accounts in several organizations, and how a member's access ends."""

import contextlib
import http.client
import json
import ssl

import pytest
from test_pages import HOSTILE, Session

from harness import Console, pontoon, wait_for

NEW_PASSWORD = "correct horse battery"


@pytest.fixture(scope="module")
def console(tmp_path_factory):
    console = Console(tmp_path_factory.mktemp("accounts") / "console", ())
    try:
        console.start()
        yield console
    finally:
        console.stop()


def connect(console):
    context = ssl.create_default_context(cafile=console.dir / "ca.pem")
    connection = http.client.HTTPSConnection("localhost", console.port, timeout=60, context=context)
    return contextlib.closing(connection)


def call(console, token, method, path, body=None):
    """Returns the status, parsed body and headers of an API request with `token`."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    with connect(console) as connection:
        connection.request(method, "/api/v1" + path, body and json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.loads(response.read() or "null"), response.headers


def cli(console, *args):
    return pontoon("service", *args, "--dir", console.dir).stdout


def add_admin(console, name):
    password = cli(console, "add-member", "--name", name, "--role", "Admin").split()[-1]
    return Session(console, name, password), password


def secret_from(session, action, name, role="admin"):
    page = session.post("/members", action=action, name=name, role=role)
    assert page.status == 200, page.text
    return page.find(r'data-copy="([^"]*)"')


def tokens(console):
    listed = json.loads(cli(console, "tokens", "--output", "json"))
    return {token["name"]: token for token in listed}


def is_signed_in(session):
    return "Sign out" in session.get("/").text


def test_joining_and_switching_organizations(console):
    created = console.api("POST", "/organizations", {"name": HOSTILE, "admin": "eve"})[1]
    org = created["organization"]["id"]
    eve = Session(console, "eve", created["password"])
    ada, password = add_admin(console, "ada")
    earlier = Session(console, "ada", password)
    assert eve.post("/members", action="add-member", name="ADA", role="admin").status == 409

    def accept(session, code, current, new=NEW_PASSWORD):
        fields = {"code": code, "current": current, "password": new}
        return session.post("/members", action="accept-invitation", **fields)

    # Joining takes the account, the code and a new password.
    code = secret_from(eve, "invite", "Ada")
    assert ada.post("/organization", org=org).status == 404
    assert accept(eve, code, created["password"]).status == 409
    assert accept(ada, "guess", password).refusal("invitation-code")[0] == "guess"
    assert "must differ" in accept(ada, code, password, password).refusal("joining")[1]
    joined = accept(ada, f" {code}\r\n", password)
    assert "joined" in joined.result
    assert HOSTILE in joined.text and "<img src=x" not in joined.source
    assert not is_signed_in(earlier)
    assert accept(ada, code, NEW_PASSWORD, password).status == 409

    # A form from before the switch is refused.
    switched = ada.post("/organization", org=org)
    assert ada.post("/members", action="add-token", name="stale", role="admin").status == 403
    ada.csrf = switched.find(r'name="csrf" value="(\w+)"')
    token = secret_from(ada, "add-token", "fresh")
    assert call(console, token, "GET", "/me")[1]["org"] == org

    # Neither organization can reset the password. The console's token file can.
    for admin in eve, Session(console):
        page = admin.post("/members", action="reset-password", name="ada")
        assert page.status == 409 and "also belongs to another" in page.text
    namesake = cli(console, "add-token", "--name", "token file", "--role", "admin").split()[-1]
    change = {"role": "viewer", "reset_password": True}
    assert call(console, namesake, "PATCH", "/members/ada", change)[0] == 409
    assert is_signed_in(ada)
    password = cli(console, "reset-member-password", "--name", "ada").split()[-1]
    assert f"Members of {HOSTILE}" in Session(console, "ada", password).get("/members").text

    # Leaving one organization leaves the other intact, and it keeps an administrator.
    cli(console, "remove-member", "--name", "ada", "--yes")
    assert Session(console, "ada", password).post("/organization", org="main").status == 404
    assert call(console, token, "DELETE", "/members/eve")[0] == 204
    assert call(console, token, "DELETE", "/members/ada?revoke_tokens=true")[0] == 409
    assert call(console, token, "GET", "/me")[0] == 200


def test_a_demotion_ends_sessions_streams_tokens_and_invitations(console):
    bob, _ = add_admin(console, "bob")
    parent = secret_from(bob, "add-token", "parent")
    child = call(console, parent, "POST", "/tokens", {"name": "child", "role": "admin"})[1]
    listed = tokens(console)
    assert (listed["child"]["owner"], listed["child"]["last_used_ms"]) == ("bob", None)
    assert listed["parent"]["last_used_ms"] >= listed["parent"]["created_ms"]
    assert call(console, parent, "POST", "/invitations", {"name": "x", "role": "admin"})[0] == 201

    me = Session(console)
    question = me.post("/members", action="set-role", name="bob", role="viewer")
    assert " checked" in question.find(r'(<input id="revoke-tokens"[^>]*>)')
    assert "child (admin)" in question.text and is_signed_in(bob)

    with connect(console) as connection:
        cookie = f"__Host-pontoon={bob.cookies['__Host-pontoon']}"
        connection.request("GET", "/live", headers={"Cookie": cookie})
        stream = connection.getresponse()
        assert any(b"ping" in line for line in stream)
        fields = {"name": "bob", "role": "viewer", "revoke-tokens": "yes"}
        assert "revoked: parent, child" in me.post("/members", action="demote", **fields).result
        assert b"event: reload" in stream.read()

    assert not is_signed_in(bob)
    assert [call(console, t, "GET", "/me")[0] for t in (parent, child["secret"])] == [401, 401]
    assert console.api("GET", "/invitations") == (200, [])


def test_a_kept_token_is_reported_and_not_inherited(console):
    earlier = secret_from(add_admin(console, "cy")[0], "add-token", "earlier")
    status, _, headers = call(console, earlier, "DELETE", "/members/cy")
    assert (status, headers["Pontoon-Remaining-Tokens"]) == (204, "")

    namesake, _ = add_admin(console, "cy")
    later = secret_from(namesake, "add-token", "later")
    assert call(console, earlier, "GET", "/me")[0] == 401
    demoted = cli(console, "set-role", "--name", "cy", "--role", "viewer", "--keep-tokens")
    assert "kept the API token later" in demoted and "earlier" not in demoted
    assert console.api("DELETE", "/members/CY")[0] == 404
    assert "revoked the API token later" in cli(console, "remove-member", "--name", " cy ", "--yes")
    assert call(console, later, "GET", "/me")[0] == 401

    secret = cli(console, "add-token", "--name", "own", "--role", "viewer").split()[-1]
    assert call(console, secret, "GET", "/me")[0] == 200
    cli(console, "revoke-token", tokens(console)["own"]["id"])
    assert call(console, secret, "GET", "/me")[0] == 401


def test_invitations_and_organizations_on_the_command_line(console):
    cli(console, "add-organization", "--name", "Payments", "--admin", "pat")
    assert "Payments" in cli(console, "organizations")
    cli(console, "invite", "--name", "pat", "--role", "viewer")
    assert "pat" in cli(console, "invitations") and "pat" not in cli(console, "members")
    cli(console, "cancel-invitation", "--name", "pat")
    assert "pat" not in cli(console, "invitations")


def test_the_token_file_outlasts_the_first_account(new_console):
    console = new_console()
    add_admin(console, "dee")
    cli(console, "remove-member", "--name", "operator", "--yes")
    console.stop()
    console.start()
    assert [member["name"] for member in console.api("GET", "/members")[1]] == ["dee"]
    assert tokens(console)["token file"]["token_file"]


def test_changing_a_password_needs_the_current_one(new_console):
    # This test blocks sign-ins from its address, so it cannot share a console.
    flo, password = add_admin(new_console(), "flo")

    def change(current, new):
        return flo.post("/members", action="choose-password", current=current, password=new)

    assert flo.post("/members", action="reset-password", name="flo").status == 409
    assert "changed" in change(password, NEW_PASSWORD).result
    for _ in range(5):
        assert "is incorrect" in change(password, "x" * 12).refusal("chosen-current")[1]
    assert "too many" in change(NEW_PASSWORD, "x" * 12).refusal("chosen-current")[1]


def test_a_revocation_reaches_the_backup_of_the_database_early(console, tmp_path):
    wait_for("the first backup", lambda: list(console.dir.glob("archive/console/db-*")))
    token = console.api("POST", "/tokens", {"name": "brief", "role": "admin"})[1]["token"]["id"]
    cli(console, "revoke-token", token)
    place = ["--store", console.dir / "archive", "--master-key", console.dir / "master.key"]
    copy = tmp_path / "console.db"

    def is_backed_up():
        copy.unlink(missing_ok=True)
        pontoon("backup", "restore-console", *place, "--to", copy, check=False)
        return copy.exists() and f"{token} revoked".encode() in copy.read_bytes()

    wait_for("the backup", is_backed_up, 120)
