"""Lost volumes and machines are replaced, also when the operator is killed while it works."""

import time

import pytest

from kube.api import has_condition, wait_for
from kube.caches import column


def delete_claim(cache, pod):
    cache.namespace.delete("persistentvolumeclaims", pod)
    cache.namespace.delete("pods", pod, gracePeriodSeconds=1)


def wipe_directory(cache, pod):
    cache.wipe(pod)


def wait_replaced(cache, pod, before):
    """Waits until a node with a new ID has taken the place of `pod`."""
    after = cache.wait_ready(lambda status: pod not in column(status, "pod"))
    assert len(after["nodes"]) == len(before["nodes"])
    assert max(column(after, "id")) > max(column(before, "id"))
    assert len(set(column(after, "machine"))) == len(after["nodes"])
    return after


@pytest.mark.long
@pytest.mark.parametrize("plan", ["premium", "business"])
def test_a_destroyed_volume_is_replaced(namespace, figure, plan):
    cache = namespace.new_cache("cache", plan)
    writer = cache.writer()
    faults = [(wipe_directory, "primary"), (delete_claim, "primary")]
    faults += [(wipe_directory, "witness")] if plan == "business" else []
    for destroy, role in faults:
        before, started = cache.wait_ready(), time.time()
        pod = next(node["pod"] for node in before["nodes"] if node["role"] == role)
        destroy(cache, pod)
        after = wait_replaced(cache, pod, before)
        assert after["clusterId"] == before["clusterId"]
        assert column(after, "role") == column(before, "role")
        figure(f"{destroy.__name__} of the {role}: {writer.report(started)}")
    writer.verify()
    assert cache.events("Replacement")
    namespace.assert_nothing_left_over()


@pytest.mark.long
def test_a_single_node_is_restored_from_its_backup(namespace, figure):
    cache = namespace.new_cache("cache", "hobbyist", backup=namespace.backup_store())
    for destroy in (wipe_directory, delete_claim):
        before, writer = cache.wait_ready(), cache.writer()
        cache.wait_backed_up()
        writer.wait_for_write()
        archived = time.time()
        cache.back_up()
        started = time.time()
        destroy(cache, before["primary"])
        after = wait_replaced(cache, before["primary"], before)
        writer.wait_for_write()
        figure(f"{destroy.__name__}: {writer.report(started)}")
        # Writes after the last archived log are lost with the only volume.
        writer.verify(until=archived)
        assert str(after["restore"]["index"]) in cache.wait_event("Restored")
    namespace.assert_nothing_left_over()


@pytest.mark.long
def test_the_nodes_of_a_deleted_machine_are_replaced(kube, namespace, figure):
    single = namespace.new_cache("single", "hobbyist", backup=namespace.backup_store())
    cache = namespace.new_cache("cache", "premium")
    machine = single.machine_of(single.wait_ready()["primary"])
    lost = next(node["pod"] for node in cache.wait_ready()["nodes"] if node["machine"] == machine)
    elsewhere = next(other for other in kube.machines if other != machine)
    writer, single_writer = cache.writer(elsewhere), single.writer(elsewhere)
    archived = time.time()
    single.wait_backed_up()
    single.back_up()

    def is_whole():
        status = cache.status()
        return lost not in column(status, "pod") and column(status, "ready") == [True] * 3

    with kube.deleted(machine):
        started = time.time()
        wait_for("three nodes on two machines", is_whole, 300)
        single.wait_ready(lambda status: machine not in column(status, "machine"))
        figure(f"both caches were whole after {time.time() - started:.0f} s")
        single_writer.verify(until=archived)
    # Two voters shared a machine, so one moves to the machine that has joined.
    cache.wait_ready(lambda status: column(status, "machine") == list(kube.machines))
    writer.wait_for_write()
    writer.verify()
    namespace.assert_nothing_left_over()


@pytest.mark.long
def test_a_silent_machine_loses_its_voter_but_keeps_a_single_node(kube, namespace):
    impatient = {"scheduling": {"replaceAfterSeconds": 10}}
    cache = namespace.new_cache("cache", "premium", **impatient)
    before = cache.wait_ready()
    machine = cache.machine_of(before["primary"])
    there = {"replaceAfterSeconds": 10, "nodeSelector": {"kubernetes.io/hostname": machine}}
    single = namespace.new_cache(
        "single", "hobbyist", backup=namespace.backup_store(), scheduling=there
    )
    elsewhere = next(other for other in kube.machines if other != machine)
    writers = [cache.writer(machine), cache.writer(elsewhere), single.writer(elsewhere)]
    single.wait_event("BackupVerified")
    cluster_id = single.wait_ready()["clusterId"]

    def is_replaced():
        status = cache.status()
        pods = column(status, "pod")
        return before["primary"] not in pods and column(status, "ready") == [True] * 3

    with kube.cut_off(machine):
        wait_for("the former primary to be replaced", is_replaced, 300)
        wait_for("the reason", lambda: "not ready" in single.status()["message"])
        assert single.status()["clusterId"] == cluster_id
        published = cache.slice()["metadata"]["annotations"]["pontoon.dev/term"]
    # The former primary comes back as a node that is no longer a member.
    cache.wait_ready(lambda status: column(status, "machine") == list(kube.machines))
    assert int(cache.slice()["metadata"]["annotations"]["pontoon.dev/term"]) >= int(published)
    assert single.wait_ready()["clusterId"] == cluster_id
    for writer in writers:
        writer.wait_for_write()
        writer.verify()
    namespace.assert_nothing_left_over()


@pytest.mark.long
def test_a_lost_majority_is_recovered_only_on_request(namespace):
    cache = namespace.new_cache("cache", "premium")
    writer = cache.writer()
    before = cache.wait_ready()
    survivor = next(node for node in before["nodes"] if node["role"] == "primary")
    lost = set(column(before, "pod")) - {survivor["pod"]}
    for pod in lost:
        cache.wipe(pod)

    def reports_the_loss():
        status = cache.status()
        nodes = {node["pod"]: node for node in status["nodes"]}
        return status["phase"] == "Down" and nodes[survivor["pod"]]["lastIndex"] and status

    down = wait_for("the loss to be reported", reports_the_loss)
    assert down["clusterId"] == before["clusterId"]
    wait_for("advice", lambda: "restoreInPlace" in cache.status()["message"])
    cache.change(restoreInPlace={"clusterId": before["clusterId"], "node": survivor["id"]})
    after = cache.wait_ready(lambda status: status["clusterId"] != before["clusterId"])
    assert column(after, "role") == ["primary", "standby", "standby"]
    writer.wait_for_write()
    writer.verify()
    namespace.assert_nothing_left_over()


def kill_when(operator, what, has_started):
    wait_for(what, has_started)
    operator.kill()


def has_other_claims(cache, known=()):
    claims = cache.namespace.list("persistentvolumeclaims", f"pontoon.dev/cache={cache.name}")
    return {claim["metadata"]["name"] for claim in claims} - set(known)


def test_a_replacement_completes_when_the_operator_is_killed(operator, namespace):
    cache = namespace.new_cache("cache", "premium")
    writer = cache.writer()
    before = cache.wait_ready()
    cache.wipe(before["primary"])
    kill_when(operator, "a new claim", lambda: has_other_claims(cache, column(before, "pod")))
    wait_replaced(cache, before["primary"], before)
    writer.wait_for_write()
    writer.verify()
    namespace.assert_nothing_left_over()


@pytest.mark.long
def test_create_resize_and_restore_complete_when_the_operator_is_killed(operator, namespace):
    operator.leader()
    cache = namespace.new_cache("cache", "premium", backup=namespace.backup_store())
    kill_when(operator, "the first claim", lambda: has_other_claims(cache))
    assert not has_condition(cache.resource(), "Ready")
    created, writer = cache.wait_ready(), cache.writer()
    assert column(created, "id") == [1, 2, 3]
    namespace.assert_nothing_left_over()

    def limits():
        containers = [pod["spec"]["containers"][0] for pod in cache.pods().values()]
        return sorted(container["resources"]["limits"]["memory"] for container in containers)

    cache.change(memory="320Mi")
    kill_when(operator, "the first larger pod", lambda: "320Mi" in limits())
    assert "256Mi" in limits()
    resized = cache.wait_ready(lambda status: column(status, "memoryMib") == [320] * 3)
    assert column(resized, "id") == [1, 2, 3]
    writer.verify()
    namespace.assert_nothing_left_over()

    cache.wait_backed_up()
    cache.back_up()
    copy = namespace.new_cache("copy", "business", restore={"cache": "cache"})
    kill_when(operator, "the first claim of the copy", lambda: has_other_claims(copy))
    assert not has_condition(copy.resource(), "Ready")
    cache.change(restoreInPlace={"clusterId": created["clusterId"]})
    kill_when(operator, "a restore", lambda: has_other_claims(cache, column(created, "pod")))
    assert not has_condition(cache.resource(), "Ready")
    cache.wait_ready(lambda status: status["clusterId"] != created["clusterId"])
    copy.wait_ready()
    writer.verify()
    assert copy.reader().contents() == writer.contents()
    namespace.assert_nothing_left_over()
    refused = [r["requestURI"] for r in operator.requests() if r["responseStatus"]["code"] == 403]
    assert not [uri for uri in refused if namespace.name in uri]
