"""The pages show the progress and the outcome of long jobs, and a reload repeats no action.

With PONTOON_SCREENSHOTS=DIR, the tests save a picture of each state that they check.
"""

import re

import pytest
from test_browser import check_layout
from test_damaged_backups import Shop, zero_16_bytes
from test_pages import Session

from chromium import Browser, node_modules
from disk_keys import disk_key, new_key
from harness import wait_for
from ports import free_port
from shards import unavailable_archive

pytestmark = [
    pytest.mark.browser,
    pytest.mark.heavy,
    pytest.mark.long,
    pytest.mark.long_lease,
    pytest.mark.downloads(install=node_modules),
    pytest.mark.step(name="browser"),
]

COMMAND_LINE = re.compile(r"--[a-z]|SIG[A-Z]|signal|`pontoon|\{")


@pytest.fixture
def console(new_console, tmp_path):
    return new_console("--disk-key", new_key(tmp_path / "disk.key"))


@pytest.fixture
def me(console, tmp_path):
    browser = Browser(console, tmp_path)
    with browser.driver:
        browser.sign_in()
        yield browser
        assert browser.errors() == []


def sees_job(me, state, words, picture):
    """Waits, without a reload, until the newest job in `state` shows `words`."""
    me.sees(words, f".job.{state}", 120)
    assert not COMMAND_LINE.search(me.text("#now")), me.text("#now")
    check_layout(me, f"job-{picture}")


def test_backups_restores_and_forks(console, me):
    shop = Shop(console, "startup")
    shop.command("SET", "key", "old")
    me.go(f"{shop.path}/backups")
    me.follow("Back up now")
    sees_job(me, "finished", "The backup was taken and verified", "backup")
    me.follow("Dismiss")
    assert me.path.endswith("/backups") and me.text(".job") == ""

    def restore_the_full_backup():
        me.go(f"{shop.path}/backups")
        me.click("[aria-labelledby=restore-title] [name=state][value*='@']")
        me.follow("Restore")
        me.fill("#confirm", "shop")
        me.follow("Restore service")
        assert me.text(".notice.success") == ""

    shop.command("SET", "key", "new")
    for full_backup in shop.window()["full_backups"]:
        zero_16_bytes(shop.file(full_backup))
    restore_the_full_backup()
    sees_job(me, "failed", "The data was not replaced", "failed-restore")
    assert me.text(".job.finished") == "" and me.accessibility_violations() == []
    me.sees_status("running")
    assert shop.command("GET", "key") == b"new"

    console.process.kill()
    console.process.wait()
    console.start()
    me.go(shop.path)
    me.sees("Restore to the full backup", ".job.failed")
    me.errors()

    console.wait_running(shop.id)
    shop.back_up()
    me.go(f"{shop.path}/backups")
    me.sees("The backup was taken and verified", ".job.finished", 120)
    restore_the_full_backup()
    sees_job(me, "running", "Restore to the full backup", "restoring")
    me.sees("Restored to log index", "#now", 120)
    assert me.text(".job.failed") == ""
    me.sees_status("running")

    me.fill("#fork-name", "copy")
    me.follow("Fork")
    me.go(f"{shop.path}/backups")
    sees_job(me, "finished", "Creation of the fork copy: finished", "fork")


def test_imports(console, me, new_peer):
    source = new_peer()
    source.client().set("imported", 1)
    shop = Shop(console, "hobbyist")
    shop.command("SET", "own", 1)

    def start(uri, replace=False):
        me.go(f"{shop.path}/data")
        me.fill("#source", uri)
        if replace:
            me.click("#replace")
        me.follow("Import")

    start(f"redis://127.0.0.1:{free_port()}")
    sees_job(me, "failed", "Import from redis://127.0.0.1", "unreachable-source")
    start(source.uri)
    sees_job(me, "failed", "Delete existing data first", "refused-import")
    assert "following" not in me.text() and "Cut over" not in me.text()

    def confirm(name):
        me.fill("#confirm", name)
        me.follow("Delete and import")

    start(source.uri, replace=True)
    check_layout(me, "job-import-confirmation")
    confirm("other")
    me.sees("nothing was deleted", ".confirm")
    assert shop.command("KEYS", "*") == [b"own"]
    confirm("shop")
    sees_job(me, "running", "following the source", "following")
    me.follow("Stop")
    sees_job(me, "doubtful", ": stopped", "stopped-import")

    start(source.uri, replace=True)
    confirm("shop")
    me.follow("Cut over")
    sees_job(me, "finished", "the data is complete", "import")
    assert shop.command("KEYS", "*") == [b"imported"]

    me.follow("Export")
    me.click("form.card > button")
    wait_for("the download", lambda: list(me.downloads.glob("*.rdb")))
    me.go(f"{shop.path}/data")
    sees_job(me, "finished", "The whole file was sent", "export")


def test_changes_of_the_nodes(console, me, tmp_path):
    shop = Shop(console, "hobbyist")
    me.go(shop.path)
    me.follow("Resize")
    me.click("[name=tier][value=startup]")
    me.follow("Change plan")
    sees_job(me, "finished", "All nodes have the new plan", "plan")
    me.follow("Dismiss", "Encryption", "Encrypt disks")
    sees_job(me, "finished", "Encryption of the disks: finished", "encryption")
    key_id = disk_key("rotate", tmp_path / "disk.key")
    sees_job(me, "finished", "Rotation of the disk key: finished", "key-rotation")
    me.sees(key_id, ".job.finished")

    with unavailable_archive(console):
        request = {"shards": 2, "observe_seconds": 0}
        assert console.api("POST", f"{shop.path}/reshard", request)[0] == 200
        sees_job(me, "running", "Latest problem", "blocked-resharding")
    sees_job(me, "finished", "The service now has 2 shards", "resharding")


def test_a_reload_creates_no_second_token_and_an_organization_is_renamed(console, me):
    me.follow("Members")
    me.fill("#token-name", "once")
    me.follow("Create a token")
    me.sees("Copy it now")
    me.navigate(me.driver.refresh)
    assert me.text("h1") == "Members of Main" and "Copy it now" not in me.text()
    assert [token["name"] for token in console.api("GET", "/tokens")[1]].count("once") == 1

    me.fill("#org-new-name", "Payments")
    me.follow("Rename")
    assert me.text("h1") == "Members of Payments"
    check_layout(me, "job-renamed-organization")


def test_a_repeated_form_has_no_effect_without_scripts(console):
    console.api("POST", "/members", {"name": "ada", "role": "viewer"})
    user = Session(console)

    def form():
        """The hidden fields that a browser sends with a reset."""
        source = user.get("/members").source
        hidden = re.findall(r'type="hidden" name="(csrf|page-id)" value="(\w+)"', source)
        return dict(hidden, action="reset-password", name="ada")

    fields = form()
    password = user.post("/members", **fields).find(r'data-copy="([^"]*)"')
    again = user.post("/members", **fields)
    assert again.status == 409 and "already submitted" in again.text
    assert "Members of" in Session(console, "ada", password).get("/members").text
    assert "New password for ada" in user.post("/members", **form()).text
