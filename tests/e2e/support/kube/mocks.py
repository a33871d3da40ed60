"""HTTPS servers in the test's process that stand in for a service mesh, OpenShift and a cloud."""

import base64
import contextlib
import http.server
import json
import ssl
import threading
import urllib.parse

from .api import wait_for
from .layout import PLANE_IP
from .writer import client_pod

CREDENTIALS = """<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>test</AccessKeyId><SecretAccessKey>test</SecretAccessKey>
<SessionToken>test</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""


@contextlib.contextmanager
def serve(cluster, answer):
    """Yields the URL of a server that replies to a POST with `answer(query, body)`."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
            status, text = answer(urllib.parse.urlsplit(self.path).query, body)
            self.send_response(status)
            self.send_header("Content-Length", len(text))
            self.end_headers()
            self.wfile.write(text.encode())

        def log_message(self, *_):
            pass

    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(cluster.state.pki / "apiserver.crt", cluster.state.pki / "apiserver.key")
    with http.server.ThreadingHTTPServer((PLANE_IP, 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"https://{PLANE_IP}:{server.server_port}"
        finally:
            server.shutdown()


def token_service(cluster, account, callers):
    """Like AWS STS, grants credentials for a token of `account`, and notes the pod that has it."""

    def answer(query, body):
        (token,) = urllib.parse.parse_qs(f"{query}&{body}")["WebIdentityToken"]
        request = {"spec": {"token": token, "audiences": ["sts.amazonaws.com"]}}
        user = cluster.api.create("tokenreviews", request)["status"]["user"]
        if user.get("username") != account:
            return 403, ""
        callers.update(user["extra"].get("authentication.kubernetes.io/pod-name", ["no pod"]))
        return 200, CREDENTIALS

    return serve(cluster, answer)


def sidecar_injector(namespace):
    """Puts a container before the others in each new pod of the namespace."""
    pod = client_pod("mesh", ["sh", "-c", "trap exit TERM; sleep 3600 & wait"], "none")
    sidecar = {
        **pod["spec"]["containers"][0],
        "name": "a-mesh",
        "volumeMounts": [],
        "resources": {},
    }
    return pod_webhook(namespace, {"/spec/containers/0": sidecar})


def arbitrary_user(namespace):
    """Chooses the user and the volumes' group of each new pod, as OpenShift does."""
    paths = [f"/spec/securityContext/{field}" for field in ("runAsUser", "fsGroup")]
    return pod_webhook(namespace, dict.fromkeys(paths, 1_000_680_000))


@contextlib.contextmanager
def pod_webhook(namespace, additions):
    """Adds values, by their JSON pointers, to each new pod of the namespace."""
    cluster = namespace.cluster
    patch = json.dumps([{"op": "add", "path": k, "value": v} for k, v in additions.items()])
    called = threading.Event()

    def answer(_, body):
        called.set()
        review = json.loads(body)
        review["response"] = {
            "uid": review.pop("request")["uid"],
            "allowed": True,
            "patchType": "JSONPatch",
            "patch": base64.b64encode(patch.encode()).decode(),
        }
        return 200, json.dumps(review)

    def injects():
        namespace.create("pods", client_pod("probe", ["true"], "none"), dryRun="All")
        return called.is_set()

    with serve(cluster, answer) as url:
        authority = base64.b64encode((cluster.state.pki / "ca.crt").read_bytes()).decode()
        pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"]}
        webhook = {
            "name": "mesh.example.com",
            "clientConfig": {"url": url, "caBundle": authority},
            "rules": [{**pods, "operations": ["CREATE"]}],
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace.name}},
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        }
        kind = "mutatingwebhookconfigurations"
        cluster.api.create(kind, {"metadata": {"name": namespace.name}, "webhooks": [webhook]})
        try:
            wait_for("the webhook", injects)
            yield
        finally:
            cluster.api.delete(kind, namespace.name)
