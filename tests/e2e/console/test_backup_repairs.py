"""The console keeps two copies of each file and two full backups, and avoids a corrupt node."""

import os
import shutil

import pytest
from test_damaged_backups import Shop

from damage import both_copies, corrupt_value, flip_bit
from harness import pontoon, stop_process, wait_for

pytestmark = pytest.mark.long_lease


def verified_backup(shop):
    full = shop.back_up()
    wait_for("the verification", lambda: shop.verification(full) == "verified", 120)
    return full


@pytest.mark.long
def test_a_hobbyist_keeps_two_full_backups(new_console):
    shop = Shop(new_console(), "hobbyist")
    oldest = shop.file(verified_backup(shop))
    kept = [verified_backup(shop)["number"] for _ in range(2)]

    wait_for("the pruning", lambda: not any(path.exists() for path in both_copies(oldest)))
    # This takes the lock that pruning holds.
    shop.cli("backup")
    assert [m["number"] for m in shop.manifests() if m["part"]["kind"] == "base"] == kept


def test_the_console_repairs_its_archives(new_console, tmp_path):
    console = new_console()
    shop = Shop(console, "startup")
    shop.back_up()
    key = (shop.archive / "key").read_bytes()

    flip_bit(shop.archive / "key")
    full = shop.file(shop.back_up())
    assert (shop.archive / "key").read_bytes() == key
    assert shop.problems("from their copies: key")

    shop.cli("power", "off", "--wait")
    own = console.dir / "archive/console"
    wait_for("a backup of the database", lambda: list(own.glob("copy/db-?")))
    stop_process(console.process)
    for path in [own / "key", *own.glob("db-?")]:
        path.unlink()
    pontoon("backup", "restore-console", *shop.flags[:4], "--to", tmp_path / "console.db")
    assert (tmp_path / "console.db").read_bytes().startswith(b"SQLite format 3")

    # No backup job runs for a service that an earlier release has powered off.
    shutil.rmtree(shop.archive / "copy")
    console.start()
    wait_for("the second copy", both_copies(full)[1].exists)
    assert (shop.archive / "copy/key").read_bytes() == key


def test_an_archive_that_has_disappeared_gets_no_new_key(new_console, tmp_path):
    shop = Shop(new_console(), "startup")
    first = verified_backup(shop)
    away = shop.archive.rename(tmp_path / "away")

    refused = shop.cli("backup", check=False)
    assert refused.returncode != 0 and "rolled back" in refused.stderr
    assert not list(shop.archive.glob("**/key"))

    shutil.copytree(away, shop.archive, dirs_exist_ok=True)
    assert shop.back_up()["number"] > first["number"]


@pytest.mark.long
@pytest.mark.broken_disk
def test_a_standby_that_a_backup_finds_corrupt_is_replaced(new_console):
    shop = Shop(new_console(), "business")
    standby = shop.service.standby()
    value = os.urandom(2000)
    shop.command("SET", "key", value)
    wait_for("the corruption", lambda: shop.back_up() and corrupt_value(standby, value))

    verified_backup(shop)
    wait_for("a new standby", lambda: shop.service.standby()["id"] != standby["id"], 180)
    assert any("corrupt" in event["text"] for event in shop.console.events(shop.id))
    assert not shop.problems("cannot verify")
