"""The operator, as the Helm chart installs it."""

import collections
import contextlib
import json
import os
import signal
from pathlib import Path

from .api import Api, has_condition, name_of, wait_for
from .cluster import TAGS, fetch
from .images import PONTOON
from .layout import OPERATOR_NAMESPACE

CHART = Path(__file__).resolve().parents[4] / "cluster/helm/pontoon"
LABELS = "app.kubernetes.io/component=operator"
LEASE = "pontoon-operator"


class Operator:
    """The pods of the release `pontoon`, of which one holds the Lease."""

    def __init__(self, cluster):
        self.cluster, self.api = cluster, Api(cluster.state, OPERATOR_NAMESPACE)

    def install(self, tag=TAGS[0], *flags, chart=CHART):
        release = ["pontoon", chart, "--namespace", OPERATOR_NAMESPACE, "--create-namespace"]
        image = f"image.repository={PONTOON},image.tag={tag}"
        self.cluster.helm("upgrade", "--install", *release, "--set-string", image, "--wait", *flags)
        wait_for(
            "the previous pods to exit",
            lambda: not any("deletionTimestamp" in pod["metadata"] for pod in self.pods()),
        )

    def is_installed(self):
        return bool(self.api.list("deployments", LABELS))

    def pods(self):
        return self.api.list("pods", LABELS)

    def metrics(self, pod=None):
        """The samples of a pod or of the leader, by their names and labels as they are printed."""
        address = (pod or self.leader())["status"]["podIP"]
        lines = fetch(f"http://{address}:8080/metrics", timeout=5).splitlines()
        samples = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
        return {name: float(value) for name, value in samples}

    def leader(self):
        """Waits for a pod that holds the Lease, and returns it."""

        def find():
            for pod in self.pods():
                serves = has_condition(pod, "Ready") and "deletionTimestamp" not in pod["metadata"]
                if serves and self.metrics(pod)["pontoon_operator_leader"]:
                    return pod
            return None

        return wait_for("an operator to hold the Lease", find)

    def kill(self):
        """Sends SIGKILL to the leader, which therefore does not release the Lease."""
        pod = self.leader()
        os.kill(self.cluster.pid_of(pod), signal.SIGKILL)
        # A new pod starts at once, whereas kubelet would delay each restart more than the last.
        self.api.delete("pods", name_of(pod), gracePeriodSeconds=0)
        return pod

    @contextlib.contextmanager
    def scaled(self, replicas):
        def has_replicas():
            pods = self.pods()
            return len(pods) == replicas and all(has_condition(pod, "Ready") for pod in pods)

        (deployment,) = self.api.list("deployments", LABELS)
        name, before = name_of(deployment), deployment["spec"]["replicas"]
        self.api.patch("deployments", name, {"spec": {"replicas": replicas}})
        try:
            wait_for(f"{replicas} operators", has_replicas)
            yield
        finally:
            self.api.patch("deployments", name, {"spec": {"replicas": before}})

    def stopped(self):
        return self.scaled(0)

    def log(self):
        return self.api.log(name_of(self.leader()))

    def requests(self, pod=None):
        """What the API server recorded of the requests of one operator pod, or of all."""
        lines = self.cluster.state.audit_log.read_text().split("\n")[:-1]
        # A watch is recorded when it starts and again when it ends.
        records = {record["auditID"]: record for record in map(json.loads, lines)}.values()
        key = "authentication.kubernetes.io/pod-name"
        return [r for r in records if not pod or r["user"]["extra"][key] == [name_of(pod)]]


def count_requests(records):
    """The number of audit records by verb and resource."""
    return collections.Counter((r["verb"], r.get("objectRef", {}).get("resource")) for r in records)
