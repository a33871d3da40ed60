"""A copied, recovered or orphaned cache never costs the original its data or its backups."""

import json

import pytest
import yaml

from kube.api import name_of, wait_for
from kube.caches import Namespace
from kube.snapshots import Snapshot


@pytest.fixture
def drill(kube):
    """A second namespace."""
    namespace = Namespace(kube)
    yield namespace
    print(namespace.dump())
    namespace.remove()


def backed_up_cache(namespace, plan="startup"):
    cache = namespace.new_cache("cache", plan, backup=namespace.backup_store())
    cache.wait_ready()
    cache.command("SET", "who", "original")
    cache.back_up()
    return cache


def restored_value(namespace, name, **source):
    cache = namespace.new_cache(name, "startup", restore=source)
    cache.wait_ready()
    return cache.command("GET", "who")


def archive_of(cache):
    """A value for spec.restore.archive that names the archive in the spec's store."""
    status = cache.status()
    key = status["backup"]["masterKeySecret"]
    return {
        **cache.resource()["spec"]["backup"],
        "masterKeySecret": key,
        "timeline": status["clusterId"],
    }


@pytest.mark.parametrize("plan", ["startup", pytest.param("premium", marks=pytest.mark.long)])
def test_a_copy_in_another_namespace_stops_until_it_is_made_a_fork(namespace, drill, plan):
    original = backed_up_cache(namespace, plan)
    copy = Snapshot(original).restore(drill)

    advice = wait_for("the advice", lambda: copy.status()["message"].split("restoreInPlace to ")[1])
    assert copy.condition("Ready")["reason"] == "Copy"
    wait_for("the copied pods to stop", lambda: not copy.pods())
    assert not copy.slice().get("endpoints") and not copy.slice("-replica").get("endpoints")

    copy.restore(**yaml.safe_load(advice))
    assert copy.command("GET", "who") == "original"
    copy.command("SET", "who", "drill")
    copy.back_up()

    assert original.command("GET", "who") == "original"
    assert restored_value(namespace, "check", cache="cache") == "original"


@pytest.mark.long
@pytest.mark.parametrize("deleted", ["namespace", "cache"])
def test_a_recovery_into_the_same_namespace_serves_and_starts_its_own_archive(
    kube, namespace, deleted
):
    """With its namespace deleted, this is also what a drill in another cluster looks like."""
    cache = backed_up_cache(namespace, "premium" if deleted == "namespace" else "startup")
    snapshot = Snapshot(cache)
    cache.command("SET", "who", "later")
    cache.back_up()
    archive = archive_of(cache)

    if deleted == "namespace":
        namespace.remove()
        wait_for("the deletion", lambda: not kube.api.get("namespaces", namespace.name))
        Namespace(kube, namespace.name)
    else:
        namespace.delete("caches", "cache")
        namespace.assert_nothing_left_over()
    snapshot.restore(namespace)

    cache.wait_ready()
    assert cache.command("GET", "who") == "original"
    cache.command("SET", "who", "recovered")
    assert cache.back_up()["store"].startswith(archive["store"] + "/recovered-")
    assert restored_value(namespace, "new", cache="cache") == "recovered"
    assert restored_value(namespace, "old", archive=archive) == "later"


def test_an_orphaned_cache_is_adopted_with_its_key_and_its_backups(namespace):
    cache = backed_up_cache(namespace)
    spec = cache.resource()["spec"]
    before = cache.status()["backup"]
    old_secret = before["masterKeySecret"]

    namespace.kubectl("delete", "cache", "cache", "--cascade=orphan")
    namespace.new_cache("cache", **spec)
    cache.command("SET", "who", "adopted")
    after = cache.back_up()
    assert after["store"] == spec["backup"]["store"]
    assert after["recoveryWindow"]["from"] == before["recoveryWindow"]["from"]

    # The grace period of the first resource ends.
    record = {**json.loads(namespace.secret(old_secret)["record.json"]), "goneMs": 1}
    namespace.put_secret(old_secret, {"record.json": json.dumps(record)})
    wait_for("its deletion", lambda: old_secret not in map(name_of, namespace.list("secrets")))
    index = before["recoveryWindow"]["toIndex"]
    assert restored_value(namespace, "check", cache="cache", index=index) == "original"
