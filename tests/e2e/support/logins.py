"""A CA for client certificates, and an issuer of signed tokens with an HTTPS server."""

import datetime
import http.server
import json
import ssl
import threading
import time

import jwt
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from resp import CLOSED, Connection

PEM = serialization.Encoding.PEM
DAY = 86400


def in_seconds(seconds):
    return datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=seconds)


def subject(*names):
    attributes = [x509.NameAttribute(x509.NameOID.COMMON_NAME, name) for name in names]
    return x509.Name([x509.NameAttribute(x509.NameOID.ORGANIZATION_NAME, "Tests"), *attributes])


def private_pem(key):
    return key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


class Ca:
    """Issues certificates, each as one file that also has its key."""

    def __init__(self, directory, name="clients"):
        self.dir, self.name = directory, subject(name)
        self.key = ec.generate_private_key(ec.SECP256R1())
        certificate = self.sign(self.name, self.key, DAY, x509.BasicConstraints(True, None))
        self.pem = certificate.public_bytes(PEM).decode()
        self.path = directory / f"{name}-ca.pem"
        self.path.write_text(self.pem)

    def sign(self, name, key, seconds, *extensions):
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(self.name, name, key.public_key(), serial)
        builder = builder.not_valid_before(in_seconds(-DAY)).not_valid_after(in_seconds(seconds))
        for extension in extensions:
            builder = builder.add_extension(extension, critical=False)
        return builder.sign(self.key, hashes.SHA256())

    def issue(self, *common_names, uris=(), host=None, seconds=DAY, usage=None):
        names = [x509.UniformResourceIdentifier(uri) for uri in uris]
        names += [x509.DNSName(host)] if host else []
        extensions = [x509.SubjectAlternativeName(names)] if names else []
        extensions += [x509.ExtendedKeyUsage([usage])] if usage else []

        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self.sign(subject(*common_names), key, seconds, *extensions)
        path = self.dir / f"{certificate.serial_number}.pem"
        path.write_bytes(certificate.public_bytes(PEM) + private_pem(key))
        return path

    def revoke(self, *paths):
        """A revocation list with these certificates."""
        builder = x509.CertificateRevocationListBuilder(self.name, in_seconds(0), in_seconds(DAY))
        for path in paths:
            entry = x509.RevokedCertificateBuilder(int(path.stem), in_seconds(0))
            builder = builder.add_revoked_certificate(entry.build())
        return builder.sign(self.key, hashes.SHA256()).public_bytes(PEM).decode()


def open_connection(service, node=None, certificate=None):
    """A connection that has not sent AUTH."""
    port = service.port(node or service.entrance())
    return Connection(port, service.status()["ca"], certificate=certificate)


def whoami(port, ca, certificate=None):
    """The user of a new connection, "NOAUTH", or CLOSED if the server refuses the connection."""
    try:
        connection = Connection(port, ca, certificate=certificate)
    except (ssl.SSLError, ConnectionError):
        return CLOSED
    try:
        reply = connection.call("ACL", "WHOAMI")
    except ssl.SSLError:
        return CLOSED
    finally:
        connection.close()
    return "NOAUTH" if reply.startswith("-NOAUTH") else reply


def new_key(algorithm):
    if algorithm == "EdDSA":
        return ed25519.Ed25519PrivateKey.generate()
    if algorithm.startswith("ES"):
        return ec.generate_private_key(ec.SECP256R1() if "256" in algorithm else ec.SECP384R1())
    return rsa.generate_private_key(65537, 2048)


class Issuer:
    """Signs tokens, and publishes its keys as an OpenID provider does."""

    def __init__(self, directory):
        self.ca = Ca(directory, "issuer")
        self.keys, self.is_down, self.fetches = {}, False, 0
        self.add_key("RS256")

        issuer = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                metadata = {"issuer": issuer.url, "jwks_uri": f"{issuer.url}/keys"}
                issuer.fetches += self.path == "/keys"
                body = json.dumps(issuer.key_set() if self.path == "/keys" else metadata).encode()
                self.send_response(503 if issuer.is_down else 200)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            def log_message(self, *_):
                pass

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.ca.issue("localhost", host="localhost"))
        self.server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.socket = context.wrap_socket(self.server.socket, server_side=True)
        self.url = f"https://localhost:{self.server.server_port}"
        threading.Thread(target=self.server.serve_forever, args=[0.05], daemon=True).start()

    def close(self):
        self.server.shutdown()
        self.server.server_close()

    def add_key(self, algorithm):
        """Tokens are signed with the new key from now on."""
        self.kid = f"{algorithm}-{time.time_ns()}"
        self.keys[self.kid] = (algorithm, new_key(algorithm))

    def key_set(self):
        def public(kid, algorithm, key):
            jwk = jwt.get_algorithm_by_name(algorithm).to_jwk(key.public_key(), as_dict=True)
            return {**jwk, "kid": kid, "use": "sig"}

        return {"keys": [public(kid, *entry) for kid, entry in list(self.keys.items())]}

    def rule(self, user="app", **claims):
        fields = {"user": user, "issuer": self.url, "audience": "pontoon", "ca": self.ca.pem}
        return {**fields, "claims": claims or {"sub": "web"}}

    def claims(self, seconds=3600, **changes):
        claims = {"iss": self.url, "aud": "pontoon", "sub": "web", "oid": "0-1-2"}
        return {**claims, "exp": int(time.time()) + seconds, **changes}

    def token(self, seconds=3600, **changes):
        algorithm, key = self.keys[self.kid]
        return jwt.encode(self.claims(seconds, **changes), key, algorithm, {"kid": self.kid})
