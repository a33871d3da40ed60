"""A rolling upgrade from an earlier release's binary, and back, loses no acknowledged write.

The repository holds no binaries, so this test exists only if PONTOON_OLD_BIN names one.
"""

import contextlib
import itertools
import os
import subprocess
import threading
from pathlib import Path

import pytest
import redis

from harness import BIN, Service, pontoon, stop_process, wait_for
from ports import free_port

OLD_BIN = os.environ.get("PONTOON_OLD_BIN")


class Writer(threading.Thread):
    """Writes numbered keys until it is stopped, and records the acknowledged ones."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client, self.acknowledged, self.stopping = client, [], threading.Event()

    def run(self):
        for number in itertools.count():
            if self.stopping.wait(0.001):
                return
            with contextlib.suppress(redis.RedisError):
                self.client.set(f"key:{number}", number)
                self.acknowledged.append(number)

    def wait_for_writes(self):
        goal = len(self.acknowledged) + 200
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


if OLD_BIN:

    @pytest.mark.alone
    @pytest.mark.long
    @pytest.mark.parametrize("plan", ["premium", "business"])
    def test_a_rolling_upgrade_and_back_loses_nothing(plan, tmp_path):
        service = Service(tmp_path / "cluster")
        command = [OLD_BIN, "dev", "--plan", plan, "--dir", service.dir, "--port", str(free_port())]
        with contextlib.ExitStack() as stack:
            stack.callback(service.stop_nodes)
            stack.callback(stop_process, subprocess.Popen(command))
            service.wait_healthy()
            writer = Writer(service.client())
            writer.start()
            stack.callback(writer.stop)
            for program in (BIN, OLD_BIN):
                flags = ["--plan", plan, "--memory", 1024, "--program", program]
                pontoon("cluster", "set-plan", "--dir", service.dir, *flags)
                for node_id in (1, 2, 3):
                    node = restart_with(service, node_id, program)
                    # So that each release is the primary of the other.
                    if node["role"] != "witness":
                        service.switch_over(node)
                    writer.wait_for_writes()
            writer.stop()
            values = service.client().mget(f"key:{number}" for number in writer.acknowledged)
            assert values == [b"%d" % number for number in writer.acknowledged]
            # It exits with 3 if the nodes' digests differ.
            service.admin("digest")
            print(f"{len(values)} acknowledged writes, none lost")
