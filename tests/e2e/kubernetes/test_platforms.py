"""What managed clusters add: sidecars, workload identity, policies, OpenShift and IPv6."""

import contextlib
import http.client
import subprocess

import pytest

from harness import BIN, stop_process
from kube.api import wait_for
from kube.caches import CLIENT_PORT, column
from kube.cluster import TAGS
from kube.images import PONTOON
from kube.mocks import arbitrary_user, sidecar_injector, token_service
from ports import free_port


def sources_by_port(cache):
    rules = cache.namespace.get("networkpolicies", f"{cache.name}-nodes")["spec"]["ingress"]
    return {port["port"]: rule.get("from") for rule in rules for port in rule["ports"]}


@pytest.mark.long
def test_a_sidecar_does_not_hide_a_dead_node(namespace):
    with sidecar_injector(namespace):
        cache = namespace.new_cache("cache", "premium", backup=namespace.backup_store())
        cache.wait_ready()
        cache.command("SET", "kept", "yes")

        cache.wipe("cache-2")
        cache.wait_ready(lambda status: column(status, "id") == [1, 3, 4], seconds=120)
        cache.wait_event("BackupVerified")

    assert len(cache.pods()["cache-4"]["spec"]["containers"]) == 2
    assert cache.command("GET", "kept") == "yes"


def test_backups_and_restores_use_the_workload_identity(kube, namespace):
    namespace.create("serviceaccounts", {"metadata": {"name": "mine"}})
    url, variables = kube.bucket()
    variables = {key: value for key, value in variables.items() if "ACCESS_KEY" not in key}
    callers = set()

    with token_service(kube, f"system:serviceaccount:{namespace.name}:mine", callers) as sts:
        role = {"AWS_ROLE_ARN": "arn:aws:iam::1:role/cache", "AWS_ENDPOINT_URL_STS": sts}
        namespace.put_secret("store", variables | role)
        backup = {"store": url, "credentialsSecret": "store"}
        cache = namespace.new_cache("cache", "hobbyist", backup=backup, serviceAccountName="mine")
        cache.wait_ready()
        cache.command("SET", "kept", "yes")
        cache.back_up("backup")
        cache.command("DEL", "kept")
        cache.wait_event("BackupVerified")

        cache.restore(fullBackup=True)
        assert cache.command("GET", "kept") == "yes"

    assert {"no pod", "cache-2"} < callers


def test_the_options_reach_the_pods_the_services_and_the_policy(namespace):
    digest = "sha256:" + "a" * 64
    clients = [{"podSelector": {"matchLabels": {"app": "shop"}}}]
    cache = namespace.new_cache(
        "cache",
        "hobbyist",
        version=digest,
        scheduling={"nodeSelector": {"pool": "none"}},
        podLabels={"team": "shop", "app.kubernetes.io/component": "ignored"},
        podAnnotations={"example.com/inject": "no"},
        service={"type": "LoadBalancer", "loadBalancerSourceRanges": ["10.0.0.0/8"]},
        networkPolicy={"clientsFrom": clients, "metricsFrom": []},
    )

    pod = wait_for("the pod", lambda: cache.pods()["cache-1"])
    assert pod["spec"]["containers"][0]["image"] == f"{PONTOON}@{digest}"
    assert pod["metadata"]["labels"]["team"] == "shop"
    assert pod["metadata"]["labels"]["app.kubernetes.io/component"] == "data"
    assert pod["metadata"]["annotations"]["example.com/inject"] == "no"
    assert namespace.get("services", "cache")["spec"]["loadBalancerSourceRanges"] == ["10.0.0.0/8"]
    sources = sources_by_port(cache)
    assert sources[CLIENT_PORT] == clients and 9121 not in sources

    cache.change(podLabels=None, networkPolicy=None)
    wait_for("a new pod", lambda: "team" not in cache.pods()["cache-1"]["metadata"]["labels"])
    assert sources_by_port(cache)[CLIENT_PORT] is None


@pytest.mark.long
def test_the_policy_does_not_cancel_another_one(namespace):
    def restrict(name, selector, kind="Ingress"):
        spec = {"podSelector": selector, "policyTypes": [kind]}
        namespace.create("networkpolicies", {"metadata": {"name": name}, "spec": spec})

    def wait_open_ports(ports):
        def open_ports():
            return {port for port, sources in sources_by_port(cache).items() if sources is None}

        wait_for(f"the open ports {ports}", lambda: open_ports() == ports, 30)

    restrict("everything", {})
    restrict("egress", {}, "Egress")
    restrict("other", {"matchLabels": {"team": "other"}})
    nowhere = {"nodeSelector": {"pool": "none"}}
    cache = namespace.new_cache("cache", "hobbyist", scheduling=nowhere, podLabels={"team": "shop"})
    sources = wait_for("the policy", lambda: namespace.list("pods") and sources_by_port(cache))
    assert all(sources.values())

    namespace.delete("networkpolicies", "everything")
    wait_open_ports({CLIENT_PORT, 9121})
    restrict("team", {"matchLabels": {"team": "shop"}})
    wait_open_ports(set())


@pytest.mark.long
def test_on_openshift_with_a_default_deny(operator, namespace):
    operator.install(TAGS[0], "--set=openshift=true,networkPolicy.defaultDeny=true")
    try:
        cache = namespace.new_cache("cache", "hobbyist")
        context = wait_for("the pod", lambda: cache.pods()["cache-1"])["spec"]["securityContext"]
        rules = namespace.get("roles", "cache-nodes")["rules"]

        assert not {"runAsUser", "runAsGroup", "fsGroup"} & set(context)
        assert ["endpointslices/restricted"] in [rule["resources"] for rule in rules]
        assert CLIENT_PORT not in sources_by_port(cache)

        with arbitrary_user(namespace):
            namespace.delete("pods", "cache-1")
            cache.wait_ready(seconds=90)
    finally:
        operator.install()


def test_the_probes_of_a_pod_with_an_ipv6_address_listen_there(kube, bare_namespace):
    port = free_port()
    flags = [f"--{flag}={bare_namespace.name}" for flag in ("namespace", "watch-namespace")]
    command = [BIN, "operator", "--image=pontoon:1", f"--listen=0.0.0.0:{port}", *flags]
    variables = {**kube.state.environment(), "POD_IP": "::1"}

    def is_alive():
        with contextlib.closing(http.client.HTTPConnection("::1", port, timeout=30)) as connection:
            connection.request("GET", "/livez")
            return connection.getresponse().status == 200

    process = subprocess.Popen(command, env=variables)
    try:
        wait_for("the probe", is_alive, 60)
    finally:
        stop_process(process)
