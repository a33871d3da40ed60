"""Files and flags are read as people write them, and `--check` finds what would stop a start."""

import json
import os
import shutil
import socket

import pytest

from harness import pontoon
from ports import free_port

PASSWORD = "open sesame "


@pytest.fixture
def files(tmp_path):
    """A directory with a valid node.toml and its certificates. other/ has those of another CA."""
    for directory in tmp_path, tmp_path / "other":
        pontoon("certs", "--dir", directory, "--cluster-id", "c-1", "--node", 1, "--node", 2)
    keys = {
        "node_id": 1,
        "cluster_id": "c-1",
        "data_dir": "data",
        "client_addr": f"127.0.0.1:{free_port()}",
        "peer_addr": f"127.0.0.1:{free_port()}",
        "tls_cert": "server.pem",
        "tls_key": "server.key",
        "peer_cert": "node-1.pem",
        "peer_key": "node-1.key",
        "peer_ca": "ca.pem",
        "password_file": "password",
        "memory_mib": "1GB",
    }
    lines = [f"{key} = {json.dumps(value)}\n" for key, value in keys.items()]
    (tmp_path / "node.toml").write_text("".join(lines))
    return tmp_path


def refusal(*args, **options):
    done = pontoon(*args, check=False, timeout=30, **options)
    assert done.returncode == 1, done.stderr
    return done.stderr


def resave(path, encoding):
    path.write_text(path.read_text(), encoding=encoding, newline="\r\n")


def test_a_node_names_the_line_at_check_and_at_start(files):
    node, config = ["node", "--config", "node.toml"], files / "node.toml"
    valid = config.read_text()
    assert "is valid" in pontoon(*node, "--check", cwd=files).stderr
    for old, new, expected in [
        ("server.pem", "missing.pem", "line 6: tls_cert: cannot read missing.pem"),
        ("server.key", "other/server.key", "line 7: tls_key: other/server.key is not the private"),
        ("node-1", "node-2", "line 8: peer_cert: node-2.pem was issued for node-2.c-1.pontoon"),
        ("ca.pem", "other/ca.pem", "line 8: peer_cert: the CA other/ca.pem does not accept"),
        ('"data"', '"ca.pem/data"', "line 3: data_dir: ca.pem is not a directory"),
        ("1GB", "1 hour", 'line 12: memory_mib: invalid value "1 hour"'),
    ]:
        config.write_text(valid.replace(old, new))
        for flags in ["--check"], []:
            assert f"node.toml, {expected}" in refusal(*node, *flags, cwd=files)
    assert not (files / "data").exists()


@pytest.mark.parametrize("flag", ["--allow-list=10.0.0.0/33", "--shard-directory=missing.json"])
def test_a_node_refuses_its_lists_at_check_and_at_start(files, flag):
    node = ["node", "--config", "node.toml", flag]
    for flags in ["--check"], []:
        assert flag.split("=")[0] + ": " in refusal(*node, *flags, cwd=files)


def test_a_port_in_use_stops_a_start_but_not_a_check(files):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        node = ["node", "--config", "node.toml", "--peer-addr", address]
        message = f"--peer-addr: {address} is in use"
        assert f"warning: {message}" in pontoon(*node, "--check", cwd=files).stderr
        assert message in refusal(*node, cwd=files)


def test_variables_from_a_file_with_windows_line_endings(files):
    resave(files / "node.toml", "utf-16")
    variables = {"PONTOON_CONFIG": "node.toml\r", "PONTOON_LOG_FORMAT": "JSON\r"}
    done = pontoon("node", "--check", cwd=files, env={**os.environ, **variables})
    assert "is valid" in done.stderr


def test_gateway_check(files):
    gateway = ["gateway", "--check", "--listen", f"127.0.0.1:{free_port()}", "--cluster-id", "C-1"]
    gateway += ["--node", "1=127.0.0.1:1, 127.0.0.1:2", "--cert", "gateway.pem", "--wait-ms", "5s"]
    valid = ["--ca", "ca.pem", "--key", "gateway.key"]
    assert "is valid" in pontoon(*gateway, *valid, cwd=files).stderr
    for flags, expected in [
        (["--ca", "ca.pem", "--key", "admin.key"], "--key: admin.key is not the private key"),
        (["--ca", "other/ca.pem", "--key", "gateway.key"], "--cert: the CA other/ca.pem"),
        ([*valid, "--proxy-key", "ca.pem"], "--proxy-key: ca.pem: expected 64 hexadecimal"),
        ([*valid, "--node", "1=127.0.0.1:3,127.0.0.1:4"], "node 1 is listed with different"),
    ]:
        assert expected in refusal(*gateway, *flags, cwd=files)


def test_a_new_cluster_is_checked_without_creating_it(tmp_path):
    dev = ["dev", "--check", "--dir", "cluster", "--port", free_port(), "--plan", "PREMIUM"]
    done = pontoon(*dev, "--memory", "2GB", "--output", "Json", cwd=tmp_path)
    assert json.loads(done.stdout) == {"valid": True, "warnings": []}
    assert "memory_mib: 16 is out of range" in refusal(*dev, "--memory", "16MB", cwd=tmp_path)
    (tmp_path / "engines.toml").write_text('image = "pontoon"\ngarbage\n')
    assert "engines.toml, line 2: " in refusal(*dev, "--engines", "engines.toml", cwd=tmp_path)
    assert not (tmp_path / "cluster").exists()


def test_a_check_of_a_cluster_refuses_what_its_start_refuses(tmp_path):
    deleted = tmp_path / "deleted"
    deleted.mkdir()
    (deleted / "deleting").touch()

    for directory, flags, expected in [
        (tmp_path / "new", ["--set=password=hunter2"], "the password cannot be given with --set"),
        (tmp_path / "new", ["--set=disk_key_command=true"], "the disk key cannot be given"),
        (tmp_path / "new", ["--set=allow_list=10.0.0.0/33"], "--set allow_list: "),
        (deleted, [], "is being deleted"),
    ]:
        dev = ["dev", "--dir", directory, "--port", free_port(), *flags]
        error = refusal(*dev, "--check")
        assert error == refusal(*dev) and expected in error and "hunter2" not in error

    (tmp_path / "password").write_text(PASSWORD)
    dev = ["dev", "--check", "--dir", "new", "--port", free_port()]
    pontoon(*dev, f"--set=password_file={tmp_path}/password", cwd=tmp_path)


def test_every_check_validates_the_log_filter(files):
    gateway = ["gateway", "--cluster-id=c-1", "--node=1=127.0.0.1:1,127.0.0.1:2", "--ca=ca.pem"]
    gateway += ["--cert=gateway.pem", "--key=gateway.key", f"--listen=127.0.0.1:{free_port()}"]
    for command in (
        ["node", "--config", "node.toml"],
        gateway,
        ["dev", "--dir", "cluster", "--port", free_port()],
        ["console", "--dir", "console"],
    ):
        variables = {**os.environ, "PONTOON_LOG": "pontoon=loud"}
        assert "invalid log filter" in refusal(*command, "--check", cwd=files, env=variables)


def test_a_cluster_serves_with_files_saved_on_windows(new_cluster, tmp_path):
    directory = tmp_path / "cluster"
    directory.mkdir()
    (directory / "password").write_text(f"{PASSWORD}\r\n", encoding="utf-8-sig")
    cluster = new_cluster("Hobbyist", "--memory", "0.5GB", directory=directory)
    assert cluster.status()["password"] == PASSWORD
    assert cluster.primary()["memory_mib"] == 512
    assert cluster.client().set("key", "value")

    for name in "ca.pem", "password":
        shutil.copy(directory / name, tmp_path)
    resave(tmp_path / "ca.pem", "utf-16")
    (tmp_path / "password").write_text(f"{PASSWORD}\r\n", encoding="utf-16")
    health = ["--addr", f"localhost:{cluster.port()}", "--timeout-ms", "20s"]
    pontoon("health", *health, "--ca", "ca.pem", "--password-file", "password", cwd=tmp_path)

    check = ["cluster", "start", "--check", "--dir", directory]
    assert "is valid" in pontoon(*check).stdout
    cluster.stop()
    shutil.copy(directory / "admin.key", directory / "server.key")
    for command in check, ["dev", "--dir", directory]:
        assert "server.key is not the private key" in refusal(*command)
