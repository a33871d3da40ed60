"""The console's certificates stay valid, and its revocations stay in force, whatever else happens
to a service's settings or to the console's master key."""

import pytest
from test_logins import Logins
from test_standby_regions import Side, create_standby, wait_following

from harness import pontoon, stop_process, wait_for
from logins import Ca
from opentofu import Workspace, service_ids, tofu_binary

SERVICE = """
resource "pontoon_service" "shop" {
  name     = "shop"
  plan     = "hobbyist"
  settings = { %s }
}
"""


def issue_two(logins):
    """Returns a valid and a revoked certificate."""
    logins.add_user("app")
    valid, revoked = logins.issue("app"), logins.issue("app")
    logins.revoke(revoked)
    return valid, revoked


def as_issued(path):
    return {"certificate": path.read_text(), "key": ""}


def stored_keys(console):
    """The files of the console's database that contain a private key."""
    return [file for file in console.dir.glob("console.db*") if b"PRIVATE KEY" in file.read_bytes()]


@pytest.mark.separate
@pytest.mark.downloads(install=tofu_binary)
def test_terraform_and_files_keep_certificates_and_revocations(new_console, tmp_path):
    console = new_console()
    tofu = Workspace(tmp_path / "tofu", console)
    tofu.write(SERVICE % "")
    tofu.apply()
    logins = Logins(console, *service_ids(console), tmp_path)
    ca = Ca(tofu.dir)
    own, leaked = ca.issue("app"), ca.issue("app")
    certificates = [*issue_two(logins), as_issued(own), as_issued(leaked)]

    def users_after(settings):
        tofu.write(SERVICE % settings)
        tofu.apply()
        tofu.assert_settled()
        return [logins.user_of(certificate) for certificate in certificates]

    assert users_after("timeout = 60") == ["app", None, None, None]
    (tofu.dir / "own.crl").write_text(ca.revoke(leaked))
    named = 'tls-client-ca = file("clients-ca.pem"), tls-client-crl = file("own.crl")'
    assert users_after(named + ', tls-auth-clients = "yes"') == ["app", None, "app", None]
    assert users_after("") == ["app", None, None, None]

    (empty := tmp_path / "empty.crl").touch()
    files = ["--set-file", f"tls-client-ca={ca.path}", "--set-file", f"tls-client-crl={empty}"]
    pontoon("service", "settings", logins.id, *files, "--dir", console.dir)
    assert [logins.user_of(c) for c in certificates] == ["app", None, "app", None]

    # A value that is named explicitly applies, even if it is the default.
    assert users_after('tls-auth-clients = "no"') == [None] * 4

    removal = {"tls-client-ca": ""}
    assert "lock out 1 of" in logins.api("PATCH", "/settings", 409, settings=removal)["message"]
    current = {"tls-client-ca": logins.settings()["tls-client-ca"]}
    logins.api("PATCH", "/settings", settings=removal, expected=current)
    assert logins.api("GET", "/client-certificates") == []


@pytest.mark.separate
def test_the_ca_key_is_encrypted_and_the_master_key_can_be_rotated(new_console, tmp_path):
    console = new_console()
    logins = Logins(console, console.create("hobbyist"), tmp_path)
    first, revoked = issue_two(logins)
    assert stored_keys(console) == []

    wait_for("both copies of a key", lambda: len(list(console.dir.glob("archive/**/key"))) >= 2)
    stop_process(console.process)
    old, new = console.dir / "master.key", tmp_path / "new.key"
    pontoon("backup", "keygen", "--out", new)
    store = ["--store", console.dir / "archive", "--master-key", old]
    pontoon("backup", "rekey", *store, "--new-master-key", new)
    new.replace(old)
    console.start()
    console.wait_running(logins.id)

    second = logins.issue("app")
    assert [logins.user_of(c) for c in (first, revoked, second)] == ["app", None, "app"]
    logins.revoke(first)
    assert [logins.user_of(c) for c in (first, revoked, second)] == [None, None, "app"]


@pytest.mark.long
@pytest.mark.long_lease
def test_a_forced_promotion_gets_the_revocations_that_it_has_missed(new_console, tmp_path):
    console = new_console()
    east = Side(console, console.create("hobbyist", "east"))
    source = Logins(console, east.id, tmp_path)
    valid, revoked = issue_two(source)
    late = source.issue("app")
    west = create_standby(console, standby_of=east.id)
    wait_following(east, west)

    west.power("off")
    source.revoke(late)
    east.power("off")
    west.power("on")
    west.api("POST", "/standby/promote", {"force": True})

    west.wait_event("lost the revocation of 1 of")
    promoted = Logins(console, west.id, tmp_path)
    assert [promoted.user_of(c) for c in (valid, revoked, late)] == ["app", None, None]
