"""A primary without a majority releases admin sessions, and clients that have left."""

import os
import re
import signal
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import metrics, pontoon, wait_for
from resp import encode
from suspension import suspend


def admin_session(cluster, node):
    """The connection that `pontoon admin command` opens."""
    certificate = cluster.dir / "admin.pem"
    context = ssl.create_default_context(cafile=certificate.with_name("ca.pem"))
    context.check_hostname = False
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    context.set_alpn_protocols(["pontoon-relay/1"])

    port = int(node["peer_addr"].rsplit(":", 1)[1])
    session = context.wrap_socket(socket.create_connection(("127.0.0.1", port), 60))
    session.sendall(encode("PING"))
    assert session.recv(100) == b"+PONG\r\n"
    return session


def test_sessions_are_released(new_cluster):
    cluster = new_cluster("business")
    primary = cluster.primary()
    others = [cluster.standby(), *cluster.nodes("witness")]

    def connections():
        return float(re.search(r"^pontoon_clients (\S+)", metrics(primary), re.M)[1])

    waiting, *leaving = [admin_session(cluster, primary) for _ in range(4)]
    client = cluster.socket(primary)
    client.sendall(encode("AUTH", cluster.status()["password"]))
    assert client.recv(100) == b"+OK\r\n"
    before = connections()

    for node in others:
        suspend(node["pid"])
    try:
        # The first write stays in flight, so the primary keeps its epoch open.
        for session in client, *leaving:
            session.sendall(encode("SET", "key", "value"))
            session.close()
        with waiting:
            waiting.sendall(encode("SET", "key", "value"))
            reply = waiting.recv(100)

        assert reply == b"" or reply.startswith(b"-CLUSTERDOWN")
        wait_for("the release of all five", lambda: connections() <= before - 5)
    finally:
        for node in others:
            os.kill(node["pid"], signal.SIGCONT)

    wait_for("an admin command", lambda: cluster.command("SET", "key", "value"))


@pytest.mark.quiet
@pytest.mark.long
def test_a_membership_change_returns(new_cluster):
    cluster = new_cluster("business")
    others = [cluster.standby(), *cluster.nodes("witness")]

    with ThreadPoolExecutor() as pool:
        try:
            with socket.create_server(("127.0.0.1", 0)) as new_node:
                address = f"127.0.0.1:{new_node.getsockname()[1]}"
                flags = ["--dir", cluster.dir, "--peer-addr", address, "--client-addr", address]
                adding = pool.submit(pontoon, "admin", "add", "--id", 4, *flags, check=False)

                # The primary contacts the new node just before it proposes the change.
                with new_node.accept()[0]:
                    for node in others:
                        suspend(node["pid"])

            assert "cannot reach a majority" in adding.result(30).stderr
        finally:
            for node in others:
                os.kill(node["pid"], signal.SIGCONT)
