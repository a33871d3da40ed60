"""Controls a pod that runs writer_pod.py, and judges what it recorded.

The pods and the tests share one clock.
"""

import collections
import itertools
import json
import time
import uuid
from dataclasses import dataclass

from .api import wait_for
from .cluster import fetch
from .images import CLIENT, USER
from .writer_pod import PORT, SECRET

LABEL = "test.pontoon.dev/client"

Write = collections.namedtuple("Write", "stream key started ended error")


def client_pod(name, command, secret, machine=None):
    """A pod under the restricted profile, with `secret` as its only knowledge of a cache."""
    container = {
        "name": "client",
        "image": CLIENT,
        "command": command,
        # Without a request, it would get no CPU on a busy machine and measure its own delays.
        "resources": {"requests": {"cpu": "200m"}},
        "volumeMounts": [{"name": "connection", "mountPath": str(SECRET)}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    spec = {
        "containers": [container],
        "volumes": [{"name": "connection", "secret": {"secretName": secret}}],
        "nodeName": machine,
        "restartPolicy": "Never",
        "automountServiceAccountToken": False,
        # It must stay while its machine is cut off.
        "tolerations": [{"operator": "Exists"}],
        "securityContext": {
            "runAsNonRoot": True,
            "runAsUser": USER,
            "seccompProfile": {"type": "RuntimeDefault"},
        },
    }
    return {"metadata": {"name": name, "labels": {LABEL: "true"}}, "spec": spec}


def model_of(writes):
    """The keys and values that `writes` set."""
    return {write.key: write.key[::-1] for write in writes}


@dataclass
class Report:
    """The writes that ended between two times."""

    since: float
    until: float
    writes: list

    def acknowledged(self, stream=None):
        return [w for w in self.writes if not w.error and stream in (None, w.stream)]

    @property
    def errors(self):
        return collections.Counter(write.error for write in self.writes if write.error)

    def gap(self, stream):
        ends = sorted(write.ended for write in self.acknowledged(stream))
        return max(b - a for a, b in itertools.pairwise([self.since, *ends, self.until]))

    @property
    def longest_gap(self):
        """The longest time for which one of the two streams had no write acknowledged."""
        return max(self.gap("steady"), self.gap("fresh"))

    @property
    def first_new_connection(self):
        """The seconds until a connection that was opened after `since` had written."""
        ends = [write.ended for write in self.acknowledged("fresh") if write.started >= self.since]
        return min(ends) - self.since

    def __str__(self):
        return (
            f"{len(self.acknowledged())} writes in {self.until - self.since:.0f} s, longest gap "
            f"{self.gap('steady'):.2f} s (one connection) and {self.gap('fresh'):.2f} s (new "
            f"connections), {self.errors.total()} errors {dict(self.errors.most_common(3))}"
        )


class Writer:
    """A client pod. `uri` is the key of the connection Secret that it connects to."""

    def __init__(self, cache, machine, uri):
        self.namespace, self.name = cache.namespace, f"writer-{uuid.uuid4().hex[:6]}"
        self.machine, self.writes, self.address = machine, [], None
        command = ["python3", "/writer.py", self.name, uri]
        self.namespace.create(
            "pods", client_pod(self.name, command, f"{cache.name}-connection", machine)
        )

    def call(self, path):
        if not self.address:

            def listens():
                address = self.namespace.get("pods", self.name)["status"]["podIP"]
                return fetch(f"http://{address}:{PORT}/pause", "POST") and address

            self.address = wait_for(f"pod {self.name} to start", listens)
        return json.loads(fetch(f"http://{self.address}:{PORT}/{path}", "POST"))

    def resume(self):
        self.call("resume")
        self.wait_for_write()
        return self

    def pause(self):
        """Returns once no write is in progress."""
        self.call("pause")

    def report(self, since=None):
        """By default, from the first acknowledged write."""
        until = time.time()
        self.writes += map(Write._make, self.call(f"record?skip={len(self.writes)}"))
        if since is None:
            since = min((write.ended for write in self.writes if not write.error), default=0)
        return Report(since, until, [write for write in self.writes if write.ended >= since])

    def wait_for_write(self, streams=("steady", "fresh"), seconds=180):
        """Waits until a write that starts from now on is acknowledged in each stream."""
        since = time.time()

        def has_written():
            report = self.report(since)
            written = {write.stream for write in report.acknowledged() if write.started >= since}
            assert written >= set(streams), dict(report.errors)
            return True

        wait_for(f"a write by {self.name}", has_written, seconds)

    def contents(self):
        """All keys and values of the cache, as the pod reads them."""
        return wait_for("the keys", lambda: [self.call("contents")])[0]

    def verify(self, until=None):
        """Pauses, and checks that the cache has every write that was acknowledged before `until`.

        Of this writer's other keys, it may have only those that the writer tried to set.
        """
        self.pause()
        report = self.report()
        found = {k: v for k, v in self.contents().items() if k.startswith(f"{self.name}:")}
        required = model_of(w for w in report.acknowledged() if not until or w.ended <= until)
        assert required, "nothing was written"
        lost = sorted(required.items() - found.items())
        assert not lost, f"{len(lost)} of {len(required)} acknowledged writes are lost: {lost[:5]}"
        invented = sorted(found.items() - model_of(self.writes).items())
        assert not invented, f"{len(invented)} keys were never written: {invented[:5]}"
        refused = [error for error in report.errors if "readonly" in error.lower()]
        assert not refused, f"a client got {refused}"
        return len(required)

    def delete(self):
        self.namespace.delete("pods", self.name)
