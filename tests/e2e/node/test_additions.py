"""The commands that Redis 7.2 lacks work through a standby and through the service endpoint."""

import pytest
import redis

from harness import wait_for

pytestmark = pytest.mark.long_lease


def strings(client):
    run = client.execute_command
    assert client.set("lock", "mine", ifne="theirs")
    assert client.set("lock", "theirs", ifeq="other") is None
    assert client.set("lock", "renewed", ifdeq=client.digest("lock"), ex=1000)
    assert run("DELIFEQ", "lock", "mine") == 0
    assert client.delex("lock", ifeq="renewed") == 1
    assert client.msetex({"a": 1, "b": 2}, ex=1000) == 1
    assert [run("INCREX", "a", "UBOUND", 2) for _ in range(2)] == [[2, 1], [2, 0]]
    assert client.ttl("a") > 0
    assert client.bitop("DIFF", "bits", "b", "a") == 1


def hashes(client):
    assert client.hsetex("session", mapping={"token": "t", "code": "c"}, ex=1000) == 1
    assert client.hpersist("session", "token") == [1]
    assert client.hpexpire("session", 1, "code") == [1]
    wait_for("the field to expire", lambda: client.hkeys("session") == ["token"])
    assert client.hgetex("session", "token", ex=1000) == ["t"]
    assert client.httl("session", "token", "code")[1] == -2
    assert client.hgetdel("session", "token") == ["t"]
    assert not client.exists("session")


def streams(client):
    ids = [client.xadd("jobs", {"n": n}) for n in range(3)]
    client.xgroup_create("jobs", "workers", 0)
    client.xreadgroup("workers", "first", {"jobs": ">"})
    assert client.xackdel("jobs", "workers", ids[0]) == [1]
    assert client.xdelex("jobs", ids[1], ref_policy="DELREF") == [1]
    assert client.execute_command("XNACK", "jobs", "workers", "FAIL", "IDS", 1, ids[2]) == 1
    client.xreadgroup("workers", "second", {"jobs": ">"}, claim_min_idle_time=0)
    pending = client.xpending_range("jobs", "workers", "-", "+", 10)
    assert [(entry["message_id"], entry["consumer"]) for entry in pending] == [(ids[2], "second")]


def server(client):
    run = client.execute_command
    assert run("SCRIPT", "SHOW", client.script_load("return 1")) == "return 1"
    client.set("large", "x" * (1 << 20))
    client.get("large")
    for log, command in [("LARGE-REQUEST", "SET"), ("LARGE-REPLY", "GET")]:
        [entry] = run("COMMANDLOG", "GET", -1, log)
        assert entry[2] > 1 << 20 and entry[3][:2] == [command, "large"]
        run("COMMANDLOG", "RESET", log)


@pytest.mark.filterwarnings("ignore:Call to .*experimental")
def test_through_a_standby_and_the_endpoint(new_cluster):
    cluster = new_cluster("premium")
    standby = cluster.standby()
    for node, protocol in [(standby, 2), (None, 3)]:
        client = cluster.client(node, protocol=protocol, decode_responses=True)
        client.flushall()
        for commands in (strings, hashes, streams, server):
            commands(client)

    # Filters see a forwarded session, also after it has moved to another primary.
    worker = cluster.client(standby, db=3, client_name="worker", single_connection_client=True)
    worker.execute_command("CLIENT", "CAPA", "REDIRECT")
    cluster.switch_over(next(n for n in cluster.nodes("standby") if n["id"] != standby["id"]))
    assert worker.set("moved", 1)
    run = cluster.client(decode_responses=True).execute_command
    assert " name=worker " in run("CLIENT", "LIST", "CAPA", "r")
    assert run("CLIENT", "KILL", "NAME", "worker", "NOT-DB", 3) == 0
    assert run("CLIENT", "KILL", "NAME", "worker", "DB", 3, "CAPA", "r") == 1
    with pytest.raises(redis.ConnectionError):
        worker.ping()
