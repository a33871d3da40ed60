"""Services that a restored database lacks return to their organizations."""

import contextlib
import json
import shutil
import sqlite3

import pytest
from test_pages import Session
from test_stored_secrets import query

from harness import pontoon, stop_process, wait_for

pytestmark = pytest.mark.long


def add_organization(console, name):
    """Returns the ID of a new organization and the headers of its admin's requests."""
    request = {"name": name, "admin": name, "token_name": "first"}
    created = console.api("POST", "/organizations", request)[1]
    headers = {"Authorization": f"Bearer {created['first_token']['secret']}"}
    return created["organization"]["id"], headers


def create(console, headers, name, **fields):
    request = {"name": name, "plan": "hobbyist", **fields}
    status, created = console.api("POST", "/services", request, headers)
    assert status == 201, created
    path = f"/services/{created['id']}"
    wait_for(name, lambda: console.api("GET", path, None, headers)[1]["health"] == "running", 120)
    return created["id"]


def test_a_service_returns_to_its_organization(new_console, tmp_path):
    console = new_console()
    database, backup = console.dir / "console.db", tmp_path / "backup.db"
    services = console.dir / "services"
    kept, kept_admin = add_organization(console, "kept")
    with contextlib.closing(sqlite3.connect(database, 60)) as connection:
        connection.execute("VACUUM INTO ?", [str(backup)])
    lost, lost_admin = add_organization(console, "lost")

    # Earlier releases did not write the file, so the console adds it when it starts.
    earlier = create(console, kept_admin, "earlier")
    stop_process(console.process)
    (services / earlier / "organization").unlink(missing_ok=True)
    console.start()

    wide = create(console, lost_admin, "wide", shards=2)
    corrupt = create(console, kept_admin, "corrupt")
    outside = create(console, None, "outside")
    stop_process(console.process)
    (services / corrupt / "organization").write_text("")
    (services / outside / "organization").unlink(missing_ok=True)
    for file in console.dir.glob("console.db*"):
        file.unlink()
    shutil.copy(backup, database)
    console.start()

    owners = {earlier: kept, wide: lost, f"{wide}-shard-1": lost, outside: "main"}
    assert dict(query(console.dir, "SELECT id, org FROM services")) == owners
    assert "organization is corrupt; write the ID" in console.log.read_text()
    assert console.api("GET", f"/services/{earlier}", None, kept_admin)[0] == 200
    for hidden in earlier, wide, corrupt:
        assert console.api("GET", f"/services/{hidden}")[0] == 404

    # An event tells Main how the token file opens the organization that the backup lacks.
    problems = console.api("GET", "/events?kind=problem")[1]
    assert sum(f"reset-admin-password {lost}" in event["text"] for event in problems) == 1
    reset = ["reset-admin-password", lost, "--dir", console.dir, "--output", "json"]
    password = json.loads(pontoon("service", *reset).stdout)["password"]
    assert "wide" in Session(console, lost, password).get(f"/services/{wide}").text
