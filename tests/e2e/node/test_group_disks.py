"""A primary without disk space hands over to a member with room, in groups and managed services."""

import contextlib
import errno
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from dropin import Group, own_info
from harness import wait_for

pytestmark = [pytest.mark.root, pytest.mark.full_disk, pytest.mark.quiet, pytest.mark.separate]

HANDED_OVER = "switched over, because this node's disk lacks room"
MIB = 1 << 20


class Volume:
    """A small file system, which somebody else can fill."""

    def __init__(self, directory):
        self.dir, self.filler = directory, directory / "filler"
        directory.mkdir(parents=True)
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=512m", "small", directory], check=True)

    def fill(self, leaving=0):
        space = os.statvfs(self.dir)
        with self.filler.open("ab") as file:
            length = max(1, space.f_bavail * space.f_frsize - leaving)
            try:
                os.posix_fallocate(file.fileno(), file.tell(), length)
            except OSError as error:
                # The node has written something meanwhile.
                assert error.errno == errno.ENOSPC
                if length > 1:
                    self.fill(leaving)

    def free(self):
        self.filler.unlink()

    def close(self):
        subprocess.run(["umount", "--lazy", self.dir], check=True)


@pytest.fixture
def mount():
    with contextlib.ExitStack() as stack:
        yield lambda directory: stack.enter_context(contextlib.closing(Volume(directory)))


@pytest.fixture
def volumes(mount, tmp_path):
    return [mount(tmp_path / name) for name in ("data", "b", "c")]


@pytest.fixture
def group(volumes, spawn, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    return group


def count_until(what, clients, is_done):
    """Increments a counter through each connection until `is_done`. No increment may fail."""
    count = int(clients[0].get("count") or 0)
    deadline = time.monotonic() + 30
    while not is_done():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        for client in clients:
            count += 1
            assert client.incr("count") == count
        time.sleep(0.01)
    assert clients[0].incr("count") == count + 1
    return count + 1


def own_count(client):
    client.execute_command("READONLY")
    return int(client.get("count"))


@pytest.mark.parametrize(
    "leaving", [0, pytest.param(16 * MIB, marks=pytest.mark.long)], ids=["full", "nearly full"]
)
def test_writes_continue_when_the_disk_of_the_primary_fills(group, volumes, leaving):
    old = group.primary()
    full = group.members[old]
    clients = [member.client(single_connection_client=True) for member in group.members.values()]
    volumes[old].fill(leaving)
    count_until("the switchover", clients, lambda: HANDED_OVER in full.output())
    assert group.primary() != old

    count = count_until("a write", clients, lambda: True)
    volumes[old].free()
    wait_for("the member to catch up", lambda: own_count(clients[old]) == count)
    group.wait_complete()


@pytest.mark.long
def test_a_full_member_refuses_to_save_and_still_stops(group, volumes):
    full = group.primary()
    member = group.members[full]
    client = member.client(socket_timeout=30)
    client.set("unsaved", os.urandom(MIB))

    def is_refused():
        volumes[full].fill()
        with pytest.raises(redis.ResponseError) as error:
            client.save()
        return "the disk is full" in str(error.value)

    wait_for("a full disk", is_refused)
    member.process.terminate()
    assert member.process.wait(30) == 1
    assert "but Redis's are outdated" in member.output()


@pytest.mark.long
def test_the_primary_stays_while_no_majority_has_room(group, volumes):
    old = group.primary()
    primary, client = group.members[old], group.members[old].client()
    client.set("key", "value")
    for index in sorted(range(3), key=lambda index: index == old):
        volumes[index].fill(16 * MIB)
        group.members[index].wait_for_line("disk nearly full")

    def assert_refused():
        """Outlasts the delay before a switchover several times."""
        deadline = time.monotonic() + 4
        while time.monotonic() < deadline:
            with pytest.raises(redis.ResponseError, match="MISCONF"):
                client.set("other", "value")
            assert own_info(primary, "pontoon")["node_role"] == "primary"
            time.sleep(0.05)

    assert_refused()
    assert client.delete("key") == 1
    volumes[old - 1].free()
    assert_refused()

    volumes[old - 2].free()
    wait_for("a write", lambda: client.set("other", "value"))
    wait_for("the switchover", lambda: HANDED_OVER in primary.output())
    assert sum(member.output().count(HANDED_OVER) for member in group.members.values()) == 1


@pytest.mark.long
def test_a_full_member_that_has_missed_the_log_catches_up(group, volumes):
    old = group.primary()
    full = group.members[old]
    client = full.client(single_connection_client=True)
    volumes[old].fill()
    count_until("the switchover", [client], lambda: HANDED_OVER in full.output())

    # This is more than the log's cap, so the member will need a snapshot.
    for number in range(600):
        volumes[old].fill()
        client.set(f"large:{number % 8}", os.urandom(256 << 10))
    count = client.incr("count")
    volumes[old].free()
    wait_for("the member to catch up", lambda: own_count(client) == count)
    group.wait_complete()


@pytest.mark.parametrize("plan", ["business", pytest.param("premium", marks=pytest.mark.long)])
def test_a_managed_primary_hands_over_and_catches_up(mount, new_cluster, tmp_path, plan):
    directory = tmp_path / "service"
    volumes = {node: mount(directory / f"node-{node}/data") for node in (1, 2, 3)}
    sizes = ["disk_low_mib=64", "disk_ballast_mib=8", "log_segment_bytes=4194304"]
    sizes += ["store_window_bytes=4194304", "store_backlog_bytes=8388608"]
    cluster = new_cluster(plan, *(f"--set={size}" for size in sizes), directory=directory)
    old = cluster.primary()
    log = directory / f"node-{old['id']}/log/node.log"
    client = cluster.client(single_connection_client=True)

    volumes[old["id"]].fill()
    count = count_until("the switchover", [client], lambda: HANDED_OVER in log.read_text())
    wait_for("another primary", lambda: cluster.primary()["id"] != old["id"])

    volumes[old["id"]].free()
    standby = cluster.client(old, single_connection_client=True)
    wait_for("the node to catch up", lambda: own_count(standby) == count)
    assert old["pid"] in [node["pid"] for node in cluster.nodes("standby")]


def transact_until(clients, is_done):
    """Runs transactions on all connections at once until `is_done`. None may fail."""

    def run(client):
        deadline = time.monotonic() + 30
        count = 0
        while not is_done():
            assert time.monotonic() < deadline, "timed out waiting for the switchover"
            client.pipeline().incr("count").eval("return redis.call('incr', 'n')", 0).execute()
            count += 1
            time.sleep(0.01)
        return count

    with ThreadPoolExecutor() as pool:
        count = sum(pool.map(run, clients))
    assert clients[0].pipeline().incr("count").incr("n").execute() == [count + 1] * 2


@pytest.mark.long
@pytest.mark.parametrize("leaving", [0, 16 * MIB], ids=["full", "nearly full"])
def test_transactions_continue_when_the_disk_of_the_primary_fills(group, volumes, leaving):
    old = group.primary()
    full = group.members[old]
    opened = full.client(single_connection_client=True)
    opened.execute_command("MULTI")

    volumes[old].fill(leaving)
    wait_for("a full disk", lambda: "rejecting" in full.output())
    opened.execute_command("INCR", "early")
    assert opened.execute_command("EXEC") == [1]

    clients = [member.client() for member in group.members.values()]
    transact_until(clients, lambda: HANDED_OVER in full.output())


@pytest.mark.long
def test_managed_transactions_continue_when_the_disk_fills(mount, new_cluster, tmp_path):
    directory = tmp_path / "service"
    volumes = {node: mount(directory / f"node-{node}/data") for node in (1, 2, 3)}
    sizes = ["disk_low_mib=64", "disk_ballast_mib=8", "log_segment_bytes=4194304"]
    sizes += ["store_window_bytes=4194304", "store_backlog_bytes=8388608"]
    cluster = new_cluster("business", *(f"--set={size}" for size in sizes), directory=directory)
    old = cluster.primary()["id"]
    log = directory / f"node-{old}/log/node.log"
    clients = [cluster.client(), cluster.client(cluster.standby())]

    volumes[old].fill()
    transact_until(clients, lambda: HANDED_OVER in log.read_text())


@pytest.mark.long
def test_a_member_starts_on_a_full_disk(group, volumes):
    index = (group.primary() + 1) % 3
    member = group.members[index]
    ballast = member.dir / "pontoon/node/start-ballast"
    wait_for("the ballast", lambda: ballast.exists() and ballast.stat().st_size)
    member.client().set("key", "value")
    member.stop()

    volumes[index].fill()
    member.start().wait_ready()
    assert member.client().get("key") in ("value", b"value")

    volumes[index].free()
    group.wait_complete()
    wait_for("a new ballast", ballast.exists)
