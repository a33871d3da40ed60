"""PID 1 of one machine's sandbox: containerd, kubelet and kube-proxy."""

import json
import os
import socket
import sys
from pathlib import Path

from .layout import PAUSE, PLANE_IP, POD_NETWORK, PROGRAMS, State, machine_ip, machine_pods
from .sandbox import Supervisor, flags, run, seal


def write_json(name, content):
    Path(name).write_text(json.dumps(content))
    return Path(name).resolve()


def add_containerd(supervisor, state, machine):
    Path("cni").mkdir()
    bridge = {
        "type": "bridge",
        "isDefaultGateway": True,
        "hairpinMode": True,
        "ipam": {"type": "host-local", "subnet": machine_pods(machine)},
    }
    write_json("cni/pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
    Path("containerd.toml").write_text(
        f"""version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        grpc.address = "{state.containerd_socket(machine)}"
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "{PAUSE}"
        restrict_oom_score_adj = true
        disable_apparmor = true
        cni.bin_dir = "{PROGRAMS}/debian/usr/lib/cni"
        cni.conf_dir = "{Path.cwd()}/cni"
        """
    )
    supervisor.add(f"{machine}-containerd", "containerd", "--config", "containerd.toml")


def add_kubelet(supervisor, state, machine):
    config = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": f"unix://{state.containerd_socket(machine)}",
        "authentication": {"x509": {"clientCAFile": str(state.pki / "ca.crt")}},
        "tlsCertFile": str(state.pki / "apiserver.crt"),
        "tlsPrivateKeyFile": str(state.pki / "apiserver.key"),
        "cgroupDriver": "cgroupfs",
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "resolvConf": "",
        "clusterDNS": [PLANE_IP],
        "clusterDomain": "cluster.local",
        "volumePluginDir": "/run/flex",
        # There is no registry to pull a deleted image from.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"memory.available": "100Mi"},
    }
    options = flags(
        config=write_json("kubelet.json", config),
        kubeconfig=state.pki / f"{machine}.conf",
        root_dir=Path("kubelet").resolve(),
        node_ip=machine_ip(machine),
        node_labels=f"topology.kubernetes.io/zone=z{machine[1:]}",
    )
    supervisor.add(f"{machine}-kubelet", "kubelet", *options)


def add_proxy(supervisor, state, machine):
    config = {
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "clientConnection": {"kubeconfig": str(state.kubeconfig)},
        "mode": "iptables",
        "clusterCIDR": POD_NETWORK,
        "oomScoreAdj": 0,
        # Zeros leave the host's connection tracking alone.
        "conntrack": {
            "maxPerCore": 0,
            "min": 0,
            "tcpEstablishedTimeout": "0s",
            "tcpCloseWaitTimeout": "0s",
        },
    }
    supervisor.add(f"{machine}-proxy", "kube-proxy", "--config", write_json("proxy.json", config))


def main(state, machine):
    directory = state.dir / machine
    directory.mkdir()
    os.chdir(directory)
    seal(directory)
    socket.sethostname(machine)
    # Images and containers are kept in memory, which spares the disk.
    run("mount", "-t", "tmpfs", "tmpfs", "/var/lib")
    Path("log").mkdir()
    run("mount", "--bind", "log", "/var/log")
    run("mount", "--bind", "/dev/null", "/dev/kmsg")
    run("mount", "--make-rshared", "/")
    for setting in ("ipv4/ip_forward", "bridge/bridge-nf-call-iptables"):
        Path("/proc/sys/net", setting).write_text("1")
    supervisor = Supervisor(state)
    add_containerd(supervisor, state, machine)
    supervisor.run(until=state.api_ready.exists)
    add_kubelet(supervisor, state, machine)
    add_proxy(supervisor, state, machine)
    supervisor.run()


if __name__ == "__main__":
    main(State(sys.argv[1]), sys.argv[2])
