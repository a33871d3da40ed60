"""A group whose members have a status port and a Sentinel port, and what its operator does."""

import json
import secrets
import shutil
import urllib.error
import urllib.request

from dropin import Group, own_info
from harness import pontoon, wait_for
from ports import free_port


def backup_flags(directory, name="store"):
    """The directives for backups to a directory. Creates that and the key if they are missing."""
    store, key = directory / name, directory / f"{name}.key"
    store.mkdir(exist_ok=True)
    if not key.exists():
        key.write_text(secrets.token_hex(32) + "\n")
    return ["--pontoon-backup", store, "--pontoon-backup-key-file", key]


def fetch(port, path):
    """The status and the text of a page on a status port."""
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with direct.open(f"http://127.0.0.1:{port}{path}", timeout=30) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def admin(member, *words):
    done = pontoon("admin", *words, "--dir", member.dir, "--output", "json")
    return json.loads(done.stdout)


def refused_admin(member, *words):
    done = pontoon("admin", *words, "--dir", member.dir, check=False)
    assert done.returncode == 1, done
    return done.stderr


def wait_for_backups(member, state="ok", **options):
    def info():
        fields = own_info(member, "pontoon", **options)
        is_verified = state != "ok" or fields["backup_last_verified_time"]
        return fields["backup_status"] == state and is_verified and fields

    return wait_for(f"backup_status:{state}", info, 120)


def destroy(*members):
    for member in members:
        member.stop()
        shutil.rmtree(member.dir)


class OperatedGroup(Group):
    def __init__(self, spawn, directory, *flags):
        super().__init__(spawn, directory, *flags)
        self.status_ports = [free_port() for _ in range(3)]
        self.sentinel_ports = [free_port() for _ in range(3)]

    def start(self, index, *flags):
        status = ["--pontoon-status-port", self.status_ports[index]]
        sentinel = ["--pontoon-sentinel-port", self.sentinel_ports[index]]
        return super().start(index, *status, *sentinel, *flags)

    def fetch(self, index, path):
        return fetch(self.status_ports[index], path)

    def wait_stoppable(self):
        """Waits until the group would survive the loss of any member."""
        for index in self.members:
            wait_for("a complete group", lambda at=index: self.fetch(at, "/stoppable")[0] == 200)
            wait_for("a ready member", lambda at=index: self.fetch(at, "/readyz")[0] == 200)

    def start_all(self, order=(0, 1, 2)):
        for index in order:
            self.start(index)
        self.wait_stoppable()
