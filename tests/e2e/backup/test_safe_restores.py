"""By default, `pontoon backup` loses no write, admits no removed user and leaks no data."""

import json
import os
import shutil
import subprocess

import pytest
import redis

from harness import pontoon, wait_for
from interrupted_restores import mark_time, stored_values, write
from ports import free_port
from shards import Sharded
from stages import Records

pytestmark = pytest.mark.long


def to(directory):
    return ["--to", directory, "--port", free_port()]


def wait_voters(cluster, roles):
    def have_joined():
        found = sorted(node["role"] for node in cluster.status()["nodes"])
        return found == sorted(roles) and not (cluster.dir / "lacks-nodes").exists()

    wait_for("the nodes of the plan", have_joined)


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("point", ["latest", "time"])
def test_a_restore_in_place_keeps_the_writes_on_the_disks(launch, backup, point, count):
    service = launch(Sharded, "hobbyist", count, ["--unrestricted"])
    write(service, "archived")
    backup("create", "--dir", service.dir)
    write(service, "only on disk")

    flags = []
    if point == "time":
        flags = ["--time", mark_time(Records(service))]
        service.client().flushall()
    service.stop()

    assert "warning" not in backup("restore", "--in-place", service.dir, *flags).stderr
    service.start()
    assert stored_values(service) == {"only on disk"}


@pytest.mark.parametrize("obstacle", ["key", "store"])
def test_a_restore_that_cannot_get_the_last_writes_changes_nothing(
    new_cluster, backup, tmp_path, obstacle
):
    key = tmp_path / "disk.key"
    pontoon("disk-key", "generate", key)
    own = key.read_text()
    cluster = new_cluster("hobbyist", "--disk-key", key)
    old_id = cluster.status()["cluster_id"]
    created = backup("create", "--dir", cluster.dir)
    cluster.client().set("only on disk", 1)
    cluster.stop()

    manifests = tmp_path / "archive" / old_id / "manifest"
    if obstacle == "key":
        key.unlink()
        pontoon("disk-key", "generate", key)
    else:
        manifests.chmod(0o555)
    restore = [*created.args[:-2], "--in-place", cluster.dir]
    restore[2] = "restore"
    unprivileged = ["setpriv", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
    refused = subprocess.run([*unprivileged, *restore], capture_output=True, text=True)
    assert refused.returncode == 1 and "add --archive-only" in refused.stderr
    assert not (cluster.dir / "replaced").exists()

    key.write_text(own)
    manifests.chmod(0o755)
    cluster.start()
    assert cluster.status()["cluster_id"] == old_id
    cluster.client().set("later", 1)
    cluster.stop()
    backup("restore", "--in-place", cluster.dir)
    cluster.start()
    assert sorted(cluster.client().keys()) == [b"later", b"only on disk"]


@pytest.mark.parametrize("obstacle", ["key", "corruption"])
def test_a_restore_that_cannot_read_the_current_users_changes_nothing(
    new_cluster, backup, tmp_path, obstacle
):
    key = tmp_path / "disk.key"
    pontoon("disk-key", "generate", key)
    cluster = new_cluster("hobbyist", "--disk-key", key, "--set=allow_list=127.0.0.1")
    cluster.command("ACL", "SETUSER", "former", "on", ">secret", "~*", "+@all")
    cluster.client().set("key", "earlier")
    backup("create", "--dir", cluster.dir)
    time = mark_time(Records(cluster))
    cluster.client().set("key", "later")
    backup("archive", "--dir", cluster.dir)
    cluster.command("ACL", "DELUSER", "former")
    restore = ["restore", "--in-place", cluster.dir, "--service", cluster.status()["cluster_id"]]
    cluster.stop()

    data = cluster.dir / "node-1/data"
    spoiled = key if obstacle == "key" else data / "data-key"
    spoiled.rename(tmp_path / "intact")
    if obstacle == "key":
        pontoon("disk-key", "generate", key)
    else:
        (data / "damaged").write_text("the data key is missing")

    spec = (cluster.dir / "cluster.json").read_text()
    for point in ["--time", time], ["--full-backup"]:
        refused = backup(*restore, *point, check=False)
        assert refused.returncode == 1 and "nothing was changed" in refused.stderr, refused.stderr
        assert "--archive-only" in refused.stderr and "--rules FILE" in refused.stderr
        assert (cluster.dir / "cluster.json").read_text() == spec

    if obstacle == "key":
        (tmp_path / "intact").replace(key)
        backup(*restore, "--time", time)
    else:
        printed = backup(*restore, "--time", time, "--archive-only").stdout
        assert "former; allow-list: 127.0.0.1;" in printed
    cluster.start()
    assert cluster.client().get("key") == b"earlier"
    if obstacle == "key":
        with pytest.raises(redis.AuthenticationError):
            cluster.client(username="former", password="secret").ping()


def test_the_writes_of_a_shard_that_was_never_archived_outlast_a_restore(launch, backup):
    service = launch(Sharded, "hobbyist", 1)
    old_id = service.status()["cluster_id"]
    write(service, "archived")
    backup("create", "--dir", service.dir)
    service.reshard(2, "--without-archive")
    write(service, "only on disk")
    service.stop()

    restore = ["restore", "--in-place", service.dir, "--service", old_id]
    assert "was added after" in backup(*restore, check=False).stderr
    assert "without --archive-only" in backup(*restore, "--archive-only").stderr

    # The error names the command that makes the writes restorable.
    refused = backup(*restore, check=False)
    assert refused.returncode == 1 and "nothing was changed" in refused.stderr, refused.stderr
    backup(*refused.stderr.split("`")[1].split()[2:])
    backup(*restore)
    restored = launch(Sharded, "hobbyist", 2, directory=service.dir)
    assert stored_values(restored) == {"only on disk"}


@pytest.mark.parametrize(
    ("plan", "third", "flags"),
    [
        ("premium", "standby", []),
        ("business", "witness", []),
        ("premium", "standby", ["--console"]),
    ],
    ids=["premium", "business", "console"],
)
def test_a_restored_cluster_has_the_nodes_of_its_plan(new_cluster, backup, plan, third, flags):
    cluster = new_cluster(plan, *(f"{flag}={free_port()}" for flag in flags))
    wait_for("a full backup", lambda: backup("create", "--dir", cluster.dir))
    cluster.client().set("kept", 1)
    cluster.stop()

    backup("restore", "--in-place", cluster.dir)
    cluster.start()
    wait_voters(cluster, ["primary", "standby", third])
    wait_for("a switchover", lambda: cluster.admin("transfer", "--to", cluster.standby()["id"]))
    assert wait_for("the data", lambda: cluster.client().keys()) == [b"kept"]


def test_a_fork_has_the_nodes_of_its_plan(new_cluster, backup, tmp_path):
    original = new_cluster()
    original.client().set("kept", 1)
    backup("create", "--dir", original.dir)

    backup("restore", *to(tmp_path / "fork"), "--plan", "business")
    fork = new_cluster("business", directory=tmp_path / "fork")
    wait_voters(fork, ["primary", "standby", "witness"])
    assert fork.client().keys() == [b"kept"]


def test_an_encrypted_service_is_restored_unencrypted_only_on_request(
    new_cluster, backup, tmp_path
):
    key = tmp_path / "disk.key"
    pontoon("disk-key", "generate", key)
    cluster = new_cluster("hobbyist", "--disk-key", key)
    other = new_cluster()
    other.stop()

    def assert_refused():
        for place in to(tmp_path / "fork"), ["--in-place", other.dir]:
            refused = backup("restore", *place, check=False)
            assert refused.returncode == 1 and "--allow-unencrypted" in refused.stderr
        assert not (tmp_path / "fork").exists()

    # Each kind of backup records the encryption.
    for verb in "create", "archive":
        cluster.client().incr("secret")
        backup(verb, "--dir", cluster.dir)
        assert_refused()
    cluster.client().incr("secret")
    cluster.stop()
    backup("restore", "--in-place", cluster.dir)
    assert_refused()

    backup("restore", *to(tmp_path / "encrypted"), "--disk-key", key)
    backup("restore", *to(tmp_path / "fork"), "--allow-unencrypted")
    assert new_cluster(directory=tmp_path / "fork").client().get("secret") == b"3"


@pytest.mark.parametrize("last", ["archive", "create"])
def test_a_fork_admits_no_user_whose_removal_is_archived(new_cluster, backup, tmp_path, last):
    cluster = new_cluster("hobbyist", "--unrestricted")
    for user in "former", "kept":
        cluster.command("ACL", "SETUSER", user, "on", ">secret", "~*", "+@all")
    cluster.client().set("key", "earlier")
    full = json.loads(backup("create", "--dir", cluster.dir, "--output=json").stdout)
    point = ["--index", full["manifests"][0]["part"]["last"]["index"]]

    cluster.command("ACL", "DELUSER", "former")
    cluster.client().set("key", "later")
    cluster.command("REPLICAOF", "127.0.0.1", str(free_port()))
    backup(last, "--dir", cluster.dir)

    def fork(name, *flags):
        printed = backup("restore", *to(tmp_path / name), *point, *flags).stdout
        assert "came from the backup" in printed and "replicaof" not in printed
        restored = new_cluster(directory=tmp_path / name)
        return lambda user: restored.client(username=user, password="secret").get("key")

    read_as = fork("default")
    assert read_as("kept") == b"earlier"
    with pytest.raises(redis.AuthenticationError):
        read_as("former")
    assert fork("requested", "--earlier-rules")("former") == b"earlier"


@pytest.mark.parametrize("since", ["before", "after"])
def test_a_restore_of_an_earlier_point_stops_replication(new_cluster, new_peer, backup, since):
    source = new_peer()
    cluster = new_cluster("hobbyist", "--unrestricted")

    def replicate():
        cluster.command("REPLICAOF", "127.0.0.1", str(source.port))

    def write_at_source(value):
        source.client().set("key", value)
        wait_for("the write", lambda: cluster.client().get("key") == value)

    if since == "before":
        replicate()
        write_at_source(b"earlier")
    else:
        cluster.client().set("key", "earlier")
    full = json.loads(backup("create", "--dir", cluster.dir, "--output=json").stdout)
    point = ["--index", full["manifests"][0]["part"]["last"]["index"]]
    replicate()
    write_at_source(b"later")
    backup("archive", "--dir", cluster.dir)

    def role_after_restore(*flags):
        cluster.stop()
        backup("restore", "--in-place", cluster.dir, *flags)
        cluster.start()
        return cluster.client().info("replication")["role"]

    timeline = ["--service", cluster.status()["cluster_id"]]
    assert role_after_restore() == "slave"
    assert role_after_restore(*timeline, *point) == "master"
    assert cluster.client().get("key") == b"earlier"


def test_a_fork_keeps_its_data_from_other_users(new_cluster, backup, tmp_path):
    backup("create", "--dir", new_cluster().dir)
    fork = tmp_path / "fork"
    fork.mkdir()
    fork.chmod(0o755)
    backup("restore", *to(fork))
    assert [data.stat().st_mode & 0o077 for data in fork.glob("**/data")] == [0]


def test_a_fork_has_the_saved_keys_and_the_users_of_the_latest_timeline(
    new_cluster, backup, tmp_path
):
    saved = ["allow_list=127.0.0.1", "idle_timeout_s=777", "announced=original.example:1"]
    cluster = new_cluster("hobbyist", "--unrestricted", *(f"--set={key}" for key in saved))
    old_id = cluster.status()["cluster_id"]
    for user in "former", "kept":
        cluster.command("ACL", "SETUSER", user, "on", ">secret", "~*", "+@all")
    cluster.client().set("key", "earlier")
    backup("create", "--dir", cluster.dir)
    cluster.stop()
    backup("restore", "--in-place", cluster.dir)
    cluster.start()
    cluster.command("ACL", "DELUSER", "former")
    cluster.client().set("key", "later")
    backup("create", "--dir", cluster.dir)
    # The newest archive in the store belongs to another service.
    backup("create", "--dir", new_cluster().dir)

    printed = backup("restore", "--service", old_id, *to(tmp_path / "fork")).stdout
    fork = new_cluster(directory=tmp_path / "fork")
    assert fork.client(username="kept", password="secret").get("key") == b"earlier"
    with pytest.raises(redis.AuthenticationError):
        fork.client(username="former", password="secret").ping()
    with pytest.raises(OSError):
        fork.socket(source="127.0.0.2").close()
    assert f"later timeline {cluster.status()['cluster_id']}" in printed
    assert "allow-list: 127.0.0.1;" in printed
    assert "allow_list, idle_timeout_s" in printed and "announced" not in printed


def test_the_backups_of_a_bundled_console_have_the_saved_keys(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--console", free_port(), "--set=allow_list=127.0.0.1")
    console = cluster.dir / "console"
    wait_for("a full backup", lambda: list(console.glob("archive/*/manifest/*1")))

    place = ["--store", console / "archive", "--master-key", console / "master.key"]
    forked = pontoon("backup", "restore", *place, *to(tmp_path / "fork"), "--full-backup")
    assert "allow-list: 127.0.0.1;" in forked.stdout


def test_the_old_master_key_opens_no_backup_after_a_rotation(new_cluster, backup, tmp_path):
    cluster = new_cluster()
    cluster.client().set("before", 1)
    backup("create", "--dir", cluster.dir)
    [archive] = (tmp_path / "archive").iterdir()
    old_file = (archive / "key").read_bytes()

    new = tmp_path / "new.key"
    pontoon("backup", "keygen", "--out", new)
    backup("rekey", "--new-master-key", new)
    rotated = ["--store", archive.parent, "--master-key", new]
    cluster.client().set("after", 1)
    pontoon("backup", "archive", *rotated, "--dir", cluster.dir)

    pontoon("backup", "verify", *rotated)
    pontoon("backup", "restore", *rotated, *to(tmp_path / "fork"))
    keys = new_cluster(directory=tmp_path / "fork").client().keys()
    assert sorted(keys) == [b"after", b"before"]

    # The old master key still opens an old copy of the key file, and with it the first backup only.
    for name in "key", "copy/key":
        (archive / name).write_bytes(old_file)
    listed = json.loads(backup("list", "--output=json", check=False).stdout)
    assert [manifest["number"] for manifest in listed["manifests"]] == [1]


def test_an_archive_that_was_rolled_back_is_refused(new_cluster, backup, tmp_path):
    cluster = new_cluster()
    backup("create", "--dir", cluster.dir)
    store = tmp_path / "archive"
    [archive] = store.iterdir()
    shutil.copytree(archive, tmp_path / "earlier")
    cluster.client().set("later", 1)

    def state_of(user):
        return {**os.environ, "XDG_STATE_HOME": str(tmp_path / user)}

    def refusal(user, *args):
        done = backup(*args, env=state_of(user), check=False)
        assert done.returncode == 1 and "rolled back" in done.stderr, done
        return done.stderr

    backup("archive", "--dir", cluster.dir, env=state_of("writer"))
    fork = ["restore", *to(tmp_path / "fork")]

    # Without any record, the log file that has lost its manifest shows the rollback.
    for manifest in archive.glob("**/manifest/*2"):
        manifest.unlink()
    assert "restore that index" in refusal("stranger", *fork)

    # An archive that has disappeared gets no new data key.
    shutil.rmtree(store)
    for verb in "archive", "create":
        refusal("stranger", verb, "--dir", cluster.dir)
    assert not archive.exists()

    shutil.copytree(tmp_path / "earlier", archive)
    for command in fork, ["list"], ["verify"]:
        refusal("writer", *command)
    for verb in "archive", "create":
        refusal("stranger", verb, "--dir", cluster.dir)
    cluster.stop()
    refusal("stranger", "restore", "--in-place", cluster.dir)

    in_place = ["restore", "--in-place", cluster.dir]
    for record in refusal("writer", *in_place).split("by deleting ")[1].strip().split(" and "):
        os.unlink(record)
    backup(*in_place, env=state_of("writer"))
    cluster.start()
    assert cluster.client().keys() == [b"later"]
