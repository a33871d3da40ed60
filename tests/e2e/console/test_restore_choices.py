"""A restore reaches the chosen state, can be undone, and refuses a plan that is too small."""

import contextlib
import json

import pytest
import redis
from test_pages import Session
from test_sizes import PLACE, PLAN, resize

from harness import pontoon, wait_for


class Managed:
    """A console's service, through the command line and the API."""

    def __init__(self, console, plan):
        self.console = console
        self.id = console.api("POST", "/services", {"name": "shop", "plan": plan})[1]["id"]
        self.path = f"/services/{self.id}"
        self.service = console.service(self.id)
        console.wait_running(self.id)

    def cli(self, verb, *args, **options):
        place = ["--dir", self.console.dir, "--url", f"https://localhost:{self.console.port}"]
        return pontoon("service", verb, self.id, *args, *place, **options)

    def restore(self, *args, **options):
        return self.cli("restore", *args, "--yes", "--wait", **options)

    def back_up(self):
        """Takes a full backup and returns its description."""
        return json.loads(self.cli("backup", "--full", "--output", "json").stdout)[0]

    def command(self, *words):
        """Runs a command that can be repeated."""
        return wait_for(words[0], lambda: [self.service.client().execute_command(*words)])[0]

    def timeline(self):
        return self.service.status()["cluster_id"]

    def timelines(self):
        """The timelines that have backups, oldest first."""
        files = self.console.api("GET", f"{self.path}/backups")[1]
        return list(dict.fromkeys(file["timeline"] for file in files))

    def window(self):
        return self.console.api("GET", f"{self.path}/recovery-window")[1]


def flushed_hobbyist(console):
    """A service with the key `good` in its full backup, and only `later` in its latest state."""
    shop = Managed(console, "hobbyist")
    shop.command("SET", "good", 1)
    shop.back_up()
    shop.command("FLUSHALL")
    shop.command("SET", "later", 1)
    return shop


def test_a_hobbyist_restores_its_full_backup_and_undoes_that(new_console):
    shop = flushed_hobbyist(new_console())
    first = shop.timeline()
    user = Session(shop.console)
    tab = f"{shop.path}/backups"

    assert "changes nothing" in user.post(tab, action="review-restore").text
    latest, full = shop.window()["restore_options"]
    assert full["full_backup"] and full["time_ms"] < latest["time_ms"]
    assert full["description"] in shop.cli("restore", check=False).stderr
    assert full["description"] in user.get(tab).text
    for request, status in [
        ({"full_backup": True, "index": 1}, 422),
        ({"time": "1s ago"}, 422),
        ({"timeline": "../other"}, 409),
    ]:
        assert shop.console.api("POST", f"{shop.path}/restore", request)[0] == status

    done = shop.restore("--full-backup")
    assert full["description"] in done.stdout and "changes nothing" not in done.stderr
    assert shop.command("KEYS", "*") == [b"good"]
    assert "node ready" in shop.cli("logs", "--node", 1).stdout
    assert "replaced by a restore" in user.get(f"{shop.path}/logs").text
    assert f"--timeline {first}" in shop.cli("backups").stdout

    assert f'name="state" value="{first}"' in user.get(tab).source
    question = user.post(tab, action="review-restore", state=first)
    state = question.find(r'name="state" value="([^"]*)"')
    started = user.post(tab, action="restore", state=state, name="shop")
    assert "Restore to the last state before the restore" in started.text
    wait_for("the replaced state", lambda: shop.command("KEYS", "*") == [b"later"], 120)


@pytest.mark.long
def test_a_restore_that_changes_nothing_warns_and_keeps_the_good_backup(new_console):
    shop = flushed_hobbyist(new_console())
    first = shop.timeline()

    done = shop.restore()
    assert shop.command("KEYS", "*") == [b"later"]

    # Pruning follows each verification, so it has run once when the second one is over.
    for _ in range(2):
        shop.back_up()
        wait_for("the verification", lambda: shop.window()["full_backups"][-1]["verified_ms"])
    assert first in shop.timelines()
    assert "warning: this restore changes nothing" in done.stderr

    fork = ["--name", "copy", "--plan", "hobbyist", "--wait", "--output", "json"]
    forked = json.loads(shop.cli("fork", "--timeline", first, "--full-backup", *fork).stdout)
    copy = shop.console.service(forked["service"]["id"])
    assert wait_for("the fork's data", lambda: copy.client().keys()) == [b"good"]


@pytest.mark.long
def test_writes_that_could_not_be_archived_survive_a_restore(new_console):
    shop = Managed(new_console(), "business")
    good = shop.back_up()
    first = shop.timeline()

    shop.restore("--index", good["last"])
    second = shop.timeline()
    with store_blocked(shop.console.dir / "archive" / second):
        shop.command("SET", "unarchived", 1)
        done = shop.restore("--timeline", first, "--full-backup")
        assert "cannot archive the latest log" in done.stderr
        assert shop.command("KEYS", "*") == []

        refused = shop.restore("--timeline", second, check=False)
        assert "cannot archive the last writes" in refused.stderr

    third = shop.back_up()["timeline"]
    shop.restore("--timeline", second)
    assert shop.command("KEYS", "*") == [b"unarchived"]
    assert shop.timelines()[:3] == [first, second, third]
    assert not list(shop.service.dir.glob(f"replaced/{second}/*/data"))


@contextlib.contextmanager
def store_blocked(archive):
    """Makes one timeline's archive unusable, by putting a file in the place of its directory."""
    aside = archive.parent.with_name("aside")
    archive.mkdir(exist_ok=True)
    archive.rename(aside)
    archive.touch()
    yield
    archive.unlink()
    aside.rename(archive)


def fill(shop):
    """Writes until the service refuses, and returns the number of keys."""
    client = shop.service.client()
    with pytest.raises(redis.OutOfMemoryError):
        for number in range(1000):
            client.set(number, bytes(500_000))
    return client.dbsize()


@pytest.mark.long
def test_a_plan_that_is_too_small_is_refused_on_every_path(new_console, tmp_path):
    catalog = tmp_path / "catalog.toml"
    sizes = PLAN.format("startup-small", 64, 0) + PLAN.format("startup-large", 96, 0)
    catalog.write_text(PLACE + sizes)
    console = new_console("--catalog", catalog)
    shop = Managed(console, "startup-large")
    keys = fill(shop)
    full = ["--index", shop.back_up()["last"]]

    def assert_refused(verb, *args):
        done = shop.cli(verb, *args, "--wait", check=False)
        assert done.returncode == 1 and "allows only 44 MiB" in done.stderr, done
        return done.stderr

    fork = ["fork", "--name", "copy", "--plan", "startup-small"]
    assert_refused(*fork)
    assert_refused(*fork, *full)

    shop.command("FLUSHALL")
    shop.command("SET", "small", 1)
    wait_for("the downsize", lambda: [resize(console, shop.id, "startup-small")])
    assert_refused(*fork, *full)
    assert "was not stopped" in assert_refused("restore", *full, "--yes")
    assert shop.command("KEYS", "*") == [b"small"]

    resize(console, shop.id, "startup-large")
    shop.restore(*full)
    assert shop.command("DBSIZE") == keys

    console.api("DELETE", shop.path)
    wait_for("the deletion", lambda: console.api("GET", "/deleted-services")[1])
    assert_refused("undelete", "--plan", "startup-small")
    shop.cli("undelete", "--wait")
    (restored,) = console.api("GET", "/services")[1]
    assert console.service(restored["service"]["id"]).client().dbsize() == keys
