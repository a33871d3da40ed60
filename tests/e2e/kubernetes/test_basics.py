"""Installation by the manual, validation of the spec, and what each plan consists of."""

import json
import re
from pathlib import Path

import pytest

from cgroup_tree import is_v2
from harness import REPOSITORY
from kube.api import ApiError, wait_for
from kube.caches import cache_resource, column
from kube.cluster import TAGS
from kube.images import PONTOON
from kube.layout import OPERATOR_NAMESPACE
from kube.operator import Operator

STORE = {"store": "s3://bucket/path", "credentialsSecret": "store"}

# Each is merged into a valid spec, and paired with the field that the error must name.
BAD_SPECS = [
    ({"plan": None}, "spec.plan"),
    ({"plan": "gold"}, "spec.plan"),
    ({"replicas": 3}, "spec.replicas"),
    ({"memory": "lots"}, "spec.memory"),
    ({"memory": "1Mi"}, "spec.memory"),
    ({"memory": 256}, "spec.memory"),
    ({"cpu": "-1"}, "spec.cpu"),
    ({"disk": "10Mi"}, "spec.disk"),
    ({"storageClassName": "Fast Disks"}, "spec.storageClassName"),
    ({"version": "pontoon:1"}, "spec.version"),
    ({"version": 1.2}, "spec.version"),
    ({"podLabels": {"team": "two words"}}, "spec.podLabels.team"),
    ({"podAnnotations": {"pontoon.dev/digest": "0"}}, "spec.podAnnotations"),
    ({"service": {"loadBalancerSourceRanges": ["10.0.0.0/8"]}}, "spec.service"),
    ({"allowList": ["10.0.0.0/8", "10.0.0.0/33"]}, "spec.allowList[1]"),
    ({"settings": {"maxmemoryPolicy": "oldest"}}, "spec.settings.maxmemoryPolicy"),
    ({"settings": {"durability": "fast"}}, "spec.settings.durability"),
    ({"settings": {"asyncLagMs": 0}}, "spec.settings.asyncLagMs"),
    ({"settings": {"databases": 0}}, "spec.settings.databases"),
    ({"settings": {"timeout": -1}}, "spec.settings.timeout"),
    ({"settings": {"notifyKeyspaceEvents": "Q"}}, "spec.settings.notifyKeyspaceEvents"),
    ({"settings": {"pubsubBufferLimit": "32mb"}}, "spec.settings.pubsubBufferLimit"),
    ({"settings": {"restrictedCommands": ["a b"]}}, "spec.settings.restrictedCommands[0]"),
    ({"service": {"type": "ExternalName"}}, "spec.service.type"),
    ({"service": {"host": "cache.example.com:6379"}}, "spec.service.host"),
    ({"scheduling": {"replaceAfterSeconds": 1}}, "spec.scheduling.replaceAfterSeconds"),
    ({"tlsSecret": ""}, "spec.tlsSecret"),
    ({"backup": {**STORE, "store": "/var/backups"}}, "spec.backup.store"),
    ({"backup": {"store": STORE["store"]}}, "spec.backup.credentialsSecret"),
    ({"backup": {**STORE, "hour": 24}}, "spec.backup.hour"),
    ({"restore": {}}, "spec.restore"),
    ({"restore": {"cache": "a", "time": "yesterday"}}, "spec.restore.time"),
    ({"restore": {"cache": "a", "time": "2026-01-01T00:00:00Z", "index": 5}}, "spec.restore"),
    ({"restoreInPlace": {"index": 5}}, "spec.restoreInPlace.clusterId"),
]


def test_the_quick_start_leads_to_a_first_write(kube, bare_namespace, tmp_path):
    manual = (REPOSITORY / "docs/deploy/kubernetes.md").read_text()
    section = manual.split("\n## Quick start\n")[1].split("\n## ")[0]
    # The first block builds and pushes the image, which the machines already have.
    build, *blocks = re.findall(r"```sh\n(.*?)```", section, re.DOTALL)
    tag = re.search(r"docker push \$REPOSITORY:(\S+)", build)[1]
    script = "".join(blocks).replace(tag, TAGS[0])
    if Operator(kube).is_installed():
        kube.helm("uninstall", "pontoon", "--namespace", OPERATOR_NAMESPACE, "--wait")
    config = json.loads(kube.kubeconfig.read_text())
    config["contexts"][0]["context"]["namespace"] = bare_namespace.name
    (tmp_path / "config").touch(0o600)
    (tmp_path / "config").write_text(json.dumps(config))

    variables = [f"KUBECONFIG={tmp_path / 'config'}", f"REPOSITORY={PONTOON}"]
    done = kube.run(*variables, "bash", "-e", "-o", "pipefail", "-c", script, cwd=REPOSITORY)
    assert "hello" in done.stdout.split()
    # Helm sometimes reports the end of a watch that it has cancelled itself.
    errors = re.sub(".*watch ended with error.*context canceled.*", "", done.stderr)
    assert "Warning" not in errors

    cache = bare_namespace.cache("sessions")
    status = cache.wait_ready()
    header, row = bare_namespace.kubectl("get", "caches").stdout.splitlines()
    assert header.split() == "NAME PLAN STATUS NODES PRIMARY BACKUP AGE".split()
    assert row.split()[:4] == ["sessions", "premium", "Running", "3/3"]
    assert column(status, "machine") == list(kube.machines)
    assert column(status, "zone") == ["z1", "z2", "z3"]
    secret = cache.connection()
    assert set(secret) >= {"uri", "replica-uri", "host", "port", "password", "ca.crt"}
    assert secret["UPSTASH_REDIS_REST_URL"] == f"https://{secret['host']}:{secret['port']}"
    assert secret["UPSTASH_REDIS_REST_TOKEN"] == secret["password"]

    # On EKS, an egress rule for the pods admits only a Service whose selector has their labels.
    selector = bare_namespace.get("services", "sessions")["spec"]["selector"]
    assert selector["pontoon.dev/cache"] == "sessions"
    assert bare_namespace.list("pods", ",".join(map("=".join, selector.items()))) == []

    cache.wait_routed()
    with cache.client() as client:
        host, _ = client.execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
    assert host == cache.connection()["host"]


@pytest.mark.parametrize(("change", "field"), BAD_SPECS, ids=[field for _, field in BAD_SPECS])
def test_a_bad_spec_is_rejected_with_the_name_of_its_field(operator, change, field):
    resource = cache_resource("bad", {"plan": "startup", **change})
    with pytest.raises(ApiError, match=re.escape(field) + '[:"]'):
        operator.api.create("caches", resource, dryRun="All")


@pytest.mark.parametrize("name", ["1st", "a.b", "a" * 41, "a-replica", "a-any", "a-nodes"])
def test_a_name_that_cannot_name_the_services_is_rejected(operator, name):
    with pytest.raises(ApiError, match="metadata.name must"):
        operator.api.create("caches", cache_resource(name, {"plan": "startup"}), dryRun="All")


def container_limits(pid):
    """The memory limit in bytes and the CPU quota in microseconds that a process sees."""
    files = ["memory/memory.limit_in_bytes", "cpu/cpu.cfs_quota_us"]
    if is_v2():
        files = ["memory.max", "cpu.max"]
    cgroups = Path(f"/proc/{pid}/root/sys/fs/cgroup")
    return [int((cgroups / file).read_text().split()[0]) for file in files]


@pytest.mark.long
def test_each_plan_has_its_nodes_within_their_limits(kube, namespace):
    plans = {
        "hobbyist": ["primary"],
        "startup": ["primary"],
        "business": ["primary", "standby", "witness"],
        "premium": ["primary", "standby", "standby"],
    }
    caches = [namespace.new_cache(plan, plan, memory="300Mi", cpu="700m") for plan in plans]
    for cache in caches:
        roles = plans[cache.name]
        status = cache.wait_ready(lambda status, roles=roles: column(status, "role") == roles)
        assert status["primary"] == cache.primary()
        assert len(set(column(status, "machine"))) == len(roles)

        def has_labels(cache=cache, roles=roles):
            pods = cache.pods().values()
            return sorted(pod["metadata"]["labels"]["pontoon.dev/role"] for pod in pods) == roles

        wait_for("the role labels", has_labels)
        pid = kube.pid_of(cache.pods()[status["primary"]])
        assert container_limits(pid) == [300 << 20, 70_000]
        cache.wait_routed()
        with cache.client() as client:
            assert client.set("key", "value")
            assert 0 < client.info("memory")["maxmemory"] < 300 << 20
    namespace.assert_nothing_left_over()

    namespace.kubectl("delete", "caches", "--all")
    namespace.assert_nothing_left_over()
    assert namespace.objects() == set()


@pytest.mark.long
def test_a_node_may_touch_only_the_slices_of_its_cache(kube, namespace):
    cache = namespace.new_cache("mine", "hobbyist")
    primary = cache.wait_ready()["primary"]
    account = cache.pods()[primary]["spec"]["serviceAccountName"]

    def may(verb, resource, name="", where=namespace.name):
        resource, _, group = resource.partition(".")
        request = {"verb": verb, "resource": resource, "group": group, "name": name}
        spec = {
            "user": f"system:serviceaccount:{namespace.name}:{account}",
            "groups": ["system:authenticated", "system:serviceaccounts"],
            "resourceAttributes": {**request, "namespace": where},
        }
        return kube.api.create("subjectaccessreviews", {"spec": spec})["status"]["allowed"]

    slices = "endpointslices.discovery.k8s.io"
    assert may("update", slices, "mine") and may("update", slices, "mine-replica")
    assert not may("update", slices, "other")
    assert not may("update", slices, "mine", where="default")
    assert not may("delete", slices, "mine")
    for resource in (slices, "secrets", "pods", "configmaps", "services", "caches.pontoon.dev"):
        for verb in ("get", "list", "create", "update", "patch", "delete"):
            assert not may(verb, resource), f"a node may {verb} {resource}"
    assert not may("get", "secrets", "mine-keys")
