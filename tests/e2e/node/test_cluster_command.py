"""`pontoon cluster`, the production command line of the supervisor."""

import json
import os
import subprocess

from harness import BIN, Cluster, pontoon, wait_for
from ports import free_port


class ProductionCluster(Cluster):
    """A cluster that `pontoon cluster start` supervises."""

    def start(self):
        with self.log.open("ab") as log:
            command = [BIN, "cluster", "start", *map(str, self.args)]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)
        self.wait_healthy()

    def run(self, verb, *args, **options):
        return pontoon("cluster", verb, "--dir", self.dir, "--output", "json", *args, **options)

    def result(self, verb, *args):
        return json.loads(self.run(verb, *args).stdout)

    def refusal(self, verb, *args):
        done = self.run(verb, *args, check=False)
        assert (done.returncode, done.stdout) == (1, "")
        return done.stderr.splitlines()[-1]


def test_life_cycle(launch):
    replica_port = free_port()
    cluster = launch(ProductionCluster, "hobbyist", ("--replica-port", replica_port))
    assert cluster.client().set("key", "value")
    status = cluster.result("status")
    assert status["supervisor"] == cluster.process.pid
    assert status["replica_uri"].endswith(f"@localhost:{replica_port}")
    assert status["replica_uri"] in pontoon("cluster", "status", "--dir", cluster.dir).stdout
    assert "is already running" in cluster.refusal("start")
    assert "pontoon cluster stop" in cluster.refusal("purge")

    assert "the only node" in cluster.refusal("remove-node", "--node", 1)
    assert cluster.result("add-node")["id"] == 2
    assert cluster.result("remove-node", "--node", 2) == {"removed": 2}

    changed = cluster.result("set-plan", "--plan", "startup", "--memory", 512)
    assert changed == {"plan": "startup", "memory_mib": 512}
    assert cluster.result("restart-node", "--node", 1) == {"restarted": 1}
    cluster.wait_healthy()
    (node,) = cluster.status()["nodes"]
    assert node["memory_mib"] == 512 and node["pid"] != status["nodes"][0]["pid"]
    assert cluster.client().get("key") == b"value"

    assert cluster.result("stop") == {"stopped": True}
    assert cluster.process.wait(60) == 0
    assert cluster.run("status", check=False).returncode == 3
    assert cluster.result("stop") == {"stopped": False}
    assert cluster.result("purge") == {"purged": True}


def test_failure_is_reported_to_a_parent_that_asks(tmp_path):
    environment = {**os.environ, "PONTOON_REPORT_TO_PARENT": "1"}
    done = pontoon("cluster", "stop", "--dir", tmp_path, check=False, env=environment)
    error = {"kind": "no_cluster", "dir": str(tmp_path)}
    assert json.loads(done.stdout) == {"report": "failed", "error": error}
    # Consoles of earlier releases read the last line of standard error instead.
    assert done.stderr.splitlines()[-1].startswith(f"pontoon: {tmp_path} is not a cluster")


def test_a_replacement_at_a_wrong_address_does_not_use_up_its_id(new_cluster):
    cluster = new_cluster("premium")
    address = f"127.0.0.1:{free_port()}"
    new = ["--id", 4, "--peer-addr", address, "--client-addr", address, "--timeout-s", 1]

    def is_refused():
        old = cluster.standby()["id"]
        done = pontoon("admin", "replace", "--dir", cluster.dir, "--old", old, *new, check=False)
        return f"cannot reach node 4 at {address}" in done.stderr

    wait_for("the refusal", is_refused, 30)
    assert address not in json.dumps(cluster.admin("status"))
