"""The chart pontoon-redis, as the dependency of a parent that was written for Bitnami's chart."""

import base64
import json
import re
import subprocess
import time

import pytest
import redis
import yaml

from kube import images
from kube.api import has_condition, name_of, wait_for
from kube.certificates import Authority
from kube.cluster import TAGS

from .redis_chart import (
    CHART,
    MASTER,
    PODS,
    VERSION,
    directives,
    members,
    pod_template,
    write_chart,
)

SELECTOR = {
    "app.kubernetes.io/name": "redis",
    "app.kubernetes.io/instance": "shop",
    "app.kubernetes.io/component": "master",
}
EVERYTHING = {
    "global": {"imageRegistry": "localhost:5000", "imagePullSecrets": ["first"], "other": True},
    "image": {"repository": "team/pontoon", "tag": 20261125, "pullSecrets": [{"name": "second"}]},
    "architecture": "replication",
    "commonLabels": {"team": "shop"},
    "commonAnnotations": {"owner": "{{ .Release.Name }}"},
    "commonConfiguration": "maxmemory 100mb",
    "auth": {"existingSecret": "{{ .Release.Name }}-redis", "existingSecretPasswordKey": "key"},
    "group": {"existingSecret": "group", "recover": "token"},
    "tls": {"enabled": True, "existingSecret": "certificates", "certFilename": "server.pem"},
    "networkPolicy": {
        "allowExternal": False,
        "allowExternalEgress": False,
        "ingressNSMatchLabels": {"team": "shop"},
    },
    "extraDeploy": [{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "extra"}}],
    "metrics": {"enabled": False},
    "master": {
        "count": 1,
        "configuration": "timeout 60",
        "extraFlags": ["--maxmemory-policy allkeys-lru"],
        "disableCommands": ["KEYS"],
        "persistence": {"size": "1Gi", "storageClass": "-", "subPath": "redis"},
        "service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]},
        "resources": {"limits": {"memory": "1Gi"}},
        "podAntiAffinityPreset": "hard",
        "nodeAffinityPreset": {"type": "hard", "key": "pool", "values": ["data"]},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "serviceAccount": {"create": False, "name": "cache"},
        "containerSecurityContext": {"runAsUser": 2000},
        "extraEnvVars": [{"name": "PONTOON_LOG", "value": "debug"}],
        "extraEnvVarsSecret": "variables",
    },
}


def test_the_chart_passes_lint_and_has_the_version(helm):
    for values in ({}, EVERYTHING):
        command = [helm, "lint", "--strict", CHART, "--values", "-"]
        done = subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr

    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (VERSION, VERSION)


def test_the_defaults_have_bitnamis_names_and_restrictions(render):
    objects = render({})
    assert set(objects) == {
        ("StatefulSet", MASTER),
        ("Service", MASTER),
        ("Service", "shop-redis-headless"),
        ("Secret", "shop-redis"),
        ("ServiceAccount", MASTER),
        ("NetworkPolicy", "shop-redis"),
        ("ConfigMap", "shop-redis-server"),
        ("ConfigMap", "shop-redis-members"),
        ("PodDisruptionBudget", MASTER),
    }

    spec = objects["StatefulSet", MASTER]["spec"]
    assert (spec["replicas"], spec["serviceName"]) == (1, "shop-redis-headless")
    assert spec["selector"] == {"matchLabels": SELECTOR}
    assert list(map(name_of, spec["volumeClaimTemplates"])) == ["redis-data"]
    assert objects["Secret", "shop-redis"]["data"]["redis-password"]
    assert {"appendonly yes", 'save ""', 'rename-command FLUSHALL ""'} <= set(directives(objects))


@pytest.mark.parametrize(
    ("values", "name"),
    [
        ({"nameOverride": "cache"}, "shop-cache"),
        ({"nameOverride": "shop"}, "shop"),
        ({"fullnameOverride": "cache"}, "cache"),
    ],
)
def test_names_can_be_overridden(render, values, name):
    objects = render(values)
    assert {("Service", f"{name}-master"), ("Secret", name)} <= set(objects)


def test_the_pods_do_not_depend_on_the_number_of_nodes(render):
    one = render({})
    three = render({"replicaCount": 3})
    shrinking = render({"replicaCount": 3, "group": {"members": 1, "recover": "token"}})
    assert pod_template(one) == pod_template(three) == pod_template(shrinking)

    hosts = [f"{pod}.shop-redis-headless.web.svc" for pod in PODS]
    assert members(three) == hosts
    assert members(one) == members(shrinking) == hosts[:1]


def test_the_password_is_only_in_its_secret_and_a_change_restarts_the_pods(render):
    first = render({"auth": {"password": "first-password"}})
    second = render({"auth": {"password": "ignored"}, "global": {"redis": {"password": "second"}}})
    assert pod_template(first) != pod_template(second)

    for objects, password in ((first, "first-password"), (second, "second")):
        encoded = objects.pop(("Secret", "shop-redis"))["data"]["redis-password"]
        assert base64.b64decode(encoded).decode() == password
        assert password not in str(objects) and encoded not in str(objects)


def test_values_are_honoured(render):
    objects = render(EVERYTHING)
    assert "Secret" not in {kind for kind, _ in objects}
    assert {("Service", "shop-redis-replicas"), ("ConfigMap", "extra")} <= set(objects)

    stateful_set = objects["StatefulSet", MASTER]
    assert stateful_set["metadata"]["annotations"] == {"owner": "shop"}
    assert stateful_set["spec"]["replicas"] == 3
    (claim,) = stateful_set["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["storageClassName"] == ""
    assert claim["spec"]["resources"]["requests"] == {"storage": "1Gi"}

    pod = pod_template(objects)["spec"]
    (container,) = pod["containers"]
    assert container["image"] == "localhost:5000/team/pontoon:20261125"
    assert container["args"] == ["--maxmemory-policy allkeys-lru"]
    assert container["resources"] == {"limits": {"memory": "1Gi"}}
    assert container["securityContext"]["runAsUser"] == 2000
    assert pod["imagePullSecrets"] == [{"name": "first"}, {"name": "second"}]
    assert pod["serviceAccountName"] == "cache"

    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    sources = volumes["pontoon-secrets"]["projected"]["sources"]
    assert [(s["secret"]["name"], s["secret"]["items"]) for s in sources if "secret" in s] == [
        ("group", [{"key": "group-secret", "path": "group-secret"}]),
        ("shop-redis", [{"key": "key", "path": "password"}]),
    ]

    expected = {"maxmemory 100mb", "timeout 60", 'rename-command KEYS ""'}
    assert expected | {"port 0", "tls-auth-clients yes"} <= set(directives(objects))
    assert objects["Service", MASTER]["spec"]["loadBalancerSourceRanges"] == ["10.0.0.0/8"]

    policy = objects["NetworkPolicy", "shop-redis"]["spec"]
    assert all(rule["from"] for rule in policy["ingress"]) and all(policy["egress"])
    assert policy["ingress"][0]["from"] == [
        {"podSelector": {"matchLabels": {"shop-redis-client": "true"}}},
        {
            "namespaceSelector": {"matchLabels": {"team": "shop"}},
            "podSelector": {"matchLabels": {}},
        },
    ]


@pytest.mark.parametrize(
    ("persistence", "volume"),
    [
        ({"enabled": False}, {"emptyDir": {}}),
        ({"existingClaim": "old"}, {"persistentVolumeClaim": {"claimName": "old"}}),
    ],
)
def test_one_node_needs_no_claim_template_or_password(render, persistence, volume):
    objects = render({"auth": {"enabled": False}, "master": {"persistence": persistence}})
    assert "volumeClaimTemplates" not in objects["StatefulSet", MASTER]["spec"]
    assert {"name": "redis-data", **volume} in pod_template(objects)["spec"]["volumes"]
    assert ("Secret", "shop-redis") not in objects


def test_openshift_chooses_the_ids(render):
    flags = ["--api-versions", "security.openshift.io/v1"]
    pod = str(pod_template(render({"auth": {"enabled": False}}, *flags, offline=True))["spec"])
    assert "1001" not in pod and "runAsNonRoot" in pod


REFUSED = {
    "image.repository": {"image": {"repository": "bitnamilegacy/redis"}},
    "tls.enabled needs": {"tls": {"enabled": True, "autoGenerated": True}},
    "auth.acl": {"auth": {"acl": {"enabled": True}}},
    "Use auth.existingSecret": {"existingSecret": "old"},
    "backup.keySecret": {"backup": {"url": "s3://bucket/path"}},
    "its own volume": {"replicaCount": 3, "master": {"persistence": {"existingClaim": "old"}}},
}
REFUSED_FOR_MASTER = {
    "master.command": {"command": ["redis-server"]},
    "master.kind": {"kind": "Deployment"},
    "master.count": {"count": 0},
    "master.extraFlags": {"extraFlags": ["--requirepass secret"]},
    "master.extraEnvVars": {"extraEnvVars": [{"name": "REDIS_ACLFILE", "value": "users"}]},
}


@pytest.mark.parametrize(
    "cases",
    [
        REFUSED,
        {message: {"master": values} for message, values in REFUSED_FOR_MASTER.items()},
        {
            "image.tag": {"image": {"tag": "7.4.2-debian-12-r0"}},
            "group.members": {"group": {"members": 3}},
        },
        {
            "/replicaCount": {"replicaCount": 2},
            "/networkPolicy/allowExternal": {"networkPolicy": {"allowExternal": "false"}},
            "/auth/password": {"auth": {"password": 123456789}},
        },
    ],
    ids=["top", "master", "other", "schema"],
)
def test_values_that_cannot_be_honoured_are_refused_together(render, cases):
    values = {}
    for case in cases.values():
        for name, value in case.items():
            values[name] = values[name] | value if name in values else value

    refusal = render.refusal(values)
    assert [message for message in cases if message not in refusal] == [], refusal


@pytest.mark.long
def test_one_node_grows_to_three_that_lose_no_write(kube, release, figure):
    release.upgrade()
    release.wait_ready(1)
    first = release.identity(0)
    machine = release.pod(0)["spec"]["nodeName"]
    writer = release.writer(next(other for other in kube.machines if other != machine))

    def step(name, since):
        writer.wait_for_write()
        figure(f"{name}: {writer.report(since)}")

    since = time.time()
    release.upgrade(replicaCount=3)
    release.wait_ready(3)
    assert release.identity(0) == (first[0], first[1] + 1)
    assert {release.pod(n)["spec"]["nodeName"] for n in range(3)} == set(kube.machines)
    step("one node to three", since)

    # The first pod is the primary, because only it had data.
    since = time.time()
    with kube.cut_off(machine):
        writer.wait_for_write()
        wait_for("the pod to be unready", lambda: not has_condition(release.pod(0), "Ready"))
        step("a lost machine", since)
        writer.verify()
        writer.resume()
    kube.wait_machines_ready()
    release.wait_ready(3)

    since = time.time()
    claim = f"redis-data-{PODS[1]}"
    lost = release.namespace.get("persistentvolumeclaims", claim)["spec"]["volumeName"]
    release.lose_volumes(1)
    release.wait_ready(3)
    assert release.namespace.get("persistentvolumeclaims", claim)["spec"]["volumeName"] != lost
    step("a lost volume", since)

    since = time.time()
    secrets = [release.namespace.secret(name) for name in ("shop-redis", "shop-redis-group")]
    release.upgrade(image={"repository": images.SERVER, "tag": TAGS[1]})
    release.wait_ready(3)
    assert release.identity(0)[0] != first[0]
    assert secrets == [release.namespace.secret(n) for n in ("shop-redis", "shop-redis-group")]
    step("an upgrade", since)

    figure(f"{writer.verify()} acknowledged writes were found")


@pytest.mark.long
def test_three_new_nodes_change_their_password_and_shrink_to_one(release):
    release.upgrade(architecture="replication")
    release.wait_ready(3)
    release.command("SET", "key", "value")
    with pytest.raises(redis.ResponseError, match="unknown command"):
        release.command("FLUSHALL")

    old, new = release.password(), "a \"b\" \\x41 $c `d` 'é'\nport 1"
    release.upgrade(auth={"password": new})
    release.wait_ready(3)
    assert release.password() == new
    assert release.command("GET", "key") == "value"
    with pytest.raises(redis.AuthenticationError):
        release.client(release.pod(0)["status"]["podIP"], password=old).ping()

    assert "group.members=1" in release.upgrade(check=False, replicaCount=1).stderr
    release.upgrade(group={"members": 1})
    release.wait_ready(1)
    _, restarts = release.identity(0)
    release.upgrade(replicaCount=1, group={})
    wait_for("two pods to be deleted", lambda: not release.pod(1) and not release.pod(2))
    wait_for("a restart without the group", lambda: release.identity(0)[1] > restarts, 240)
    release.wait_ready(1)
    assert release.command("APPEND", "key", "s") == len("values")


def bitnami_objects():
    """Redis in objects with the names, immutable fields and user ID of Bitnami's chart."""
    container = {
        "name": "redis",
        "image": images.REDIS,
        "command": ["redis-server", "--dir", "/data", "--appendonly", "yes", "--save", ""],
        "args": ["--requirepass", "old-password"],
        "ports": [{"name": "redis", "containerPort": 6379}],
        "livenessProbe": {"exec": {"command": ["true"]}},
        "volumeMounts": [{"name": "redis-data", "mountPath": "/data"}],
        "securityContext": {
            "runAsUser": 1001,
            "runAsNonRoot": True,
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    pod = {
        "serviceAccountName": MASTER,
        "securityContext": {"fsGroup": 1001},
        "containers": [container],
    }
    claim = {
        "metadata": {"name": "redis-data", "labels": {"app.kubernetes.io/component": "master"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "8Gi"}}},
    }
    stateful_set = {
        "serviceName": "shop-redis-headless",
        "selector": {"matchLabels": SELECTOR},
        "template": {"metadata": {"labels": SELECTOR}, "spec": pod},
        "volumeClaimTemplates": [claim],
    }
    port = {"name": "tcp-redis", "port": 6379, "targetPort": "redis"}
    service = {"selector": SELECTOR, "ports": [port]}

    def resource(kind, name, version="v1", **fields):
        return {"apiVersion": version, "kind": kind, "metadata": {"name": name}, **fields}

    policy = {"podSelector": {"matchLabels": SELECTOR}, "ingress": [{"ports": [{"port": 6379}]}]}
    password = base64.b64encode(b"old-password").decode()
    return [
        resource("ServiceAccount", MASTER),
        resource("NetworkPolicy", "shop-redis", "networking.k8s.io/v1", spec=policy),
        resource("Secret", "shop-redis", data={"redis-password": password}),
        resource("Service", MASTER, spec=service),
        resource("Service", "shop-redis-headless", spec={**service, "clusterIP": "None"}),
        resource("StatefulSet", MASTER, "apps/v1", spec=stateful_set),
    ]


@pytest.mark.long
@pytest.mark.parametrize("server_side", ["false", "true"], ids=["as-helm-3", "as-helm-4"])
def test_an_upgrade_from_redis_keeps_the_data_and_rolls_back(release, tmp_path, server_side):
    old_chart = write_chart(tmp_path / "old", bitnami_objects())
    release.helm("install", old_chart, f"--server-side={server_side}")
    release.wait_ready(1)
    release.command("RPUSH", "servers", "redis")

    assert "replicaCount=1 first" in release.upgrade(check=False, replicaCount=3).stderr
    release.upgrade()
    release.wait_ready(1)
    assert release.password() == "old-password"
    release.namespace.kubectl("get", "networkpolicy", "shop-redis")
    assert release.command("INFO", "server")["pontoon_version"]
    release.command("RPUSH", "servers", "pontoon")

    release.helm("rollback")
    release.wait_ready(1)
    assert "pontoon_version" not in release.command("INFO", "server")
    release.command("RPUSH", "servers", "redis again")

    release.upgrade()
    release.wait_ready(1)
    first = release.identity(0)
    assert "--cascade=orphan" in release.upgrade(check=False, replicaCount=3).stderr
    release.namespace.kubectl("delete", "statefulset", MASTER, "--cascade=orphan")
    release.upgrade(replicaCount=3)
    release.wait_ready(3)
    assert release.identity(0) == (first[0], first[1] + 1)
    assert release.command("LRANGE", "servers", 0, -1) == ["redis", "pontoon", "redis again"]


@pytest.mark.long
def test_the_survivor_of_two_lost_volumes_recovers(release):
    # Without a password, the server must not be in protected mode.
    release.upgrade(auth={"enabled": False})
    release.wait_ready(1)
    release.command("SET", "key", "value")
    release.upgrade(replicaCount=3)
    release.wait_ready(3)

    release.lose_volumes(1, 2)
    pattern = re.compile(r"pontoon-recover ([\w-]+)")
    advice = wait_for("a token", lambda: pattern.search(release.namespace.log(PODS[0])))
    release.upgrade(group={"recover": advice[1]})
    release.namespace.delete("pods", PODS[0])
    release.wait_ready(3)
    assert release.command("APPEND", "key", "s") == len("values")


@pytest.mark.long
def test_three_nodes_with_tls_require_a_client_certificate(release, tmp_path):
    authority = Authority(tmp_path)
    certificate, key = authority.issue("tls", "/CN=redis", f"DNS:{MASTER}")
    files = (authority.certificate, certificate, key)
    release.namespace.put_secret("certificates", {file.name: file.read_text() for file in files})
    release.upgrade(replicaCount=3, tls={"enabled": True, "existingSecret": "certificates"})
    release.wait_ready(3)

    tls = {"ssl": True, "ssl_ca_certs": authority.certificate, "ssl_check_hostname": False}
    identity = {"ssl_certfile": certificate, "ssl_keyfile": key}
    for number in range(3):
        address = release.pod(number)["status"]["podIP"]
        with release.client(address, **tls, **identity) as client:
            assert client.incr("visits") == number + 1
        for options in (tls, {}):
            with pytest.raises(redis.ConnectionError), release.client(address, **options) as client:
                client.ping()
