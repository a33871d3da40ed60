"""XNACK and XREADGROUP CLAIM with blocked readers, across a restart, and at a Redis replica."""

import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from datasets import assert_same
from harness import wait_for

FOREVER = 1_000_000_000


def plain(server):
    """Returns a function that runs one command line and returns the reply as it was sent."""
    client = server.client(decode_responses=True)
    client.response_callbacks.clear()
    return lambda line: client.execute_command(*line.split())


def fill(run, entries):
    for number in range(1, entries + 1):
        run(f"XADD s {number} n {number}")
    run("XGROUP CREATE s g 0")
    run("XREADGROUP GROUP g first STREAMS s >")


def test_blocked_readers_claim_released_and_idle_entries(new_cluster):
    service = new_cluster()
    run = plain(service)
    fill(run, 1)

    def claim(consumer, min_idle):
        line = f"XREADGROUP GROUP g {consumer} BLOCK 0 CLAIM {min_idle} STREAMS s >"
        [[_, [[entry, _, idle, deliveries]]]] = plain(service)(line)
        assert (entry, idle >= min_idle) == ("1-0", True)
        return deliveries

    assert claim("second", 300) == 1
    with ThreadPoolExecutor() as pool:
        causes = [("XNACK s g FAIL IDS 1 1", 2), ("XCLAIM s g first 0 1 TIME 1 JUSTID", 3)]
        for cause, deliveries in causes:
            reader = pool.submit(claim, "third", FOREVER)
            wait_for("a blocked reader", lambda: service.client().info()["blocked_clients"] == 1)
            run(cause)
            assert reader.result() == deliveries
    assert run("XPENDING s g")[3] == [["third", "1"]]


@pytest.mark.long
def test_the_release_order_survives_a_failover_and_a_restart(new_cluster):
    service = new_cluster("premium")
    run = plain(service)
    fill(run, 5)
    assert run("XNACK s g FAIL IDS 3 4 2 3") == 3
    service.kill_primary()
    service.wait_healthy()
    assert plain(service)("XNACK s g SILENT IDS 2 1 2") == 2
    service.stop()
    run = plain(new_cluster("premium", directory=service.dir))
    assert run("XNACK s g FAIL IDS 1 5") == 1
    [[_, entries]] = run(f"XREADGROUP GROUP g second CLAIM {FOREVER} STREAMS s >")
    found = [(entry[0], entry[3]) for entry in entries]
    assert found == [("4-0", 1), ("3-0", 1), ("1-0", 0), ("2-0", 0), ("5-0", 1)]


@pytest.mark.long
def test_a_redis_7_2_replica_follows_the_new_commands(new_cluster, new_peer):
    service = new_cluster()
    status, own = service.status(), service.dir.parent / "replica.pem"
    certificate = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=replica"]
    subprocess.run(["openssl", "req", *certificate, "-keyout", own, "-out", own], check=True)
    flags = ["--tls-replication", "yes", "--tls-ca-cert-file", status["ca"]]
    flags += ["--tls-cert-file", own, "--tls-key-file", own, "--masterauth", status["password"]]
    replica = new_peer("redis-7.2", *flags, "--replicaof", "localhost", status["port"])
    run, copy = plain(service), plain(replica)
    wait_for("the copy", lambda: replica.client().info()["master_link_status"] == "up")
    fill(run, 9)
    for line in [
        "XDELEX s DELREF IDS 1 1",
        "XACKDEL s g ACKED IDS 1 3",
        "XACK s g 2 5 7",
        "XADD s ACKED MAXLEN 6 10 n 10",
        "XTRIM s DELREF MINID 5",
        "XREADGROUP GROUP g second COUNT 1 CLAIM 0 STREAMS s >",
        "SET a ab",
        "BITOP ONE b a missing",
        "SET mark 1",
    ]:
        run(line)
    wait_for("the replica", lambda: copy("GET mark"))
    assert_same(service, replica, exact=False)
    run("XNACK s g FAIL IDS 1 9")
    claim = f"XPENDING s g IDLE {FOREVER} - + 10"
    [[entry, consumer, _, deliveries]] = wait_for("the released entry", lambda: copy(claim))
    assert (entry, consumer, deliveries) == ("9-0", "", 1)
