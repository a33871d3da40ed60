"""A group's status port, its admin commands, its witness, and its changes of membership."""

import contextlib
import subprocess
import threading
import time
from types import SimpleNamespace

import pytest
import redis

from chromium import Browser, node_modules
from dropin import own_info
from harness import pontoon, wait_for
from operated_groups import (
    OperatedGroup,
    admin,
    backup_flags,
    destroy,
    fetch,
    refused_admin,
    wait_for_backups,
)
from ports import free_port

pytestmark = pytest.mark.separate


def roles(member):
    return sorted(node["role"] for node in admin(member, "members")["members"] if node["voter"])


def with_witness(spawn, tmp_path, *flags):
    """A group whose witness is the first host in the order of the list."""
    group = OperatedGroup(spawn, tmp_path, *flags)
    group.witness = group.ports.index(min(group.ports))
    group.flags += ["--pontoon-witness", f"127.0.0.1:{min(group.ports)}"]
    group.start_all()
    return group


@contextlib.contextmanager
def writing(member):
    """Increments a counter on one connection, on which no write may fail."""
    client, stop, pauses, errors = member.client(), threading.Event(), [], []

    def write():
        try:
            while not stop.wait(0.005):
                started = time.monotonic()
                client.incr("counter")
                pauses.append(time.monotonic() - started)
        except redis.RedisError as error:
            errors.append(error)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
    assert errors == []
    assert int(client.get("counter")) == len(pauses)
    print(f"the longest of {len(pauses)} writes took {max(pauses):.3f} s")


def test_the_status_port_and_the_admin_commands(spawn, tmp_path):
    group = OperatedGroup(spawn, tmp_path, *backup_flags(tmp_path))
    group.start_all()
    first = group.primary()
    client = group.members[first].client()
    client.set("secret-key", "secret-value")
    client.flushdb()
    wait_for_backups(group.members[first])

    text = group.fetch(first, "/metrics")[1]
    subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)
    assert 'pontoon_role{role="primary"} 1' in text and "pontoon_backup_failing 0" in text
    for index in group.members:
        wait_for("the event", lambda at=index: "FLUSHDB deleted 1 keys" in group.fetch(at, "/")[1])
        assert "secret" not in group.fetch(index, "/")[1]

    member = group.members[first]
    configuration = tmp_path / "redis.conf"
    configuration.write_text(f"dir {member.dir}\n")
    assert "last full backup" in pontoon("admin", "status", "--config", configuration).stdout
    assert "all digests match" in pontoon("admin", "digest", cwd=member.dir).stdout
    assert "pontoon-members-file" in refused_admin(member, "remove", "--id", 1)

    second, third = (index for index in group.members if index != first)
    with writing(group.members[third]):
        assert client.execute_command("FAILOVER", "TO", "localhost", group.ports[second]) == b"OK"
        wait_for("the new primary", lambda: group.primary() == second)
        assert client.execute_command("FAILOVER") == b"OK"
        wait_for("another primary", lambda: group.primary() != second)
    with pytest.raises(redis.ResponseError, match="is not a replica"):
        client.execute_command("FAILOVER", "TO", "127.0.0.1", 1)

    group.wait_stoppable()
    group.members[first].terminate()
    assert group.fetch(second, "/stoppable")[0] == 503
    wait_for("a ready member", lambda: group.fetch(second, "/readyz")[0] == 200)
    group.members[third].stop()
    wait_for(
        "the isolation",
        lambda: group.fetch(second, "/readyz") == (503, "the group has no primary\n"),
    )
    assert group.fetch(second, "/livez")[0] == group.fetch(second, "/")[0] == 200


def test_a_single_server_has_a_status_port(serve):
    port = free_port()
    server = serve("--pontoon-status-port", port)
    server.client().set("key", 1)
    assert fetch(port, "/readyz")[0] == 200
    assert fetch(port, "/stoppable") == (503, "no other server could take over\n")
    assert "1 key" in fetch(port, "/")[1]
    metrics = fetch(port, "/metrics")[1]
    assert "pontoon_keys 1" in metrics and "pontoon_disk_free_bytes" in metrics
    assert "pontoon_log_bytes" not in metrics
    assert "single server" in refused_admin(server, "status")


def test_two_servers_and_a_witness_survive_the_loss_of_any_one(spawn, tmp_path):
    group = with_witness(spawn, tmp_path)
    witness = group.members[group.witness]
    assert roles(witness) == ["primary", "standby", "witness"]
    assert 'pontoon_role{role="witness"} 1' in group.fetch(group.witness, "/metrics")[1]
    with pytest.raises(redis.ConnectionError):
        witness.client().ping()

    lost = group.primary()
    group.members[lost].client().set("key", "value")
    destroy(group.members[lost])
    client = group.members[group.primary()].client()
    assert wait_for("a write", lambda: client.append("key", "s")) == 6

    group.start(lost)
    group.wait_stoppable()
    destroy(witness)
    assert client.get("key") == b"values"
    witness = group.start(group.witness)
    group.wait_stoppable()
    assert roles(witness) == ["primary", "standby", "witness"]
    witness.terminate()
    assert not (witness.dir / "dump.rdb").exists()


@pytest.mark.long
def test_a_member_becomes_the_witness_once_it_is_emptied(spawn, tmp_path):
    group = OperatedGroup(spawn, tmp_path)
    group.start_all()
    group.members[0].client().set("key", "value")
    group.members[2].terminate()

    named = ["--pontoon-witness", f"127.0.0.1:{group.ports[2]}"]
    destroy(group.start(2, *named).wait_for_line("does not match the role"))
    witness = group.start(2, *named)
    wait_for("the witness", lambda: roles(witness) == ["primary", "standby", "witness"])
    assert group.members[0].client().get("key") == b"value"


@pytest.mark.long
@pytest.mark.parametrize("survivor", ["data", "witness", "undeclared"])
def test_only_a_group_without_volumes_continues_with_a_minority(spawn, tmp_path, survivor):
    flags = [] if survivor == "undeclared" else ["--pontoon-ephemeral", "yes"]
    group = with_witness(spawn, tmp_path, *flags)
    kept = group.witness if survivor == "witness" else group.primary()
    data = group.members[group.primary()]
    data.client().set("key", "value")

    lost = [index for index in group.members if index != kept]
    destroy(*(group.members[index] for index in lost))
    for index in lost:
        group.start(index)

    if survivor == "undeclared":
        group.members[kept].wait_for_line("pontoon-recover")
        assert group.fetch(kept, "/readyz")[0] == 503
        return
    group.wait_stoppable()
    assert group.members[kept].process.poll() is None
    assert data.client().get("key") == (b"value" if survivor == "data" else None)


@pytest.mark.long
def test_a_group_grows_replaces_its_primary_and_shrinks_under_writes(spawn, tmp_path):
    secret, listed = tmp_path / "secret", tmp_path / "members"
    secret.write_text("s" * 32)
    ports = [free_port() for _ in range(4)]

    def change(*indexes):
        (tmp_path / "new").write_text(" ".join(f"127.0.0.1:{ports[at]}" for at in indexes))
        (tmp_path / "new").replace(listed)

    def start(index):
        flags = ["--pontoon-members-file", listed, "--pontoon-secret-file", secret]
        return spawn(*flags, name=f"member-{index}", port=ports[index])

    def wait_for_voters(*indexes):
        def voters():
            members = admin(first, "members")["members"]
            return sorted((node["client_addr"], node["voter"]) for node in members)

        expected = sorted((f"127.0.0.1:{ports[at]}", True) for at in indexes)
        wait_for(f"the voters {indexes}", lambda: voters() == expected)

    change(0)
    first = start(0).wait_ready()
    with writing(first):
        change(0, 1, 2)
        second = start(1)
        start(2)
        wait_for_voters(0, 1, 2)

        first.client().execute_command("FAILOVER", "TO", "127.0.0.1", ports[1])
        wait_for("the move", lambda: own_info(second, "pontoon")["node_role"] == "primary")
        change(0, 2, 3)
        start(3)
        wait_for_voters(0, 2, 3)

        change(0)
        wait_for_voters(0)


@pytest.mark.long
@pytest.mark.browser
@pytest.mark.downloads(install=node_modules)
def test_the_page_fits_a_phone_and_works_without_a_majority(spawn, tmp_path):
    group = with_witness(spawn, tmp_path, *backup_flags(tmp_path))
    kept = group.primary()
    wait_for_backups(group.members[kept])
    group.members[kept].client().flushall()
    browser = Browser(SimpleNamespace(port=0), tmp_path)
    browser.url = f"http://127.0.0.1:{group.status_ports[kept]}"

    def audit(*texts):
        for width, scheme in (1280, "light"), (360, "dark"):
            browser.emulate(width, scheme)
            browser.go("/")
            for text in texts:
                browser.sees(text)
            assert browser.width() <= width
            assert browser.accessibility_violations() == []
        assert browser.errors() == []

    with browser.driver:
        audit("running", "primary", "standby", "witness", "FLUSHALL", "Last full backup")
        for index in set(group.members) - {kept}:
            group.members[index].stop()
        browser.sees("not serving")
        audit("not serving", "unreachable", "no primary")
        group.members[kept].stop()
        browser.sees("no answer from this server")
