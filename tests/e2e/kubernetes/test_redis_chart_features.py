"""What pontoon-redis renders for metrics, backups, a witness, Sentinel clients and no volumes."""

import json
import shutil
import subprocess

import pytest

from .redis_chart import MASTER, NODE, WITNESS, directives, members, nested, pod_template

POLICY = ("NetworkPolicy", "shop-redis")
BACKUP = {"backup.url": "s3://bucket/{{ .Release.Name }}", "backup.keySecret": "key"}
SENTINEL = {"sentinel.enabled": True}
WITH_WITNESS = {"replicaCount": 3, "witness.enabled": True}
MONITORING = {
    "metrics.enabled": True,
    "metrics.podMonitor.enabled": True,
    "metrics.prometheusRule.enabled": True,
    "metrics.serviceMonitor.enabled": True,
}


def render_monitored(render, values):
    """Renders without the stand-in for the API, which lacks the Prometheus Operator's kinds."""
    secrets = {"auth.password": "password", "group.existingSecret": "group"}
    return render(nested(MONITORING | secrets | values), offline=True)


def container(objects, name=MASTER):
    return pod_template(objects, name)["spec"]["containers"][0]


def ports(objects, service):
    entries = objects["Service", service]["spec"]["ports"]
    return {port["name"]: (port["port"], port["targetPort"]) for port in entries}


def selects(selector, labels):
    expressions = selector.get("matchExpressions", [])
    is_listed = all(labels.get(e["key"]) in e["values"] for e in expressions)
    return is_listed and selector["matchLabels"].items() <= labels.items()


def assert_refused(render, values, *messages):
    refusal = render.refusal(nested(values))
    assert [message for message in messages if message not in refusal] == [], refusal


def install_members(render, values):
    data = render(nested(values))["ConfigMap", "shop-redis-members"]["data"]
    render.api.install("ConfigMap", "shop-redis-members", data=data)


def test_metrics_have_bitnamis_service_and_monitors(render):
    monitor = {"namespace": "monitoring", "additionalLabels": {"release": "prometheus"}}
    values = {f"metrics.serviceMonitor.{key}": monitor[key] for key in monitor}
    objects = render_monitored(render, values | {"metrics.image.tag": "1.76.0-debian-12-r0"})

    assert "pontoon-status-port 9121" in directives(objects)
    assert {"name": "metrics", "containerPort": 9121} in container(objects)["ports"]
    assert pod_template(objects)["metadata"]["annotations"]["prometheus.io/port"] == "9121"
    assert ports(objects, "shop-redis-metrics") == {"http-metrics": (9121, "metrics")}
    assert {"ports": [{"port": 9121}]} in objects[POLICY]["spec"]["ingress"]

    monitor = objects["ServiceMonitor", "shop-redis"]
    assert monitor["metadata"]["namespace"] == "monitoring"
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    selected = [
        name
        for (kind, name), service in objects.items()
        if kind == "Service" and selects(monitor["spec"]["selector"], service["metadata"]["labels"])
    ]
    assert selected == ["shop-redis-metrics"]

    (endpoint,) = objects["PodMonitor", "shop-redis"]["spec"]["podMetricsEndpoints"]
    assert monitor["spec"]["endpoints"] == [endpoint | {"port": "http-metrics"}]
    labels = {rule["targetLabel"]: rule.get("replacement") for rule in endpoint["relabelings"]}
    assert labels == {"job": "pontoon", "cluster": "web/shop-redis", "instance": None}


def test_the_status_port_can_be_restricted(render):
    render.api.install("Service", "shop-redis-headless")
    closed = {"metrics.enabled": True, "networkPolicy.metrics.allowExternal": False}
    assert "9121" not in str(render(nested(closed))[POLICY])

    values = closed | {"networkPolicy.metrics.ingressNSMatchLabels": {"team": "monitoring"}}
    rule = render(nested(values))[POLICY]["spec"]["ingress"][-1]
    assert rule["ports"] == [{"port": 9121}]
    assert rule["from"][0]["namespaceSelector"] == {"matchLabels": {"team": "monitoring"}}


def test_the_alerts_of_a_release_fire_only_for_that_release(render, tmp_path):
    if not shutil.which("promtool"):
        pytest.skip("install prometheus, which has promtool")
    own = {"metrics.prometheusRule.rules": [{"alert": "Own", "expr": "vector(1)"}]}
    rules = render_monitored(render, own)["PrometheusRule", "shop-redis"]["spec"]
    (tmp_path / "rules.yml").write_text(json.dumps(rules))

    samples = {"up": 0, "pontoon_backup_failing": 1, "pontoon_role": 0}
    labels = [f'job="pontoon", role="primary", cluster="web/{n}"' for n in ("shop-redis", "other")]
    series = [
        {"series": f"{name}{{{each}}}", "values": f"{value}x10"}
        for name, value in samples.items()
        for each in labels
    ]
    expected = [
        f'{{alertname="Pontoon{name}", cluster="web/shop-redis"}}'
        for name in ("NodeDown", "NoPrimary", "BackupFailing")
    ]
    query = {
        "expr": 'count by (alertname, cluster) (ALERTS{alertstate="firing"})',
        "eval_time": "10m",
        "exp_samples": [{"labels": each, "value": 1} for each in [*expected, '{alertname="Own"}']],
    }
    case = {"interval": "1m", "input_series": series, "promql_expr_test": [query]}
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


def test_the_exporters_values_are_refused_only_with_metrics(render):
    values = {
        "metrics.extraArgs": {"check-keys": "queue"},
        "metrics.servicemonitor.enabled": True,
        "metrics.serviceMonitor.tlsConfig": {"insecureSkipVerify": True},
        "metrics.prometheusRule.rules": [{"alert": "Down", "expr": "redis_up == 0"}],
    }
    messages = ["metrics.extraArgs is not", "servicemonitor is unknown", "no TLS", "uses redis_up"]
    assert_refused(render, MONITORING | values, *messages)

    exporter = {"master.sidecars": [{"name": "exporter", "ports": [{"containerPort": 9121}]}]}
    assert_refused(render, MONITORING | exporter, "metrics.containerPorts.http")
    alone = render(nested(values | exporter | {"master.persistence.enabled": False}))
    assert "9121" not in str(directives(alone))


def test_backups_use_secrets_that_the_chart_does_not_own(render):
    objects = render(
        nested(BACKUP | {"backup.credentialsSecret": "s3", "backup.retentionDays": 30})
    )

    assert objects["ConfigMap", "shop-redis-members"]["data"]["mode"] == "group"
    assert directives(objects, "group.conf")[-3:] == [
        'pontoon-backup "s3://bucket/shop"',
        "pontoon-backup-key-file /etc/pontoon/secrets/backup-key",
        "pontoon-backup-days 30",
    ]
    assert container(objects)["envFrom"] == [{"secretRef": {"name": "s3"}}]

    volumes = {volume["name"]: volume for volume in pod_template(objects)["spec"]["volumes"]}
    key = {"name": "key", "items": [{"key": "backup-key", "path": "backup-key"}]}
    assert {"secret": key} in volumes["pontoon-secrets"]["projected"]["sources"]
    assert ("Secret", "key") not in objects


def test_backups_that_could_not_work_are_refused(render):
    assert_refused(render, {"backup.url": "/data"}, "needs backup.keySecret", "must start with")
    mounts = {"master.extraVolumeMounts": [{"name": "nfs", "mountPath": "/backups"}]}
    assert render(nested(BACKUP | mounts | {"backup.url": "/backups"}))

    render.api.install("ConfigMap", "shop-redis-members", data={"mode": "alone"})
    render.api.install("Pod", f"{MASTER}-0", spec=pod_template(render({}))["spec"])
    assert_refused(render, BACKUP | {"replicaCount": 3}, "backup.url in an upgrade of its own")


def test_only_a_group_without_volumes_is_ephemeral(render):
    assert "ephemeral yes" not in str(render({"replicaCount": 3}))

    values = nested({"replicaCount": 3, "master.persistence.enabled": False})
    objects = render(values)
    assert "pontoon-ephemeral yes" in directives(objects, "group.conf")
    assert "volumeClaimTemplates" not in objects["StatefulSet", MASTER]["spec"]
    assert pod_template(objects) == pod_template(render(values | {"replicaCount": 1}))

    render.api.install("ConfigMap", "shop-redis-members")
    render.api.install("StatefulSet", MASTER, spec={"volumeClaimTemplates": [{"metadata": {}}]})
    assert "cannot be turned off" in render.refusal(values)


@pytest.mark.parametrize(
    ("values", "servers"), [({"architecture": "replication"}, MASTER), (SENTINEL, NODE)]
)
def test_no_service_sends_clients_to_the_witness(render, values, servers):
    own = {"master.sidecars": [{"name": "client"}], "witness.persistence.size": "1Gi"}
    objects = render_monitored(render, values | WITH_WITNESS | own)

    assert [objects["StatefulSet", n]["spec"]["replicas"] for n in (servers, WITNESS)] == [2, 1]
    assert [host.split(".")[0] for host in members(objects)] == [
        f"{servers}-0",
        f"{servers}-1",
        f"{WITNESS}-0",
    ]
    line = objects["ConfigMap", "shop-redis-members"]["data"]["witness.conf"]
    assert line.split() == ["pontoon-witness", members(objects)[2]]

    witness = pod_template(objects, WITNESS)
    selecting = {
        name
        for (kind, name), service in objects.items()
        if kind == "Service"
        if selects({"matchLabels": service["spec"]["selector"]}, witness["metadata"]["labels"])
    }
    assert selecting == {WITNESS, "shop-redis-metrics"}
    for selector in (
        objects["PodDisruptionBudget", servers]["spec"]["selector"],
        objects["PodMonitor", "shop-redis"]["spec"]["selector"],
        objects[POLICY]["spec"]["podSelector"],
    ):
        for pod in witness, pod_template(objects, servers):
            assert selects(selector, pod["metadata"]["labels"])

    (process,) = witness["spec"]["containers"]
    assert process["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": 9121}
    (claim,) = objects["StatefulSet", WITNESS]["spec"]["volumeClaimTemplates"]
    assert claim["spec"]["resources"]["requests"] == {"storage": "1Gi"}


def test_a_witness_joins_and_leaves_only_through_a_group_of_one(render):
    assert_refused(render, {"witness.enabled": True}, "needs replicaCount=3")

    install_members(render, {"replicaCount": 3})
    assert_refused(render, WITH_WITNESS, "group.members=1 first")
    install_members(render, {"replicaCount": 3, "group.members": 1})
    install_members(render, WITH_WITNESS)
    assert_refused(render, {"replicaCount": 3}, "group.members=1 first")
    assert_refused(render, {"replicaCount": 3, "group.members": 1}, "Keep witness.enabled")
    install_members(render, WITH_WITNESS | {"group.members": 1})
    assert render({"replicaCount": 3})


def test_sentinel_mode_has_bitnamis_names_and_reads_the_replicas_values(render):
    values = {
        "architecture": "replication",
        "master.configuration": "timeout 1",
        "replica.configuration": "timeout 60",
        "replica.disableCommands": [],
        "replica.persistence.size": "1Gi",
        "sentinel.masterSet": "shop",
        "sentinel.quorum": 2,
        "serviceAccount.annotations": {"role": "backup"},
    }
    objects = render(nested(SENTINEL | values))

    both = {"tcp-redis": (6379, "redis"), "tcp-sentinel": (26379, "redis-sentinel")}
    services = {name: ports(objects, name) for kind, name in objects if kind == "Service"}
    assert services == {
        "shop-redis": both,
        "shop-redis-headless": both | {"tcp-peer": (16379, "peer")},
    }
    assert members(objects)[2] == f"{NODE}-2.shop-redis-headless.web.svc.cluster.local"
    assert objects[POLICY]["spec"]["ingress"][0] == {"ports": [{"port": 6379}, {"port": 26379}]}
    assert objects["ServiceAccount", "shop-redis"]["metadata"]["annotations"] == {"role": "backup"}

    spec = objects["StatefulSet", NODE]["spec"]
    assert spec["selector"]["matchLabels"]["app.kubernetes.io/component"] == "node"
    assert spec["volumeClaimTemplates"][0]["spec"]["resources"]["requests"] == {"storage": "1Gi"}
    assert directives(objects)[-1] == "timeout 60"
    assert {"pontoon-sentinel-port 26379", 'pontoon-sentinel-name "shop"'} < {*directives(objects)}

    others = {"replica.persistence.enabled": False, "sentinel.masterService.enabled": True}
    objects = render(nested(SENTINEL | others))
    assert "pontoon-ephemeral yes" in directives(objects, "group.conf")
    assert ports(objects, MASTER) == {"tcp-redis": (6379, "redis")}


def test_sentinels_values_that_would_be_lost_are_refused(render):
    refused = {
        "replica.command": ["redis-server"],
        "replica.replicaCount": 5,
        "replica.persistance": {"enabled": False},
        "sentinel.configuration": "requirepass secret",
        "sentinel.externalAccess.enabled": True,
        "sentinel.masterset": "shop",
    }
    assert_refused(render, SENTINEL | refused, *[f"- {path} " for path in refused])


def test_a_group_starts_from_only_one_claim_of_bitnamis_sentinel(render):
    claims = [f"redis-data-{NODE}-{number}" for number in range(3)]
    for claim in claims:
        render.api.install("PersistentVolumeClaim", claim)
    render.api.install("StatefulSet", NODE)
    render.api.install("Pod", f"{NODE}-1", spec={})
    assert_refused(render, SENTINEL, f"kubectl delete statefulset {NODE}")

    render.api.delete("StatefulSet", NODE)
    assert_refused(render, SENTINEL, "Keep only the claim of the last master", "still exist")

    render.api.delete("Pod", f"{NODE}-1")
    for claim in claims[:2]:
        render.api.delete("PersistentVolumeClaim", claim)
    assert_refused(render, SENTINEL | WITH_WITNESS, "would start empty")
    assert_refused(render, SENTINEL | {"replica.persistence.enabled": False}, "would start empty")
    assert render(nested(SENTINEL))


def test_sentinel_mode_cannot_be_switched_in_a_running_release(render):
    render.api.install("ConfigMap", "shop-redis-members")
    render.api.install("StatefulSet", MASTER)
    assert_refused(render, SENTINEL, "Turning sentinel.enabled on")

    render.api.delete("StatefulSet", MASTER)
    render.api.install("PersistentVolumeClaim", f"redis-data-{MASTER}-0")
    assert_refused(render, SENTINEL, "Turning sentinel.enabled on")

    render.api.install("StatefulSet", NODE)
    assert render(nested(SENTINEL))
    assert_refused(render, {}, "Turning sentinel.enabled off")
