"""One supervisor runs all shards, and only its own end stops them all."""

import concurrent.futures
import json
import signal
import socket

import pytest

from harness import pontoon, wait_for
from shards import KEYS, Sharded
from suspension import suspend


def start_adding(pool, service, count):
    """Starts `reshard`, and leaves the supervisor suspended before it has seen the new shards."""
    suspend(service.process.pid)
    change = pool.submit(service.reshard, count)
    layout = service.dir / "shards.json"
    wait_for("the new shards", lambda: json.loads(layout.read_text())["count"] == count)
    return change


def test_a_shard_that_is_added_again_waits_for_its_port(launch):
    service = launch(Sharded, "hobbyist", 2)
    service.client().mset(dict.fromkeys(KEYS, "kept"))
    service.reshard(1)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        change = start_adding(pool, service, 3)
        port = json.loads((service.dir / "shard-1/cluster.json").read_text())["port"]
        with socket.create_server(("127.0.0.1", port)):
            service.process.send_signal(signal.SIGCONT)
            wait_for("the error", lambda: f":{port}; stop the process" in service.log.read_text())
        change.result()

    assert service.client().mget(KEYS) == [b"kept"] * 3


def test_a_change_says_why_the_service_has_stopped(launch):
    service = launch(Sharded, "hobbyist", 1)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        change = start_adding(pool, service, 2)
        service.process.terminate()
        service.process.send_signal(signal.SIGCONT)
        with pytest.raises(AssertionError, match="because its supervisor was asked to stop"):
            change.result()


def test_a_lock_that_cannot_be_read_does_not_mean_stopped(new_cluster):
    cluster = new_cluster("hobbyist")
    lock, moved = cluster.dir / "lock", cluster.dir / "lock.moved"
    lock.rename(moved)
    # Unlike missing permissions, a loop of links also fails for root.
    lock.symlink_to(lock)
    try:
        for command in ["status"], ["reshard", 2], ["restart-node", "--node", 1]:
            done = pontoon("cluster", *command, "--dir", cluster.dir, check=False)
            assert done.returncode == 1 and "cannot test the lock" in done.stderr, done
    finally:
        moved.replace(lock)
