"""The Helm chart renders what the binary, Kubernetes and Prometheus expect."""

import json
import shutil
import subprocess
import tomllib

import pytest
import yaml

from harness import REPOSITORY, pontoon

CHART = REPOSITORY / "cluster/helm/pontoon"

DELETION_POLICY = {"ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding"}
SCHEDULING = {
    "nodeSelector": {"pool": "system"},
    "affinity": {"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": []}},
    "priorityClassName": "high",
    "tolerations": [{"key": "dedicated", "operator": "Exists"}],
}
POD = SCHEDULING | {
    "env": [{"name": "PONTOON_LOG", "value": "debug"}],
    "podAnnotations": {"owner": "platform"},
    "podLabels": {"team": "platform", "app.kubernetes.io/name": "ignored"},
}
EVERYTHING = {
    "image": {"repository": "localhost:5000/pontoon", "tag": 20261125, "pullPolicy": "Always"},
    "imagePullSecrets": [{"name": "first"}, {"name": "second"}],
    "watchNamespace": "caches",
    "logFormat": "json",
    "operator": POD | {"replicas": 3, "topologySpreadConstraints": [{"topologyKey": "rack"}]},
    "console": POD
    | {
        "enabled": True,
        "region": {
            "storageClass": "fast",
            "serviceType": "NodePort",
            "backupStore": "s3://bucket/path",
            "backupCredentialsSecret": "store",
            "backupMasterKeySecret": "key",
        },
        "kubeconfigSecret": "clusters",
        "hosts": ["console.example.com"],
        "service": {"type": "LoadBalancer", "annotations": {"internal": "true"}},
        "volume": {"size": "5Gi", "storageClassName": "slow"},
    },
    "podMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
    "prometheusRule": {"enabled": True, "labels": {"release": "prometheus"}},
}


def run(helm, *args, values):
    command = [helm, *args, CHART, "--namespace", "system", "--values", "-"]
    return subprocess.run(command, input=json.dumps(values), capture_output=True, text=True)


def render(helm, values):
    done = run(helm, "template", "pontoon", values=values)
    assert done.returncode == 0, done.stderr
    return [document for document in yaml.safe_load_all(done.stdout) if document]


@pytest.fixture
def defaults(helm):
    return render(helm, {})


@pytest.fixture
def everything(helm):
    return render(helm, EVERYTHING)


def find(objects, kind, name):
    (found,) = [o for o in objects if (o["kind"], o["metadata"]["name"]) == (kind, name)]
    return found


def pod_of(objects, component):
    return find(objects, "Deployment", f"pontoon-{component}")["spec"]["template"]


def rights(objects, component):
    """What a component's service account may do, as (namespace or None, resource, verb)."""
    account = {"kind": "ServiceAccount", "name": f"pontoon-{component}", "namespace": "system"}
    found = set()
    for binding in (o for o in objects if account in o.get("subjects", [])):
        role = find(objects, binding["roleRef"]["kind"], binding["roleRef"]["name"])
        namespace = binding["metadata"].get("namespace")
        assert role["metadata"].get("namespace") == namespace
        for rule in role["rules"]:
            found |= {(namespace, r, verb) for r in rule["resources"] for verb in rule["verbs"]}
    return found


@pytest.mark.parametrize("values", [{}, EVERYTHING], ids=["defaults", "everything"])
def test_the_chart_passes_lint(helm, values):
    done = run(helm, "lint", "--strict", values=values)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"imgae": {}}, "'imgae' not allowed"),
        ({"image": {"pullPolicy": "never"}}, "'/image/pullPolicy': value must be one of"),
        ({"image": {"repository": ""}}, "/image/repository"),
        ({"image": {"repository": "pontoon:1"}}, "put the tag in image.tag"),
        ({"image": {"tag": 1.10}}, "'/image/tag': got number"),
        ({"imagePullSecrets": ["registry"]}, "'/imagePullSecrets/0': got string, want object"),
        ({"watchNamespace": "a,b"}, "/watchNamespace"),
        ({"operator": {"replicas": -1}}, "/operator/replicas"),
        ({"operator": {"resources": {"limits": {"memory": "1GB"}}}}, "/limits/memory"),
        ({"podMonitor": {"enabled": "yes"}}, "'/podMonitor/enabled': got string, want boolean"),
        ({"console": {"region": {"backupStore": "/backups"}}}, "/console/region/backupStore"),
        (
            {"console": {"enabled": True, "region": {"backupStore": "s3://bucket"}}},
            "console.region.backupCredentialsSecret",
        ),
        (
            {"watchNamespace": "a", "console": {"enabled": True, "region": {"namespace": "b"}}},
            'the operator watches only "a"',
        ),
    ],
)
def test_a_bad_value_is_rejected_by_name(helm, values, message):
    done = run(helm, "template", "pontoon", values=values)
    assert done.returncode != 0
    assert message in done.stderr


def test_the_default_is_the_operator_alone_at_this_version(defaults):
    kinds = {o["kind"] for o in defaults if "Role" not in o["kind"]}
    assert kinds == {"Deployment", "PodDisruptionBudget", "ServiceAccount", *DELETION_POLICY}
    workspace = tomllib.loads((REPOSITORY / "Cargo.toml").read_text())["workspace"]
    image = f"pontoon:{workspace['package']['version']}"
    (container,) = pod_of(defaults, "operator")["spec"]["containers"]
    assert container["image"] == image
    assert f"--image={image}" in container["args"]


def test_every_object_has_the_standard_labels(everything):
    standard = {f"app.kubernetes.io/{key}" for key in ("name", "instance", "version", "managed-by")}
    for found in everything:
        assert standard | {"helm.sh/chart"} <= found["metadata"]["labels"].keys(), found


@pytest.mark.parametrize("component", ["operator", "console"])
def test_the_options_reach_a_restricted_pod(everything, component):
    template = pod_of(everything, component)
    labels, spec = template["metadata"]["labels"], template["spec"]
    (container,) = spec["containers"]
    # The NetworkPolicy of each cache admits the operator by the first two.
    assert labels["app.kubernetes.io/name"] == "pontoon"
    assert labels["app.kubernetes.io/component"] == component
    assert labels["team"] == template["metadata"]["annotations"]["owner"] == "platform"
    assert {key: spec[key] for key in SCHEDULING} == SCHEDULING
    assert spec["imagePullSecrets"] == EVERYTHING["imagePullSecrets"]
    assert container["image"] == "localhost:5000/pontoon:20261125"
    assert POD["env"][0] in container["env"]
    assert {m["name"] for m in container["volumeMounts"]} == {v["name"] for v in spec["volumes"]}

    assert spec["securityContext"]["runAsNonRoot"]
    assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }


@pytest.mark.parametrize("component", ["operator", "console"])
def test_the_binary_knows_the_flags(everything, component):
    (container,) = pod_of(everything, component)["spec"]["containers"]
    # An unknown flag or a bad value before --help is still an error.
    assert f" {component} [OPTIONS]" in pontoon(*container["args"], "--help").stdout


def test_openshift_is_detected_and_a_digest_pins_the_image(helm):
    digest = "sha256:" + "a" * 64
    values = {"image": {"digest": digest}, "networkPolicy": {"defaultDeny": True}}
    done = run(helm, "template", "pontoon", "-a", "security.openshift.io/v1", values=values)
    objects = list(filter(None, yaml.safe_load_all(done.stdout)))
    pod = pod_of(objects, "operator")["spec"]
    (container,) = pod["containers"]

    assert "runAsUser" not in pod["securityContext"]
    assert (None, "endpointslices/restricted", "create") in rights(objects, "operator")
    assert container["image"].endswith(f"@{digest}")
    assert {"--openshift", "--default-deny"} < set(container["args"])
    pontoon(*container["args"], "--help")


def test_a_single_operator_has_no_disruption_budget(helm):
    objects = render(helm, {"operator": {"replicas": 1}})
    assert "PodDisruptionBudget" not in {o["kind"] for o in objects}


def test_the_deletion_policy_is_optional_and_confined_to_a_watched_namespace(helm, everything):
    assert not DELETION_POLICY & {o["kind"] for o in render(helm, {"protectSources": False})}
    (policy,) = [o for o in everything if o["kind"] == "ValidatingAdmissionPolicy"]
    selector = policy["spec"]["matchConstraints"]["namespaceSelector"]
    assert selector["matchLabels"] == {"kubernetes.io/metadata.name": "caches"}


def test_a_watched_namespace_confines_the_rights(defaults, everything):
    wide, confined = rights(defaults, "operator"), rights(everything, "operator")
    assert {right[1:] for right in wide} == {right[1:] for right in confined}
    assert {r for where, r, _ in confined if where is None} == {"nodes", "persistentvolumes"}
    at_home = {right[1:] for right in confined if right[0] == "system" and right[1] != "leases"}
    assert at_home == {("secrets", "create"), ("secrets", "delete")}
    assert ("system", "leases", "update") in confined
    assert {where for where, _, _ in rights(everything, "console")} == {"caches"}
    words = {word for right in wide | rights(everything, "console") for word in right}
    assert not words & {"*", "bind", "escalate", "impersonate", "pods/exec"}


def test_the_console_accepts_the_catalog(everything, new_console, tmp_path, monkeypatch):
    # The console starts without its cluster, and must not find the developer's.
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "absent"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    path = tmp_path / "catalog.toml"
    path.write_text(find(everything, "ConfigMap", "pontoon-console")["data"]["catalog.toml"])
    status, catalog = new_console("--catalog", path).api("GET", "/catalog")
    assert status == 200
    default = tomllib.loads((REPOSITORY / "src/console/catalog.toml").read_text())
    assert [p["id"] for p in catalog["plan"]] == [p["id"] for p in default["plan"]]
    assert [r["id"] for cloud in catalog["cloud"] for r in cloud["region"]] == ["in-cluster"]


def unknown_fields(value, schema, path=""):
    if isinstance(value, dict) and "properties" in schema:
        for key, child in value.items():
            if key in schema["properties"]:
                yield from unknown_fields(child, schema["properties"][key], f"{path}.{key}")
            else:
                yield f"{path}.{key}"


def test_the_examples_cover_every_plan_with_known_fields():
    (version,) = yaml.safe_load((CHART / "crds/caches.yaml").read_text())["spec"]["versions"]
    schema = version["schema"]["openAPIV3Schema"]["properties"]["spec"]
    examples = [o for f in CHART.glob("examples/*") for o in yaml.safe_load_all(f.read_text())]
    specs = [example["spec"] for example in examples if example["kind"] == "Cache"]
    assert {spec["plan"] for spec in specs} == {"hobbyist", "startup", "business", "premium"}
    assert [field for spec in specs for field in unknown_fields(spec, schema)] == []


def target_labels(monitor, namespace, pod, cache):
    """The labels that a PodMonitor's relabelings give to the series of one pod."""
    discovered = {
        "__meta_kubernetes_namespace": namespace,
        "__meta_kubernetes_pod_name": pod,
        "__meta_kubernetes_pod_label_pontoon_dev_cache": cache,
    }
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    labels = {"namespace": namespace, "pod": pod}
    for step in endpoint["relabelings"]:
        sources = [discovered[name] for name in step.get("sourceLabels", [])]
        value = step.get("replacement") or step.get("separator", ";").join(sources)
        labels[step["targetLabel"]] = value
    return labels


def series(name, labels):
    return name + "{" + ",".join(f'{key}="{value}"' for key, value in labels.items()) + "}"


def test_the_alerts_fire_on_what_the_monitors_scrape(everything, tmp_path):
    if not shutil.which("promtool"):
        pytest.skip("install prometheus, which has promtool")
    rules = tmp_path / "rules.yml"
    rules.write_text(json.dumps(find(everything, "PrometheusRule", "pontoon")["spec"]))
    subprocess.run(["promtool", "check", "rules", rules], check=True)

    # Two namespaces have a cache of the same name, and only the one in `sick` is in trouble.
    nodes, operators = (
        find(everything, "PodMonitor", f"pontoon-{n}") for n in ("nodes", "operator")
    )
    operator = target_labels(operators, "system", "pontoon-operator-a", "")
    assert operators["spec"]["podMetricsEndpoints"][0]["honorLabels"]
    samples = {
        series("pontoon_operator_leader", operator): "1x30 0x30",
        series("pontoon_operator_reconcile_errors_total", operator): "0+1x60",
    }
    for namespace, well in ("well", 1), ("sick", 0):
        node = target_labels(nodes, namespace, "sessions-1", "sessions")
        cache = operator | {"namespace": namespace, "cache": "sessions"}
        samples[series("up", node)] = f"{well}x60"
        samples[series("pontoon_role", node | {"role": "primary"})] = f"{well}x60"
        samples[series("pontoon_cache_ready", cache)] = f"{well}x60"
        samples[series("pontoon_cache_archiving", cache)] = f"{well}x60"
        samples[series("pontoon_cache_degraded", cache)] = f"{1 - well}x60"
        samples[series("pontoon_cache_replicating", cache)] = f"{well}x60"
        samples[series("pontoon_cache_region_lag_seconds", cache)] = f"0+{60 * (1 - well)}x60"

    def firing(minute, alerts):
        return {
            "expr": 'count by (alertname, namespace, cluster) (ALERTS{alertstate="firing"})',
            "eval_time": f"{minute}m",
            "exp_samples": [
                {"labels": series("", {"alertname": f"Pontoon{name}"} | labels), "value": 1}
                for name, labels in alerts.items()
            ],
        }

    alerts = {
        "NoPrimary": {"cluster": "sick/sessions"},
        "NodeDown": {"cluster": "sick/sessions", "namespace": "sick"},
        "CacheNotReady": {"namespace": "sick"},
        "CacheDegraded": {"namespace": "sick"},
        "CacheNotArchiving": {"namespace": "sick"},
        "CacheNotReplicating": {"namespace": "sick"},
        "CacheRegionLags": {"namespace": "sick"},
        "OperatorErrors": {"namespace": "system"},
    }
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in samples.items()],
        "promql_expr_test": [firing(25, alerts), firing(45, alerts | {"OperatorDown": {}})],
    }
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(rules)], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)
