"""Logins with client certificates: Valkey's answers, revocation, expiry and session resumption."""

import contextlib
import http.client
import json
import socket
import ssl
import subprocess
import time

import pytest
import redis
from cryptography.x509 import ExtendedKeyUsageOID

from harness import pontoon, wait_for
from logins import Ca, open_connection, whoami
from ports import free_port
from regions import start_standby
from resp import CLOSED
from shards import KEYS, Sharded

SPIFFE = "spiffe://example.org/ns/shop/sa/web"


def add_users(client):
    for user, state in [("app", "on"), (SPIFFE, "on"), ("off", "off"), ("spiffe://off", "off")]:
        client.execute_command("ACL", "SETUSER", user, state, "~*", "&*", "+@all")


def enable(client, ca, mode="optional", field="CN"):
    client.config_set(
        "tls-auth-clients", mode, "tls-auth-clients-user", field, "tls-client-ca", ca.pem
    )


def user_at(service, certificate, node=None):
    return whoami(service.port(node or service.entrance()), service.status()["ca"], certificate)


def take_log(client):
    fields = ["reason", "context", "object", "username", "count"]
    entries = [[entry[field] for field in fields] for entry in client.acl_log()]
    client.acl_log_reset()
    return entries


@pytest.mark.long_lease
def test_certificates_get_the_answers_of_valkey(new_cluster, new_peer, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    ca, ours = Ca(tmp_path), cluster.client()
    ours.config_set("tls-client-ca", "\ufeff" + ca.pem.replace("\n", "\r\n"))

    port = free_port()
    files = ["--tls-cert-file", cluster.dir / "server.pem"]
    files += ["--tls-key-file", cluster.dir / "server.key", "--tls-ca-cert-file", ca.path]
    peer = new_peer("valkey-9.1", "--tls-port", port, "--requirepass", "secret", *files)
    servers = [(ours, cluster.port()), (peer.client(password="secret"), port)]
    for client, _ in servers:
        add_users(client)

    certificates = {
        "none": None,
        "known": ca.issue("app"),
        "unknown": ca.issue("App"),
        "disabled": ca.issue("off"),
        "no name": ca.issue(),
        "second URI": ca.issue("x", uris=["spiffe://none", "spiffe://off", SPIFFE]),
        "unknown URIs": ca.issue("app", uris=["spiffe://none", "spiffe://off"]),
        "expired": ca.issue("app", seconds=-10),
        "another CA": Ca(tmp_path, "other").issue("app"),
        "for servers": ca.issue("app", usage=ExtendedKeyUsageOID.SERVER_AUTH),
    }
    seen = set()
    for mode in ["no", "optional", "yes"]:
        for field in ["off", "cn", "URI"]:
            for client, _ in servers:
                client.config_set("tls-auth-clients", mode, "tls-auth-clients-user", field)
            for case, certificate in certificates.items():
                answers = [
                    (whoami(port, cluster.status()["ca"], certificate), take_log(client))
                    for client, port in servers
                ]
                assert answers[0] == answers[1], (mode, field, case)
                seen.add(answers[0][0])
    assert seen == {"app", SPIFFE, "NOAUTH", CLOSED}

    for probe in [
        lambda client: client.info("stats")["acl_access_denied_tls_cert"],
        lambda client: client.config_get("tls-auth-clients", "tls-auth-clients-user"),
    ]:
        assert probe(servers[0][0]) == probe(servers[1][0])


def self_signed(directory, name, *extensions):
    """Returns a file with a certificate of the user app, and one that also has its key."""
    public, both = directory / f"{name}.crt", directory / f"{name}.pem"
    command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-config", "/dev/null"]
    command += ["-subj", f"/O={name}/CN=app", "-keyout", both, "-out", public]
    command += [word for extension in extensions for word in ("-addext", extension)]
    subprocess.run(command, check=True, capture_output=True)
    both.write_text(both.read_text() + public.read_text())
    return public, both


def issued_by(issuer, *extensions):
    """Returns a file with a certificate of the user default, and its key."""
    path = issuer.with_suffix(".issued")
    command = ["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-config", "/dev/null"]
    command += ["-subj", "/CN=default", "-CA", issuer, "-keyout", "-"]
    command += [word for extension in extensions for word in ("-addext", extension)]
    path.write_bytes(subprocess.run(command, check=True, capture_output=True).stdout)
    return path


@pytest.mark.long_lease
def test_pinned_certificates_get_the_answers_of_valkey(new_cluster, new_peer, tmp_path):
    no_ca = "basicConstraints=critical,CA:FALSE"
    pinned = {
        "client": self_signed(tmp_path, "client", no_ca),
        "unmarked": self_signed(tmp_path, "unmarked", "extendedKeyUsage=clientAuth"),
        "ca": self_signed(tmp_path, "ca", "basicConstraints=critical,CA:TRUE"),
    }
    (bundle := tmp_path / "all.crt").write_text("".join(p.read_text() for p, _ in pinned.values()))

    cluster, port = new_cluster("hobbyist", "--unrestricted"), free_port()
    files = ["--tls-cert-file", cluster.dir / "server.pem"]
    files += ["--tls-key-file", cluster.dir / "server.key", "--tls-ca-cert-file", bundle]
    peer = new_peer("valkey-9.1", "--tls-port", port, "--requirepass", "secret", *files)
    cluster.client().config_set("tls-client-ca", bundle.read_text())
    for client in cluster.client(), peer.client(password="secret"):
        add_users(client)
        client.config_set("tls-auth-clients", "yes", "tls-auth-clients-user", "CN")

    def answers(certificate):
        return [whoami(at, cluster.status()["ca"], certificate) for at in (cluster.port(), port)]

    for name, (_, own) in pinned.items():
        expected = "default" if name == "ca" else CLOSED
        assert answers(issued_by(own, no_ca)) == [expected] * 2, name
        assert answers(own) == ["app"] * 2, name


def resume(cluster, context, session=None):
    """Returns the reply to PING, whether the TLS session was resumed, and the new session."""
    plain = socket.create_connection(("127.0.0.1", cluster.port()), 60)
    try:
        with context.wrap_socket(plain, server_hostname="localhost", session=session) as tls:
            tls.sendall(b"PING\r\n")
            return tls.recv(5), tls.session_reused, tls.session
    except (ssl.SSLError, ConnectionError):
        return b"", False, None


@pytest.mark.long_lease
def test_doubtful_certificates_and_earlier_sessions_are_refused(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    ca, client = Ca(tmp_path), cluster.client()
    add_users(client)

    own_ca = (cluster.dir / "ca.pem").read_text()
    for name, value, expected in [
        ("tls-auth-clients", "yes", "need a CA"),
        ("tls-client-ca", ca.pem + own_ca, "the cluster's own CA"),
        ("tls-client-ca", str(ca.path), "not its name"),
        ("tls-client-ca", ca.issue("app").read_text(), "contains a private key"),
        ("tls-client-crl", ca.pem, "BEGIN X509 CRL"),
    ]:
        with pytest.raises(redis.ResponseError, match=expected):
            client.config_set(name, value)

    for version in [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3]:
        context = ssl.create_default_context(cafile=cluster.status()["ca"])
        context.maximum_version = version
        client.config_set("tls-auth-clients", "no", "tls-client-crl", "")
        *_, anonymous = resume(cluster, context)
        assert resume(cluster, context, anonymous)[:2] == (b"-NOAU", True)
        enable(client, ca, "yes")
        assert resume(cluster, context, anonymous)[0] == b""

        context.load_cert_chain(certificate := ca.issue("app"))
        reply, _, session = resume(cluster, context)
        assert reply == b"+PONG"
        client.config_set("tls-client-crl", ca.revoke(certificate))
        assert resume(cluster, context, session)[0] == b""

    for names in [("app", "other"), ("other", "app"), ("app\0.example.org",)]:
        assert user_at(cluster, ca.issue(*names)) == "NOAUTH"
        assert [entry[0] for entry in take_log(client)] == ["tls-cert"]
    with pytest.raises(redis.ResponseError, match="need a CA"):
        client.config_set("tls-client-ca", "")

    for name, expected in [("admin", "NOAUTH"), ("gateway", CLOSED), ("node-1", CLOSED)]:
        parts = [(cluster.dir / f"{name}.{suffix}").read_text() for suffix in ["pem", "key"]]
        (certificate := tmp_path / "own.pem").write_text("".join(parts))
        assert user_at(cluster, certificate) == expected

    health = ["health", "--addr", f"localhost:{cluster.port()}", "--ca", cluster.status()["ca"]]
    assert "requires a client certificate" in pontoon(*health).stdout
    assert "+PONG" in pontoon(*health, "--cert", ca.issue("app")).stdout

    def post(path, *tokens):
        context = ssl.create_default_context(cafile=cluster.status()["ca"])
        context.load_cert_chain(ca.issue("app"))
        https = http.client.HTTPSConnection("localhost", cluster.port(), context=context)
        with contextlib.closing(https):
            for token in tokens:
                headers = {"Authorization": f"Bearer {token}"} if token else {}
                https.request("POST", path, None, headers)
                body = json.load(https.getresponse())
        return body.get("result") or body["error"].split()[0]

    client.config_set("http", "yes")
    assert post("/acl/whoami", "certificate") == "app"
    assert post("/acl/whoami", None) == "NOAUTH"
    assert post("/acl/whoami?_token=certificate", None) == "WRONGPASS"
    assert post("/acl/whoami", cluster.status()["password"], "certificate") == "WRONGPASS"


def test_connections_survive_a_failover_and_close_when_revoked_or_expired(new_cluster, tmp_path):
    cluster = new_cluster("premium", "--unrestricted")
    ca, client = Ca(tmp_path), cluster.client()
    add_users(client)
    enable(client, ca)
    good, leaked = ca.issue("app"), ca.issue("app")

    standby = cluster.standby()
    wait_for("the settings at the standby", lambda: user_at(cluster, good, standby) == "app")
    kept, idle, blocked = (open_connection(cluster, standby, c) for c in [good, leaked, leaked])
    assert kept.call("SET", "k", "v") == idle.call("SET", "k", "v") == "+OK"

    old = cluster.kill_primary()
    cluster.wait_healthy()
    assert kept.call("ACL", "WHOAMI") == idle.call("ACL", "WHOAMI") == "app"
    assert user_at(cluster, good, old) == "app"

    subscriber = open_connection(cluster, cluster.primary(), leaked)
    assert subscriber.call("SUBSCRIBE", "news")[0] == "subscribe"
    blocked.send("BLPOP", "empty", 0)
    cluster.client().config_set("tls-client-crl", ca.revoke(leaked))
    assert [connection.reply() for connection in [idle, blocked, subscriber]] == [CLOSED] * 3
    assert user_at(cluster, leaked) == CLOSED

    def open_brief():
        started = time.time()
        connection = open_connection(cluster, certificate=ca.issue("app", seconds=2))
        return connection.call("PING") == "+PONG" and (connection, started)

    brief, started = wait_for("a login before the expiry", open_brief)
    assert brief.reply() == CLOSED
    assert time.time() > started + 1

    assert kept.call("GET", "k") == "v"
    cluster.client().config_set("tls-client-ca", Ca(tmp_path, "next").pem)
    assert kept.reply() == CLOSED


@pytest.mark.long_lease
def test_certificates_work_with_shards_and_imports(launch, tmp_path):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted"])
    ca, client = Ca(tmp_path), service.client()
    add_users(client)
    enable(client, ca, "yes", "URI")
    certificate = ca.issue(uris=[SPIFFE])

    connections = [open_connection(shard, certificate=certificate) for shard in service.shards]
    for shard, connection in zip(service.shards, connections, strict=True):
        assert [connection.call("SET", key, "v") for key in KEYS] == ["+OK"] * 3
        assert user_at(shard, None) == CLOSED

    target = ["--service", f"rediss://localhost:{service.port()}", "--ca", service.status()["ca"]]
    dump = tmp_path / "dump.rdb"
    assert "--cert FILE" in pontoon("export", dump, *target, check=False).stderr
    pontoon("export", dump, *target, "--cert", certificate)
    client.flushall()
    pontoon("import", dump, *target, "--cert", certificate)
    assert client.dbsize() == 3
    pontoon("export", tmp_path / "second.rdb", "--dir", service.dir)

    (revoked := tmp_path / "clients.crl").write_text(ca.revoke(certificate), newline="\r\n")
    command = ["--last-from", revoked, "CONFIG", "SET", "tls-client-crl"]
    pontoon("admin", "command", "--dir", service.dir, *command)
    assert [connection.reply() for connection in connections] == [CLOSED] * 3


@pytest.mark.long_lease
def test_a_standby_region_follows_the_policy(new_cluster, tmp_path):
    east = new_cluster("hobbyist", "--unrestricted")
    ca, client = Ca(tmp_path), east.client()
    add_users(client)
    client.set("k", "v")
    enable(client, ca)
    certificate = ca.issue("app")

    with contextlib.ExitStack() as stack:
        west, _ = start_standby(stack, east, "hobbyist", "--unrestricted")
        client.config_set("tls-auth-clients", "yes")
        wait_for("a certificate to be required", lambda: user_at(west, None) == CLOSED)
        connection = open_connection(west, certificate=certificate)
        assert connection.call("GET", "k") == "v"

        client.config_set("tls-client-crl", ca.revoke(certificate))
        assert connection.reply() == CLOSED
