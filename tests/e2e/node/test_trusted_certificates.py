"""Only a CA that the user has named can vouch for a peer, a server or a Docker host."""

import contextlib
import os
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from harness import pontoon
from ports import free_port

pytestmark = pytest.mark.long

NOT_CA = "basicConstraints=CA:FALSE"
CA = "basicConstraints=CA:TRUE"
LOCALHOST = "subjectAltName=DNS:localhost"


def issue(directory, name, *extensions, issuer=None):
    """Writes NAME.pem and NAME.key, and returns the certificate's path."""
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    command += f" -config /dev/null -subj /CN={name} -keyout {name}.key -out {name}.pem"
    command += "".join(f" -addext {extension}" for extension in extensions)
    if issuer:
        command += f" -CA {issuer}.pem -CAkey {issuer}.key"
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    return directory / f"{name}.pem"


class Recorder(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.paths.append(self.path)
        self.send_error(500)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def https_server(certificate, client_ca=None):
    """Yields a port on loopback, and the paths of the requests that have reached it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, certificate.with_suffix(".key"))
    if client_ca:
        context.verify_mode = ssl.CERT_REQUIRED
        context.load_verify_locations(client_ca)

    with HTTPServer(("127.0.0.1", 0), Recorder) as server:
        server.paths = []
        server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server.server_port, server.paths
        finally:
            server.shutdown()


def test_a_certificate_that_is_not_a_ca_vouches_only_for_itself(tmp_path):
    own = issue(tmp_path, "own", NOT_CA, LOCALHOST)
    other = issue(tmp_path, "other", NOT_CA, LOCALHOST, issuer="own")
    (tmp_path / "token").write_text("token")

    def gets_the_token(certificate):
        with https_server(certificate) as (port, paths):
            flags = ["--url", f"https://localhost:{port}", "--token-file", tmp_path / "token"]
            pontoon("service", "list", *flags, "--ca", own, check=False)
            return bool(paths)

    assert gets_the_token(own)
    assert not gets_the_token(other)


def test_a_peer_needs_a_certificate_from_a_ca(new_cluster, tmp_path):
    cluster = new_cluster()
    status = cluster.status()
    show = ["openssl", "x509", "-in", cluster.dir / "admin.pem", "-noout", "-ext", "subjectAltName"]
    name = subprocess.run(show, check=True, capture_output=True, text=True).stdout.split()[-1]

    trusted = [cluster.dir / "ca.pem", issue(tmp_path, "ca", CA), issue(tmp_path, "leaf", NOT_CA)]
    cluster.stop()
    (cluster.dir / "ca.pem").write_text("".join(path.read_text() for path in trusted))
    cluster.start()

    def is_admitted(issuer):
        cert = issue(tmp_path, "admin", NOT_CA, f"subjectAltName={name}", issuer=issuer)
        flags = ["--addr", status["nodes"][0]["peer_addr"], "--cluster-id", status["cluster_id"]]
        flags += ["--ca", cluster.dir / "ca.pem", "--cert", cert, "--key", tmp_path / "admin.key"]
        return pontoon("admin", "command", *flags, "PING", check=False).returncode == 0

    assert is_admitted("ca")
    assert not is_admitted("leaf")


def test_a_docker_host_is_trusted_only_through_its_own_ca(tmp_path):
    ca, system = issue(tmp_path, "ca", CA), issue(tmp_path, "system", CA)
    client = issue(tmp_path, "client", NOT_CA, issuer="ca")
    hosts = tmp_path / "hosts.toml"

    def is_contacted(issuer):
        certificate = issue(tmp_path, "host", NOT_CA, LOCALHOST, issuer=issuer)
        with https_server(certificate, client_ca=ca) as (port, paths):
            hosts.write_text(
                f'image = "pontoon"\n[[engine]]\nname = "a"\nurl = "tcp://localhost:{port}"\n'
                f'address = "127.0.0.1"\nca = "{ca}"\ncert = "{client}"\n'
                f'key = "{client.with_suffix(".key")}"\n'
            )
            flags = ["--dir", tmp_path / "cluster", "--port", free_port(), "--engines", hosts]
            variables = os.environ | {"SSL_CERT_FILE": str(system)}
            pontoon("dev", *flags, "--check", env=variables, check=False)
            return bool(paths)

    assert is_contacted("ca")
    assert not is_contacted("system")
