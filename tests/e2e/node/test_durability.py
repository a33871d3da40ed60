"""Asynchronous connections of real nodes, across a switchover, a shutdown and a crash."""

import contextlib
import os
import signal

import pytest

from harness import wait_for
from resp import CLOSED, Connections


def async_connection(connections, node):
    connection = connections.open(node)
    assert connection.call("CLIENT", "DURABILITY", "ASYNC") == "+OK"
    return connection


def test_a_single_node_reports_a_crash_but_not_a_shutdown(new_cluster):
    cluster = new_cluster("hobbyist", "--unrestricted")
    cluster.command("CONFIG", "SET", "durability", "async", "async_lag_ms", "10000")

    def restart_after_a_write(signal_number):
        pid = cluster.primary()["pid"]
        client = cluster.client()
        client.incr("writes")
        assert client.info("persistence")["async_replies"] > 0
        os.kill(pid, signal_number)

        wait_for("a restart", lambda: cluster.primary()["pid"] not in (pid, None))
        wait_for("the data", lambda: cluster.client().exists("writes"))
        return cluster.client().info("persistence")

    info = restart_after_a_write(signal.SIGTERM)
    assert (info["durability"], info["async_loss_term"]) == ("async", 0)
    assert restart_after_a_write(signal.SIGKILL)["async_loss_term"] > 0


@pytest.mark.long
@pytest.mark.quiet
def test_a_switchover_keeps_connections_and_their_mode(new_cluster):
    cluster = new_cluster("premium")
    with contextlib.closing(Connections(cluster)) as connections:
        clients = [async_connection(connections, node) for node in cluster.status()["nodes"]]
        for number in range(1, 5):
            for client in clients:
                assert client.call("INCR", client.id) == f":{number}"
                assert client.call("CLIENT", "DURABILITY") == "async"
            cluster.switch_over(cluster.standby())

    assert cluster.client().info("persistence")["async_loss_term"] == 0


@pytest.mark.long
@pytest.mark.quiet
def test_a_crash_closes_only_the_asynchronous_forwarded_connection(new_cluster):
    cluster = new_cluster("premium")
    primary, standby = cluster.primary(), cluster.standby()
    with contextlib.closing(Connections(cluster)) as connections:
        durable = connections.open(standby)
        fast = async_connection(connections, standby)
        assert durable.call("SET", "job", "kept") == "+OK"
        assert fast.call("SET", "page", "cached") == "+OK"
        os.kill(primary["pid"], signal.SIGKILL)

        assert fast.reply() == CLOSED
        wait_for("a new primary", lambda: cluster.client().get("job"))
        assert durable.call("GET", "job") == "kept"
