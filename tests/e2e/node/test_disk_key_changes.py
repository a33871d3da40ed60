"""A wrong key file and an unstable key command cost no data."""

import json

import pytest
from test_encrypted_disks import KEY_ERROR, Nodes, assert_filled, fill

from disk_keys import MarkedWriter, disk_key, drop_previous_keys, new_key, replace_text
from harness import pontoon, wait_for
from ports import free_port

GENERATING = "openssl rand -hex 32"
UNSTABLE = "is unstable: three reads in a row returned different keys"


def test_the_right_key_outlasts_a_wrong_one_until_it_is_retired(launch, tmp_path):
    key = new_key(tmp_path / "disk.key")
    other = new_key(tmp_path / "other.key")
    right, right_id = key.read_text(), disk_key("list", key)
    wrong, wrong_id = other.read_text(), disk_key("list", other)
    nodes = Nodes(tmp_path, "c-1", [1, 2, 3], witness=3).init()

    def start():
        running = [nodes.start(launch, node, disk_key=key) for node in (1, 2, 3)]
        wait_for("a write", lambda: nodes.client(nodes.primary()).set("started", 1))
        return running

    def stop(running):
        for node in running:
            node.stop()

    def exit_codes(path):
        variables = [nodes.variables(node, disk_key=path) for node in (1, 2, 3)]
        return {pontoon("node", "--check", env=env, check=False).returncode for env in variables}

    def deploy_wrong_key():
        replace_text(key, wrong)
        wait_for("the nodes to see it", lambda: nodes.key_ids() == [wrong_id] * 3)

    running = start()
    fill(nodes.client(nodes.primary()), range(100))
    deploy_wrong_key()
    stop(running)

    replace_text(key, right)
    assert exit_codes(key) == {0}
    running = start()
    assert_filled(nodes.client(nodes.primary()), range(100))
    wait_for("the end of the wrong key", lambda: nodes.other_key_ids() == [[]] * 3)

    # This time the first key is lost for good.
    deploy_wrong_key()
    assert nodes.other_key_ids() == [[right_id]] * 3
    advice = f"pontoon disk-key retire FILE {right_id}"
    assert advice in pontoon("admin", "status", *nodes.flags).stdout
    assert all(advice in node.log.read_text() for node in running)

    for mistake, expected in (wrong_id, "is the current key"), (right, "not the key itself"):
        refused = pontoon("disk-key", "retire", key, mistake, check=False).stderr
        assert expected in refused and right.strip() not in refused
    assert f"{right_id}  retired" in pontoon("disk-key", "retire", key, right_id.upper()).stdout
    wait_for("the end of the lost key", lambda: nodes.other_key_ids() == [[]] * 3)
    stop(running)

    replace_text(other, right)
    assert exit_codes(other) == {KEY_ERROR}
    assert exit_codes(key) == {0}


def test_a_command_that_generates_keys_is_refused(tmp_path):
    nodes = Nodes(tmp_path, "c-1", [1]).init()
    variables = nodes.variables(1, disk_key_command=GENERATING)
    for flags in ["--check"], []:
        done = pontoon("node", *flags, env=variables, check=False)
        assert done.returncode == KEY_ERROR and UNSTABLE in done.stderr, done.stderr

    dev = ["dev", "--dir", tmp_path / "cluster", "--port", free_port()]
    console = ["console", "--dir", tmp_path / "console", "--listen", f"127.0.0.1:{free_port()}"]
    pontoon("backup", "keygen", "--out", tmp_path / "master.key")
    console += ["--master-key", tmp_path / "master.key"]
    for command in [*dev, "--check"], dev, [*console, "--check"]:
        done = pontoon(*command, "--disk-key-command", GENERATING, check=False)
        assert done.returncode != 0 and UNSTABLE in done.stderr, done.stderr
    assert not list(tmp_path.rglob("data-key"))


@pytest.mark.long
def test_a_running_service_is_not_encrypted_with_generated_keys(new_cluster, new_console):
    cluster = new_cluster("hobbyist")
    flags = ["--disk-key-command", GENERATING]
    assert UNSTABLE in pontoon("dev", "encrypt", "--dir", cluster.dir, *flags, check=False).stderr
    assert not json.loads((cluster.dir / "cluster.json").read_text()).get("disk_key")

    console = new_console(*flags)
    path = f"/services/{console.create('hobbyist')}"
    status, reply = console.api("PATCH", path, {"encrypted_disks": True})
    assert (status, UNSTABLE in reply["message"]) == (422, True)


@pytest.mark.long
def test_a_console_reports_a_missing_key_and_retires_keys_of_stopped_nodes(new_console, tmp_path):
    key = new_key(tmp_path / "disk.key")
    right, right_id = key.read_text(), disk_key("list", key)
    console = new_console("--disk-key", key)
    service_id = console.create("hobbyist", shards=2, encrypted_disks=True)
    path = f"/services/{service_id}"
    with MarkedWriter(console.service(service_id)) as writer:
        pass

    def wait_keys(current, previous, missing):
        def keys():
            disks = console.api("GET", path)[1]["encryption"]["disks"]
            return [(d["key_id"], d["previous_key_ids"], d["missing_key_ids"]) for d in disks]

        wait_for(f"key {current}", lambda: keys() == [(current, previous, missing)] * 2)

    def power(state, health):
        assert console.api("PATCH", path, {"power": state})[0] == 200
        wait_for(health, lambda: console.api("GET", path)[1]["health"] == health)

    replace_text(key, new_key(tmp_path / "other.key").read_text())
    wait_keys(disk_key("list", key), [], [right_id])
    advice = f"retire FILE {right_id}"
    wait_for("the event", lambda: any(advice in e["text"] for e in console.events(service_id)))
    power("off", "off")

    replace_text(key, right)
    wait_keys(right_id, [], [])
    next_id = disk_key("rotate", key)
    wait_keys(next_id, [right_id], [])
    drop_previous_keys(key)
    wait_keys(next_id, [], [])

    power("on", "running")
    writer.assert_nothing_lost(console.service(service_id))
