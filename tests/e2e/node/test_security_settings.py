"""Every security setting of CONFIG is enforced or refused, and reports what is true."""

import socket
import ssl

import pytest
import redis

from harness import wait_for

VERSIONS = {"TLSv1.2": ssl.TLSVersion.TLSv1_2, "TLSv1.3": ssl.TLSVersion.TLSv1_3}


def accepted_versions(cluster, node=None):
    """The TLS versions with which a handshake succeeds."""
    accepted = []
    for name, version in VERSIONS.items():
        context = ssl.create_default_context(cafile=cluster.status()["ca"])
        context.minimum_version = context.maximum_version = version
        with socket.create_connection(("127.0.0.1", cluster.port(node)), 60) as plain:
            try:
                context.wrap_socket(plain, server_hostname="localhost").close()
                accepted.append(name)
            except ssl.SSLError:
                pass
    return accepted


def test_tls_protocols_is_enforced_at_every_node_and_after_a_restart(new_cluster):
    cluster = new_cluster("premium", "--unrestricted")
    client = cluster.client()

    def wait_until_accepted(versions):
        for node in [None, *cluster.status()["nodes"]]:
            wait_for(versions, lambda node=node: accepted_versions(cluster, node) == versions, 20)

    assert accepted_versions(cluster) == ["TLSv1.2", "TLSv1.3"]
    client.config_set("tls-protocols", "TLSv1.2")
    wait_until_accepted(["TLSv1.2"])
    client.config_set("tls-protocols", " tlsv1.3")
    assert client.config_get("tls-protocols") == {"tls-protocols": "TLSv1.3"}
    wait_until_accepted(["TLSv1.3"])

    cluster.stop()
    cluster.start()
    wait_until_accepted(["TLSv1.3"])
    cluster.client().config_set("tls-protocols", "")
    wait_until_accepted(["TLSv1.2", "TLSv1.3"])


def test_other_security_settings_report_the_truth_and_refuse_changes(new_cluster):
    cluster = new_cluster("hobbyist", "--unrestricted")
    client = cluster.client()
    settings = {
        # The name, what is true, and a value that is not enforced.
        "tls-protocols": ("", "TLSv1.1"),
        "tls-auth-clients": ("no", "yes"),
        "tls-cluster": ("yes", "no"),
        "tls-ciphers": ("", "ECDHE-ECDSA-AES256-GCM-SHA384"),
        "tls-ciphersuites": ("", "TLS_AES_256_GCM_SHA384"),
        "tls-prefer-server-ciphers": ("no", "yes"),
        "tls-session-caching": ("yes", "no"),
        "tls-session-cache-size": ("256", "0"),
        "tls-session-cache-timeout": ("43200", "1"),
        "tls-cert-file": (str(cluster.dir / "server.pem"), "other.pem"),
        "tls-key-file": (str(cluster.dir / "server.key"), "other.key"),
        "tls-key-file-pass": ("", "passphrase"),
        "tls-ca-cert-dir": ("", "certificates"),
        "tls-client-cert-file": ("", "client.pem"),
        "tls-client-key-file": ("", "client.key"),
        "tls-client-key-file-pass": ("", "passphrase"),
        "tls-dh-params-file": ("", "dh.pem"),
        "bind": ("127.0.0.1", "127.0.0.2"),
        "bind-source-addr": ("", "127.0.0.2"),
        "protected-mode": ("no", "yes"),
    }
    for name, (true, other) in settings.items():
        with pytest.raises(redis.ResponseError, match=f"CONFIG SET failed.*'{name}'") as error:
            client.config_set(name, other)
        assert "passphrase" not in str(error.value)
        assert client.config_get(name) == {name: true}
        assert client.config_set(name, true), "tools write back what they have read"
    assert client.config_set("tls-auth-clients", "NO")

    assert client.config_get("enable-debug-command") == {"enable-debug-command": "yes"}
    client.config_set("restricted-commands", "debug")
    assert client.config_get("enable-debug-command") == {"enable-debug-command": "no"}
