"""The chart with its console and with rights in one namespace only, on a real cluster."""

import json

import pytest

from kube.cluster import TAGS
from kube.images import PONTOON
from kube.layout import OPERATOR_NAMESPACE
from kube.operator import CHART, Operator


@pytest.fixture
def release(kube, bare_namespace):
    """A release in the test's namespace, which is the only operator meanwhile."""
    if Operator(kube).is_installed():
        kube.helm("uninstall", "pontoon", "--namespace", OPERATOR_NAMESPACE, "--wait")
    where = ["pontoon", "--namespace", bare_namespace.name]
    image = f"image.repository={PONTOON},image.tag={TAGS[0]}"
    options = f"watchNamespace={bare_namespace.name},console.enabled=true"
    try:
        kube.helm("install", *where, CHART, "--set-string", image, "--set", options, "--wait")
        yield bare_namespace
    finally:
        kube.helm("uninstall", *where, "--wait", check=False)


@pytest.mark.long
def test_the_console_in_a_pod_manages_a_service_with_namespaced_rights(release):
    def service(*args):
        command = ["exec", "deploy/pontoon-console", "--", "pontoon", "service", *args]
        return release.kubectl(*command).stdout

    (cloud,) = json.loads(service("api", "GET", "/api/v1/catalog"))["cloud"]
    place = ["--cloud", cloud["id"], "--region", cloud["region"][0]["id"]]
    service("create", "--name", "sessions", "--plan", "hobbyist", *place, "--wait")
    (resource,) = release.list("caches")
    cache = release.cache(resource["metadata"]["name"])
    cache.wait_ready()
    cache.writer().verify()

    # This needs an admin session, and so the right to forward a port.
    service("settings", cache.name, "--set=maxmemory-policy=allkeys-lru")
    assert "allkeys-lru" in service("settings", cache.name)
