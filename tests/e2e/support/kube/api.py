"""A small client of the Kubernetes API, because a call of kubectl costs too much CPU for polling.

Kinds are named by their plural, as in `kubectl api-resources`. The calling thread must be in the
cluster's network namespace.
"""

import contextlib
import http.client
import json
import ssl
import time
import urllib.parse

from .layout import API_PORT, PLANE_IP

GROUPS = {
    "admissionregistration.k8s.io/v1": ["mutatingwebhookconfigurations"],
    "apiextensions.k8s.io/v1": ["customresourcedefinitions"],
    "apps/v1": ["deployments", "statefulsets"],
    "authentication.k8s.io/v1": ["tokenreviews"],
    "authorization.k8s.io/v1": ["subjectaccessreviews"],
    "coordination.k8s.io/v1": ["leases"],
    "discovery.k8s.io/v1": ["endpointslices"],
    "networking.k8s.io/v1": ["networkpolicies"],
    "policy/v1": ["poddisruptionbudgets"],
    "pontoon.dev/v1alpha1": ["caches"],
    "rbac.authorization.k8s.io/v1": ["clusterroles", "roles", "rolebindings"],
    "storage.k8s.io/v1": ["storageclasses"],
}
PREFIXES = {kind: f"/apis/{group}" for group, kinds in GROUPS.items() for kind in kinds}


class ApiError(Exception):
    """The API server refused a request."""

    def __init__(self, status, text):
        with contextlib.suppress(ValueError, KeyError):
            text = json.loads(text)["message"]
        super().__init__(f"{status}: {text}")
        self.status = status


TRANSIENT = (ApiError, AssertionError, OSError, LookupError, http.client.HTTPException)


def wait_for(what, probe, seconds=180, transient=TRANSIENT):
    """Polls `probe` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if last := probe():
                return last
        except transient as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {seconds} s waiting for {what}; last: {last!r}")
        time.sleep(0.25)


def has_condition(resource, condition):
    conditions = resource.get("status", {}).get("conditions", [])
    return any(c["type"] == condition and c["status"] == "True" for c in conditions)


def name_of(resource):
    return resource["metadata"]["name"]


class Api:
    """Acts as the administrator, within one namespace if one is given."""

    def __init__(self, state, namespace=None):
        self.scope = f"/namespaces/{namespace}" if namespace else ""
        self.tls = ssl.create_default_context(cafile=state.pki / "ca.crt")
        self.tls.load_cert_chain(state.pki / "admin.crt", state.pki / "admin.key")

    def path(self, kind, name=None, **query):
        path = f"{PREFIXES.get(kind, '/api/v1')}{self.scope}/{kind}" + (f"/{name}" if name else "")
        return f"{path}?{urllib.parse.urlencode(query)}"

    @contextlib.contextmanager
    def open(self, method, path, body=None, timeout=60):
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        connection = http.client.HTTPSConnection(
            PLANE_IP, API_PORT, timeout=timeout, context=self.tls
        )
        with contextlib.closing(connection):
            body = None if body is None else json.dumps(body)
            connection.request(method, path, body, {"Content-Type": content_type})
            response = connection.getresponse()
            if response.status >= 300:
                raise ApiError(response.status, response.read().decode())
            yield response

    def request(self, method, path, body=None):
        with self.open(method, path, body) as response:
            return json.load(response)

    def if_found(self, method, path):
        try:
            return self.request(method, path)
        except ApiError as error:
            if error.status != 404:
                raise
            return None

    def is_ready(self):
        with contextlib.suppress(*TRANSIENT), self.open("GET", "/readyz"):
            return True
        return False

    def get(self, kind, name):
        """The resource, or None if it does not exist."""
        return self.if_found("GET", self.path(kind, name))

    def list(self, kind, labels=""):
        return self.request("GET", self.path(kind, labelSelector=labels))["items"]

    def watch(self, kind, **query):
        """Yields every resource of a kind, and then each one that is added or changed."""
        # Without a version, the API server waits for progress reports that Debian's etcd lacks.
        query = {"watch": "true", "resourceVersion": 0, **query}
        with self.open("GET", self.path(kind, **query), timeout=None) as response:
            for event in map(json.loads, response):
                if event["type"] == "ERROR":
                    raise ApiError(event["object"]["code"], event["object"]["message"])
                if event["type"] in ("ADDED", "MODIFIED"):
                    yield event["object"]

    def create(self, kind, resource, **query):
        return self.request("POST", self.path(kind, fieldValidation="Strict", **query), resource)

    def patch(self, kind, name, changes):
        """Applies a JSON merge patch, in which None removes a field."""
        return self.request("PATCH", self.path(kind, name, fieldValidation="Strict"), changes)

    def delete(self, kind, name, **query):
        """Starts the deletion of a resource, if it exists."""
        self.if_found("DELETE", self.path(kind, name, **query))

    def log(self, pod, **query):
        with self.open("GET", self.path("pods", f"{pod}/log", **query)) as response:
            return response.read().decode(errors="replace")
