"""An older CustomResourceDefinition ends no protection."""

import secrets

import pytest

from harness import REPOSITORY
from inputs import RELEASE_COMMITS
from kube.api import ApiError, wait_for
from kube.operator import CHART

from .test_security import DECRYPT, ENCRYPTION, put_keys, uids, wait_encrypted
from .test_shards import shards_of

pytestmark = pytest.mark.long

DEFINITION = CHART / "crds/caches.yaml"


def install(kube, definition):
    """Applies a definition as Helm does, so that a later installation finds no other owner."""
    flags = "--server-side", "--force-conflicts", "--field-manager=helm"
    kube.kubectl("apply", *flags, "-f", definition)


def definition_of(kube, release, directory):
    path = directory / f"{release}.yaml"
    source = f"{RELEASE_COMMITS[release]}:{DEFINITION.relative_to(REPOSITORY)}"
    kube.run("sh", "-c", 'git show "$0" >"$1"', source, path, cwd=REPOSITORY)
    return path


def owners(cache, field):
    entries = cache.resource()["metadata"]["managedFields"]
    return [e["manager"] for e in entries if f"f:{field}" in e["fieldsV1"].get("f:spec", {})]


def test_an_older_definition_ends_no_protection(kube, operator, namespace, tmp_path):
    def hide(release):
        install(kube, definition_of(kube, release, tmp_path))
        wait_for("the field to vanish", lambda: "diskEncryption" not in cache.resource()["spec"])

        # Any write erases the hidden fields.
        for name in ("shop", "shop-shard-1"):
            namespace.patch("caches", name, {"metadata": {"labels": {"release": release}}})

    def assert_unchanged():
        assert uids(namespace.list("persistentvolumeclaims")) == claims
        assert uids(namespace.list("pods")) == pods
        assert namespace.get("networkpolicies", "shop-nodes")["spec"] == policy
        assert cache.events("SettingsApplied") == ['set http = "yes"']

    def assert_repaired(count):
        install(kube, DEFINITION)
        wait_for("the fields", lambda: len(cache.events("FieldsRestored")) == count)
        assert wait_encrypted(cache) == key_id
        assert [shard.resource()["spec"] for shard in shards_of(cache)] == specs
        assert "pontoon-operator" not in owners(cache, "diskEncryption")
        assert_unchanged()

    put_keys(namespace, secrets.token_hex(32))
    spec = {"settings": {"http": True}, "networkPolicy": {"metricsFrom": []}, "shards": 2}
    cache = namespace.new_cache("shop", "startup", diskEncryption=ENCRYPTION, **spec)
    key_id = wait_encrypted(cache)
    specs = [shard.resource()["spec"] for shard in shards_of(cache)]
    claims = uids(namespace.list("persistentvolumeclaims"))
    pods = uids(namespace.list("pods"))
    policy = namespace.get("networkpolicies", "shop-nodes")["spec"]

    try:
        hide("0.4.0")
        wait_for(
            "the report", lambda: cache.condition("Degraded")["reason"] == "OutdatedDefinition"
        )
        wait_for("its event", lambda: "spec.diskEncryption" in " ".join(cache.events("Problem")))
        assert "kubectl apply" in cache.condition("Degraded")["message"]
        assert_unchanged()
        assert_repaired(1)

        # This definition also lacks the shards, and is gone before the operator can see it.
        with operator.stopped():
            hide("0.2.0")
            install(kube, DEFINITION)
        assert_repaired(2)
    finally:
        install(kube, DEFINITION)
    with pytest.raises(ApiError, match="shardOf cannot be changed"):
        shards_of(cache)[1].change(shardOf=None)

    cache.change(diskEncryption=None)
    wait_for("the question", lambda: DECRYPT in cache.condition("Degraded")["message"])
    assert cache.condition("Encrypted")["status"] == "True"
    assert_unchanged()

    namespace.patch("caches", "shop", {"metadata": {"annotations": {DECRYPT: "true"}}})
    cache.wait_ready(lambda status: not status["diskKeyIds"])


def test_a_source_cannot_be_deleted_without_its_status(operator, namespace):
    with operator.stopped():
        namespace.new_cache("east", "startup")
        annotations = {"pontoon.dev/is-source": "true"}
        namespace.patch("caches", "east", {"metadata": {"annotations": annotations}})
        with pytest.raises(ApiError, match="source of a standby region"):
            namespace.delete("caches", "east")

        annotations = dict.fromkeys(annotations)
        namespace.patch("caches", "east", {"metadata": {"annotations": annotations}})
        namespace.delete("caches", "east")
