"""A daily backup that never completes raises an alert, although nothing fails."""

import contextlib
import json
import sqlite3
import time

import pytest

from harness import wait_for

OVERDUE = "no full backup has been taken and verified for 30 hours"


def is_verification_pending(console, service_id):
    with contextlib.closing(sqlite3.connect(console.dir / "console.db", timeout=60)) as database:
        sql = "SELECT 1 FROM settings WHERE name = ?"
        return bool(database.execute(sql, [f"unproven/{service_id}"]).fetchall())


def backdate_verifications(console, service_id, hours):
    name = f"verifications/{service_id}"
    with contextlib.closing(sqlite3.connect(console.dir / "console.db")) as database, database:
        [(text,)] = database.execute("SELECT value FROM settings WHERE name = ?", [name])
        outcomes = json.loads(text)
        for outcome in outcomes:
            outcome["result"]["Ok"] -= hours * 3_600_000
        sql = "UPDATE settings SET value = ? WHERE name = ?"
        database.execute(sql, [json.dumps(outcomes), name])


@pytest.mark.timeout(420)
def test_an_overdue_full_backup_raises_an_alert(new_console):
    console = new_console()
    service_id = console.create("hobbyist")
    path = f"/services/{service_id}"

    def has_event(start):
        return any(event["text"].startswith(start) for event in console.events(service_id))

    def is_verified():
        backups = console.api("GET", f"{path}/recovery-window")[1]["full_backups"]
        return backups and backups[-1]["verification"] == "verified"

    wait_for("the first verification", is_verified, 120)
    # A console that is stopped before it has made pruning due verifies the backup again.
    wait_for("its record", lambda: not is_verification_pending(console, service_id))
    console.process.terminate()
    console.process.wait()
    backdate_verifications(console, service_id, 31)
    console.start()

    wait_for("the alert", lambda: has_event(OVERDUE), 120)
    page = console.request("GET", "/metrics")[1]
    [line] = [line for line in page.splitlines() if line.startswith("pontoon_service_verified_")]
    assert time.time() - float(line.split()[-1]) > 30 * 3600

    assert console.api("POST", f"{path}/backups", {"base": True})[0] == 200
    wait_for("the alert's end", lambda: has_event(f"resolved: {OVERDUE}"), 120)
