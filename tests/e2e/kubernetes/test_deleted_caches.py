"""Deleting a Cache archives its last writes, or keeps its volumes until the loss is accepted."""

import base64

import pytest

from kube.api import Api, wait_for
from kube.layout import OPERATOR_NAMESPACE

pytestmark = pytest.mark.long


def cache_with_a_late_write(namespace, plan="startup"):
    cache = namespace.new_cache("cache", plan, backup=namespace.backup_store())
    cache.wait_ready()
    cache.command("SET", "key", "archived")
    cache.wait_backed_up()
    cache.back_up()
    cache.command("SET", "key", "late")
    return cache


def undeleted_value(namespace):
    wait_for("the deletion", lambda: not namespace.list("caches"), 180)
    namespace.assert_nothing_left_over()
    cache = namespace.new_cache("cache", "startup", restore={"cache": "cache"})
    cache.wait_ready()
    return cache.command("GET", "key")


@pytest.mark.parametrize(
    ("plan", "cascade"), [("business", "background"), ("startup", "foreground")]
)
def test_a_deleted_cache_loses_no_write(namespace, plan, cascade):
    cache_with_a_late_write(namespace, plan)
    namespace.kubectl("delete", "cache", "cache", f"--cascade={cascade}", "--wait=false")
    assert undeleted_value(namespace) == "late"


@pytest.mark.parametrize("accepts_loss", [False, True])
def test_the_volumes_are_kept_while_the_store_cannot_be_used(namespace, accepts_loss):
    cache = cache_with_a_late_write(namespace)
    credentials = namespace.secret("store")
    namespace.delete("secrets", "store")
    namespace.delete("caches", "cache")

    wait_for("the block", lambda: cache.condition("Ready")["reason"] == "DeletionBlocked")
    assert "the Secret store does not exist" in cache.status()["message"]
    (claim,) = namespace.list("persistentvolumeclaims")
    assert "deletionTimestamp" not in claim["metadata"]

    if accepts_loss:
        namespace.kubectl("annotate", "cache", "cache", "pontoon.dev/accept-loss=true")
        wait_for("the deletion", lambda: not namespace.list("caches"))
    namespace.put_secret("store", credentials)
    assert undeleted_value(namespace) == ("archived" if accepts_loss else "late")


def test_the_deletion_of_a_namespace_is_not_blocked(kube, namespace):
    cache = cache_with_a_late_write(namespace)
    key = namespace.secret(cache.status()["backup"]["masterKeySecret"])["master.key"]
    kube.api.delete("namespaces", namespace.name)
    wait_for("the deletion", lambda: not kube.api.get("namespaces", namespace.name), 180)

    # The backups are still in the store, so their generated key must remain too.
    label = f"pontoon.dev/key-of-namespace={namespace.name}"
    (copy,) = Api(kube.state, OPERATOR_NAMESPACE).list("secrets", label)
    assert base64.b64decode(copy["data"]["master.key"]).decode() == key
