"""The Services follow Raft when a machine is cut off, without help from the operator."""

import contextlib
import os
import signal
import statistics
import time

import pytest

from kube.api import wait_for

from .forms import FAILOVER_MAX, both_forms, timed


def term_of(endpoint_slice):
    return int(endpoint_slice["metadata"]["annotations"]["pontoon.dev/term"])


def assert_only_newer_primaries_published(cache, first):
    """Replays every version of the primary's EndpointSlice since `first`."""
    query = {
        "resourceVersion": first["metadata"]["resourceVersion"],
        "fieldSelector": f"metadata.name={cache.name}",
        "timeoutSeconds": 1,
    }
    versions = [first, *cache.namespace.watch("endpointslices", **query)]
    terms = list(map(term_of, versions))
    assert terms == sorted(terms) and terms[-1] > terms[0], terms
    addresses = {}
    for version in versions:
        for endpoint in version.get("endpoints") or []:
            addresses.setdefault(term_of(version), set()).update(endpoint["addresses"])
    assert all(len(published) == 1 for published in addresses.values()), addresses


def start_writers(cache, machines, uri="uri"):
    readers = [cache.reader(machine, uri) for machine in machines]
    return [reader.resume() for reader in readers]


def cut_off_the_primary(kube, cache, writers):
    """Returns the seconds until a new connection wrote from each of the other machines."""
    old, published = cache.primary(), cache.slice()
    machine = cache.machine_of(old)
    survivors = [writer for writer in writers if writer.machine != machine]
    with kube.cut_off(machine):
        since = time.time()
        for writer in survivors:
            writer.wait_for_write(["fresh"])
        seconds = max(writer.report(since).first_new_connection for writer in survivors)
        new = cache.primary()
        assert new != old
        wait_for("the old primary to be withdrawn", lambda: old not in cache.endpoints("-replica"))
    wait_for(f"{old} to be a standby", lambda: len(cache.endpoints("-replica")) == 2)
    cache.wait_routed()
    for writer in writers:
        writer.wait_for_write()
    assert_only_newer_primaries_published(cache, published)
    return seconds, cache.primary() == new


@both_forms
def test_new_connections_write_when_the_primarys_machine_is_cut_off(
    kube, operator, namespace, figure, full
):
    cache = namespace.new_cache("cache", "premium")
    # The writer beside the old primary would lose a write that it wrongly acknowledged.
    writers = start_writers(cache, kube.machines)
    cache.wait_ready()
    with operator.stopped():
        rounds = [cut_off_the_primary(kube, cache, writers) for _ in range(10 if full else 1)]
        writes = sum(writer.verify() for writer in writers)
    times = [seconds for seconds, _ in rounds]
    figure(
        f"new connections wrote after {', '.join(f'{seconds:.2f}' for seconds in times)} s "
        f"(median {statistics.median(times):.2f} s); none of {writes} writes was lost"
    )
    if full:
        assert max(times) <= FAILOVER_MAX
        assert all(kept_its_role for _, kept_its_role in rounds)
    cache.wait_ready(lambda status: status["primary"] == cache.primary())


@timed
def test_the_fallback_service_serves_while_the_api_server_is_down(kube, namespace, figure):
    cache = namespace.new_cache("cache", "business")
    old = cache.wait_ready()["primary"]
    machine = cache.machine_of(old)
    elsewhere = next(other for other in kube.machines if other != machine)
    fallback, direct = cache.writer(elsewhere, "fallback-uri"), cache.writer(elsewhere)
    cache.wait_routed()
    with contextlib.ExitStack() as until_the_end:
        with kube.stopped("apiserver"):
            direct.wait_for_write()
            until_the_end.enter_context(kube.cut_off(machine))
            since = time.time()
            fallback.wait_for_write()
            seconds = fallback.report(since).first_new_connection
        returned = time.time()
        direct.wait_for_write()
        assert cache.primary() != old
        cache.wait_event("Failover")
    figure(
        f"the fallback Service wrote after {seconds:.2f} s; the primary's Service wrote "
        f"{direct.report(returned).first_new_connection:.2f} s after the API server returned"
    )
    cache.wait_ready(lambda status: status["primary"] != old)
    cache.wait_routed()
    fallback.verify()
    direct.verify()
    assert seconds <= FAILOVER_MAX


@pytest.mark.long
def test_the_replica_service_follows_the_standbys(namespace):
    cache = namespace.new_cache("cache", "premium")
    writer, reader = cache.writer(), cache.reader(uri="replica-uri")

    def has_the_standbys():
        return cache.endpoints("-replica") == set(cache.pods()) - {cache.primary()}

    old = cache.wait_ready(lambda _: has_the_standbys())["primary"]
    namespace.delete("pods", old)
    cache.wait_ready(lambda status: status["primary"] != old and has_the_standbys())
    cache.wait_event("Switchover")
    writer.verify()
    assert reader.contents() == writer.contents()

    # A single node has no standby, and the replica URI must not be left without a server.
    cache.change(plan="startup")
    cache.wait_ready(lambda status: len(status["nodes"]) == 1)
    assert reader.contents() == writer.contents()


@pytest.mark.long
@pytest.mark.parametrize("plan", ["startup", "business"])
def test_a_crash_reports_that_asynchronous_writes_may_be_lost(kube, namespace, plan):
    settings = {"durability": "Async", "asyncLagMs": 250, "maxmemoryPolicy": "allkeys-s3fifo"}
    cache = namespace.new_cache("cache", plan, settings=settings)
    durability = cache.wait_ready()["durability"]
    assert (durability["mode"], durability["lagLimitMs"]) == ("async", 250)

    def has_replied_early():
        cache.command("SET", "key", "value")
        return cache.command("INFO", "persistence")["async_replies"]

    def losses():
        texts = cache.events("Failover") + cache.events("Problem")
        return [text for text in texts if "may have been lost" in text]

    wait_for("an early reply", has_replied_early)
    os.kill(kube.pid_of(cache.pods()[cache.primary()]), signal.SIGKILL)
    wait_for("the event", losses, 180)

    cache.change(settings={"durability": None})
    cache.wait_ready(lambda status: status["durability"]["mode"] == "sync")
    assert len(losses()) == len(set(losses()))
