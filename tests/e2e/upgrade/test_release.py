"""The two promises to users of earlier releases: their programs work, and their data opens."""

import contextlib
import hashlib
import http.client
import json
import os
import signal
import sqlite3
import ssl
import time
from pathlib import Path

import pytest
import redis

import surface
from harness import pontoon, wait_for
from inputs import LATEST_RELEASE, RELEASE_COMMITS
from opentofu import Workspace, tofu_binary
from ports import free_port
from release_data import (
    API_TOKEN,
    RELEASES,
    YEAR_2100_MS,
    archive_flags,
    edit_documents,
    edit_long_values,
    read_console,
    read_data,
    read_history,
    read_rules,
    unpack,
)
from suspension import suspend

PASSWORD = "password-of-the-release-fixtures"
PASSWORD_HASH = (
    "$argon2id$v=19$m=19456,t=2,p=1$cmVsZWFzZS1maXh0dXJlcw"
    "$ceY95mVTi+fk+gfQt0e0FJH2Yuod+1YLHPXvRjFKOFU"
)


@pytest.fixture(params=sorted(RELEASES.iterdir()), ids=lambda path: path.name)
def release(request):
    return request.param


def contains(actual, expected):
    """Whether two JSON values are equal, but for fields that a later release added."""
    if isinstance(expected, dict):
        return all(key in actual and contains(actual[key], expected[key]) for key in expected)
    if isinstance(expected, list):
        return len(actual) == len(expected) and all(map(contains, actual, expected))
    return actual == expected


@pytest.mark.downloads(install=tofu_binary)
def test_no_public_name_has_gone(new_console, tmp_path):
    recorded = RELEASES / RELEASE_COMMITS[LATEST_RELEASE] / "surface.txt"
    promised = set(recorded.read_text().splitlines())
    found = surface.collect(new_console(), Workspace(tmp_path / "tofu"))
    assert sorted(promised - found) == []


def test_a_cluster_directory_opens_after_a_crash(release, new_cluster, tmp_path):
    directory = tmp_path / "cluster"
    expected = unpack(release, "cluster", directory)
    spec = json.loads((directory / "cluster.json").read_text())
    cluster = new_cluster("business", directory=directory)
    assert cluster.status()["cluster_id"] == spec["cluster_id"]
    status = cluster.status()
    assert redis.Redis.from_url(status["replica_uri"], ssl_ca_certs=status["ca"]).ping()
    assert cluster.client().info("server")["redis_version"] == expected.get("reported", "7.2.6")

    for _ in "primary", "standby":
        assert read_data(cluster) == expected["data"]
        assert read_rules(cluster) == expected["rules"]
        cluster.switch_over(cluster.standby())

    wait_for("the cluster version to rise", lambda: cluster.admin("status")["vocabulary"] > 1)

    # The witness continues its log: with the primary it is a majority.
    standby = cluster.standby()
    suspend(standby["pid"])
    try:
        assert cluster.client().incr("shared:counter") == 3
    finally:
        os.kill(standby["pid"], signal.SIGCONT)

    # Rows that this release writes over the old ones load again.
    for tag in "stored", "logged":
        edit_long_values(cluster, tag, 3)
        if f"index {tag}-json" in expected["data"]:
            edit_documents(cluster, tag, 3)
    edited = read_data(cluster)
    cluster.stop()
    cluster.start()
    assert read_data(cluster) == edited


@pytest.mark.parametrize("point", ["at_index", "newest"])
def test_a_backup_restores(release, point, new_cluster, tmp_path):
    restored = tmp_path / "restored"
    expected = unpack(release, "backups", tmp_path / "archive")
    source = [*archive_flags(tmp_path), "--service", expected["service"]]
    target = ["--index", expected["index"]] if point == "at_index" else []
    replaces_rules = point == "newest" and (release / "rules.json").exists()
    if replaces_rules:
        target += ["--rules", release / "rules.json"]

    pontoon("backup", "prove", *source)
    pontoon("backup", "restore", *source, *target, "--to", restored, "--port", free_port())
    cluster = new_cluster(directory=restored)
    # The newest cluster version is in force before the first command.
    assert cluster.client().execute_command("HSETEX", "new", "EX", 600, "FIELDS", 1, "f", "v") == 1
    cluster.client().delete("new")
    assert read_data(cluster) == expected[point]
    if replaces_rules:
        assert read_rules(cluster) == json.loads((release / "restored-rules.json").read_text())


def test_a_console_database_opens(release, new_console, tmp_path):
    directory = tmp_path / "console"
    expected = unpack(release, "console", directory)
    (directory / "token").write_text(API_TOKEN)
    found = read_console(new_console(directory=directory))
    # Release 0.5.0 has stored the key of a client CA in the clear.
    assert not any(b"PRIVATE KEY" in file.read_bytes() for file in directory.glob("console.db*"))
    recorded = {event["id"] for event in expected["events"]}
    found["events"] = [event for event in found["events"] if event["id"] in recorded]
    # Reading the console has used the token of the token file again.
    for token, before in zip(found["/tokens"], expected["/tokens"], strict=True):
        if token["token_file"] and "last_used_ms" in before:
            assert token["last_used_ms"] >= before.pop("last_used_ms")
    assert contains(found, expected), found
    assert {e["severity"] for e in found["events"] if e["kind"] == "create"} == {"info"}


def query(directory, sql, *values):
    with contextlib.closing(sqlite3.connect(directory / "console.db")) as database, database:
        return database.execute(sql, values).fetchall()


def page_status(console, path, cookie, form=None):
    context = ssl.create_default_context(cafile=console.dir / "ca.pem")
    connection = http.client.HTTPSConnection("localhost", console.port, timeout=60, context=context)
    headers = {"Cookie": cookie, "Content-Type": "application/x-www-form-urlencoded"}
    with contextlib.closing(connection):
        connection.request("POST" if form else "GET", path, form, headers)
        return connection.getresponse().status


@pytest.mark.parametrize("commit", ["382cf59", "6c20397"])
def test_passwords_tokens_and_sessions_stay_valid(commit, new_console, tmp_path):
    directory = tmp_path / "console"
    unpack(RELEASES / commit, "console", directory)
    (directory / "token").write_text(API_TOKEN)

    # The recordings include no passwords or sessions, so add some in the release's own format.
    [(recorded,)] = query(directory, "SELECT password FROM members WHERE name = 'operator'")
    assert recorded.split("$")[:4] == PASSWORD_HASH.split("$")[:4]
    query(directory, "INSERT INTO members VALUES ('ada', 'main', 'admin', ?, 5)", PASSWORD_HASH)
    session = hashlib.sha256(b"cookie").hexdigest()
    query(directory, "INSERT INTO sessions VALUES (?, 'csrf', 'ada', ?)", session, YEAR_2100_MS)
    for name, by, at in ("old", "ada", 4), ("a", "ada", 6), ("b", "a", 7), ("c", "b", 8):
        sql = "INSERT INTO tokens VALUES (?, ?, 'main', 'admin', ?, ?, ?, NULL)"
        query(directory, sql, name, name, name, by, at)
    hashes = query(directory, "SELECT name, password FROM members ORDER BY name")

    console = new_console(directory=directory)
    assert query(directory, "SELECT name, password FROM accounts ORDER BY name") == hashes
    assert page_status(console, "/members", "__Host-pontoon=cookie") == 200
    for password, status in (PASSWORD, 303), ("wrong", 403):
        form = f"csrf=x&name=ada&password={password}"
        assert page_status(console, "/sign-in", "__Host-pontoon-form=x", form) == status

    # This request uses the recorded token. The token "old" is of an earlier member named ada.
    tokens = console.api("GET", "/tokens")[1]
    assert [token["name"] for token in tokens if token["token_file"]] == ["token file"]
    assert {token["name"]: (token["owner"], token["owner_removed"]) for token in tokens} == {
        "token file": (None, False),
        "monitoring": (None, False),
        "old": ("ada", True),
        **dict.fromkeys("abc", ("ada", False)),
    }


@pytest.mark.parametrize(
    "file", sorted(RELEASES.glob("*/history.json")), ids=lambda file: file.parent.name
)
def test_metric_history_opens(file, new_console, tmp_path, monkeypatch):
    faketime = next(Path("/usr/lib").glob("*/faketime/libfaketime.so.1"), None)
    if not faketime:
        pytest.skip("needs libfaketime")

    directory = tmp_path / "console"
    [service] = unpack(file.parent, "console", directory)["services"]
    (directory / "token").write_text(API_TOKEN)
    expected = json.loads(file.read_text())

    # The first start issues certificates that are valid today. The second is at the time of the
    # recording, because history is kept for a week.
    console = new_console(directory=directory)
    console.stop()
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", str(faketime))
        patch.setenv("FAKETIME", f"{expected['time'] + 60 - int(time.time()):+}")
        patch.setenv("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        console.start()
    assert contains(read_history(console, service["id"]), expected["points"])
