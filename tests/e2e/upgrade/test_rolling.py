"""A rolling upgrade from release 0.1.0 loses no acknowledged write. It can be reversed, and
expiring hash fields are refused, until the last node is upgraded.
"""

import contextlib
import itertools
import json
import subprocess
import threading
from pathlib import Path

import pytest
import redis

from harness import BIN, Service, pontoon, stop_process, wait_for
from inputs import needs_release, release_binary
from ports import STEADY, free_port
from release_data import MASTER_KEY, read_data, write_data

OLD_BIN = release_binary("0.1.0")
NEWEST_VERSION = 6
REFUSAL = "this command needs a newer cluster version"
# What release 0.1.0 says about data of a later cluster version.
TOO_OLD = f"version {NEWEST_VERSION} of the mutations is in force in this service"


class Writer(threading.Thread):
    """Writes numbered hash fields until it is stopped, and tries to give each an expiry time."""

    def __init__(self, client):
        super().__init__(daemon=True)
        self.client, self.acknowledged, self.stopping = client, [], threading.Event()
        self.expiring, self.errors = [], set()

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
            if self.client.hexpire(f"key:{number}", 3600, "field") == [1]:
                self.expiring.append(number)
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


def roll(service, plan, writer, program, node_ids):
    use_program(service, plan, program)
    for node_id in node_ids:
        node = restart_with(service, node_id, program)
        # So that each release is the primary of the other.
        if node["role"] != "witness":
            service.switch_over(node)
        writer.wait_for_writes()


def wait_for_refusal(service, old_node):
    """Waits until the primary has polled the members, and names `old_node` as the only old one."""

    def names_the_node():
        client = service.client()
        client.hset("probe", "field", 1)
        try:
            client.hexpire("probe", 3600, "field")
        except redis.ResponseError as error:
            return str(error).startswith(f"{REFUSAL}: upgrade node {old_node}, and")
        pytest.fail(f"HEXPIRE was accepted while node {old_node} is old")

    wait_for(f"a refusal that names node {old_node}", names_the_node)
    assert service.client().httl("probe", "field") == [-1]
    assert service.admin("status")["vocabulary"] == 1


def add_node(service):
    """Starts a node, and returns its id and the `pontoon admin add` command for it."""
    node = json.loads(pontoon("cluster", "add-node", "--dir", service.dir, "--output=json").stdout)
    addresses = ["--peer-addr", node["peer_addr"], "--client-addr", node["client_addr"]]
    return node["id"], ["admin", "add", "--dir", service.dir, "--id", node["id"], *addresses]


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


@pytest.mark.alone
@needs_release("0.1.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.parametrize("plan", ["premium", "business"])
def test_a_rolling_upgrade_loses_nothing(plan, tmp_path):
    with (
        old_service(OLD_BIN, tmp_path / "cluster", plan) as service,
        contextlib.ExitStack() as stack,
    ):
        writer = Writer(service.client(db=1))
        writer.start()
        stack.callback(writer.stop)

        # Node 3 is the witness of a business plan.
        roll(service, plan, writer, BIN, [3, 1])
        wait_for_refusal(service, old_node=2)
        write_data(service, "new")
        roll(service, plan, writer, OLD_BIN, [1, 3])
        roll(service, plan, writer, BIN, [1, 2])
        wait_for_refusal(service, old_node=3)
        assert writer.expiring == []
        assert any(error.startswith(REFUSAL) for error in writer.errors)

        roll(service, plan, writer, BIN, [3])
        wait_for("expiring fields", lambda: len(writer.expiring) >= 200)
        assert service.admin("status")["vocabulary"] == NEWEST_VERSION
        service.switch_over(service.standby())
        writer.wait_for_writes()
        writer.stop()

        # An old primary does not know the command. The last two come from switchovers.
        expected = (REFUSAL, "unknown command 'HEXPIRE'", "CLUSTERDOWN", "UNKNOWNOUTCOME")
        assert [error for error in writer.errors if not error.startswith(expected)] == []
        pipeline = service.client(db=1).pipeline(transaction=False)
        for number in writer.acknowledged:
            pipeline.hget(f"key:{number}", "field")
        assert pipeline.execute() == [b"%d" % number for number in writer.acknowledged]
        for number in writer.expiring:
            pipeline.httl(f"key:{number}", "field")
        assert all(0 < left <= 3600 for [left] in pipeline.execute())
        # It exits with 3 if the nodes' digests differ.
        service.admin("digest")
        print(f"{len(writer.acknowledged)} writes, {len(writer.expiring)} expiring, none lost")


@needs_release("0.1.0")
@pytest.mark.old_release
@pytest.mark.long
def test_an_old_learner_holds_the_version_back(tmp_path):
    with old_service(OLD_BIN, tmp_path / "cluster", "hobbyist") as service:
        learner, add = add_node(service)
        pontoon(*add)
        use_program(service, "hobbyist", BIN)
        pontoon("cluster", "restart-node", "--dir", service.dir, "--node", 1)
        wait_for_refusal(service, old_node=learner)

        service.admin("remove", "--id", learner)
        wait_for("HEXPIRE", lambda: service.client().hexpire("probe", 3600, "field") == [1])

        use_program(service, "hobbyist", OLD_BIN)
        late, add = add_node(service)
        # A node that does not answer yet could be added.
        log = service.dir / f"node-{late}/log/node.log"
        wait_for("the node to start", lambda: "the node serves" in log.read_text())
        assert "supports cluster version 1, but" in pontoon(*add, check=False).stderr


@needs_release("0.1.0")
@pytest.mark.old_release
@pytest.mark.long
@pytest.mark.node_errors(TOO_OLD, "openraft::core::raft_core")
def test_the_old_release_refuses_newer_data(new_cluster, tmp_path):
    cluster = new_cluster("premium")
    cluster.client().hsetex("hash", "field", "value", ex=3600)
    data = read_data(cluster)

    key = tmp_path / "master.key"
    key.write_text(MASTER_KEY)
    archive = ["--store", tmp_path / "archive", "--master-key", key]
    pontoon("backup", "take", "--dir", cluster.dir, *archive)
    prove = [OLD_BIN, "backup", "prove", *archive, "--service", cluster.status()["cluster_id"]]
    done = subprocess.run(prove, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and TOO_OLD in done.stdout + done.stderr

    use_program(cluster, "premium", OLD_BIN)
    standby = cluster.standby()
    pontoon("cluster", "restart-node", "--dir", cluster.dir, "--node", standby["id"])
    log = Path(standby["dir"]) / "log/node.log"
    wait_for("the old release to refuse the data", lambda: TOO_OLD in log.read_text())

    use_program(cluster, "premium", BIN)
    cluster.switch_over(restart_with(cluster, standby["id"], BIN))
    assert read_data(cluster) == data
    assert cluster.client().httl("hash", "field")[0] > 0
    cluster.admin("digest")
