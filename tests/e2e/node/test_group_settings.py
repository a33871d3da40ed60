"""A group's settings, users and source belong to the group, and not to one member's files."""

import functools
import hashlib
import re
import shutil

import pytest
import redis

from dropin import Group, peer
from harness import wait_for
from ports import free_port

# The members have the default election timeouts, which a busy machine would exceed.
pytestmark = [pytest.mark.quiet, pytest.mark.separate]

OWN_MEMBER = "cannot replicate its own member"


def user(name):
    return ["--user", name, "on", ">secret", "+@all"]


def rules(member, **options):
    """The users and two settings, as a client of this member sees them."""
    client = member.client(socket_timeout=5, **options)

    def read():
        settings = client.config_get("timeout", "slowlog-max-len")
        return client.acl_users(), settings["timeout"], settings["slowlog-max-len"]

    return wait_for("the configuration", read)


def restart(group, index, *flags):
    group.members[index].terminate()
    return group.start(index, *flags).wait_ready()


def restart_all(group, *flags):
    for member in group.running():
        member.stop()
    for member in [group.start(index, *flags) for index in range(3)]:
        member.wait_ready()


def test_commands_outlast_failovers_and_restarts(spawn, tmp_path):
    group = Group(spawn, tmp_path, *user("gone"), "--timeout", 100)
    for member in [group.start(i, "--replica-announce-ip", f"10.0.0.{i}") for i in range(3)]:
        member.wait_ready()
    client = group.members[1].client()
    client.acl_deluser("gone")
    client.execute_command("ACL SETUSER added on >secret +@all")
    client.config_set("timeout", 200)
    expected = (["added", "default"], "200", "128")

    group.members[group.primary()].terminate()
    survivor = group.members[group.primary()]
    assert rules(survivor) == expected
    assert survivor.client().config_get("replica-announce-ip") == {"replica-announce-ip": ""}

    survivor.client().config_set("requirepass", "by command")
    restart_all(group)
    for member in group.running():
        assert rules(member, password="by command") == expected
        member.wait_for_line("configuration in: timeout, user added, user default, user gone.")
        for options in {}, {"username": "gone", "password": "secret"}:
            with pytest.raises(redis.AuthenticationError):
                member.client(**options).get("key")

    # A forgotten password can be replaced, and the files' other lines stay without effect.
    restart_all(group, "--requirepass", "by file")
    for member in group.running():
        assert rules(member, password="by file") == expected


@pytest.mark.long
def test_a_directive_applies_once_a_majority_has_the_same_new_value(spawn, tmp_path):
    group = Group(spawn, tmp_path)
    for member in [group.start(index, *user("old")) for index in range(3)]:
        member.wait_ready()
    group.wait_complete()
    group.members[0].client().config_set("slowlog-max-len", 7)
    first, second = (index for index in range(3) if index != group.primary())

    member = restart(group, first, *user("new"), "--timeout", 100)
    member.wait_for_line("configuration in: slowlog-max-len, timeout, user new, user old.")
    assert rules(member) == (["default", "old"], "0", "7")

    member = restart(group, second, *user("new"), "--timeout", 200)
    assert rules(member) == (["default", "new"], "0", "7")
    member = restart(group, second, *user("new"), "--timeout", 100)
    assert rules(member) == (["default", "new"], "100", "7")

    # Each file is the primary's in turn, and none undoes a later command.
    member.client().acl_deluser("new")
    for _ in range(3):
        primary = group.members[group.primary()]
        primary.terminate()
        assert rules(primary.start().wait_ready()) == (["default"], "100", "7")


@pytest.mark.long
def test_a_recovered_member_does_not_impose_its_file(spawn, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    survivor = restart(group, 2, *user("outvoted"))
    for index in 0, 1:
        group.members[index].stop()
    output = survivor.wait_for_line("pontoon-recover").output()
    survivor.stop()

    token = re.search("pontoon-recover ([0-9a-f]+)", output)[1]
    survivor = group.start(2, *user("outvoted"), "--pontoon-recover", token).wait_ready()
    assert rules(survivor)[0] == ["default"]


@pytest.mark.long
def test_acl_save_and_load_use_the_files_of_all_members(spawn, tmp_path):
    (tmp_path / "redis.conf").write_text("aclfile users.acl\n")
    files = [tmp_path / name / "users.acl" for name in ("data", "b", "c")]
    for file in files:
        file.parent.mkdir()
        file.write_text("user gone on >secret +@all\n")
    group = Group(functools.partial(spawn, tmp_path / "redis.conf"), tmp_path)
    group.start_all()
    client = group.members[(group.primary() + 1) % 3].client()

    client.acl_deluser("gone")
    client.execute_command("ACL SETUSER saved on >secret +@all")
    assert client.config_rewrite()
    assert client.acl_save()
    for file in files:
        assert [line.split()[1] for line in file.read_text().splitlines()] == ["default", "saved"]

    client.execute_command("ACL SETUSER unsaved on")
    for file in files:
        file.write_text(file.read_text() + "user loaded on >secret +@all\n")
        if file == files[0]:
            with pytest.raises(redis.ResponseError, match="ACL files differ in user loaded"):
                client.acl_load()
            assert client.acl_users() == ["default", "saved", "unsaved"]
    assert client.acl_load()
    assert client.acl_users() == ["default", "loaded", "saved"]

    # Neither command has left a value in the files that would count as new.
    client.acl_deluser("loaded", "saved")
    client.config_set("requirepass", "by command")
    restart_all(group)
    assert rules(group.members[0], password="by command")[0] == ["default"]

    client = group.members[0].client(password="by command")
    assert client.acl_load()
    assert rules(group.members[0], password="by command")[0] == ["default", "loaded", "saved"]
    with pytest.raises(redis.AuthenticationError):
        group.members[0].client().get("key")


@pytest.mark.long
def test_acl_save_fails_if_a_running_member_cannot_write_its_file(spawn, tmp_path):
    files = [tmp_path / name / "users.acl" for name in ("data", "b", "c")]
    for file in files:
        file.parent.mkdir()
        file.touch()
    group = Group(spawn, tmp_path, "--aclfile", "users.acl")
    group.start_all()
    standby = (group.primary() + 1) % 3
    files[standby].unlink()
    files[standby].mkdir()

    client = group.members[group.primary()].client()
    with pytest.raises(redis.ResponseError, match="not every member has saved"):
        client.acl_save()
    group.members[standby].terminate()
    assert client.acl_save()


@pytest.mark.long
def test_a_restored_group_has_the_users_of_its_save(spawn, tmp_path):
    group = Group(spawn, tmp_path, *user("gone"))
    group.start_all()
    client = group.members[0].client()
    client.set("key", "saved")
    client.acl_deluser("gone")
    client.config_set("timeout", 200)
    client.config_set("requirepass", "by command")
    assert group.members[0].client(password="by command").save()
    dump = (group.members[0].dir / "dump.rdb").read_bytes()
    assert hashlib.sha256(b"by command").hexdigest().encode() not in dump

    def restore(*flags):
        for member in group.members.values():
            member.stop()
            shutil.rmtree(member.dir)
            member.dir.mkdir()
        (group.members[1].dir / "dump.rdb").write_bytes(dump)
        restart_all(group, *flags)

    restore("--slowlog-max-len", 7)
    for member in group.running():
        assert rules(member, password="by command") == (["default"], "200", "7")
        assert member.client(password="by command").get("key") == b"saved"
        with pytest.raises(redis.AuthenticationError):
            member.client().get("key")

    group.secret.write_text("another " * 8)
    restore()
    group.members[1].wait_for_line("saved with another secret")
    assert rules(group.members[1]) == (["default", "gone"], "0", "128")


@pytest.mark.long
def test_the_last_member_takes_over_and_does_not_drop_the_password(spawn, tmp_path):
    group = Group(spawn, tmp_path, *user("gone"))
    group.flags[3:4] = []
    for member in [group.start(index) for index in range(2)]:
        member.wait_ready()
    client = group.members[0].client()
    client.set("key", "kept")
    client.acl_deluser("gone")
    client.config_set("requirepass", "by command")

    # The restart makes the other member the primary, and its own list still names it.
    group.flags[2:3] = []
    last = restart(group, 0)
    info = last.client(password="by command").info
    wait_for("one member", lambda: info("pontoon")["members"] == 1)
    last.terminate()

    refused = spawn(*user("gone"))
    assert refused.process.wait(60) == 1
    assert "as they were: user default, user gone." in refused.output()
    assert spawn("--requirepass", "new").wait_ready().client(password="new").get("key") == b"kept"


def test_a_member_refuses_replicaof_in_its_configuration(spawn, tmp_path):
    member = Group(spawn, tmp_path).start(0, "--replicaof", "127.0.0.1", free_port())
    assert "replicaof cannot be combined with pontoon-members" in member.refusal()


def test_a_group_follows_another_server_but_never_its_own_member(spawn, serve, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    client = group.members[group.primary()].client()
    client.set("key", "own")

    for port in group.ports:
        with pytest.raises(redis.ResponseError, match=OWN_MEMBER):
            client.replicaof("127.0.0.1", port)
        # Only the name server knows the first, and only the connection shows the second.
        for host in "localhost", "127.0.0.2":
            try:
                client.replicaof(host, port)
            except redis.ResponseError as error:
                if OWN_MEMBER not in str(error):
                    raise
            wait_for("a write", lambda: client.set("other", 1))
    assert client.get("key") == b"own"

    source = serve(program=["redis-server"], name="source")
    source.client().config_set("repl-diskless-sync-delay", 0)
    source.client().set("key", "copied")
    client.replicaof("127.0.0.1", source.port)
    wait_for("the copy", lambda: client.get("key") == b"copied")


@pytest.mark.long
def test_a_sentinel_neither_stops_writes_nor_disconnects_clients(spawn, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    primary = group.members[group.primary()]
    client = primary.client(single_connection_client=True)
    client_id = client.client_id()

    file = tmp_path / "sentinel.conf"
    file.write_text(f"sentinel monitor group 127.0.0.1 {primary.port} 1\n")
    sentinel = spawn(file, "--sentinel", program=["redis-server"], name="sentinel")
    sentinel.wait_for_line("+convert-to-slave")

    wait_for("the refusal", lambda: "errorstat_EXECABORT" in client.info("errorstats"))
    assert client.set("key", 1)
    assert client.client_id() == client_id


@pytest.mark.long
def test_every_member_saves_for_the_earlier_server(spawn, serve, tmp_path):
    earlier = serve("--appendonly", "yes", program=peer("redis-6.2"))
    earlier.client().hset("hash", "field", "value")
    earlier.client().rpush("list", "item")
    earlier.terminate()

    group = Group(spawn, tmp_path, "--appendonly", "yes")
    group.start_all()
    group.members[0].stop()
    wait_for("a write", lambda: group.members[1].client().set("key", "after the failover"))

    # The third member gets the data from one that has never seen the first files.
    shutil.rmtree(group.members[0].dir)
    group.start(0).wait_ready()
    group.wait_complete()
    for member in group.running():
        member.terminate()
    for name in "data", "b", "c":
        client = serve("--appendonly", "yes", program=peer("redis-6.2"), name=name).client()
        assert client.exists("hash", "list", "key") == 3


@pytest.mark.parametrize("name", ["debian", pytest.param("redis-6.2", marks=pytest.mark.long)])
def test_redis_refuses_the_append_only_file_of_a_killed_member(spawn, serve, tmp_path, name):
    flags = ["--appendonly", "yes"]
    earlier = serve(*flags, program=peer(name))
    earlier.client().set("key", "adopted")
    earlier.terminate()

    port = free_port()
    secret = Group(spawn, tmp_path).secret
    alone = ["--pontoon-members", f"127.0.0.1:{port}", "--pontoon-secret-file", secret]
    member = serve(*flags, *alone, port=port)
    for value in "before any save", "after a save":
        member.client().set("key", value)
        member.stop()
        refused = spawn(*flags, program=peer(name))
        assert "outdated-start-pontoon-and-stop-it-cleanly" in refused.refusal()

        shutil.copytree(member.dir, tmp_path / value, ignore=shutil.ignore_patterns("pontoon"))
        assert "has not stopped cleanly" in spawn(*flags, name=value).refusal()

        assert member.start().wait_ready().client().get("key") == value.encode()
        member.client().save()

    member.client().set("key", "last")
    member.terminate()
    assert serve(*flags, program=peer(name)).client().get("key") == b"last"
