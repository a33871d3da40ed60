"""Pairs of regions that a console forms from its services in Kubernetes."""

import pytest

from kube.api import name_of, wait_for
from kube.layout import PLANE_IP

from .test_console import Region, Service


@pytest.fixture
def region(namespace, new_console, tmp_path):
    """A console whose own services can be reached from pods."""
    flags = ["--bind", "0.0.0.0", "--service-host", PLANE_IP]
    yield Region(namespace, new_console, tmp_path, flags)
    namespace.kubectl("annotate", "caches", "--all", "pontoon.dev/allow-deletion=true", check=False)


def request_standby(region, place="eu-central-1", **source):
    request = {"name": "west", "cloud": "aws", "region": place, **source}
    return region.console.api("POST", "/services", request)


def new_standby(region, place="eu-central-1", **source):
    status, created = request_standby(region, place, **source)
    assert status < 300, created
    return Service(region, created["id"])


def wait_following(source, standby, generation=None):
    for service, role in (standby, "standby"), (source, "source"):
        expected = {"role": role, "link_up": True, "problem": None}
        expected |= {"generation": generation} if generation else {}
        service.wait(role, lambda o, e=expected: (o["standby"] or {}).items() >= e.items())
        service.wait_running()


def wait_value(service, value):
    wait_for(value, lambda: service.cli("command", "GET", "key")["reply"] == value)


def write(service, value):
    service.cli("command", "SET", "key", value)


def test_a_standby_is_created_promoted_and_deleted(region, namespace):
    east = region.create("startup")
    east.do("SET", "key", "copied")
    west = new_standby(region, standby_of=east.id)
    wait_following(east, west, 1)
    assert west.do("GET", "key") == "copied"
    assert west.get()["standby"]["peer_service"] == east.id
    assert "Promote" in region.pages()(f"/services/{west.id}/standby")
    assert "is the source of a standby region" in east.cli("delete", "--yes", check=False)

    west.post("/standby/promote")
    west.do("SET", "key", "promoted")
    wait_following(west, east, 2)
    wait_for("the write", lambda: east.do("GET", "key") == "promoted")

    # Deleting the standby detaches the source.
    east.cli("delete", "--yes")
    wait_for("the detachment", lambda: west.cache.status()["region"]["role"] == "none")
    assert west.get()["standby"] is None
    assert not [s for s in namespace.list("secrets") if "invitation" in name_of(s)]


@pytest.mark.long
def test_an_invited_standby_follows_shards_and_passwords_and_is_forced(region):
    east = region.create("startup", flags=["--shards", 2])
    east.do("SET", "key", "copied")
    revoked = east.post("/standby/invitation")["invitation"]
    invitation = east.post("/standby/invitation")["invitation"]
    assert invitation != revoked
    west = new_standby(region, standby_invitation=invitation)
    wait_following(east, west, 1)
    west.wait("two shards", lambda overview: len(overview["shards"]) == 2)

    east.post("/reshard", shards=3)
    west.wait("three shards", lambda overview: len(overview["shards"]) == 3)
    wait_for("the spec", lambda: west.cache.resource()["spec"]["shards"] == 3)

    before = west.cache.status()["clusterId"]
    assert region.console.api("POST", f"/services/{west.id}/standby/resync", {})[0] == 202
    wait_for("the copy", lambda: west.cache.status()["clusterId"] != before)
    west.wait("the copy", lambda overview: overview["standby"]["copy"])
    wait_following(east, west, 1)

    password = east.post("/password", overlap_s=0) and east.get()["connection"]["password"]
    path = f"/services/{west.id}/standby/password"
    wait_for(
        "the password", lambda: region.console.api("PUT", path, {"password": password})[0] < 300
    )
    west.wait("the new URI", lambda overview: overview["connection"]["password"] == password)
    assert "passwordSecret" not in west.cache.resource()["spec"]

    # A source that is powered off can be detached and deleted.
    east.cli("power", "off")
    wait_for("the pods to stop", lambda: not east.cache.pods())
    status, refusal = region.console.api("POST", f"/services/{west.id}/standby/promote", {})
    assert status == 409 and "pontoon.dev" not in str(refusal), refusal
    west.post("/standby/promote", force=True)
    assert west.do("GET", "key") == "copied"
    east.post("/standby/detach")
    east.cli("delete", "--yes")
    east.wait_deleted()

    west.post("/standby/detach")
    wait_for("the detachment", lambda: west.cache.status()["region"]["role"] == "none")
    west.do("SET", "key", "independent")


@pytest.mark.long
def test_a_service_in_kubernetes_pairs_with_a_local_one_that_can_reach_it(region, namespace):
    local = region.create("startup", region="local")
    status, refusal = request_standby(region, standby_of=local.id)
    assert status == 422 and "could not reach a standby" in str(refusal), refusal

    east = region.create("startup")
    status, refusal = request_standby(region, "local", standby_of=east.id)
    assert status == 422 and "only inside its Kubernetes cluster" in str(refusal), refusal

    address = namespace.get("services", east.id)["spec"]["clusterIP"]
    east.cache.change(region={"endpoint": f"{address}:6379"})
    _, created = wait_for(
        "the standby",
        lambda: (reply := request_standby(region, "local", standby_of=east.id))[0] < 300 and reply,
    )
    west = Service(region, created["id"])
    wait_following(east, west, 1)

    for generation, (source, standby) in enumerate([(west, east), (east, west)], 2):
        source.post("/standby/promote")
        write(source, source.id)
        wait_following(source, standby, generation)
        wait_value(standby, source.id)
