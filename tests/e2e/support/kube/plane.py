"""PID 1 of the control plane's sandbox. It builds the network and starts the machines.

Timeouts and sync periods keep Kubernetes's defaults, so that the tests measure what users get.
"""

import base64
import json
import os
import sys
from pathlib import Path

from . import volumes
from .api import Api
from .certificates import Authority
from .layout import (
    API_PORT,
    API_SERVICE_IP,
    CONTEXT,
    MACHINES,
    OPERATOR_NAMESPACE,
    PLANE_IP,
    PROGRAMS,
    SERVICE_NETWORK,
    State,
    machine_ip,
    machine_pods,
)
from .sandbox import Supervisor, flags, run, seal, spawn

ETCD_URL = "http://127.0.0.1:2379"


def write_kubeconfig(authority, name, subject):
    def inline(path):
        return base64.b64encode(path.read_bytes()).decode()

    certificate, key = authority.issue(name, subject)
    cluster = {
        "server": f"https://{PLANE_IP}:{API_PORT}",
        "certificate-authority-data": inline(authority.certificate),
    }
    user = {"client-certificate-data": inline(certificate), "client-key-data": inline(key)}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": CONTEXT,
        "clusters": [{"name": CONTEXT, "cluster": cluster}],
        "users": [{"name": name, "user": user}],
        "contexts": [{"name": CONTEXT, "context": {"cluster": CONTEXT, "user": name}}],
    }
    path = authority.dir / f"{name}.conf"
    path.touch(0o600)
    path.write_text(json.dumps(config))


def create_identities(state):
    authority = Authority(state.pki)
    names = f"IP:{PLANE_IP}", f"IP:{API_SERVICE_IP}", "DNS:kubernetes.default.svc"
    authority.issue("apiserver", "/CN=apiserver", *names)
    write_kubeconfig(authority, "admin", "/O=system:masters/CN=admin")
    for machine in MACHINES:
        write_kubeconfig(authority, machine, f"/O=system:nodes/CN=system:node:{machine}")
    run("openssl", "ecparam", "-genkey", "-noout", "-name", "prime256v1", "-out", "tokens.key")


def ip(command):
    run("ip", *command.split())


def create_network():
    """One bridge joins the machines. Nothing has a default route."""
    ip("link set lo up")
    ip("link add switch up type bridge")
    ip(f"address add {PLANE_IP}/24 dev switch")
    Path("/proc/sys/net/bridge/bridge-nf-call-iptables").write_text("0")
    for machine in MACHINES:
        ip(f"netns add {machine}")
        ip(f"link add {machine} up master switch type veth peer name eth0 netns {machine}")
        ip(f"route add {machine_pods(machine)} via {machine_ip(machine)}")
        ip(f"-n {machine} link set lo up")
        ip(f"-n {machine} link set eth0 up")
        ip(f"-n {machine} address add {machine_ip(machine)}/24 dev eth0")
        ip(f"-n {machine} route add {SERVICE_NETWORK} dev eth0")
        for other in set(MACHINES) - {machine}:
            ip(f"-n {machine} route add {machine_pods(other)} via {machine_ip(other)}")
    # The tests reach Services through one machine's kube-proxy.
    ip(f"route add {SERVICE_NETWORK} via {machine_ip(MACHINES[0])}")


def add_api_server(supervisor, state):
    operator = f"system:serviceaccounts:{OPERATOR_NAMESPACE}"
    policy = {
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["RequestReceived"],
        "rules": [{"level": "Metadata", "userGroups": [operator]}],
    }
    Path("audit-policy.json").write_text(json.dumps(policy))
    # /run is in memory, so etcd does not wait for a disk that other tests keep busy.
    etcd = flags(data_dir="/run/etcd", listen_client_urls=ETCD_URL, advertise_client_urls=ETCD_URL)
    supervisor.add("etcd", "etcd", *etcd)
    options = flags(
        etcd_servers=ETCD_URL,
        bind_address=PLANE_IP,
        advertise_address=PLANE_IP,
        secure_port=API_PORT,
        tls_cert_file=state.pki / "apiserver.crt",
        tls_private_key_file=state.pki / "apiserver.key",
        client_ca_file=state.pki / "ca.crt",
        authorization_mode="Node,RBAC",
        service_cluster_ip_range=SERVICE_NETWORK,
        service_account_issuer="https://kubernetes.default.svc",
        service_account_key_file="tokens.key",
        service_account_signing_key_file="tokens.key",
        kubelet_client_certificate=state.pki / "admin.crt",
        kubelet_client_key=state.pki / "admin.key",
        kubelet_preferred_address_types="InternalIP",
        audit_policy_file="audit-policy.json",
        audit_log_path=state.audit_log,
    )
    supervisor.add("apiserver", "kube-apiserver", *options)


def add_api_clients(supervisor, state):
    common = flags(kubeconfig=state.kubeconfig, secure_port=0, leader_elect="false")
    controllers = flags(
        root_ca_file=state.pki / "ca.crt",
        service_account_private_key_file="tokens.key",
        flex_volume_plugin_dir="/run/flex",
        # All controllers share one identity here, so the default rate would hold them up.
        kube_api_qps=200,
        kube_api_burst=300,
    )
    supervisor.add("controllers", "kube-controller-manager", *common, *controllers)
    supervisor.add("scheduler", "kube-scheduler", *common)
    Path("Corefile").write_text(
        f""". {{
            bind {PLANE_IP}
            kubernetes cluster.local {{
                kubeconfig {state.kubeconfig} {CONTEXT}
            }}
        }}"""
    )
    supervisor.add("dns", "coredns", "-conf", "Corefile")
    supervisor.add("s3", PROGRAMS / "s3/bin/moto_server", "--host", PLANE_IP, "--port", 9000)


def main(state):
    directory = state.dir / "plane"
    directory.mkdir()
    os.chdir(directory)
    seal(directory)
    create_identities(state)
    create_network()
    for machine in MACHINES:
        network, log = ["nsenter", f"--net=/run/netns/{machine}"], state.logs / machine
        spawn(machine, "machine", state.dir, machine, enter_network=network, log=log)
    api, supervisor = Api(state), Supervisor(state)
    add_api_server(supervisor, state)
    supervisor.run(until=api.is_ready)
    volumes.provide(api, state)
    state.api_ready.touch()
    add_api_clients(supervisor, state)
    supervisor.run()


if __name__ == "__main__":
    main(State(sys.argv[1]))
