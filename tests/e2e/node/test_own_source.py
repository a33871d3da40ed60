"""A service neither replicates nor imports itself, at any of its addresses."""

import pytest

from harness import pontoon, wait_for
from shards import Sharded

pytestmark = pytest.mark.long


def data_ports(service):
    """The ports of the service endpoint and of the data nodes."""
    nodes = [*service.nodes("primary"), *service.nodes("standby")]
    return [service.port(), *map(service.port, nodes)]


def run_import(source, port, service):
    status = source.status()
    uri = f"rediss://:{status['password']}@localhost:{port}"
    flags = ["--dir", service.dir, "--source-ca", status["ca"], "--flush"]
    return pontoon("import", uri, *flags, check=False)


def test_replicaof_the_service_itself_turns_itself_off(new_cluster):
    service = new_cluster("business", "--unrestricted")
    client, status = service.client(), service.status()
    client.set("key", "own")
    client.config_set("tls-replication", "yes", "tls-ca-cert-file", status["ca"])
    client.config_set("masterauth", status["password"])

    for port in data_ports(service):
        client.replicaof("localhost", port)
        wait_for("a write", lambda: client.set("other", 1), 15)
        assert client.info("replication")["role"] == "master"
        assert client.get("key") == b"own"


def test_an_import_refuses_the_service_itself_but_not_another(new_cluster, launch, tmp_path):
    service = new_cluster("business", "--unrestricted")
    sharded = launch(Sharded, "hobbyist", 2, ["--unrestricted"], directory=tmp_path / "sharded")
    service.client().set("key", "single")
    sharded.client().set("key", "sharded")

    for target, ports in (service, data_ports(service)), (sharded, data_ports(sharded.shards[1])):
        for port in ports:
            refused = run_import(target, port, target)
            assert refused.returncode != 0 and "is the service itself" in refused.stderr
    assert [each.client().get("key") for each in (service, sharded)] == [b"single", b"sharded"]

    imported = run_import(service, service.port(), sharded)
    assert imported.returncode == 0, imported.stderr
    assert sharded.client().get("key") == b"single"
