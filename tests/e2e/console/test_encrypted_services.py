"""Encrypted disks from the console's API, pages and client, and from Terraform."""

import json
import os
import signal
import subprocess

import pytest
from test_pages import Session

from disk_keys import (
    MarkedWriter,
    disk_key,
    drop_previous_keys,
    marked_files,
    new_key,
    replace_text,
)
from harness import pontoon, wait_for
from opentofu import Workspace, service_ids, tofu_binary

RULES = [{"user": "app", "issuer": "https://id.test", "audience": "pontoon", "claims": {"a": "b"}}]
SERVICE = """
resource "pontoon_service" "shop" {
  name = "shop"
  plan = "hobbyist"
  %s
}
"""
LOGINS = """
  settings = {
    tls-client-ca = file("client-ca.pem")
    token-rules   = file("rules.json")
  }
"""


@pytest.fixture
def key(tmp_path):
    return new_key(tmp_path / "disk.key")


def overview(console, service_id):
    return console.api("GET", f"/services/{service_id}")[1]


def change(console, service_id, **fields):
    status, reply = console.api("PATCH", f"/services/{service_id}", fields)
    assert status == 200, reply
    return reply


def wait_encrypted(console, service_id, key, seconds=120):
    key_id = disk_key("list", key)

    def is_done():
        status = overview(console, service_id)["encryption"]
        assert (status["state"], status["key_id"]) == ("encrypted", key_id), status
        return status

    return wait_for(f"all disks to use key {key_id}", is_done, seconds)


def event_texts(console, service_id):
    return "\n".join(event["text"] for event in console.events(service_id))


def test_a_service_is_encrypted_and_follows_the_key_file(new_console, key):
    console = new_console()
    service_id = console.create("hobbyist")
    path = f"/services/{service_id}"
    for method, route, body in (
        ("PATCH", path, {"name": "other"}),
        ("POST", "/services", {"name": "other", "plan": "hobbyist"}),
    ):
        status, reply = console.api(method, route, body | {"encrypted_disks": True})
        assert (status, "the console has no disk key" in reply["message"]) == (422, True)
    assert overview(console, service_id)["service"]["name"] == "test"

    inside = ["--disk-key", new_key(console.dir / "disk.key")]
    refused = pontoon("console", "--dir", console.dir, "--check", *inside, check=False)
    assert "protects nothing" in refused.stderr

    console.process.terminate()
    console.process.wait()
    console.flags = ["--disk-key", key]
    console.start()
    service = console.service(service_id)
    me = Session(console)
    assert "Encrypt the disks of test?" in me.get(path + "/encryption").text

    with MarkedWriter(service) as writer:
        assert marked_files(console.dir)
        assert "Encryption of the disks: in progress" in me.post(path, action="encrypt").text
        shown = pontoon("service", "encrypt", service_id, "on", "--wait", "--dir", console.dir)
        assert f"encrypted with key {disk_key('list', key)}" in shown.stdout

        key_id = disk_key("rotate", key)
        wait_encrypted(console, service_id, key)
        writer.wait_for_writes()

    writer.assert_nothing_lost()
    assert marked_files(console.dir) == []
    assert f"Encrypted with key {key_id}" in me.get(path).text
    done = f"all disks are now encrypted with key {key_id}"
    wait_for("the event", lambda: done in event_texts(console, service_id))
    secret = key.read_bytes().split()[0]
    assert not [p for p in console.dir.rglob("*") if p.is_file() and secret in p.read_bytes()]


@pytest.mark.long
@pytest.mark.wrong_disk_key
def test_a_wrong_key_causes_no_repair(new_console, key, tmp_path):
    console = new_console("--disk-key", key)
    service_id = console.create("business", encrypted_disks=True)
    service = console.service(service_id)
    with MarkedWriter(service) as writer:
        assert console.api("POST", f"/services/{service_id}/backups", {"base": True})[0] == 200
    right = key.read_text()
    before = service.status()

    replace_text(key, new_key(tmp_path / "other.key").read_text())
    for node in before["nodes"]:
        os.kill(node["pid"], signal.SIGKILL)

    def is_reported():
        now = overview(console, service_id)
        errors = [disk["error"] for disk in now["encryption"]["disks"]]
        return all(errors) and now["health"] == "down" and "the disk key is wrong" in now["doing"]

    wait_for("the wrong key to be named", is_reported)
    wait_for("the alerts", lambda: "unreachable" in event_texts(console, service_id), 120)
    assert "the disk key is wrong" in event_texts(console, service_id)
    assert overview(console, service_id)["left"] == []

    replace_text(key, right)
    console.wait_running(service_id)
    writer.assert_nothing_lost()
    assert service.status()["cluster_id"] == before["cluster_id"]
    assert [node["id"] for node in service.status()["nodes"]] == [1, 2, 3]
    assert not {"replacement", "restore"} & {event["kind"] for event in console.events(service_id)}


@pytest.mark.long
@pytest.mark.broken_disk
def test_a_node_that_has_lost_its_data_key_is_replaced(new_console, key):
    console = new_console("--disk-key", key)
    service_id = console.create("business", encrypted_disks=True)
    service = console.service(service_id)
    with MarkedWriter(service) as writer:
        standby = service.standby()

    # A running node would write the file again.
    os.kill(standby["pid"], signal.SIGSTOP)
    (service.dir / f"node-{standby['id']}/data/data-key").unlink()
    os.kill(standby["pid"], signal.SIGKILL)
    wait_for("its replacement", lambda: service.standby()["id"] != standby["id"], 120)
    console.wait_running(service_id)
    wait_encrypted(console, service_id, key)
    writer.assert_nothing_lost()

    key.unlink()
    wait_for("the problem", lambda: overview(console, service_id)["encryption"]["key_id"] is None)
    node = ["--node", service.standby()["id"], "--dir", console.dir]
    refused = pontoon("service", "restart-node", service_id, *node, check=False)
    assert "the disk key cannot be read" in refused.stderr


@pytest.mark.long
def test_shards_forks_and_undeleted_services_stay_encrypted(new_console, key, tmp_path):
    console = new_console("--disk-key", key)
    service_id = console.create("hobbyist", shards=2)
    path = f"/services/{service_id}"
    with MarkedWriter(console.service(service_id)) as writer:
        assert change(console, service_id, encrypted_disks=True)["health"] == "changing"
        assert {disk["shard"] for disk in wait_encrypted(console, service_id, key)["disks"]} == {
            0,
            1,
        }
    console.wait_running(service_id)
    assert console.api("POST", path + "/backups", {"base": True})[0] == 200

    status, fork = console.api("POST", path + "/fork", {"name": "fork", "plan": "hobbyist"})
    assert status == 201, fork
    fork_id = fork["service"]["id"]
    console.wait_running(fork_id)
    assert overview(console, fork_id)["encrypted_disks"]
    writer.assert_nothing_lost(console.service(fork_id))

    # A service that is powered off follows a new key, and a key file that has moved.
    change(console, fork_id, power="off")
    wait_for("the power-off", lambda: overview(console, fork_id)["health"] == "off")
    console.process.terminate()
    console.process.wait()
    moved = key.rename(tmp_path / "moved.key")
    console.flags = ["--disk-key", moved]
    console.start()
    disk_key("rotate", moved)
    for each in (service_id, fork_id):
        wait_encrypted(console, each, moved)
    drop_previous_keys(moved)
    change(console, fork_id, power="on")
    wait_for("the power-on", lambda: overview(console, fork_id)["health"] == "running")
    writer.assert_nothing_lost(console.service(fork_id))

    console.wait_running(service_id)
    assert console.api("DELETE", path)[0] == 202
    wait_for("the deletion", lambda: console.api("GET", path)[0] == 404, 120)
    status, restored = console.api("POST", f"/deleted-services/{service_id}/restore", {})
    assert status == 201, restored
    console.wait_running(restored["service"]["id"])
    wait_encrypted(console, restored["service"]["id"], moved)
    writer.assert_nothing_lost(console.service(restored["service"]["id"]))
    assert marked_files(console.dir) == []


@pytest.mark.long
def test_a_console_that_is_killed_at_each_step_finishes(new_console, key):
    console = new_console("--disk-key", key)
    service_id = console.create("business")
    seen = set()

    def next_step():
        now = overview(console, service_id)
        if now["encryption"]["state"] == "encrypted":
            return "done"
        state = (len(now["encryption"]["disks"]), now["doing"].split(":")[0])
        return now["doing"] and state not in seen and state

    with MarkedWriter(console.service(service_id)) as writer:
        change(console, service_id, encrypted_disks=True)
        while (state := wait_for("the next step", next_step, 120)) != "done":
            seen.add(state)
            console.process.kill()
            console.process.wait()
            console.start()
        console.wait_running(service_id)
        writer.wait_for_writes()

    assert len(seen) >= 3
    writer.assert_nothing_lost()
    assert marked_files(console.dir) == []


@pytest.mark.separate
@pytest.mark.downloads(install=tofu_binary)
def test_terraform_settles_with_encryption_and_multi_line_settings(new_console, key, tmp_path):
    console = new_console("--disk-key", key)
    tofu = Workspace(tmp_path / "tofu", console)
    curve = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
    files = ["-keyout", tmp_path / "client-ca.key", "-out", tofu.dir / "client-ca.pem"]
    subprocess.run(["openssl", "req", "-x509", *curve, *files, "-subj", "/CN=clients"], check=True)
    rules = [rule | {"keys_url": "https://127.0.0.1:1/keys"} for rule in RULES]
    (tofu.dir / "rules.json").write_text(f"\n{json.dumps(rules, indent=2)}\n", newline="\r\n")

    tofu.write(SERVICE % f"encrypted_disks = true\n{LOGINS}")
    tofu.apply()
    tofu.assert_settled()
    (service_id,) = service_ids(console)
    wait_encrypted(console, service_id, key)
    listed = console.api("GET", f"/services/{service_id}/settings")[1]
    settings = {setting["name"]: setting["value"] for setting in listed}
    assert settings["tls-client-ca"] == (tofu.dir / "client-ca.pem").read_text().strip()
    assert json.loads(settings["token-rules"]) == rules

    # Omitting the attribute keeps the encryption.
    tofu.write(SERVICE % LOGINS)
    tofu.assert_settled()

    tofu.write(SERVICE % "encrypted_disks = false")
    tofu.apply()
    assert service_ids(console) == [service_id]
    assert overview(console, service_id)["encryption"]["state"] == "off"
    tofu.assert_settled()
