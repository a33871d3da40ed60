"""Logins with a ServiceAccount's token, and encrypted volumes."""

import json
import secrets
import time

import pytest
import redis
import yaml

from harness import REPOSITORY
from kube.api import has_condition, wait_for
from kube.caches import column
from kube.cluster import TAGS
from kube.images import PONTOON

from .test_console import Region, Service

pytestmark = pytest.mark.long

MARKER = "marked-" + secrets.token_hex(8)
ENCRYPTION = {"secretName": "disk-key"}
DECRYPT = "pontoon.dev/decrypt"


def test_a_pod_signs_in_with_its_projected_token(kube, namespace):
    issuer = kube.api.request("GET", "/.well-known/openid-configuration")["issuer"]
    text = (REPOSITORY / "cluster/helm/pontoon/examples/token-login.yaml").read_text()
    text = text.replace("https://kubernetes.default.svc", issuer)
    example, account, job = yaml.safe_load_all(text.replace(":shop:", f":{namespace.name}:"))

    cache = namespace.new_cache("sessions", "startup", settings=example["spec"]["settings"])
    namespace.create("serviceaccounts", account)
    cache.wait_ready()
    cache.wait_routed()
    assert "serviceaccount" not in cache.wait_event("SettingsApplied")

    spec = job["spec"]["template"]["spec"]
    spec["containers"][0]["image"] = f"{PONTOON}:{TAGS[0]}"
    namespace.create(
        "pods", {"metadata": {"name": "web"}, "spec": {**spec, "restartPolicy": "OnFailure"}}
    )
    wait_for("the login", lambda: namespace.get("pods", "web")["status"]["phase"] == "Succeeded")

    def client(name, audience):
        token = namespace.kubectl("create", "token", name, "--audience", audience).stdout
        return cache.client(username="default", password=token.strip())

    for name, audience in [("default", "sessions.shop"), ("web", "another")]:
        with pytest.raises(redis.AuthenticationError):
            client(name, audience).ping()

    client_id = (connected := client("web", "sessions.shop")).client_id()
    cache.change(settings={"tokenRules": None})
    wait_for("the disconnect", lambda: not cache.client().client_list(client_id=[client_id]))
    connected.close()


def readable_volumes(cache):
    """The pods whose volumes contain the marker."""
    kube, found = cache.namespace.cluster, set()
    for pod in cache.pods():
        volume = cache.namespace.get("persistentvolumeclaims", pod)["spec"]["volumeName"]
        search = kube.run("grep", "-rqF", MARKER, kube.state.volumes / volume, check=False)
        if search.returncode == 0:
            found.add(pod)
    return found


def put_keys(namespace, *keys):
    namespace.put_secret("disk-key", {"disk.key": "\r\n".join(keys)})


def wait_encrypted(cache, previous=None):
    """Waits until all nodes use one key other than `previous`, and returns its fingerprint."""

    def is_done(status):
        ids = status["diskKeyIds"]
        is_encrypted = has_condition({"status": status}, "Encrypted")
        return is_encrypted and len(ids) == 1 and ids != [previous]

    status = cache.wait_ready(is_done, 600)
    assert set(column(status, "diskKeyId")) == set(status["diskKeyIds"])
    return status["diskKeyIds"][0]


def wait_problem(cache, text):
    wait_for(text, lambda: text in cache.condition("Encrypted")["message"])
    assert cache.condition("Encrypted")["reason"] == "KeyUnavailable"
    wait_for("its event", lambda: text in " ".join(cache.events("Problem")))


def uids(objects):
    return {item["metadata"]["uid"] for item in objects}


def test_a_cache_is_encrypted_and_its_key_is_rotated(namespace):
    cache = namespace.new_cache("shop", "business", scheduling={"replaceAfterSeconds": 10})
    cache.wait_ready()
    cache.command("SET", MARKER, MARKER)
    wait_for("the marker", lambda: readable_volumes(cache))
    writer = cache.writer()

    # Nothing is replaced until the Secret exists.
    plain = set(cache.pods())
    cache.change(diskEncryption=ENCRYPTION)
    wait_problem(cache, "cannot use the Secret disk-key")
    assert set(cache.pods()) == plain

    first, second = secrets.token_hex(32), secrets.token_hex(32)
    put_keys(namespace, first)
    first_id = wait_encrypted(cache)
    wait_for("the old pods to leave", lambda: not plain & set(cache.pods()))
    cache.command("SET", MARKER + "-later", MARKER)
    assert not readable_volumes(cache)

    pods = uids(cache.pods().values())
    put_keys(namespace, second, first)
    second_id = wait_encrypted(cache, first_id)
    assert uids(cache.pods().values()) == pods
    assert second_id in cache.wait_event("DiskKeyChanged")

    # Without its key, a node waits for longer than replaceAfterSeconds, and keeps its volume.
    claims = uids(namespace.list("persistentvolumeclaims"))
    namespace.delete("secrets", "disk-key")
    standby = next(n["pod"] for n in cache.status()["nodes"] if n["role"] == "standby")
    namespace.delete("pods", standby)
    wait_problem(cache, "cannot use the Secret disk-key")
    wait_for("the node's report", lambda: "code 68" in json.dumps(cache.status()["nodes"]))
    time.sleep(25)
    assert uids(namespace.list("persistentvolumeclaims")) == claims

    put_keys(namespace, secrets.token_hex(32))
    wait_problem(cache, f"needs the key {second_id}")
    put_keys(namespace, second)
    assert wait_encrypted(cache, first_id) == second_id
    assert uids(namespace.list("persistentvolumeclaims")) == claims

    writer.wait_for_write()
    writer.verify()
    assert cache.command("GET", MARKER) == MARKER
    assert first not in namespace.dump() and second not in namespace.dump()


def test_an_encrypted_cache_is_restored_and_decrypted(namespace):
    put_keys(namespace, secrets.token_hex(32))
    backup = namespace.backup_store()
    cache = namespace.new_cache("shop", "startup", diskEncryption=ENCRYPTION, backup=backup)
    key_id = wait_encrypted(cache)
    cache.wait_backed_up()

    # The last writes are read from the stopped node's encrypted volume.
    cache.command("SET", MARKER, MARKER)
    cache.restore()
    assert wait_encrypted(cache) == key_id
    assert cache.command("GET", MARKER) == MARKER
    assert not readable_volumes(cache)
    assert "may lack the last writes" not in " ".join(cache.events("Problem"))

    # A fork does not store the data unencrypted until that is confirmed.
    fork = namespace.new_cache("fork", "startup", restore={"cache": "shop"})
    wait_for("the refusal", lambda: "set spec.diskEncryption" in json.dumps(fork.status()))
    namespace.patch("caches", "fork", {"metadata": {"annotations": {DECRYPT: "true"}}})
    fork.wait_ready()
    assert fork.command("GET", MARKER) == MARKER

    cache.change(diskEncryption=None)
    namespace.patch("caches", "shop", {"metadata": {"annotations": {DECRYPT: "true"}}})
    status = cache.wait_ready(lambda status: not status["diskKeyIds"])
    assert "Encrypted" not in [condition["type"] for condition in status["conditions"]]
    assert cache.command("GET", MARKER) == MARKER


def test_the_console_encrypts_shards_and_their_fork(namespace, new_console, tmp_path):
    def wait_state(service, state):
        service.wait(state, lambda overview: overview["encryption"]["state"] == state)
        return service.wait_running()["encryption"]

    region = Region(namespace, new_console, tmp_path)
    put_keys(namespace, secrets.token_hex(32))
    service = region.create("startup", flags=["--shards", 2])
    keys = [f"{{{tag}}}{MARKER}" for tag in "ab"]
    for key in keys:
        service.do("SET", key, MARKER)
    shards = [namespace.cache(cache["metadata"]["name"]) for cache in namespace.list("caches")]
    wait_for("the markers", lambda: all(map(readable_volumes, shards)))

    service.cli("encrypt", "on", "--wait")
    status = wait_state(service, "encrypted")
    assert [disk["shard"] for disk in status["disks"]] == [0, 1]
    assert [status["key_id"]] == service.cache.status()["diskKeyIds"]
    wait_for("the old pods to leave", lambda: not any(map(readable_volumes, shards)))

    forked = service.cli("fork", "--name", "fork", "--plan", "startup", "--wait")
    fork = Service(region, forked["service"]["id"])
    wait_state(fork, "encrypted")
    assert fork.do("MGET", *keys) == [MARKER] * 2
    assert not readable_volumes(fork.cache)

    service.cli("encrypt", "off", "--wait")
    wait_state(service, "off")
    assert service.do("MGET", *keys) == [MARKER] * 2
    wait_state(region.create("startup", flags=["--encrypted-disks"]), "encrypted")
