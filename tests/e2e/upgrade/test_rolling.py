"""A rolling upgrade from the latest release, under its supervisor, loses no acknowledged write."""

import contextlib
import itertools
import subprocess
import threading
from pathlib import Path

import pytest
import redis

from harness import BIN, Service, pontoon, stop_process, wait_for
from inputs import LATEST_RELEASE, needs_release, release_binary
from ports import STEADY, free_port
from release_data import read_data, write_data, write_documents, write_expiring_fields

pytestmark = [pytest.mark.old_release, needs_release(LATEST_RELEASE)]


class Writer(threading.Thread):
    """Writes numbered hash fields until it is stopped, and tries to give each an expiry time."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client, self.acknowledged, self.stopping = client, [], threading.Event()
        self.errors = set()

    def run(self):
        for number in itertools.count():
            if self.stopping.wait(0.001):
                return
            with contextlib.suppress(redis.RedisError):
                self.client.hset(f"key:{number}", "field", number)
                self.acknowledged.append(number)
                self.expire(number)

    def expire(self, number):
        try:
            self.client.hexpire(f"key:{number}", 3600, "field")
        except redis.exceptions.ClusterDownError as error:
            # redis-py removes the codes that it knows from the message.
            self.errors.add(f"CLUSTERDOWN {error}")
        except redis.ResponseError as error:
            self.errors.add(str(error))

    def wait_for_writes(self, count=200):
        goal = len(self.acknowledged) + count
        wait_for("more acknowledged writes", lambda: len(self.acknowledged) >= goal)

    def stop(self):
        self.stopping.set()
        self.join()


def restart_with(service, node_id, program):
    def runs_program():
        node = next(node for node in service.status()["nodes"] if node["id"] == node_id)
        return Path(f"/proc/{node['pid']}/exe").samefile(program) and node

    pontoon("cluster", "restart-node", "--dir", service.dir, "--node", node_id)
    wait_for(f"node {node_id} to run {program}", runs_program)
    service.wait_healthy()
    return runs_program()


def use_program(service, plan, program, memory=1024):
    flags = ["--plan", plan, "--memory", memory, "--program", program]
    pontoon("cluster", "set-plan", "--dir", service.dir, *flags)


@contextlib.contextmanager
def old_service(program, directory, plan, *more_flags):
    service = Service(directory)
    flags = ["--plan", plan, "--dir", directory, "--port", str(free_port()), *more_flags]
    steady = [f"--set={setting}" for setting in STEADY]
    with contextlib.ExitStack() as stack:
        stack.callback(service.stop_nodes)
        stack.callback(stop_process, subprocess.Popen([program, "dev", *flags, *steady]))
        service.wait_healthy()
        yield service


@pytest.mark.ci
@pytest.mark.quiet
@pytest.mark.parametrize("plan", ["premium", pytest.param("business", marks=pytest.mark.long)])
def test_an_upgrade_from_the_latest_release_loses_nothing(plan, tmp_path):
    with contextlib.ExitStack() as stack:
        old = release_binary(LATEST_RELEASE)
        service = stack.enter_context(old_service(old, tmp_path / "cluster", plan))
        assert service.client().info("server")["pontoon_version"] == LATEST_RELEASE
        writer = Writer(service.client(db=1))
        writer.start()
        stack.callback(writer.stop)

        def write_under(primary, tag):
            service.switch_over(primary)
            writer.wait_for_writes(20)
            for write in (write_data, write_expiring_fields, write_documents):
                write(service, tag)

            # Each standby forwards a session, and `digest` fails if the nodes' data differs.
            for standby in service.nodes("standby"):
                assert service.client(standby).set(f"{tag}:forwarded", standby["id"])
            service.admin("digest")

        # Each release is the primary of the other. Node 3 is the witness of a business plan.
        first, second, third = service.status()["nodes"]
        use_program(service, plan, BIN)
        restart_with(service, first["id"], BIN)
        write_under(second, "old")
        write_under(first, "new")

        # The two survivors of this crash run different releases, and need each other's vote.
        restart_with(service, third["id"], BIN)
        service.switch_over(first)
        writer.wait_for_writes(20)
        service.kill_primary()
        writer.wait_for_writes(20)
        service.wait_healthy()

        restart_with(service, second["id"], BIN)
        writer.wait_for_writes(20)
        writer.stop()

        # The last node has loaded what the old release stored.
        data = read_data(service)
        service.switch_over(second)
        service.wait_healthy()
        assert read_data(service) == data
        service.admin("digest")

        assert all(error.startswith(("CLUSTERDOWN", "UNKNOWNOUTCOME")) for error in writer.errors)
        reads = service.client(db=1).pipeline(transaction=False)
        for number in writer.acknowledged:
            reads.hget(f"key:{number}", "field")
        assert reads.execute() == [b"%d" % number for number in writer.acknowledged]
