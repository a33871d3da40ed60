"""A mistake in a spec affects only its cache and can be reverted, and every wait ends."""

import contextlib
import copy

import pytest

from kube.api import has_condition, name_of, wait_for
from kube.caches import column


@contextlib.contextmanager
def definition_without_bounds(kube):
    """Release 6c20397 had no maximum for maxSkew, and Helm does not upgrade a definition."""
    definition = ("customresourcedefinitions", "caches.pontoon.dev")
    versions = kube.api.get(*definition)["spec"]["versions"]
    loose = copy.deepcopy(versions)
    schema = loose[0]["schema"]["openAPIV3Schema"]
    for field in ("spec", "scheduling", "topologySpreadConstraints"):
        schema = schema["properties"][field]
    del schema["items"]["properties"]["maxSkew"]["maximum"]

    kube.api.patch(*definition, {"spec": {"versions": loose}})
    try:
        yield
    finally:
        kube.api.patch(*definition, {"spec": {"versions": versions}})


def test_an_unreadable_cache_fails_alone(kube, namespace):
    spread = {"maxSkew": 9999999999, "topologyKey": "rack", "whenUnsatisfiable": "ScheduleAnyway"}
    spec = {"stopped": True, "scheduling": {"topologySpreadConstraints": [spread]}}
    with definition_without_bounds(kube):
        bad = wait_for("the definition", lambda: namespace.new_cache("bad", "hobbyist", **spec))

    good = namespace.new_cache("good", "hobbyist", stopped=True)
    wait_for("the other cache", lambda: good.status()["phase"] == "Stopped")
    degraded = wait_for("a condition", lambda: bad.condition("Degraded"))
    assert degraded["reason"] == "InvalidSpec"
    assert "spec.scheduling.topologySpreadConstraints[0].maxSkew" in degraded["message"]

    bad.change(scheduling=None)
    wait_for("the corrected cache", lambda: bad.status()["phase"] == "Stopped")


@pytest.mark.long
def test_an_operator_that_cannot_watch_is_not_ready(kube, operator):
    role = ("clusterroles", "pontoon-system:pontoon-operator-machines")
    rules = kube.api.get(*role)["rules"]

    def has_unready_leader():
        unready = (pod for pod in operator.pods() if not has_condition(pod, "Ready"))
        return any(
            operator.metrics(pod)["pontoon_operator_leader"]
            and operator.api.log(name_of(pod)).count("watch failed") > 3
            for pod in unready
        )

    kube.api.patch(*role, {"rules": []})
    try:
        operator.api.delete("pods", name_of(operator.leader()))
        wait_for("the leader to fail its probe", has_unready_leader)
    finally:
        kube.api.patch(*role, {"rules": rules})
    operator.leader()


@pytest.mark.parametrize(
    ("plan", "quota"),
    [
        ("startup", {"limits.memory": "2Gi"}),
        pytest.param("startup", {"requests.storage": "40Gi"}, marks=pytest.mark.long),
        pytest.param("business", None, marks=pytest.mark.long),
    ],
    ids=["memory-quota", "storage-quota", "no-machine"],
)
def test_a_memory_that_cannot_be_provided_can_be_reverted(namespace, plan, quota):
    if quota:
        namespace.create("resourcequotas", {"metadata": {"name": "quota"}, "spec": {"hard": quota}})
    cache = namespace.new_cache("cache", plan)
    cache.wait_ready()
    cache.command("SET", "kept", "yes")

    cache.change(memory="2Ti")
    wait_for("the change to start", lambda: cache.status()["observedGeneration"] == 2)
    for pod in cache.pods():
        namespace.delete("pods", pod)
    wait_for("the outage", lambda: cache.status()["phase"] == "Down")

    cache.change(memory="256Mi")
    status = cache.wait_ready()
    assert set(column(status, "memoryMib")) == {256}
    assert cache.command("GET", "kept") == "yes"
    assert "has been down since" in cache.wait_event("Outage")
    assert "was down from" in cache.wait_event("OutageEnded")


@pytest.mark.long
def test_a_restore_that_cannot_start_can_be_withdrawn(namespace):
    cache = namespace.new_cache("cache", "startup", backup=namespace.backup_store())
    cluster_id = cache.wait_ready()["clusterId"]
    cache.wait_backed_up()
    cache.command("SET", "kept", "yes")
    quota = {"metadata": {"name": "quota"}, "spec": {"hard": {"persistentvolumeclaims": 1}}}
    namespace.create("resourcequotas", quota)

    cache.change(restoreInPlace={"clusterId": cluster_id})
    wait_for("the refusal", lambda: "quota" in cache.status()["message"])
    cache.change(restoreInPlace=None)

    assert cache.wait_ready()["clusterId"] == cluster_id
    assert cache.command("GET", "kept") == "yes"


@pytest.mark.long
@pytest.mark.parametrize("stage", ["bootstrap", "join"])
def test_a_new_node_whose_machine_is_lost_is_replaced(kube, namespace, stage):
    """A missing image holds the node back until its volume is tied to a machine."""
    patience = {"replaceAfterSeconds": 10}
    if stage == "bootstrap":
        cache = namespace.new_cache("cache", "premium", version="missing", scheduling=patience)
    else:
        cache = namespace.new_cache("cache", "startup", scheduling=patience)
        cache.wait_ready()
        cache.change(plan="premium", cpu=1, version="missing")
    machine = wait_for("the new node", lambda: cache.machine_of("cache-2"))

    kube.kubectl("cordon", machine)
    try:
        cache.change(version=None)
        wait_for("three voters", lambda: cache.status()["readyNodes"] == "3/3")
        assert machine not in column(cache.status(), "machine")
    finally:
        kube.kubectl("uncordon", machine)
