"""Every outage is an event with its start, end and cause."""

import contextlib
import os
import signal
import time

import pytest

from harness import wait_for
from suspension import suspend


def now_ms():
    return int(time.time() * 1000)


@contextlib.contextmanager
def paused(*nodes):
    for node in nodes:
        suspend(node["pid"])
    try:
        yield
    finally:
        for node in nodes:
            os.kill(node["pid"], signal.SIGCONT)


def outages(console, service_id, event):
    """The service's outage events of one type, newest first."""
    return [e for e in console.events(service_id) if e["kind"] == "outage" and e["event"] == event]


def test_a_lost_majority_is_one_outage_across_a_console_restart(new_console):
    console = new_console()
    service_id = console.create("business")
    service = console.service(service_id)
    service.wait_healthy()

    def open_outage():
        starts = outages(console, service_id, "outage")
        return len(starts) > len(outages(console, service_id, "resolved")) and starts[0]

    def is_down():
        return console.api("GET", f"/services/{service_id}")[1]["health"] == "down"

    with paused(service.standby(), *service.nodes("witness")):
        start = wait_for("the start of the outage", open_outage)
        assert start["severity"] == "critical"
        assert start["outage"]["cause"] == "no-majority"
        assert start["outage"]["started_ms"] < start["at_ms"]
        wait_for("the health", is_down)

        console.process.terminate()
        console.process.wait()
        console.start()
        assert open_outage() == start
        resumed_ms = now_ms()

    def ends():
        return [e for e in outages(console, service_id, "resolved") if e["id"] > start["id"]]

    end = wait_for("the end of the outage", ends)[-1]
    assert end["severity"] == "info"
    assert end["outage"]["ended_ms"] >= resumed_ms
    assert {**end["outage"], "ended_ms": None} == start["outage"]
    console.wait_running(service_id)


@pytest.mark.alone
@pytest.mark.long
def test_closed_epochs_are_reported_and_summarized(new_console):
    console = new_console()
    service_id = console.create("business")
    service = console.service(service_id)
    service.wait_healthy()
    primary = service.primary()
    [witness] = service.nodes("witness")

    def counts():
        periods = [e["outage"] for e in outages(console, service_id, "interruption")]
        return [period["count"] for period in periods if period["cause"] == "closed-epoch"]

    def stall():
        """As on an overloaded host: the primary proposes before it hears from the others again."""
        with paused(witness):
            with paused(primary):
                time.sleep(0.6)
            time.sleep(1.2)
        time.sleep(2)

    # Without the standby, no other node can be promoted.
    with paused(service.standby()):
        wait_for("the first closed epoch", lambda: stall() or counts())
        assert counts()[-1] == 1
        wait_for("a summary", lambda: stall() or max(counts()) > 1, 100)


@pytest.mark.long
def test_a_crash_of_the_only_node_is_told_from_a_requested_restart(new_console):
    console = new_console()
    service_id = console.create("startup")
    service = console.service(service_id)

    def causes():
        periods = [e["outage"] for e in console.events(service_id) if e["kind"] == "outage"]
        return {period["cause"] for period in periods if period["ended_ms"]}

    node = service.kill_primary()
    wait_for("the crash", lambda: causes() & {"restart", "unreachable", "no-primary"})
    console.wait_running(service_id)

    assert console.api("POST", f"/services/{service_id}/nodes/{node['id']}/restart")[0] == 204
    wait_for("the requested restart", lambda: "maintenance" in causes())
