"""A group backs itself up, restores to a time, and restores by itself if it starts empty."""

import re
import secrets
import shutil
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest
import redis

from clocks import DAY, HOUR, Clocks
from dropin import own_info
from harness import pontoon, wait_for
from operated_groups import (
    OperatedGroup,
    admin,
    backup_flags,
    destroy,
    refused_admin,
    wait_for_backups,
)

pytestmark = [pytest.mark.backup, pytest.mark.separate]


@pytest.fixture
def flags(tmp_path):
    return backup_flags(tmp_path)


@pytest.fixture
def clocks(tmp_path):
    clocks = Clocks(tmp_path / "clocks")
    yield clocks
    clocks.remove_shared_memory()


def now(client):
    """A time that is after every acknowledged write, and before every later one."""
    ms = client.info("pontoon")["cluster_time_ms"]
    wait_for("the next millisecond", lambda: client.info("pontoon")["cluster_time_ms"] > ms)
    return datetime.fromtimestamp(ms / 1000, UTC).isoformat(timespec="milliseconds")


def restore(member, time):
    return admin(member, "restore", "--time", time, "--yes")["keys"]


def fill(client, count):
    for start in range(0, count, 1000):
        client.mset({f"key:{n}": f"value:{n}" * 10 for n in range(start, start + 1000)})


def timelines(tmp_path):
    return sorted(path.name for path in (tmp_path / "store").iterdir())


def test_a_flush_is_undone_after_a_failover(spawn, tmp_path, flags):
    group = OperatedGroup(spawn, tmp_path, *flags)
    group.start_all()
    for member in group.running():
        wait_for_backups(member)
    group.members[group.primary()].stop()

    member = group.members[group.primary()]
    client = member.client()
    client.set("string", "value", ex=HOUR)
    client.xadd("stream", {"field": 1})
    client.execute_command("JSON.SET", "document", "$", '{"name":"x"}')
    client.execute_command("FT.CREATE", "index", "ON", "JSON", "SCHEMA", "$.name", "TEXT")
    client.function_load("#!lua name=lib\nredis.register_function('one', function() return 1 end)")
    member.client(db=3).hset("hash", "field", "value")
    client.acl_setuser("former", enabled=True, passwords=["+x"], commands=["+@all"], keys=["*"])
    now(client)

    member.client(username="former", password="x").flushall()
    line = re.search(
        r"FLUSHALL deleted 4 keys; the last time before it is (\S+) .*", member.output()
    )
    assert re.search(r"user=former client=127\.0\.0\.1:\d+", line[0])
    client.acl_deluser("former")
    client.set("later", 1)
    now(client)

    assert "--yes" in refused_admin(member, "restore", "--time", line[1])
    assert "the backups cover" in refused_admin(member, "restore", "--time", "1d ago", "--yes")
    assert client.keys() == [b"later"]

    assert restore(member, line[1]) == 4
    assert sorted(client.keys()) == [b"document", b"stream", b"string"]
    assert 0 < client.ttl("string") <= HOUR
    assert member.client(db=3).hgetall("hash") == {b"field": b"value"}
    assert client.fcall("one", 0) == 1
    wait_for("the index", lambda: client.execute_command("FT.SEARCH", "index", "x")[0] == 1)
    assert client.acl_users() == ["default"]

    line = re.search(
        r"a restore replaces 1 keys; the last time before it is (\S+)", member.output()
    )
    assert restore(member, line[1]) == 1
    assert client.keys() == [b"later"]
    assert len(timelines(tmp_path)) == 1


@pytest.mark.long
def test_a_restore_is_archived_before_it_is_reported(spawn, serve, flags, clocks):
    server = serve(*flags)
    wait_for_backups(server)
    server.client().set("key", "value")
    before = now(server.client())
    server.client().flushall()
    restore(server, before)
    destroy(server)

    clocks.set(HOUR)
    server = spawn(*flags, program=clocks.server_command()).wait_ready()
    assert server.client().get("key") == b"value"


def test_a_single_server_gets_its_data_and_users_back_after_losing_its_directory(
    spawn, serve, tmp_path, flags, clocks
):
    server = serve()
    server.client().set("old", 1)
    server.terminate()

    server = serve(*flags, port=server.port)
    wait_for_backups(server)
    server.client().set("last", 2)
    server.client().config_set("requirepass", "changed")
    server.terminate()
    shutil.rmtree(server.dir)

    # An hour later, the last heartbeat is too old to wait for.
    clocks.set(HOUR)
    later = {"program": clocks.server_command(), "port": server.port}
    other_key = tmp_path / "other.key"
    other_key.write_text(secrets.token_hex(32))
    wrong = spawn(*flags, "--pontoon-backup-key-file", other_key, **later)
    assert "not the master key" in wrong.refusal()
    missing = spawn(*flags, "--pontoon-backup", tmp_path / "unmounted", **later)
    assert "is not a directory" in missing.refusal()
    assert len(timelines(tmp_path)) == 1

    server = serve(*flags, **later)
    assert server.client(password="changed").mget("old", "last") == [b"1", b"2"]
    with pytest.raises(redis.AuthenticationError):
        server.client().ping()
    wait_for_backups(server, password="changed")

    archive = ["--store", tmp_path / "store", "--master-key", tmp_path / "store.key"]
    assert (
        "2 keys"
        in pontoon("backup", "verify", *archive, "--service", timelines(tmp_path)[1]).stdout
    )


@pytest.mark.long
def test_a_second_group_never_writes_to_the_archive(spawn, serve, tmp_path, flags):
    first = serve(*flags)
    first.client().set("owner", "first")
    wait_for_backups(first)

    assert "another running group" in spawn(*flags, name="empty").refusal()

    other = serve(name="other")
    other.client().set("owner", "other")
    other.terminate()
    other = serve(*flags, name="other")
    assert "backups of another group" in wait_for_backups(other, "err")["backup_last_error"]
    assert "another running group" in refused_admin(other, "backup", "--take-over")

    first.terminate()
    shutil.copytree(first.dir, tmp_path / "copy")
    first = serve(*flags, port=first.port)
    wait_for_backups(first)
    copy = serve(*flags, name="copy")
    copy.client().set("owner", "copy")
    assert "another running group" in wait_for_backups(copy, "err")["backup_last_error"]
    copy.terminate()

    assert len(timelines(tmp_path)) == 1
    assert restore(first, "now") == 1
    assert first.client().get("owner") == b"first"

    first.terminate()
    admin(other, "backup", "--take-over")
    wait_for_backups(other)
    assert len(timelines(tmp_path)) == 2


@pytest.mark.long
def test_a_group_that_loses_every_directory_restores_itself(spawn, tmp_path, flags):
    group = OperatedGroup(spawn, tmp_path, *flags)
    group.start_all()
    client = group.members[0].client()
    wait_for_backups(group.members[0])
    fill(client, 5000)
    earlier = now(client)
    client.delete("key:0")
    admin(group.members[0], "backup", "--log-only")

    destroy(*group.running())
    for index in range(3):
        group.start(index)
    assert group.members[2].wait_ready().client().dbsize() == 4999
    group.wait_stoppable()
    assert restore(group.members[1], earlier) == 5000


@pytest.mark.long
def test_the_next_primary_finishes_a_restore_and_no_client_sees_a_part(spawn, tmp_path, flags):
    group = OperatedGroup(spawn, tmp_path, *flags)
    group.start_all()
    primary = group.members[group.primary()]
    standby = next(member for member in group.running() if member is not primary)
    wait_for_backups(primary)
    fill(primary.client(), 300_000)
    full = now(primary.client())
    primary.client().flushall()

    with ThreadPoolExecutor() as pool:
        restoring = pool.submit(restore, standby, full)
        wait_for("a part", lambda: own_info(standby, "pontoon")["data_keys"] > 1000)
        primary.stop()

        sizes = set()
        while not restoring.done():
            for readonly in False, True:
                try:
                    with standby.client(single_connection_client=True) as client:
                        assert not readonly or client.execute_command("READONLY")
                        sizes.add(client.dbsize())
                except redis.RedisError as error:
                    sizes.add(type(error))
        assert restoring.result() == 300_000

    assert redis.BusyLoadingError in sizes
    assert {size for size in sizes if isinstance(size, int)} <= {300_000}
    assert standby.client().dbsize() == 300_000


@pytest.mark.long
def test_a_store_that_disappears_is_reported_by_every_member(spawn, tmp_path, flags):
    group = OperatedGroup(spawn, tmp_path, *flags)
    group.start_all()
    wait_for_backups(group.members[0])

    (tmp_path / "store").rename(tmp_path / "away")
    (tmp_path / "store").mkdir()
    for index, member in group.members.items():
        assert "disappeared" in wait_for_backups(member, "err")["backup_last_error"]
        assert "pontoon_backup_failing 1" in group.fetch(index, "/metrics")[1]
    assert "backup failed" in group.members[group.primary()].output()
    assert timelines(tmp_path) == []

    (tmp_path / "away").rename(tmp_path / "store")
    wait_for_backups(group.members[0])


@pytest.mark.long
def test_backups_are_daily_and_expire(serve, tmp_path, flags, clocks):
    def bases():
        return {path.name for path in (tmp_path / "store").glob("*/part/*-base-*")}

    options = {"program": clocks.server_command()}
    flags = [*flags, "--pontoon-backup-days", 1]
    server = serve(*flags, **options)
    wait_for_backups(server)
    (first,) = bases()

    for day in range(1, 4):
        server.terminate()
        known = bases()
        clocks.set(day * (DAY + HOUR))
        server = serve(*flags, port=server.port, **options)
        wait_for("the daily backup", lambda known=known: bases() - known)
        server.wait_for_line("verified the full backup")
    wait_for("the pruning", lambda: first not in bases())
    assert len(bases()) >= 2


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["--pontoon-backup", "s3:/bucket"], "expected a directory"),
        (["--pontoon-backup-key-file", ""], "backups need a key"),
        (["--pontoon-backup-key-file", "/dev/null"], "pontoon-backup-key-file"),
        (["--pontoon-backup-days", "0"], "1 to 3650"),
        (["--pontoon-secret-file", "secret"], "without pontoon-members"),
        (["--pontoon-witness", "127.0.0.1"], "one of three members"),
    ],
)
def test_wrong_directives_are_refused(spawn, flags, arguments, error):
    assert error in spawn(*flags, *arguments).refusal()
