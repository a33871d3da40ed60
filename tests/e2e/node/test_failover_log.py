"""A node logs each state change once, in a short line, and does not hide real faults."""

import contextlib
import os
import re
import signal
from pathlib import Path

import pytest

from harness import wait_for
from suspension import suspend

# Lines of the Raft and HTTP/2 libraries, Rust debug output, and warnings about routine retries.
NOISE = re.compile(
    r" (openraft|h2)::|\b(Some|Ok|Err)\(|None, None|\w \{ \w+: |handshake eof|WARN.*epoch could"
)


def lines(node):
    return (Path(node["dir"]) / "log/node.log").read_text().splitlines()


def events(node, pattern):
    """The first group of every match of `pattern` in the node's log, in order."""
    return [found[1] for line in lines(node) if (found := re.search(pattern, line))]


def assert_no_noise(cluster):
    for node in cluster.status()["nodes"]:
        assert [line for line in lines(node) if NOISE.search(line)] == []
        assert [line for line in lines(node) if "raft::" in line and len(line) > 240] == []


def wait_for_promotion(cluster):
    """Waits until the primary has logged its promotion and both standbys that they follow it."""

    def logged():
        [primary] = cluster.nodes("primary")
        term = events(primary, r"promoted to primary term=(\d+)")[-1]
        following = [events(node, r"now following (.*)")[-1] for node in cluster.nodes("standby")]
        return following == [f"node={primary['id']} term={term}"] * 2 and (primary, term)

    return wait_for("every node to log the new primary", logged)


@contextlib.contextmanager
def frozen(cluster, *nodes):
    """Suspends nodes, and waits until the supervisor has noticed, which takes many heartbeats."""
    try:
        for node in nodes:
            suspend(node["pid"])
        ids = {node["id"] for node in nodes}
        wait_for("a timeout", lambda: ids <= {node["id"] for node in cluster.nodes("unknown")})
        yield
    finally:
        for node in nodes:
            os.kill(node["pid"], signal.SIGCONT)


def test_a_failover_and_a_switchover_are_logged_step_by_step(new_cluster):
    cluster = new_cluster("premium")
    cluster.kill_primary()
    cluster.wait_healthy()
    old = cluster.primary()
    cluster.switch_over(cluster.standby())
    assert_no_noise(cluster)

    new, term = wait_for_promotion(cluster)
    steps = events(new, rf"(election started|election won|promoted to primary) term={term}\b")
    assert steps == ["election started", "election won", "promoted to primary"]
    assert events(new, r"election started term=(\d+) switchover=true")
    assert events(old, r"INFO.* no longer the primary term=(\d+)")
    nodes = cluster.status()["nodes"]
    assert any(events(node, r"WARN.* no heartbeat from the leader node=(\d+)") for node in nodes)
    terms = [term for node in nodes for term in events(node, r"promoted to primary term=(\d+)")]
    assert len(terms) == len(set(terms)) >= 3, "the bootstrap, the failover and the switchover"


def test_the_election_timeout_is_skipped_for_a_dead_primary_but_not_a_silent_one(new_cluster):
    cluster = new_cluster("premium")

    def found_gone():
        pattern = r"the leader is gone; skipping the election timeout leader=(\d+)"
        return {int(id) for node in cluster.status()["nodes"] for id in events(node, pattern)}

    silent = cluster.primary()
    with frozen(cluster, silent):
        wait_for("another primary", lambda: cluster.primary()["id"] != silent["id"])
        assert found_gone() == set()
    wait_for_promotion(cluster)
    dead = cluster.kill_primary()
    wait_for("the early election", lambda: dead["id"] in found_gone())


def test_an_unreachable_standby_is_logged_once_and_so_is_its_return(new_cluster):
    cluster = new_cluster("premium")
    primary, standby = cluster.primary(), cluster.standby()
    pattern = rf"peer (unreachable|reachable again) member={standby['id']}\b"
    gateway = cluster.dir / "gateway/gateway-1.log"
    with frozen(cluster, standby):
        assert_no_noise(cluster)
        wait_for("the warning", lambda: events(primary, pattern)[-1] == "unreachable")
        gone = f"node unreachable node={standby['id']} "
        wait_for("the gateway's warning", lambda: gone in gateway.read_text())
    wait_for("the recovery", lambda: events(primary, pattern)[-1] == "reachable again")
    back = f"node reachable again node={standby['id']} "
    wait_for("the gateway to log the recovery", lambda: back in gateway.read_text())

    # A busy machine may add an outage of its own, but no line is ever repeated.
    changes = events(primary, pattern)
    assert changes == ["unreachable", "reachable again"] * (len(changes) // 2)
    assert_no_noise(cluster)


def test_a_standby_without_a_majority_names_the_unreachable_peers(new_cluster):
    cluster = new_cluster("premium")
    survivor = cluster.standby()
    others = [node for node in cluster.status()["nodes"] if node["id"] != survivor["id"]]
    with frozen(cluster, *others):
        assert_no_noise(cluster)

        def unreachable():
            return set(events(survivor, r"WARN.* peer unreachable member=(\d+)"))

        wait_for("both warnings", lambda: unreachable() == {str(node["id"]) for node in others})
        gateway = cluster.dir / "gateway/gateway-1.log"
        wait_for("the gateway's warning", lambda: "no primary available" in gateway.read_text())


@pytest.mark.long_lease
def test_a_primary_does_not_wait_for_a_switchover_to_standbys_that_have_exited(new_cluster):
    cluster = new_cluster("premium")
    primary, _ = wait_for_promotion(cluster)
    standbys = cluster.nodes("standby")

    # A suspended supervisor cannot restart the standbys.
    suspend(cluster.process.pid)
    try:
        for standby in standbys:
            os.kill(standby["pid"], signal.SIGKILL)
        os.kill(primary["pid"], signal.SIGTERM)
        wait_for("the primary to stop", lambda: events(primary, "(node stopped)"))
    finally:
        cluster.process.send_signal(signal.SIGCONT)

    assert events(primary, "before shutdown(.*)") == [": all standbys have stopped"]
