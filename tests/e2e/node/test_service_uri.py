"""The URIs in service.json work with any password."""

import os
import subprocess
from urllib.parse import urlsplit

import redis

from harness import peer_binary, pontoon

PASSWORD = "p@ss/w:rd #?%41+'é"


def test_drivers_and_pontoon_read_the_password_back(new_cluster, tmp_path):
    directory = tmp_path / "cluster"
    directory.mkdir()
    (directory / "password").write_text(PASSWORD + "\n")
    status = new_cluster(directory=directory).status()
    assert status["password"] == PASSWORD

    cli = [peer_binary("redis-7.2").with_name("redis-cli"), "--cacert", status["ca"]]
    for uri in (status["uri"], status["replica_uri"]):
        assert urlsplit(uri).hostname == "localhost"
        assert redis.Redis.from_url(uri, ssl_ca_certs=status["ca"]).ping()
        done = subprocess.run([*cli, "-u", uri, "PING"], capture_output=True, timeout=60)
        assert done.stdout == b"PONG\n", done.stderr

    pontoon("export", tmp_path / "first.rdb", "--dir", directory)
    environment = {**os.environ, "PONTOON_URI": status["uri"]}
    pontoon("export", tmp_path / "second.rdb", "--ca", status["ca"], env=environment)
