"""What a node's certificate can do on another shard, and that a node needs no other."""

import contextlib
import shutil
import socket
import ssl

import pytest

from harness import pontoon, wait_for
from shards import KEYS, Sharded

SHARD = "pontoon-shard/1"
RELAY = "pontoon-relay/1"


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    sharded = Sharded(tmp_path_factory.mktemp("sessions") / "service", "hobbyist", 2)
    try:
        sharded.start()
        sharded.client().mset(dict.fromkeys(KEYS, "kept"))
        yield sharded
    finally:
        sharded.stop()


def ask(service, certificate, protocol, request):
    """Returns the start of shard 0's reply, which is empty if the connection is refused."""
    context = ssl.create_default_context(cafile=service.dir / "ca.pem")
    context.check_hostname = False
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    context.set_alpn_protocols([protocol])

    port = int(service.primary()["peer_addr"].rsplit(":", 1)[1])
    with (
        socket.create_connection(("127.0.0.1", port), 60) as plain,
        contextlib.suppress(ssl.SSLError, ConnectionError),
        context.wrap_socket(plain) as session,
    ):
        session.sendall(f"{request}\r\n".encode())
        return session.recv(1000)
    return b""


def issue(directory, cluster_id, *flags):
    pontoon("certs", "--dir", directory, "--cluster-id", cluster_id, *flags)


def test_no_node_is_given_an_admin_key(service):
    assert service.admin_keys() == []


def test_the_certificate_of_another_shard_cannot_administer(service):
    node = service.shards[1].dir / "node-1.pem"
    assert ask(service, node, SHARD, "SHARD PING").startswith(b":")

    commands = ["FLUSHALL", "GET b", "DEBUG RULES", "DEBUG SLEEP 100", "MULTI", "SHARD"]
    for request in [*commands, "RESHARD GOAL 1", "SHARD GOAL 1", "DEBUG SHARD GOAL 1"]:
        assert ask(service, node, SHARD, request).startswith(b"-NOPERM"), request
    assert ask(service, node, SHARD, "SHARD RUN FLUSHALL") == b"-ERR syntax error\r\n"

    # The Admin service and Raft use h2.
    for protocol in ("h2", RELAY):
        assert ask(service, node, protocol, "PING") == b""
    assert ask(service, service.dir / "admin.pem", RELAY, "PING") == b"+PONG\r\n"
    assert service.client().mget(KEYS) == [b"kept"] * 3


def test_only_the_nodes_of_listed_shards_get_a_session(service, tmp_path):
    for name in ("ca.pem", "ca.key"):
        shutil.copy(service.dir / name, tmp_path)
    issue(tmp_path, "unlisted", "--node", 1)
    issue(tmp_path / "other-ca", service.shards[1].status()["cluster_id"], "--node", 1)

    strangers = [tmp_path / "node-1.pem", tmp_path / "other-ca/node-1.pem"]
    for certificate in [*strangers, service.dir / "gateway.pem"]:
        assert ask(service, certificate, SHARD, "SHARD PING") == b"", certificate


def test_shards_connect_after_their_ca_is_replaced(service, tmp_path):
    issue(tmp_path, "next")
    for name in ("ca.pem", "ca.key"):
        shutil.copy(tmp_path / name, service.dir)
    for shard in service.shards:
        issue(shard.dir, shard.status()["cluster_id"], "--renew")

    # Each change of a setting opens new sessions.
    second = service.shards[1]
    wait_for("a change", lambda: second.command("CONFIG", "SET", "timeout", 300))
    assert "300" in wait_for("shard 0", lambda: service.command("CONFIG", "GET", "timeout"))
