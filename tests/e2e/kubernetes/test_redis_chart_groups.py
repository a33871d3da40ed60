"""Backups, a witness, Sentinel clients and a group without volumes, installed by pontoon-redis."""

import secrets
import time

import pytest
import redis

from kube import images
from kube.api import wait_for
from kube.cluster import TAGS, fetch

from .redis_chart import NODE, write_chart
from .test_redis_chart import bitnami_objects

pytestmark = pytest.mark.long

NEXT_IMAGE = {"repository": images.SERVER, "tag": TAGS[1]}
CLIENT_ERRORS = (redis.ConnectionError, redis.TimeoutError, redis.ResponseError)


def address(release, number):
    return release.pod(number)["status"]["podIP"]


def admin(release, *words):
    return release.namespace.kubectl("exec", release.pods[0], "--", "pontoon", "admin", *words)


def own_info(release, number):
    with release.client(address(release, number)) as client:
        return client.info("pontoon")


def primary(release, numbers=range(3)):
    def find():
        return [n for n in numbers if own_info(release, n)["node_role"] == "primary"]

    return wait_for("a primary", find, transient=CLIENT_ERRORS)[0]


def wait_whole(release):
    """Waits until the pods are ready, and any of them may stop."""
    release.wait_ready(3)
    for number in range(3):
        url = f"http://{address(release, number)}:9121/stoppable"
        wait_for(url, lambda url=url: fetch(url))


def wait_replaced(release, uids):
    """Waits for new pods in place of those in `uids`, which is keyed by their numbers."""

    def are_replaced():
        pods = {number: release.pod(number) for number in uids}
        return all(pod and pod["metadata"]["uid"] != uids[n] for n, pod in pods.items())

    wait_for("new pods", are_replaced, 240)
    wait_whole(release)


def uids_of(release, *numbers):
    return {number: release.identity(number)[0] for number in numbers}


def endpoints(release, service):
    slices = release.namespace.list("endpointslices", f"kubernetes.io/service-name={service}")
    return {endpoint["targetRef"]["name"] for each in slices for endpoint in each["endpoints"]}


def test_the_data_returns_from_s3_after_all_volumes_are_lost(kube, release, figure):
    url, credentials = kube.bucket()
    release.namespace.put_secret("store", credentials)
    release.namespace.put_secret("key", {"backup-key": secrets.token_hex(32) + "\n"})
    backup = {"url": url, "keySecret": "key", "credentialsSecret": "store"}
    # This probe would restart a pod long before the restore has finished, if it failed meanwhile.
    probe = {"initialDelaySeconds": 0, "periodSeconds": 2, "failureThreshold": 3}
    values = {"backup": backup, "metrics": {"enabled": True}, "master": {"livenessProbe": probe}}
    release.upgrade(replicaCount=3, **values)
    wait_whole(release)

    writer = release.writer()
    release.command("ACL", "SETUSER", "reader", "on", ">password", "+get", "~*")
    admin(release, "backup")
    writer.wait_for_write()
    writer.pause()
    admin(release, "backup", "--log-only")

    def volumes():
        claims = release.namespace.list("persistentvolumeclaims")
        return {claim["spec"]["volumeName"] for claim in claims}

    lost, uids, since = volumes(), uids_of(release, 0, 1, 2), time.time()
    release.lose_volumes(0, 1, 2)
    wait_replaced(release, uids)
    figure(f"three lost volumes: ready again after {time.time() - since:.0f} s")
    assert len(volumes() - lost) == 3
    assert [release.identity(number)[1] for number in range(3)] == [0, 0, 0]
    figure(f"{writer.verify()} acknowledged writes were restored")
    assert "reader" in release.command("ACL USERS")

    # A new installation has another password and another group secret, and only the same key.
    release.command("SET", "key", "after the first restore")
    admin(release, "backup", "--log-only")
    old_password = release.password()
    release.helm("uninstall", "--wait")
    release.namespace.kubectl("delete", "persistentvolumeclaims", "--all")
    release.namespace.delete("secrets", "shop-redis-group")
    release.upgrade()
    wait_whole(release)
    assert release.password() != old_password
    assert release.command("GET", "key") == "after the first restore"

    admin(release, "backup")
    service = release.namespace.get("services", "shop-redis-metrics")["spec"]["clusterIP"]
    url = f"http://{service}:9121/metrics"
    wait_for("the metrics", lambda: "\npontoon_backup_failing 0\n" in fetch(url))


def test_a_group_without_volumes_survives_a_rollout_and_two_lost_pods(release, figure):
    release.upgrade(replicaCount=3, master={"persistence": {"enabled": False}})
    wait_whole(release)
    assert not release.namespace.list("persistentvolumeclaims")

    writer = release.writer()
    since = time.time()
    release.upgrade(image=NEXT_IMAGE)
    wait_whole(release)
    writer.wait_for_write()
    figure(f"a rollout without volumes: {writer.report(since)}")
    writer.verify()

    # The writer has paused, so the survivor gets every write.
    with release.client(address(release, primary(release))) as client:
        assert client.pipeline(transaction=False).set("key", 1).wait(2, 4000).execute()[1] == 2
    survivor = (primary(release) + 1) % 3
    before = release.identity(survivor)
    uids, since = uids_of(release, *{0, 1, 2} - {survivor}), time.time()
    for number in uids:
        release.namespace.delete("pods", release.pods[number], gracePeriodSeconds=1)
    wait_replaced(release, uids)
    writer.resume()
    figure(f"two lost pods: writes continued after {time.time() - since:.0f} s")
    assert release.identity(survivor) == before
    writer.verify()


def test_two_servers_and_a_witness_lose_no_write(kube, release, figure):
    release.upgrade(group={"members": 1})
    release.wait_ready(1)
    writer = release.writer()
    release.upgrade(architecture="replication", group={}, witness={"enabled": True})
    wait_whole(release)

    assert {release.pod(n)["spec"]["nodeName"] for n in range(3)} == set(kube.machines)
    assert 'pontoon_role{role="witness"} 1' in fetch(f"http://{address(release, 2)}:9121/metrics")
    for service in "master", "replicas", "headless":
        assert endpoints(release, f"shop-redis-{service}") == set(release.pods[:2])

    def budget():
        status = release.namespace.get("poddisruptionbudgets", release.service)["status"]
        return status["expectedPods"], status["disruptionsAllowed"]

    wait_for("the disruption budget", lambda: budget() == (3, 1))

    # The two StatefulSets start their rollouts together, and the witness must stop last.
    since = time.time()
    release.upgrade(image=NEXT_IMAGE)
    wait_whole(release)
    writer.wait_for_write()
    figure(f"a rollout with a witness: {writer.report(since)}")
    started = [release.pod(n)["metadata"]["creationTimestamp"] for n in (1, 0, 2)]
    assert started == sorted(set(started))

    since, lost = time.time(), primary(release, range(2))
    uids = uids_of(release, lost)
    release.lose_volumes(lost)
    wait_replaced(release, uids)
    writer.wait_for_write()
    figure(f"the primary's lost volume: {writer.report(since)}")

    release.upgrade(group={"members": 1})
    release.wait_ready(1)
    release.lose_volumes(1, 2)
    release.upgrade(group={}, witness={"enabled": False}, metrics={"enabled": True})
    wait_whole(release)
    writer.wait_for_write()
    writer.verify()


def bitnami_sentinel_objects():
    """Three pods of Redis, with the names and immutable fields of Bitnami's Sentinel mode."""
    objects = {(each["kind"], each["metadata"]["name"]): each for each in bitnami_objects()}
    stateful_set = objects["StatefulSet", "shop-redis-master"]
    stateful_set["metadata"]["name"] = NODE
    spec = stateful_set["spec"]
    labels = spec["selector"]["matchLabels"] | {"app.kubernetes.io/component": "node"}
    spec.update(replicas=3, selector={"matchLabels": labels})
    spec["template"]["metadata"] = {"labels": labels}
    return list(objects.values())


def test_a_sentinel_client_follows_a_group_that_replaced_bitnamis_sentinel(release, tmp_path):
    release.helm("install", write_chart(tmp_path / "old", bitnami_sentinel_objects()))
    release.values["sentinel"] = {"enabled": True, "masterSet": "shop"}
    release.wait_ready(3)
    for number in range(3):
        with release.client(address(release, number)) as client:
            wait_for("Redis", client.ping, transient=CLIENT_ERRORS)
            client.set("key", "master" if number == 1 else "outdated")

    assert "--cascade=orphan" in release.upgrade(check=False).stderr
    release.namespace.kubectl("delete", "statefulset", NODE, "--cascade=orphan")
    release.namespace.kubectl("delete", "pods", "-l", "app.kubernetes.io/component=node")
    assert "Keep only the claim" in release.upgrade(check=False).stderr
    release.namespace.kubectl("delete", "pvc", f"redis-data-{NODE}-0", f"redis-data-{NODE}-2")
    release.upgrade(metrics={"enabled": True})
    wait_whole(release)
    assert release.command("GET", "key") == "master"

    service = release.namespace.get("services", "shop-redis")["spec"]["clusterIP"]
    with pytest.raises(redis.AuthenticationError):
        redis.Redis(service, 26379).sentinel_masters()
    options = {"password": "old-password", "socket_timeout": 5, "decode_responses": True}
    sentinel = redis.Sentinel([(service, 26379)], sentinel_kwargs=options, **options)
    client = sentinel.master_for("shop")
    assert client.append("key", "s") == len("masters")

    first = primary(release)
    assert sentinel.discover_master("shop") == (address(release, first), 6379)
    uids = uids_of(release, first)
    release.namespace.delete("pods", release.pods[first])
    wait_replaced(release, uids)
    assert wait_for("the new primary", lambda: client.get("key"), 60, CLIENT_ERRORS) == "masters"
    assert sentinel.discover_master("shop") == (address(release, primary(release)), 6379)

    # The chart recognizes the claims that it has created.
    release.helm("uninstall", "--wait")
    release.upgrade(auth={"password": "old-password"})
    wait_whole(release)
    assert release.command("GET", "key") == "masters"
