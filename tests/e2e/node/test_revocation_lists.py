"""Revocations accumulate in `tls-client-crl`, until an administrator removes one."""

import pytest
import redis
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from test_client_certificates import add_users, enable, user_at

from harness import REPOSITORY, pontoon
from logins import DAY, PEM, Ca, in_seconds
from resp import CLOSED
from shards import Sharded


def long_list(ca, serials):
    """A list that is large enough to be added outside the engine's lock."""
    entries = [x509.RevokedCertificateBuilder(n, in_seconds(0)).build() for n in serials]
    builder = x509.CertificateRevocationListBuilder(
        ca.name, in_seconds(0), in_seconds(DAY), [], entries
    )
    return builder.sign(ca.key, hashes.SHA256()).public_bytes(PEM).decode()


@pytest.mark.long_lease
def test_only_an_explicit_removal_undoes_a_revocation(launch, tmp_path):
    service = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    ca, other, client = Ca(tmp_path), Ca(tmp_path, "other"), service.client()
    add_users(client)
    enable(client, ca)
    first, second, valid = (ca.issue("app") for _ in range(3))

    def users():
        found = [[user_at(shard, c) for c in (first, second, valid)] for shard in service.shards]
        assert found[0] == found[1]
        return found[0]

    older = ca.revoke(first)
    client.config_set("tls-client-crl", ca.revoke(first, second))
    file = tmp_path / "clients.crl"
    for text in ["", other.revoke(other.issue("app")), older, long_list(ca, range(1, 500))]:
        file.write_text(text)
        command = ["--last-from", file, "CONFIG", "SET", "tls-client-crl"]
        pontoon("admin", "command", "--dir", service.dir, *command)
        assert users() == [CLOSED, CLOSED, "app"]

    with pytest.raises(redis.ResponseError, match="no revocation matches"):
        client.config_set("tls-client-crl-remove", f"{int(valid.stem):x}")
    client.config_set("tls-client-crl-remove", f"{int(first.stem):X}")
    assert users() == ["app", CLOSED, "app"]

    # One command replaces all revocations of a CA.
    client.config_set("tls-client-crl", older, "tls-client-crl-remove", "* clients")
    assert users() == [CLOSED, "app", "app"]
    assert client.config_get("tls-client-crl")["tls-client-crl"].count("BEGIN X509 CRL") == 2


@pytest.mark.long_lease
def test_a_restore_keeps_revocations_or_is_refused(new_cluster, backup, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    ca, client = Ca(tmp_path), cluster.client()
    add_users(client)
    enable(client, ca)
    valid, revoked = ca.issue("app"), ca.issue("app")
    backup("create", "--dir", cluster.dir)

    # These rules have no revocations.
    older = REPOSITORY / "tests/e2e/releases/e7130be9/rules.json"
    client.config_set("tls-client-crl", ca.revoke(revoked))

    cluster.stop()
    restore = ["restore", "--in-place", cluster.dir]
    refused = backup(*restore, "--rules", older, check=False)
    assert "lacks some of the cluster's revocations" in refused.stderr
    backup(*restore)
    cluster.start()
    assert [user_at(cluster, c) for c in (valid, revoked)] == ["app", CLOSED]
