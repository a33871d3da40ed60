"""What a real deployment needs and a permissive test environment does not check."""

import base64
import configparser
import http.server
import json
import queue
import select
import socket
import ssl
import struct
import subprocess
import threading

import pytest

from harness import REPOSITORY, pontoon
from ports import free_port

DNS_CONNECTIONS_MAX = 128


def decode_base64url(text):
    return base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))


class AcmeServer(http.server.BaseHTTPRequestHandler):
    """Enough of RFC 8555 to receive a signing request: every order is ready at once."""

    def do_GET(self):
        paths = {"newNonce": "/nonce", "newAccount": "/account", "newOrder": "/order"}
        self.reply(200, {name: self.server.url + path for name, path in paths.items()})

    def do_HEAD(self):
        self.reply(200, None)

    def do_POST(self):
        signed = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        if self.path == "/finalize":
            payload = json.loads(decode_base64url(signed["payload"]))
            self.server.requests.put(decode_base64url(payload["csr"]))
            self.reply(400, {"type": "urn:ietf:params:acme:error:serverInternal"})
        else:
            finalize = self.server.url + "/finalize"
            self.reply(201, {"status": "ready", "authorizations": [], "finalize": finalize})

    def reply(self, status, body):
        data = b"" if body is None else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Replay-Nonce", "nonce")
        self.send_header("Location", self.server.url + self.path)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


@pytest.fixture
def acme(tmp_path):
    certs = tmp_path / "acme"
    pontoon("certs", "--dir", certs, "--cluster-id", "acme", "--node", 1)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certs / "server.pem", certs / "server.key")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), AcmeServer) as server:
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.url, server.ca = f"https://localhost:{server.server_port}", certs / "ca.pem"
        server.requests = queue.Queue()
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def test_the_acme_request_names_only_the_ordered_hosts(acme, new_console):
    flags = ["--acme", acme.url + "/directory", "--acme-ca", acme.ca, "--acme-host", "db.test"]
    new_console(*flags, "--acme-http", f"127.0.0.1:{free_port()}")
    request = subprocess.run(
        ["openssl", "req", "-inform", "DER", "-noout", "-subject", "-text"],
        input=acme.requests.get(timeout=60),
        capture_output=True,
        check=True,
    )
    lines = [line.strip() for line in request.stdout.decode().splitlines()]
    assert "DNS:db.test" in lines
    assert "subject=" in lines


def test_dns_connections_are_limited(new_console):
    port = free_port()
    new_console("--dns", f"127.0.0.1:{port}", "--zone", "cache.test")
    query = struct.pack("!6H", 7, 0, 1, 0, 0, 0) + b"\x05cache\x04test\x00\x00\x06\x00\x01"

    def send_query(connection=None):
        connection = connection or socket.create_connection(("127.0.0.1", port), 60)
        connection.sendall(struct.pack("!H", len(query)) + query)
        return connection

    def is_answered(connection):
        [length] = struct.unpack("!H", connection.recv(2, socket.MSG_WAITALL))
        return connection.recv(length, socket.MSG_WAITALL)[:2] == query[:2]

    admitted = [send_query() for _ in range(DNS_CONNECTIONS_MAX)]
    assert all(map(is_answered, admitted))
    waiting = send_query()
    assert all(is_answered(send_query(connection)) for connection in admitted)
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.settimeout(60)
        udp.sendto(query, ("127.0.0.1", port))
        assert udp.recv(512)[:2] == query[:2]
    assert select.select([waiting], [], [], 0)[0] == []

    admitted.pop().close()
    assert is_answered(waiting)


def systemd_unit(name):
    unit = configparser.ConfigParser(interpolation=None)
    unit.read_string((REPOSITORY / f"cluster/systemd/pontoon-{name}.service").read_text())
    return unit


@pytest.mark.parametrize("name", ["console", "gateway", "node"])
def test_systemd_never_stops_restarting(name):
    unit = systemd_unit(name)
    assert unit["Service"]["Restart"] == "always"
    assert unit["Unit"].get("StartLimitIntervalSec") == "0"


@pytest.mark.parametrize("name", ["console", "node"])
def test_systemd_starts_nodes_after_the_clock_is_set(name):
    assert "time-sync.target" in systemd_unit(name)["Unit"]["After"].split()


def test_systemd_lets_the_console_listen_on_ports_53_and_80():
    service = systemd_unit("console")["Service"]
    assert service.get("AmbientCapabilities") == "CAP_NET_BIND_SERVICE"
    assert service["CapabilityBoundingSet"] == "CAP_NET_BIND_SERVICE"
