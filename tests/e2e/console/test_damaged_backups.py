"""Retention keeps the last good backup, and restores get past damaged and foreign files."""

import contextlib
import json
import os
import shutil
import signal
import sqlite3
import time
from pathlib import Path

import pytest
from test_restore_choices import Managed
from test_stored_secrets import query

from damage import both_copies
from harness import pontoon, stop_process, wait_for
from ports import free_port


class Shop(Managed):
    """A service with helpers for its current archive."""

    def __init__(self, console, plan):
        super().__init__(console, plan)
        self.archive = console.dir / "archive" / self.timeline()
        self.flags = ["--store", self.archive.parent, "--master-key", console.dir / "master.key"]
        self.flags += ["--service", self.archive.name, "--output", "json"]

    def archive_log(self):
        return json.loads(self.cli("backup", "--output", "json").stdout)[0]

    def manifests(self):
        return json.loads(pontoon("backup", "list", *self.flags).stdout)["manifests"]

    def file(self, backup):
        [name] = [m["part"]["name"] for m in self.manifests() if m["number"] == backup["number"]]
        return self.archive / name

    def verification(self, backup):
        states = {full["number"]: full["verification"] for full in self.window()["full_backups"]}
        return states.get(backup["number"])

    def problems(self, words, since_ms=0):
        events = [e for e in self.console.events(self.id) if e["at_ms"] > since_ms]
        return [e["text"] for e in events if e["kind"] == "problem" and words in e["text"]]

    def fork(self, **point):
        request = {"name": "copy", "plan": "hobbyist", **point}
        return self.console.api("POST", f"{self.path}/fork", request)

    def lose_disk(self):
        node = self.service.primary()
        os.rename(node["dir"], node["dir"] + "-gone")
        os.kill(node["pid"], signal.SIGKILL)
        shutil.rmtree(node["dir"] + "-gone")

    def wait_for_restore(self):
        def restored():
            return [e for e in self.console.events(self.id) if "restored to log" in e["text"]]

        wait_for("the restore", restored)
        self.console.wait_running(self.id)


def zero_16_bytes(path):
    for copy in both_copies(path):
        with copy.open("r+b") as file:
            file.seek(copy.stat().st_size // 2)
            file.write(bytes(16))


def with_two_full_backups(console, plan="startup"):
    """A service with the key `a` in one full backup, and also `b` in the next."""
    shop = Shop(console, plan)
    shop.command("SET", "a", 1)
    first = shop.back_up()
    shop.command("SET", "b", 1)
    return shop, first, shop.back_up()


@pytest.mark.parametrize(
    "damaged", ["before its verification", pytest.param("afterwards", marks=pytest.mark.long)]
)
def test_retention_keeps_the_only_good_backup(new_console, monkeypatch, tmp_path, damaged):
    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    if not faketime:
        pytest.skip("needs libfaketime")

    console = new_console()
    shop = Shop(console, "startup")
    shop.command("SET", "a", 1)
    good = shop.back_up()
    wait_for("the verification", lambda: shop.verification(good) == "verified")
    good_file = shop.file(good)

    shop.command("SET", "b", 1)
    bad = [shop.back_up()]
    if damaged == "afterwards":
        wait_for("the verification", lambda: shop.verification(bad[0]) == "verified")
        bad.append(shop.back_up())
    shop.command("SET", "c", 1)
    shop.cli("power", "off", "--wait")

    stop_process(console.process)
    for backup in bad:
        zero_16_bytes(shop.file(backup))
    # The newest backup must await its verification, even if the console was quick enough.
    with contextlib.closing(sqlite3.connect(console.dir / "console.db")) as database, database:
        pending = (f"unproven/{shop.id}", f"{shop.archive.name} {bad[-1]['number']}")
        database.execute("INSERT OR REPLACE INTO settings VALUES (?, ?)", pending)

    restarted_ms = (time.time() + 86400) * 1000
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(faketime))
        patch.setenv("FAKETIME", "+2d")
        patch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        console.start()

    wait_for("the verification to fail", lambda: shop.problems("cannot verify", restarted_ms))
    # Pruning has become due before that failure is reported.
    request = ("SELECT 1 FROM settings WHERE name = ?", f"prune-due/{shop.id}")
    wait_for("the pruning", lambda: not query(console.dir, *request))
    assert good_file.exists()
    target = ["--to", tmp_path / "restored", "--port", free_port()]
    restored = json.loads(pontoon("backup", "restore", *shop.flags, *target).stdout)
    assert restored["base"] == good["last"]
    assert restored["index"] == shop.manifests()[-1]["part"]["last"]["index"]


def test_a_fork_gets_past_a_damaged_full_backup_and_foreign_files(new_console):
    shop, _, newest = with_two_full_backups(new_console())
    damaged = shop.file(newest)
    zero_16_bytes(damaged)
    shop.command("SET", "c", 1)

    status, forked = shop.fork()
    assert status == 201, forked
    shop.console.wait_running(forked["service"]["id"])
    copy = shop.console.service(forked["service"]["id"]).client()
    assert sorted(copy.keys()) == [b"a", b"b", b"c"]
    assert shop.problems(damaged.name)
    assert shop.verification(newest) == "failed"

    for directory in ("", "manifest", "part"):
        (shop.archive / directory / ".DS_Store").touch()
    shop.command("SET", "d", 1)
    shop.archive_log()
    assert shop.window()["full_backups"][-1]["number"] > newest["number"]


@pytest.mark.broken_disk
def test_a_lost_disk_is_restored_past_a_damaged_full_backup(new_console):
    shop, _, newest = with_two_full_backups(new_console())
    damaged = shop.file(newest)
    zero_16_bytes(damaged)
    shop.lose_disk()

    shop.wait_for_restore()
    assert sorted(shop.command("KEYS", "*")) == [b"a", b"b"]
    assert shop.problems(damaged.name)


@pytest.mark.parametrize("damaged", ["log", pytest.param("manifest", marks=pytest.mark.long)])
@pytest.mark.broken_disk
def test_the_last_point_before_a_hole_is_offered(new_console, damaged):
    shop = Shop(new_console(), "hobbyist")
    shop.back_up()
    shop.command("SET", "before", 1)
    last = shop.archive_log()["last"]
    shop.command("SET", "after", 1)
    hole = shop.archive_log()
    manifest = shop.archive / "manifest" / f"{hole['number']:020}"
    zero_16_bytes(shop.file(hole) if damaged == "log" else manifest)
    shop.lose_disk()

    [option] = wait_for("an offer", lambda: shop.console.api("GET", shop.path)[1]["left"])
    assert option["confirm"] == f"archive@{last}"
    wait_for("the outage", lambda: shop.console.api("GET", shop.path)[1]["health"] == "down")
    status, refusal = shop.console.api("POST", f"{shop.path}/restore", {"index": last - 1})
    assert status == 422, refusal

    confirm = {"confirm": option["confirm"]}
    assert shop.console.api("POST", f"{shop.path}/recover", confirm)[0] == 202
    shop.wait_for_restore()
    assert shop.command("KEYS", "*") == [b"before"]


@pytest.mark.long
def test_backups_continue_after_a_damaged_manifest(new_console):
    shop, _, newest = with_two_full_backups(new_console())
    zero_16_bytes(shop.archive / "manifest" / f"{newest['number']:020}")
    shop.command("SET", "c", 1)

    status, forked = shop.fork()
    assert status == 201, forked
    assert shop.problems("took a new full backup, because the archive is damaged")
    shop.console.wait_running(forked["service"]["id"])
    assert shop.console.service(forked["service"]["id"]).client().dbsize() == 3


@pytest.mark.long
def test_an_undelete_gets_past_a_missing_full_backup(new_console):
    shop, _, newest = with_two_full_backups(new_console())
    missing = shop.file(newest)
    shop.console.api("DELETE", shop.path)
    wait_for("the deletion", lambda: shop.console.api("GET", "/deleted-services")[1])
    for copy in both_copies(missing):
        copy.unlink()

    done = pontoon("backup", "verify", *shop.flags, check=False)
    assert "is missing from the archive" in done.stderr
    assert shop.console.api("POST", f"/deleted-services/{shop.id}/restore", {})[0] < 300
    [restored] = wait_for("the service", lambda: shop.console.api("GET", "/services")[1])
    restored = restored["service"]["id"]
    shop.console.wait_running(restored)
    assert shop.console.service(restored).client().dbsize() == 2
    assert any(missing.name in event["text"] for event in shop.console.events(restored))


@pytest.mark.parametrize(
    ("plan", "action"),
    [
        ("startup", "delete"),
        pytest.param("hobbyist", "delete", marks=pytest.mark.long),
        pytest.param("startup", "restore", marks=pytest.mark.long),
    ],
)
def test_disks_are_not_deleted_for_an_archive_with_unnoticed_damage(new_console, plan, action):
    shop = Shop(new_console(), plan)
    shop.command("SET", "a", 1)
    full = shop.back_up()
    wait_for("the verification", lambda: shop.verification(full) == "verified", 120)
    shop.command("SET", "b", 1)
    log = shop.archive_log()
    zero_16_bytes(shop.file(full if plan == "hobbyist" else log))
    shop.command("SET", "c", 1)

    service_id = shop.id
    if action == "delete":
        shop.cli("delete", "--yes", "--wait")
        shop.cli("undelete", "--wait")
        [restored] = shop.console.api("GET", "/services")[1]
        service_id = restored["service"]["id"]
    else:
        replaced = shop.timeline()
        shop.restore("--full-backup")
        shop.restore("--timeline", replaced)
    assert shop.console.service(service_id).client().dbsize() == 3
