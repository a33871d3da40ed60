"""A restore, a recovery or a fork brings back data, and never old users, passwords or settings."""

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import ssl
import threading
import urllib.parse
from datetime import UTC, datetime, timedelta

import pytest
import redis

from harness import Cluster, pontoon, wait_for
from ports import free_port
from suspension import suspend

ALLOW_LIST = "127.0.0.1/32"
OUTSIDER = "127.0.0.2"


def in_seconds(seconds):
    return (datetime.now(UTC) + timedelta(seconds=seconds)).strftime("%Y-%m-%dT%H:%M:%SZ")


def reply_to(port, request, source="127.0.0.1"):
    """The first line of the reply to an inline command, or None if the connection fails."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    try:
        with (
            socket.create_connection(("127.0.0.1", port), 5, (source, 0)) as plain,
            context.wrap_socket(plain) as tls,
        ):
            tls.sendall(request.encode() + b"\r\n")
            return tls.makefile("rb").readline().strip().decode() or None
    except OSError:
        return None


@contextlib.contextmanager
def nobody_gets_in(ports, *logins):
    """Keeps connecting from outside the allow-list, and with revoked `logins`, during the block."""
    stop, admitted = threading.Event(), set()

    def attempt():
        for port in ports():
            if reply := reply_to(port, "PING", OUTSIDER):
                admitted.add(f"an address outside the allow-list got {reply}")
            for user, password in logins:
                if reply_to(port, f"AUTH {user} {password}") == "+OK":
                    admitted.add(f"{user} logged in with a revoked password")

    def keep_trying():
        while not stop.wait(0.01):
            attempt()

    thread = threading.Thread(target=keep_trying)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    attempt()
    assert not admitted


def ports_of(service):
    """The ports of both endpoints and of the first node, which is the one a restore creates."""

    def ports():
        spec = json.loads((service.dir / "cluster.json").read_text())
        return [spec["port"], spec["replica_port"], spec["nodes"][0]["client_port"]]

    return ports


def destroy(nodes):
    """Kills nodes and deletes their disks, which go first so that the nodes cannot restart."""
    for node in nodes:
        os.rename(node["dir"], node["dir"] + "-gone")
    for node in nodes:
        # The node may have noticed the loss and exited.
        with contextlib.suppress(ProcessLookupError):
            os.kill(node["pid"], signal.SIGKILL)
        shutil.rmtree(node["dir"] + "-gone", ignore_errors=True)


def setting(service, name):
    return pontoon("admin", "command", "--dir", service.dir, "CONFIG", "GET", name).stdout


class Managed:
    """A console's service with a backup that holds the user `former` and the key `kept`."""

    def __init__(self, console, plan):
        self.console, self.id = console, console.create(plan)
        self.service = console.service(self.id)
        self.former = ("former", self.add_user("former"))
        self.call("POST", "/backups", {"base": True})
        wait_for("a write", lambda: self.service.client().set("kept", "yes"))
        self.call("POST", "/backups", {})
        self.index = max(part["last"] for part in self.call("GET", "/backups"))

    def call(self, method, path, body=None):
        status, answer = self.console.api(method, f"/services/{self.id}{path}", body)
        assert status < 300, answer
        return answer

    def add_user(self, name):
        return self.call("POST", "/users", {"name": name, "preset": "all"})["password"]

    def change_rules(self):
        self.newcomer = self.add_user("newcomer")
        self.call("DELETE", "/users/former")
        settings = {"allow-list": ALLOW_LIST, "timeout": "300"}
        self.call("PATCH", "/settings", {"settings": settings, "confirm": True})

    def wait_restored(self):
        def event():
            events = self.console.events(self.id)
            return [e["text"] for e in events if e["kind"] == "restore" and not e["by"]][0]

        text = wait_for("the restore", event, 120)
        self.console.wait_running(self.id)
        self.service.wait_healthy()
        return text

    def assert_current_rules(self, service):
        newcomer = service.client(username="newcomer", password=self.newcomer)
        assert wait_for("the new user to read", lambda: newcomer.get("kept"), 20) == b"yes"
        with pytest.raises(redis.AuthenticationError):
            service.client(username="former", password=self.former[1]).ping()
        assert "300" in setting(service, "timeout")


def test_restore_in_place_keeps_the_current_rules(new_console):
    managed = Managed(new_console(), "startup")
    service = managed.service
    old_password = ("default", service.status()["password"])
    managed.call("POST", "/password", {"overlap_s": 0})
    managed.change_rules()
    login = "AUTH {} {}".format(*old_password)
    wait_for(
        "the old password to expire", lambda: "WRONGPASS" in str(reply_to(service.port(), login))
    )
    service.client().set("later", "yes")
    service.command("CONFIG", "SET", "slowlog-max-len", "77")

    with nobody_gets_in(ports_of(service), managed.former, old_password):
        managed.call("POST", "/restore", {"index": managed.index})
        event = managed.wait_restored()

    managed.assert_current_rules(service)
    assert "77" in setting(service, "slowlog-max-len")
    assert service.client().get("later") is None
    assert "are the current ones" in event


@pytest.mark.broken_disk
def test_restore_after_a_disk_loss_keeps_changes_that_were_never_archived(new_console):
    managed = Managed(new_console(), "hobbyist")
    managed.change_rules()

    with nobody_gets_in(ports_of(managed.service), managed.former):
        destroy([managed.service.primary()])
        managed.wait_restored()

    managed.assert_current_rules(managed.service)


@pytest.mark.broken_disk
def test_restore_after_a_disk_loss_keeps_changes_made_without_the_console(new_console):
    managed = Managed(new_console(), "hobbyist")
    service = managed.service
    service.command("ACL", "DELUSER", "former")
    copy = service.dir / "rules.json"
    wait_for("the copy of the rules", lambda: b"former".hex() not in copy.read_text(), 20)
    assert copy.stat().st_mode & 0o777 == 0o600

    destroy([service.primary()])
    managed.wait_restored()

    assert [user["name"] for user in managed.call("GET", "/users")] == ["default"]


@pytest.mark.broken_disk
@pytest.mark.long_lease
def test_recovery_from_a_disk_that_lags_keeps_the_current_rules(new_console):
    managed = Managed(new_console(), "premium")
    service = managed.service
    survivor = service.standby()
    wait_for("equal data on all nodes", lambda: service.admin("digest")["same"])
    suspend(survivor["pid"])
    try:
        managed.change_rules()
        destroy([node for node in service.status()["nodes"] if node["id"] != survivor["id"]])
    finally:
        # A node that continued would still read the changes from its sockets.
        os.kill(survivor["pid"], signal.SIGKILL)

    def choose_the_disk():
        if any(event["kind"] == "restore" for event in managed.console.events(managed.id)):
            return True
        disk = [left for left in managed.call("GET", "")["left"] if left["node"]][0]
        return managed.call("POST", "/recover", {"confirm": disk["confirm"]})

    wait_for("the choice of a disk", choose_the_disk, 120)
    managed.wait_restored()

    managed.assert_current_rules(service)
    assert reply_to(service.port(), "PING", OUTSIDER) is None
    wait_for("equal data on all nodes", lambda: service.admin("digest")["same"])


def test_fork_starts_with_the_current_rules_and_its_own_password(new_console):
    console = new_console()
    managed = Managed(console, "startup")
    managed.change_rules()
    source_password = managed.call("POST", "/password", {})["connection"]["password"]

    wish = {"name": "fork", "plan": "startup", "index": managed.index}
    fork_id = managed.call("POST", "/fork", wish)["service"]["id"]
    fork = console.service(fork_id)
    with nobody_gets_in(ports_of(fork), managed.former, ("default", source_password)):
        console.wait_running(fork_id)
        fork.wait_healthy()

    managed.assert_current_rules(fork)


def test_restore_by_hand_in_place_reads_the_rules_from_the_disk(new_cluster, backup):
    cluster = new_cluster()
    cluster.command("ACL", "SETUSER", "former", "on", ">secret", "~*", "+@all")
    cluster.client().set("kept", "yes")
    backup("take", "--dir", cluster.dir)
    cluster.command("ACL", "DELUSER", "former")
    cluster.command("CONFIG", "SET", "allow-list", ALLOW_LIST)
    # After a kill, the changes are only in the log.
    node = cluster.primary()
    cluster.process.kill()
    os.kill(node["pid"], signal.SIGKILL)
    cluster.stop()

    done = backup("restore", "--in-place", cluster.dir)
    with nobody_gets_in(ports_of(cluster), ("former", "secret")):
        cluster.start()

    assert cluster.client().get("kept") == b"yes"
    assert "are the current ones" in done.stdout


def test_restore_into_a_new_directory_names_the_rules_of_the_backup(
    new_cluster, backup, launch, tmp_path
):
    cluster = new_cluster()
    cluster.command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    backup("take", "--dir", cluster.dir)
    cluster.command("CONFIG", "SET", "allow-list", ALLOW_LIST, "masterauth", "hunter2")
    backup("archive", "--dir", cluster.dir)

    port = free_port()
    said = backup("restore", "--to", tmp_path / "new", "--port", port).stdout
    assert "came from the backup" in said
    assert "users: app; allow-list: 127.0.0.1" in said
    assert "masterauth" in said and "hunter2" not in said

    class Restored(Cluster):
        def start(self):
            self.args = ["--dir", self.dir]
            with nobody_gets_in(ports_of(self)):
                super().start()

    restored = launch(Restored, "hobbyist", [], directory=tmp_path / "new")
    assert restored.client(username="app", password="secret").ping()

    missing = ["--to", tmp_path / "other", "--port", free_port(), "--rules", tmp_path / "none"]
    assert "does not exist" in backup("restore", *missing, check=False).stderr


def test_rules_hold_while_a_node_loads_its_data(new_cluster):
    cluster = new_cluster()
    cluster.command("DEBUG", "POPULATE", "100000")
    configured = ("default", cluster.status()["password"])
    cluster.command("ACL", "SETUSER", "default", "resetpass", ">changed")
    cluster.command("CONFIG", "SET", "allow-list", ALLOW_LIST)
    node = cluster.primary()
    # A snapshot writes the changes to the store.
    cluster.admin("snapshot")

    with nobody_gets_in(lambda: [cluster.port(node)], configured):
        cluster.kill_primary()
        assert wait_for("the data", lambda: cluster.client(password="changed").dbsize()) == 100000


def submit_form(console, path, fields):
    """Signs in as a browser does, submits a form, and returns the status and the page."""
    context = ssl.create_default_context(cafile=console.dir / "ca.pem")
    cookies = []

    def request(path, form=None):
        connection = http.client.HTTPSConnection("localhost", console.port, context=context)
        with contextlib.closing(connection):
            headers = {"Cookie": "; ".join(cookies)}
            headers["Content-Type"] = "application/x-www-form-urlencoded"
            body = form and urllib.parse.urlencode(form)
            connection.request("POST" if form else "GET", path, body, headers)
            response = connection.getresponse()
            cookies.extend(c.split(";")[0] for c in response.headers.get_all("Set-Cookie", []))
            return response.status, response.read().decode()

    def submit(path, form):
        token = re.search(r'name="csrf" value="(\w+)"', request(path)[1]).group(1)
        return request(path, {"csrf": token, **form})

    password = (console.dir / "operator-password").read_text().strip()
    submit("/sign-in", {"name": "operator", "password": password})
    return submit(path, fields)


def test_a_time_in_the_future_is_refused(new_console, tmp_path):
    console = new_console()
    managed = Managed(console, "startup")
    path, future = f"/services/{managed.id}", in_seconds(3600)
    fork = {"name": "test", "plan": "startup", "time": future}

    for action, body in (("fork", fork), ("restore", {"time": future})):
        status, answer = console.api("POST", f"{path}/{action}", body)
        assert status == 422 and "is in the future" in answer["message"], answer
        status, page = submit_form(console, path, {**fork, "action": action})
        assert status == 422 and "is in the future" in page

    target = ["--dir", console.dir, "--url", f"https://localhost:{console.port}"]
    done = pontoon(
        "service", "restore", managed.id, "--time", future, "--yes", *target, check=False
    )
    assert done.returncode == 1 and "is in the future" in done.stderr

    def by_hand(time, *flags):
        place = ["--store", console.dir / "archive", "--master-key", console.dir / "master.key"]
        to = ["--to", tmp_path / "new", "--port", free_port()]
        return pontoon("backup", "restore", *place, *to, "--time", time, *flags, check=False)

    done = by_hand(in_seconds(120))
    assert done.returncode == 1 and "is in the future" in done.stderr
    assert not (tmp_path / "new").exists()
    done = by_hand(in_seconds(45))
    assert done.returncode == 1 and "before the requested time" in done.stderr
    done = by_hand(in_seconds(45), "--archive-only")
    assert done.returncode == 0 and "warning: the archive has nothing between" in done.stderr
