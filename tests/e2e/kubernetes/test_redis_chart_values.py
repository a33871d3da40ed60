"""Each value of Bitnami's chart works, is harmless, or fails the rendering of pontoon-redis, and an
upgrade keeps what Bitnami's chart has installed."""

import base64

import pytest
import yaml

from .redis_chart import CHART, MASTER, directives, members, nested, pod_template

POLICY = ("NetworkPolicy", "shop-redis")
PASSWORD = {"auth": {"password": "password"}}
CLIENT_POD = """
apiVersion: v1
kind: Pod
metadata: {name: client}
spec:
  {{- include "redis.imagePullSecrets" .Subcharts.redis | nindent 2 }}
  containers:
    - image: {{ include "redis.image" .Subcharts.redis }}
  volumes:
    - secret: {secretName: {{ include "redis.tlsSecretName" .Subcharts.redis }} }
"""


def leaves(values, prefix=""):
    for name, value in values.items():
        if isinstance(value, dict) and value:
            yield from leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name


def assert_each_is_named(text, expected):
    assert [name for name in expected if name not in text] == [], text


def test_the_rules_list_every_value_of_this_chart_as_used():
    rules = yaml.safe_load((CHART / "value-rules.yaml").read_text())
    sections = rules["used"].items()
    used = tuple(f"{key}.{name}.".lstrip(".") for key, names in sections for name in names.split())
    paths = leaves(yaml.safe_load((CHART / "values.yaml").read_text()))
    assert [path for path in paths if not f"{path}.".startswith(used)] == []


def test_an_unknown_value_is_refused_unless_it_is_the_parents(render):
    unknown = {"host": "cache", "networkPolicy.allowExternals": False, "master.service.typ": "x"}
    refusal = render.refusal(nested(unknown))
    assert_each_is_named(refusal, [f'add "{path}" to ignoredValues' for path in unknown])
    assert "auth.enabled is unknown" in render.refusal({"auth.enabled": False})

    ignored = nested(unknown) | {"ignoredValues": list(unknown), "enabled": True, "port": ""}
    assert render(ignored | PASSWORD) == render(PASSWORD)


def test_values_that_would_be_lost_are_refused_with_a_fix(render):
    mount = {"name": "redis-password", "mountPath": "/secrets"}
    refused = {
        "serviceBindings.enabled": (True, "extraDeploy"),
        "sysctl.enabled": (True, "master.podSecurityContext.sysctls"),
        "useExternalDNS.enabled": (True, "headless.annotations"),
        "rbac.rules": ([{"verbs": ["get"]}], "extraDeploy"),
        "replica.externalMaster.enabled": (True, "replicaof"),
        "replica.configuration": ("maxclients 10", "under `master`"),
        "replica.disableCommands": (["KEYS"], "master.disableCommands"),
        "replica.service.type": ("LoadBalancer", "master.service.type"),
        "master.customReadinessProbe": ({"exec": {"command": ["/health/ping_x.sh"]}}, "ready.sh"),
    }
    values = {path: value for path, (value, _) in refused.items()}
    values["master.sidecars"] = [{"name": "backup", "volumeMounts": [mount]}]
    values["master.extraPodSpec"] = {"hostNetwork": True}
    refusal = render.refusal(nested(values | {"architecture": "replication"}))

    for path, (_, fix) in refused.items():
        (line,) = [line for line in refusal.splitlines() if line.startswith(f"- {path} ")]
        assert fix in line
    assert_each_is_named(refusal, ['volume "redis-password"', "ClusterFirstWithHostNet"])


def test_harmless_values_change_nothing(render):
    harmless = {
        "image.debug": True,
        "useHostnames": False,
        "metrics": {"enabled": False, "serviceMonitor": {"enabled": True}},
        "sentinel": {"enabled": False, "quorum": 3},
        "replica": {"replicaCount": 2, "configuration": "maxclients 10"},
        "rbac.create": True,
        "tls.dhParamsFilename": "dh.pem",
        "master.kind": "StatefulSet",
    }
    assert render(nested(harmless) | PASSWORD) == render(PASSWORD)


def test_the_values_of_the_pod_work(render):
    master = {
        "annotations": {"owner": "shop"},
        "enableServiceLinks": True,
        "extraPodSpec": {"hostUsers": False, "subdomain": "{{ .Release.Name }}"},
        "initContainers": [{"name": "first"}],
        "podAffinityPreset": "soft",
        "resourcesPreset": "large",
        "revisionHistoryLimit": 2,
        "shareProcessNamespace": True,
        "startupProbe": {"enabled": True, "failureThreshold": 50},
    }
    values = {"master": master, "volumePermissions": {"enabled": True}} | PASSWORD
    objects = render(
        values | {f"{kind}ChecksumAnnotations": False for kind in ("configmap", "secret")}
    )

    stateful_set = objects["StatefulSet", MASTER]
    assert stateful_set["metadata"]["annotations"] == {"owner": "shop"}
    assert stateful_set["spec"]["revisionHistoryLimit"] == 2
    assert pod_template(objects)["metadata"]["annotations"] == {}

    pod = pod_template(objects)["spec"]
    assert (pod["hostUsers"], pod["subdomain"]) == (False, "shop")
    assert pod["enableServiceLinks"] and pod["shareProcessNamespace"]
    assert "podAffinity" in pod["affinity"]

    (container,) = pod["containers"]
    assert container["resources"]["limits"]["memory"] == "3Gi"
    assert container["startupProbe"]["failureThreshold"] == 50

    first, permissions = pod["initContainers"]
    assert first == {"name": "first"}
    assert permissions["command"] == ["sh", "-c", 'chown -R 1001:1001 "$0"', "/data"]
    assert permissions["securityContext"] == {"runAsUser": 0}
    assert permissions["volumeMounts"] == container["volumeMounts"][:1]

    conflict = {"master": {"extraPodSpec": {"securityContext": {"runAsUser": 0}}}}
    assert "master.extraPodSpec.securityContext conflicts" in render.refusal(conflict)


def test_the_values_of_the_other_objects_work(render):
    values = {
        "architecture": "replication",
        "pdb": {"create": True, "minAvailable": 2},
        "master.serviceAccount": {"name": "cache", "annotations": {"role": "backup"}},
        "replica.service.annotations": {"kind": "replicas"},
        "sentinel.service.headless.annotations": {"kind": "headless"},
        "networkPolicy": {"allowExternalEgress": True, "extraEgress": [{"ports": [{"port": 1}]}]},
        "tls": {"enabled": True, "existingSecret": "certificates", "authClients": False},
    }
    objects = render(nested(values))

    assert objects["PodDisruptionBudget", MASTER]["spec"]["minAvailable"] == 2
    assert objects["ServiceAccount", "cache"]["metadata"]["annotations"] == {"role": "backup"}
    assert pod_template(objects)["spec"]["serviceAccountName"] == "cache"
    for kind in "replicas", "headless":
        assert objects["Service", f"shop-redis-{kind}"]["metadata"]["annotations"] == {"kind": kind}
    assert objects[POLICY]["spec"]["egress"] == [{}]
    assert "tls-ca-cert-file" not in str(directives(objects))


def test_the_members_names_do_not_depend_on_the_cluster_domain(render):
    host = f"{MASTER}-0.shop-redis-headless.web.svc"
    assert members(render({"replicaCount": 3}))[0] == host

    no_search_path = {"clusterDomain": "example.org", "master": {"dnsPolicy": "None"}}
    assert members(render(no_search_path)) == [f"{host}.example.org"]


def test_a_parent_can_call_bitnamis_templates(render):
    names = ["secretName", "secretPasswordKey", "password", "masterServiceAccountName"]
    data = {name: f'{{{{ include "redis.{name}" .Subcharts.redis }}}}' for name in names}
    # Parents that predate .Subcharts build the context themselves.
    context = '(dict "Values" .Values.redis "Release" .Release "Chart" (dict "Name" "redis"))'
    data["built"] = f'{{{{ include "redis.secretName" {context} }}}}'
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "app"}}
    text = yaml.safe_dump(config_map | {"data": data}, width=1000)
    (render.parent / "templates/app.yaml").write_text(text)

    objects = render({})
    password = base64.b64decode(objects["Secret", "shop-redis"]["data"]["redis-password"]).decode()
    expected = ["shop-redis", "redis-password", password, MASTER, "shop-redis"]
    assert objects["ConfigMap", "app"]["data"] == dict(zip(data, expected, strict=True))

    own = {"auth": {"existingSecret": "{{ .Release.Name }}-own", "existingSecretPasswordKey": "k"}}
    assert 'cannot read the Secret "shop-own"' in render.refusal(own)
    render.api.install("Secret", "shop-own", data={"k": base64.b64encode(b"mine").decode()})
    expected = ["shop-own", "k", "mine", MASTER, "shop-own"]
    assert render(own)["ConfigMap", "app"]["data"] == dict(zip(data, expected, strict=True))


def test_a_parent_can_run_a_client_from_the_servers_image(render):
    (render.parent / "templates/client.yaml").write_text(CLIENT_POD)
    image = {"repository": "pontoon", "tag": "1", "pullSecrets": ["registry"]}
    objects = render({"image": image, "tls": {"enabled": True, "existingSecret": "certificates"}})
    assert objects["Pod", "client"]["spec"] == {
        "imagePullSecrets": [{"name": "registry"}],
        "containers": [{"image": "pontoon:1"}],
        "volumes": [{"secret": {"secretName": "certificates"}}],
    }


def test_without_a_cluster_no_secret_is_generated(render):
    refusal = render.refusal({"replicaCount": 3}, offline=True)
    assert_each_is_named(refusal, ["auth.existingSecret", "group.existingSecret"])

    one = render(PASSWORD, offline=True)
    assert one == render(PASSWORD, offline=True)

    # With the Secret that the message recommends, the first pod can join without being replaced.
    three = PASSWORD | {"replicaCount": 3, "group": {"existingSecret": "shop-redis-group"}}
    assert pod_template(render(three, offline=True)) == pod_template(one)


def test_an_upgrade_keeps_the_generated_secrets(render):
    first = render({"replicaCount": 3})
    secrets = {name: first["Secret", name] for name in ("shop-redis", "shop-redis-group")}
    for name, secret in secrets.items():
        render.api.install("Secret", name, data=secret["data"])

    alone = render({})
    assert {name: alone["Secret", name] for name in secrets} == secrets


def test_growing_needs_the_groups_secret_in_the_first_pod(render):
    render.api.install("ConfigMap", "shop-redis-members", data={"mode": "alone"})
    render.api.install("Pod", f"{MASTER}-0", spec=pod_template(render({}))["spec"])

    assert render({"replicaCount": 3})
    values = {"replicaCount": 3, "group": {"existingSecret": "other"}}
    assert "an upgrade of its own" in render.refusal(values)


def test_an_upgrade_neither_deletes_nor_adds_the_network_policy(render):
    assert POLICY in render(PASSWORD, offline=True)

    render.api.install("Service", "shop-redis-headless")
    assert POLICY not in render({})
    assert POLICY in render({"networkPolicy": {"allowExternal": False}})

    render.api.install(*POLICY)
    render.api.install("Service", "shop-redis-replicas")
    assert {POLICY, ("Service", "shop-redis-replicas")} <= set(render({}))
    assert POLICY not in render({"networkPolicy": {"enabled": False}})


def test_a_new_release_does_not_open_a_namespace_that_denies_everything(render):
    policies = render.api.documents[render.api.collection("NetworkPolicy")]["items"]
    policies.append({"spec": {"podSelector": {"matchLabels": {"app": "other"}}}})
    assert POLICY in render({})

    policies.append({"spec": {"podSelector": {}}})
    assert POLICY not in render({})
    assert POLICY in render({"networkPolicy": {"enabled": True}})


def with_claim(name):
    return nested({"master.persistence.existingClaim": name})


def test_the_data_of_sentinels_pods_is_not_left_behind(render):
    adopting = with_claim("redis-data-shop-redis-node-1")
    render.api.install("StatefulSet", "shop-redis-node")
    render.api.install("PersistentVolumeClaim", "redis-data-shop-redis-node-0")
    for values in {}, adopting:
        assert "kubectl delete statefulset shop-redis-node" in render.refusal(values)

    render.api.delete("StatefulSet", "shop-redis-node")
    assert "would start empty" in render.refusal({})
    assert render(adopting)


@pytest.mark.parametrize("is_kept", [False, True])
def test_the_data_of_a_deployment_is_not_left_behind(render, is_kept):
    claim = f"redis-data-{MASTER}"
    annotations = {"helm.sh/resource-policy": "keep"} if is_kept else {}
    render.api.install("PersistentVolumeClaim", claim, annotations)

    assert f"is in the claim {claim}" in render.refusal({})
    assert (render.attempt(with_claim(claim)).returncode == 0) == is_kept

    render.api.install("Deployment", MASTER)
    assert "kubectl delete deployment" in render.refusal(with_claim(claim))
