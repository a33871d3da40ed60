"""The operator itself: its Lease, and the load that it puts on the API server."""

import os
import re
import signal
import time
from pathlib import Path

import pytest

from kube.api import name_of, wait_for
from kube.operator import LEASE, count_requests
from suspension import suspend

from .forms import both_forms

RECONCILES = "pontoon_operator_reconciles_total"
READS = ("get", "list", "watch")
# For each cache: the reconciles after a start, and the shortest time between later ones.
FIRST_RECONCILES_MAX = 3
RECONCILE_INTERVAL_MIN = 10


def writes_in(requests):
    counts = count_requests(requests).items()
    return {key: n for key, n in counts if key[0] not in READS and key[1] != "leases"}


@both_forms
def test_a_restart_with_many_caches_causes_no_storm(kube, operator, namespace, figure, full):
    count, seconds = (50, 60) if full else (5, 5)
    unschedulable = {"nodeSelector": {"no-such-label": "true"}}
    for number in range(count):
        namespace.new_cache(f"cache{number}", "premium", scheduling=unschedulable)

    def is_settled():
        statuses = [cache["status"] for cache in namespace.list("caches")]
        messages = [node["message"] for status in statuses for node in status["nodes"]]
        return len(messages) == 3 * count and all("nodes are available" in m for m in messages)

    def is_quiet():
        before = operator.metrics()[RECONCILES]
        time.sleep(1)
        return operator.metrics()[RECONCILES] == before

    wait_for("every cache to report its pending pods", is_settled, 600)
    wait_for("the operator to finish", is_quiet)
    with operator.stopped():
        pass
    pod, started = operator.leader(), time.monotonic()
    wait_for("every cache to be reconciled", lambda: operator.metrics(pod)[RECONCILES] >= count)
    # Nothing is expected to happen, so there is no event to wait for.
    time.sleep(seconds)

    metrics, elapsed = operator.metrics(pod), time.monotonic() - started
    requests = operator.requests(pod)
    status = Path(f"/proc/{kube.pid_of(pod)}/status").read_text()
    peak, heap = (int(re.search(rf"{f}:\s+(\d+)", status)[1]) >> 10 for f in ("VmHWM", "RssAnon"))
    verbs = {
        verb: sum(r["verb"] == verb for r in requests) for verb in {r["verb"] for r in requests}
    }
    figure(
        f"{count} caches, {elapsed:.0f} s after a restart: {metrics[RECONCILES]:.0f} reconciles, "
        f"API calls {dict(sorted(verbs.items()))}, peak RSS {peak} MiB, anonymous memory {heap} MiB"
    )
    here = [request for request in requests if f"/{namespace.name}/" in request["requestURI"]]
    assert not count_requests(here), "a cache that is as it should be needs no request"
    assert metrics["pontoon_operator_reconcile_errors_total"] == 0
    assert metrics[RECONCILES] <= count * (FIRST_RECONCILES_MAX + elapsed / RECONCILE_INTERVAL_MIN)


@pytest.mark.long
def test_another_replica_takes_over_from_a_leader_that_hangs(kube, operator, namespace, figure):
    def holder():
        return operator.api.get("leases", LEASE)["spec"].get("holderIdentity") or ""

    with operator.scaled(2):
        old = operator.leader()
        (other,) = (pod for pod in operator.pods() if name_of(pod) != name_of(old))
        assert operator.metrics(other)["pontoon_operator_leader"] == 0
        assert writes_in(operator.requests(other)) == {}
        pid, started = kube.pid_of(old), time.monotonic()
        suspend(pid)
        try:
            wait_for("the other replica to hold the Lease", lambda: name_of(other) in holder())
            figure(f"took over after {time.monotonic() - started:.0f} s")
            cache = namespace.new_cache("cache", "hobbyist")
        finally:
            os.kill(pid, signal.SIGCONT)
        wait_for("the former leader to exit", lambda: not Path(f"/proc/{pid}").exists())
        cache.wait_ready()
        assert name_of(operator.leader()) == name_of(other)
        namespace.assert_nothing_left_over()
