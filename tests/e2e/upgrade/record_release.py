"""Records the fixtures and the public surface of a release. Run it once, in its checkout:

    PONTOON_BIN=FILE PONTOON_RELEASE=COMMIT tests/e2e/run upgrade/record_release.py

record_rust_api.py does the same for the library. Recorded files never change.
"""

import json
import lzma
import os
import shutil
import signal
import tarfile
import time

import pytest

import surface
from harness import pontoon, wait_for
from release_data import (
    API_TOKEN,
    MASTER_KEY,
    RELEASES,
    edit_documents,
    edit_long_values,
    read_console,
    read_data,
    read_history,
    read_rules,
    write_data,
    write_documents,
    write_expiring_fields,
)

# Keys, and files that a process writes again when it starts. Those name paths of this machine.
LEFT_OUT = """*.key *.pem password operator-password token archive service.json processes.json
    node.toml node-*/log gateway* console.log lock edit""".split()
SMALL_FILES = ["--set=log_segment_bytes=1048576", "--set=disk_ballast_mib=0"]


@pytest.fixture
def release():
    directory = RELEASES / os.environ["PONTOON_RELEASE"]
    directory.mkdir(exist_ok=True)
    return directory


def save(release, name, directory, expected, left_out=LEFT_OUT):
    def anonymous(member):
        if any((directory / member.name).match(pattern) for pattern in left_out):
            return None
        return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)

    with tarfile.open(
        release / f"{name}.tar.xz", "x:xz", preset=lzma.PRESET_EXTREME | 6
    ) as archive:
        for path in sorted(directory.iterdir()):
            archive.add(path, path.name, filter=anonymous)
    save_json(release, name, expected)


def save_json(release, name, expected):
    (release / f"{name}.json").write_text(json.dumps(expected, indent=1, sort_keys=True) + "\n")


def test_record_the_surface(release, new_console):
    with (release / "surface.txt").open("x") as file:
        file.writelines(f"{line}\n" for line in sorted(surface.collect(new_console())))


def test_record_a_cluster_and_its_backups(release, new_cluster, tmp_path):
    cluster = new_cluster("business", *SMALL_FILES, "--set=store_flush_interval_ms=3600000")
    archive, key = tmp_path / "archive", tmp_path / "master.key"
    key.write_text(MASTER_KEY)
    backup = ["--dir", cluster.dir, "--store", archive, "--master-key", key]

    write_data(cluster, "stored")
    write_expiring_fields(cluster, "stored")
    write_documents(cluster, "stored")
    at_full_backup = read_data(cluster)
    pontoon("backup", "take", *backup)
    index = max(node["applied"] for node in cluster.admin("status")["nodes"])
    # A clean stop writes everything to the store.
    cluster.stop()
    cluster.start()
    write_data(cluster, "logged")
    write_expiring_fields(cluster, "logged")
    write_documents(cluster, "logged")
    edit_long_values(cluster, "stored", 2)
    edit_documents(cluster, "stored", 2)
    pontoon("backup", "archive", *backup)
    data, rules, status = read_data(cluster), read_rules(cluster), cluster.status()

    # After a crash, the second half of the data is in the logs alone.
    for node in cluster.admin("status")["nodes"]:
        assert index <= node["durable"] < node["applied"] - 50 or node["role"] == "witness"
    cluster.process.kill()
    for node in status["nodes"]:
        os.kill(node["pid"], signal.SIGKILL)
    cluster.stop()

    save(release, "cluster", cluster.dir, {"data": data, "rules": rules})
    points = {"service": status["cluster_id"], "index": index}
    save(release, "backups", archive, {**points, "at_index": at_full_backup, "newest": data}, [])


def test_record_a_console(release, new_console, tmp_path):
    directory = tmp_path / "console"
    directory.mkdir()
    (directory / "token").write_text(API_TOKEN)
    console = new_console(directory=directory)
    service_id = console.create("startup", "recorded")
    service = console.service(service_id)
    service.command("ACL", "SETUSER", "saved", "on", ">password", "~saved:*", "+get")
    service.command("CONFIG", "SET", "slowlog-max-len", 77)
    save_json(release, "restored-rules", read_rules(service))

    def has_history():
        service.client().set("key", "value")
        service.client().get("key")
        return sum("hour hit_rate" in point for point in read_history(console, service_id)) > 1

    wait_for("two points of metric history", has_history)
    for method, route, body in [
        ("POST", "/members", {"name": "viewer", "role": "viewer"}),
        ("POST", "/tokens", {"name": "monitoring", "role": "viewer"}),
        ("PATCH", f"/services/{service_id}", {"power": "off"}),
    ]:
        status, reply = console.api(method, route, body)
        assert status < 300, reply
    wait_for("power off", lambda: console.api("GET", "/services")[1][0]["health"] == "off")
    expected = read_console(console)
    points = read_history(console, service_id)
    save_json(release, "history", {"time": int(time.time()), "points": points})
    console.stop()
    shutil.copyfile(service.dir / "rules.json", release / "rules.json")
    save(release, "console", directory, expected, [*LEFT_OUT, "services"])
