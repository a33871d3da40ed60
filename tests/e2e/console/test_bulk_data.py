"""Deleting keys by pattern and downloading exports, on the pages, in the API and in the CLI."""

import contextlib
import http.client
import json
import os
import pty
import signal
import ssl
import subprocess

import pytest
import redis
from test_data import HOSTILE, Browser

from harness import BIN, Console, pontoon, wait_for
from nginx import Nginx

FILL = "for i = ARGV[2], ARGV[3] do redis.call('SET', ARGV[1] .. i, i) end"


class Data:
    """One service's data."""

    def __init__(self, console, plan="hobbyist"):
        self.console, self.id = console, console.create(plan)
        self.service = console.service(self.id)
        self.redis, self.path = self.service.client(), f"/services/{self.id}"

    def api(self, method, route, body=None):
        return self.console.api(method, self.path + route, body)

    def cli(self, verb, *args, check=True):
        place = ["--dir", self.console.dir]
        return pontoon("service", verb, self.id, *args, *place, check=check, input="")

    def fill(self, prefix, count):
        for first in range(0, count, 10_000):
            self.redis.eval(FILL, 0, prefix, first, min(count, first + 10_000) - 1)

    def count(self, pattern):
        """Counts keys, and returns the deletion's route."""
        status, started = self.api("POST", "/data/deletions", {"pattern": pattern})
        assert status == 202, started
        route = f"/data/deletions/{started['id']}"
        assert self.result(route)["state"] == "counted"
        return route

    def result(self, route):
        def ended():
            deletion = self.api("GET", route)[1]
            return deletion["state"] not in ("counting", "deleting") and deletion

        return wait_for("the end of the pass", ended, 200)

    def held_deletion(self):
        """Starts deleting 5,000 keys at a primary whose writes are paused."""
        self.fill("held:", 5000)
        route = self.count("held:*")
        self.service.command("CLIENT", "PAUSE", "120000", "WRITE")
        assert self.api("POST", route + "/confirm")[1]["state"] == "deleting"
        return route

    def events(self, text):
        return [event for event in self.console.events(self.id) if text in event["text"]]

    def export(self):
        """Prepares an export, and returns the route of its file."""
        status, started = self.api("POST", "/data/exports")
        assert status == 202, started
        route = f"/data/exports/{started['id']}"
        wait_for("the export", lambda: self.api("GET", route)[1]["bytes"])
        return route + "/file"

    @contextlib.contextmanager
    def download(self, path, headers=None, via=None):
        via = via or self.console
        token = (self.console.dir / "token").read_text().strip()
        context = ssl.create_default_context(cafile=via.dir / "ca.pem")
        connection = http.client.HTTPSConnection("localhost", via.port, timeout=60, context=context)
        with contextlib.closing(connection):
            connection.request("GET", path, None, headers or {"Authorization": f"Bearer {token}"})
            response = connection.getresponse()
            assert response.status == 200
            yield response


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    console = Console(tmp_path_factory.mktemp("bulk") / "console", ())
    try:
        console.start()
        yield Data(console)
    finally:
        console.stop()


@pytest.fixture
def data(shared):
    shared.redis.flushall()
    return shared


@pytest.fixture(scope="module")
def browser(shared):
    password = (shared.console.dir / "operator-password").read_text().strip()
    return Browser(shared.console, "operator", password)


def reload_until(browser, path, text):
    return wait_for(text, lambda: text in (page := browser.get(path)).text and page)


def test_the_page_counts_and_then_deletes_only_the_matches(data, browser):
    other = data.service.client(db=3)
    other.mset({b"private:" + HOSTILE: 1, b"private:\xff": 1, "kept": 1})
    data.redis.set("private:0", 1)

    form = browser.get(data.path + "/data/delete-keys")
    assert browser.press(form, "Count keys", pattern=" ").invalid == ["pattern"]
    refused = browser.press(form, "Count keys", pattern=" private:* ", db="99999")
    assert (refused.status, refused.invalid) == (422, ["db"])

    path = browser.press(refused, "Count keys", db="3").form("Cancel")[0]
    question = reload_until(browser, path, "Delete 2 keys")
    assert r"private:\xff" in question.text and other.dbsize() == 3
    browser.press(question, "Delete 2 keys")
    reload_until(browser, path, "Deleted 2 keys.")
    assert (other.keys(), data.redis.dbsize()) == ([b"kept"], 1)
    assert browser.press(question, "Delete 2 keys").status == 409

    [event] = data.events("database 3 finished (keys counted: 2, deleted: 2)")
    assert event["by"] == "operator"
    assert not data.events("private")


def test_a_confirmation_covers_only_its_count(data):
    for body in ({}, {"pattern": ""}, {"pattern": "\ufeff\r\n"}, {"pattern": "a" * 1025}):
        assert data.api("POST", "/data/deletions", body)[0] == 422
    assert data.api("POST", "/data/deletions", {"pattern": "* "})[0] == 422

    empty = data.count("k*")
    data.fill("k", 3)
    few, withdrawn = data.count("k*"), data.count("k*")
    assert data.api("POST", withdrawn + "/cancel")[1]["state"] == "canceled"
    assert [data.api("POST", route + "/confirm")[0] for route in (empty, withdrawn)] == [409, 409]

    data.fill("k", 500)
    data.api("POST", few + "/confirm")
    assert data.result(few)["error"] == "many more keys match than were counted"
    assert data.redis.dbsize() == 500


def test_a_canceled_deletion_reports_how_much_it_deleted(data):
    route = data.held_deletion()
    assert data.api("POST", "/data/deletions", {"pattern": "*"})[0] == 409
    data.api("POST", route + "/cancel")
    data.service.command("CLIENT", "UNPAUSE")

    result = data.result(route)
    assert result["state"] == "canceled"
    assert 0 < data.redis.dbsize() == 5000 - result["deleted"]


def test_the_command_deletes_only_after_a_confirmation(data):
    data.fill("a:", 2500)
    data.fill("b:", 5)
    assert "2,500" in data.cli("delete-keys", "--pattern", "a:*", "--dry-run").stdout
    refused = data.cli("delete-keys", "--pattern", "a:*", check=False)
    assert refused.returncode == 1 and "--yes" in refused.stderr
    done = data.cli("delete-keys", "--pattern", "a:*", "--yes", "--output", "json")
    assert json.loads(done.stdout)["deleted"] == 2500
    assert json.loads(done.stdout)["id"] in data.cli("key-deletions").stdout

    command = [BIN, "service", "delete-keys", data.id, "--pattern", "*", "--dir", data.console.dir]
    for answer, expected in ((b"\n", (1, 5)), (b" Y \n", (0, 0))):
        keyboard, terminal = pty.openpty()
        os.write(keyboard, answer)
        code = subprocess.call(command, stdin=terminal, stderr=terminal, timeout=60)
        os.close(keyboard)
        os.close(terminal)
        assert (code, data.redis.dbsize()) == expected


@pytest.mark.long
def test_ctrl_c_cancels_a_deletion(data):
    data.fill("k", 200_000)
    args = ["delete-keys", data.id, "--pattern", "*", "--yes", "--dir", data.console.dir]
    with subprocess.Popen([BIN, "service", *args], stderr=subprocess.PIPE, text=True) as command:
        assert any(line.startswith("deleting") for line in command.stderr)
        command.send_signal(signal.SIGINT)
        message = command.stderr.read()
    assert command.returncode == 1
    assert f"canceled: deleted {200_000 - data.redis.dbsize():,} of 200,000" in message


def test_an_export_ignores_the_allow_list_and_can_be_imported(data, tmp_path):
    def allow(networks):
        change = {"settings": {"allow-list": networks}, "confirm": True}
        assert data.api("PATCH", "/settings", change)[0] == 200

    data.fill("k", 1000)
    data.service.client(db=2).set(b"\xff", b"\x00", ex=1000)
    file = tmp_path / "dump.rdb"
    file.write_text("precious")
    assert "--force" in data.cli("export", file, check=False).stderr
    assert file.read_text() == "precious"

    data.redis.connection_pool.disconnect()
    allow("127.0.0.9/32")
    result = json.loads(data.cli("export", file, "--force", "--output", "json").stdout)
    allow("")
    assert (file.stat().st_size, file.stat().st_mode & 0o777) == (result["bytes"], 0o600)
    assert list(tmp_path.iterdir()) == [file]
    assert data.events(f"RDB export started ({result['bytes']} bytes)")[0]["by"]

    wait_for("access", data.redis.flushall)
    pontoon("import", file, "--dir", data.service.dir)
    assert data.redis.dbsize() == 1000
    assert 0 < data.service.client(db=2).ttl(b"\xff") <= 1000


@pytest.mark.long
def test_a_full_service_deletes_a_million_keys(data):
    data.fill("k", 1_000_000)
    with pytest.raises(redis.exceptions.OutOfMemoryError):
        for n in range(1000):
            data.redis.set(f"large{n}", b"x" * (1 << 20))

    route = data.count("k*")
    data.api("POST", route + "/confirm")
    result = data.result(route)
    assert (result["state"], result["matched"], result["deleted"]) == ("done", 10**6, 10**6)


def test_the_page_downloads_a_snapshot_once(data, browser):
    data.redis.set("before", 1)
    path = data.path + data.export().replace("exports", "export").removesuffix("/file")
    link = browser.get(path).link("Download")
    data.redis.set("after", 1)

    cookies = "; ".join(f"{name}={value}" for name, value in browser.cookies.items())
    with data.download(link, {"Cookie": cookies}) as response:
        assert response.headers["Content-Disposition"].endswith('.rdb"')
        file = response.read()
    assert file.startswith(b"REDIS") and b"before" in file and b"after" not in file

    again = browser.get(link)
    assert again.status == 404 and "already downloaded" in again.text
    assert browser.press(again, "Export").status == 200


@pytest.mark.long
def test_redis_loads_an_export(new_console, new_peer, tmp_path):
    data = Data(new_console())
    data.fill("k", 1000)
    data.cli("export", tmp_path / "dump.rdb")
    peer = new_peer("redis-7.2", "--dir", tmp_path)
    assert wait_for("the keys", peer.client().dbsize) == 1000


@pytest.mark.long
def test_abandoned_and_cut_off_downloads_end_visibly(new_console, launch):
    data = Data(new_console())
    nginx = launch(Nginx, data.console.port)
    for n in range(48):
        data.redis.set(n, os.urandom(1 << 20))

    def download():
        return data.download(f"/api/v1{data.path}{data.export()}", via=nginx)

    with download() as response:
        assert response.read(5) == b"REDIS"
    wait_for("the event", lambda: data.events("incomplete: the client disconnected"))

    with download() as response:
        data.service.command("CLIENT", "KILL", "TYPE", "replica")
        with pytest.raises(http.client.IncompleteRead):
            response.read()
    assert data.events("incomplete: the primary closed the connection")

    unclaimed = data.export()
    with data.download(f"/api/v1{data.path}{data.export()}"):
        assert data.api("POST", "/data/exports")[0] == 409
        wait_for("the event", lambda: data.events("the client stopped reading"), 120)
    assert data.api("GET", unclaimed)[0] == 404


@pytest.mark.long
def test_a_deletion_continues_after_a_failover(new_console):
    data = Data(new_console(), "premium")
    data.fill("k", 300_000)
    data.redis.set("other", 1)
    route = data.count("k*")
    assert data.api("POST", route + "/confirm")[1]["state"] == "deleting"
    data.service.kill_primary()
    assert data.result(route)["state"] == "done"
    assert data.service.client().keys() == [b"other"]


@pytest.mark.long
def test_a_restore_restart_or_power_off_stops_a_deletion(new_console):
    data = Data(new_console())
    data.fill("held:", 5000)
    wait_for("a backup", lambda: data.api("POST", "/backups", {"base": True})[0] == 200)
    earlier, running = data.count("*"), data.held_deletion()
    assert data.api("POST", "/restore", {"full_backup": True})[0] == 202
    assert "restored" in data.result(running)["error"]
    data.console.wait_running(data.id)
    status, refusal = data.api("POST", earlier + "/confirm")
    assert status == 409 and "was restored" in refusal["message"]
    assert wait_for("the data", data.redis.dbsize) == 5000

    running = data.held_deletion()
    data.console.process.kill()
    data.console.process.wait()
    data.console.start()
    assert data.api("GET", running)[0] == 404
    assert data.events("is incomplete: the console restarted")[0]["severity"] == "warning"
    data.service.command("CLIENT", "UNPAUSE")
    data.console.wait_running(data.id)

    running = data.held_deletion()
    data.api("PATCH", "", {"power": "off"})
    assert data.result(running)["error"] == "the service was powered off"
