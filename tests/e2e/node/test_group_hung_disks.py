"""A primary whose disk hangs hands over to a healthy node, in groups and managed services."""

import contextlib
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from dropin import Group, is_primary
from harness import wait_for

pytestmark = [pytest.mark.root, pytest.mark.long, pytest.mark.quiet, pytest.mark.separate]

HANDED_OVER = "switching over, because this node's disk hangs"
RECOVERED = "this node's disk responds again"
ANSWER_SECONDS = 10


class Volume:
    """A file system whose writes can be made to hang."""

    def __init__(self, directory, image):
        self.dir, self.image = directory, image
        directory.mkdir(parents=True)
        with image.open("wb") as file:
            file.truncate(2 << 30)
        lazily = "lazy_itable_init=1,lazy_journal_init=1"
        subprocess.run(["mkfs.ext4", "-q", "-E", lazily, image], check=True)
        subprocess.run(["mount", "-o", "loop,noinit_itable", image, directory], check=True)
        (directory / "lost+found").rmdir()

    @contextlib.contextmanager
    def frozen(self):
        subprocess.run(["fsfreeze", "--freeze", self.dir], check=True)
        try:
            yield
        finally:
            subprocess.run(["fsfreeze", "--unfreeze", self.dir], check=True)

    def close(self):
        subprocess.run(["umount", "--lazy", self.dir], check=True)
        self.image.unlink()


@pytest.fixture
def mount(tmp_path):
    with contextlib.ExitStack() as stack:

        def make(directory, name):
            volume = Volume(directory, tmp_path / f"{name}.img")
            return stack.enter_context(contextlib.closing(volume))

        yield make


@pytest.fixture
def volumes(mount, tmp_path):
    return [mount(tmp_path / name, name) for name in ("data", "b", "c")]


@pytest.fixture
def group(volumes, spawn, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    return group


def attempt(server, *command):
    """Returns the reply, or None after an error or a disconnection. Silence fails the test."""
    try:
        with server.client(socket_timeout=ANSWER_SECONDS) as client:
            return client.execute_command(*command)
    except redis.TimeoutError:
        raise
    except redis.RedisError:
        return None


def write_until(server, is_done, value_len):
    """Writes until `is_done`, and returns the last acknowledged value of a counter."""
    deadline = time.monotonic() + 15
    count = 0
    while not is_done():
        assert time.monotonic() < deadline, "no switchover"
        attempt(server, "SET", "large", os.urandom(value_len))
        count = attempt(server, "INCR", "count") or count
        time.sleep(0.01)
    return count


def switchovers(group):
    return sum(member.output().count(HANDED_OVER) for member in group.members.values())


@pytest.mark.parametrize("value_len", [100, 2 << 20], ids=["small writes", "a full backlog"])
def test_writes_continue_when_the_disk_of_the_primary_hangs(group, volumes, value_len):
    old = group.primary()
    hung = group.members[old]
    others = [member for member in group.members.values() if member is not hung]

    with volumes[old].frozen(), ThreadPoolExecutor() as pool:

        def has_moved():
            return any(map(is_primary, others))

        writers = [pool.submit(write_until, at, has_moved, value_len) for at in (hung, others[0])]
        count = max(writer.result() for writer in writers)
        for member in others:
            assert wait_for("a write", lambda at=member: attempt(at, "INCR", "count"), 5) > count
        hung.wait_for_line(HANDED_OVER)
        wait_for("a failing health check", lambda: not attempt(hung, "PING"), ANSWER_SECONDS)
        assert not attempt(hung, "INCR", "count")
        assert not is_primary(hung)

    hung.wait_for_line(RECOVERED)
    group.wait_complete()
    assert wait_for("a write", lambda: attempt(hung, "INCR", "count")) > count
    assert switchovers(group) == 1


def test_clients_get_errors_if_the_hung_disk_is_needed_for_a_majority(group, volumes):
    old = group.primary()
    hung, survivor, stopped = (group.members[(old + step) % 3] for step in range(3))
    stopped.terminate()

    with volumes[old].frozen(), ThreadPoolExecutor() as pool:
        writes = [pool.submit(attempt, at, "SET", "key", "value") for at in (hung, survivor)]
        assert [write.result() for write in writes] == [None, None]
        assert not attempt(hung, "PING")
        assert not attempt(survivor, "PING")

    wait_for("a write", lambda: attempt(survivor, "SET", "key", "value"))


def test_no_switchover_starts_for_short_stalls_or_if_all_disks_hang(group, volumes):
    old = group.primary()
    client = group.members[old].client()
    for _ in range(5):
        with volumes[old].frozen():
            client.incr("count")
            time.sleep(1)
        time.sleep(0.2)

    with contextlib.ExitStack() as stack:
        for step in range(3):
            stack.enter_context(volumes[(old + step) % 3].frozen())
        time.sleep(4)

    assert client.incr("count") == 6
    assert switchovers(group) == 0
    assert group.primary() == old


@pytest.mark.parametrize("plan", ["business", "premium"])
def test_a_managed_primary_hands_over_and_catches_up(mount, new_cluster, tmp_path, plan):
    directory = tmp_path / "service"
    volumes = {node: mount(directory / f"node-{node}/data", node) for node in (1, 2, 3)}
    sizes = ["disk_low_mib=64", "disk_ballast_mib=8", "log_segment_bytes=4194304"]
    cluster = new_cluster(plan, *(f"--set={size}" for size in sizes), directory=directory)
    old = cluster.primary()
    log = directory / f"node-{old['id']}/log/node.log"

    with volumes[old["id"]].frozen():
        count = write_until(cluster, lambda: HANDED_OVER in log.read_text(), 200_000)
        last = wait_for("a write", lambda: attempt(cluster, "INCR", "count"), ANSWER_SECONDS)
        assert last > count
        assert cluster.primary()["id"] != old["id"]

    def has_caught_up():
        with cluster.client(old, single_connection_client=True) as standby:
            standby.execute_command("READONLY")
            return int(standby.get("count") or 0) == last

    wait_for("the node to catch up", has_caught_up)
    assert old["pid"] in [node["pid"] for node in cluster.nodes("standby")]
