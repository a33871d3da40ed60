"""Certificates, revocation lists and keys are read in any unambiguous form, and never quoted."""

import subprocess

import pytest
import redis

from harness import pontoon
from logins import Ca, whoami
from resp import CLOSED


def openssl(*args):
    return subprocess.run(["openssl", *map(str, args)], capture_output=True, check=True).stdout


def flattened(path, line_break=b" "):
    return path.read_bytes().replace(b"\n", line_break)


def certificate_forms(path, usage):
    bundle = ["crl2pkcs7", "-nocrl", "-certfile", path]
    return [
        openssl("x509", "-in", path, "-outform", "DER"),
        openssl("x509", "-in", path, "-trustout", "-addtrust", usage),
        openssl(*bundle),
        openssl(*bundle, "-outform", "DER"),
        flattened(path),
    ]


def refusal(*args):
    done = pontoon(*args, check=False)
    assert done.returncode != 0
    return done.stdout + done.stderr


@pytest.mark.long_lease
def test_settings_take_every_form_and_store_pem(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    ca, client, file = Ca(tmp_path), cluster.client(), tmp_path / "file"
    command = ["admin", "command", "--dir", cluster.dir, "--last-from", file, "CONFIG", "SET"]

    for form in certificate_forms(ca.path, "clientAuth"):
        file.write_bytes(form)
        for store in [
            lambda: pontoon(*command, "tls-client-ca"),
            lambda: client.config_set("tls-client-ca", file.read_bytes()),
        ]:
            client.config_set("tls-client-ca", "")
            store()
            assert client.config_get("tls-client-ca") == {"tls-client-ca": ca.pem.strip()}

    client.config_set("tls-auth-clients", "yes")
    crl = tmp_path / "list.pem"
    for convert in [
        lambda: openssl("crl", "-in", crl, "-outform", "DER"),
        lambda: openssl("crl2pkcs7", "-in", crl, "-outform", "DER"),
        lambda: flattened(crl, b"\\n"),
    ]:
        certificate = ca.issue("app")
        assert whoami(cluster.port(), cluster.status()["ca"], certificate) == "NOAUTH"
        crl.write_text(ca.revoke(certificate))
        file.write_bytes(convert())
        pontoon(*command, "tls-client-crl")
        assert whoami(cluster.port(), cluster.status()["ca"], certificate) == CLOSED

    for content, expected in [
        (openssl("pkey", "-in", certificate, "-outform", "DER"), "contains a private key"),
        (openssl("pkcs12", "-export", "-in", certificate, "-passout", "pass:"), "PKCS #12"),
        (openssl("x509", "-in", ca.path, "-addreject", "clientAuth"), "trust settings"),
        (openssl("crl", "-in", crl, "-outform", "DER"), "is a revocation list"),
    ]:
        with pytest.raises(redis.ResponseError, match=expected):
            client.config_set("tls-client-ca", content)


@pytest.mark.long_lease
def test_clients_take_every_form_or_name_the_cause(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--unrestricted")
    ca, client = Ca(tmp_path), cluster.client()
    client.config_set("tls-client-ca", ca.pem, "tls-auth-clients", "yes")
    client.config_set("tls-auth-clients-user", "CN")
    own, server_ca = ca.issue("default"), cluster.dir / "ca.pem"

    files = {flag: tmp_path / flag for flag in ["ca", "cert", "key"]}
    flags = [word for flag, path in files.items() for word in (f"--{flag}", path)]
    dump = tmp_path / "dump.rdb"
    export = ["export", dump, "--service", f"rediss://localhost:{cluster.port()}", *flags]
    health = ["health", "--addr", f"localhost:{cluster.port()}", "--timeout-ms", "20s", *flags]

    keys = [openssl(tool, "-in", own, "-outform", "DER") for tool in ["pkey", "ec"]]
    keys += [flattened(own, line_break) for line_break in [b" ", b"", b"\\n"]]
    forms = certificate_forms(server_ca, "serverAuth"), certificate_forms(own, "clientAuth"), keys
    for contents in zip(*forms, strict=True):
        for path, content in zip(files.values(), contents, strict=True):
            path.write_bytes(content)
        assert "+PONG" in pontoon(*health).stdout
        pontoon(*export)
        dump.unlink()

    (empty := tmp_path / "token").write_text("\n")
    assert f"token file {empty} is empty" in refusal(*export, "--token-file", empty)
    for content, expected in [
        (ca.issue("other").read_bytes(), "is not the private key of the certificate"),
        (openssl("pkey", "-in", own, "-aes128", "-passout", "pass:secret"), "key is encrypted"),
    ]:
        files["key"].write_bytes(content)
        assert expected in refusal(*export) and expected in refusal(*health)


def test_a_key_without_line_breaks_is_read_and_never_quoted(tmp_path):
    pontoon("certs", "--dir", tmp_path, "--cluster-id", "c-1", "--node", 1)
    key = tmp_path / "gateway.key"
    gateway = ["gateway", "--check", "--listen", "127.0.0.1:1", "--cluster-id", "c-1"]
    gateway += ["--node", "1=127.0.0.1:2,127.0.0.1:3", "--ca", tmp_path / "ca.pem"]
    gateway += ["--cert", tmp_path / "gateway.pem", "--key", key]
    whole = flattened(key)

    key.write_bytes(whole[:150])
    error = refusal(*gateway)
    assert str(list(whole[30:40]))[1:-1] not in error and whole[30:40].decode() not in error
    assert "incomplete or corrupt" in error

    key.write_bytes(whole)
    assert "is valid" in pontoon(*gateway).stderr
