"""Sentinel clients find a group's primary, and follow a move from Redis to a group and back."""

import threading

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from redis.sentinel import Sentinel

from dropin import peer
from harness import connect, wait_for
from operated_groups import OperatedGroup
from ports import free_port

pytestmark = pytest.mark.separate

NAME = ["--pontoon-sentinel-name", "jobs"]


def master_of(ports, **options):
    once = {"retry": Retry(NoBackoff(), 0), "socket_timeout": 10, "protocol": 2}
    sentinel = Sentinel([("127.0.0.1", port) for port in ports], sentinel_kwargs=once)
    return sentinel.master_for("jobs", **once, **options)


def named_port(port, name="jobs", **options):
    address = connect(port, **options).execute_command("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)
    return address and int(address[1])


def test_sentinel_clients_follow_a_failover(spawn, tmp_path):
    group = OperatedGroup(spawn, tmp_path, *NAME)
    group.start_all()
    old = group.primary()
    other = group.sentinel_ports[(old + 1) % 3]
    client = master_of(group.sentinel_ports)
    wait_for("a write", lambda: client.set("key", "value"))
    wait_for("the primary", lambda: named_port(other, protocol=3) == group.ports[old])
    wait_for("the standbys", lambda: len(connect(other).sentinel_slaves("jobs")) == 2)
    assert connect(other).sentinel_master("jobs")["num-other-sentinels"] == 2
    assert connect(other, password="any").execute_command("ROLE") == [b"sentinel", [b"jobs"]]
    assert named_port(other, "another") is None

    subscriber = connect(other).pubsub()
    subscriber.subscribe("+switch-master")
    assert subscriber.get_message(timeout=30)["type"] == "subscribe"
    group.members[old].stop()
    message = subscriber.get_message(timeout=30)["data"].decode()
    new = group.primary()
    assert message == f"jobs 127.0.0.1 {group.ports[old]} 127.0.0.1 {group.ports[new]}"
    assert wait_for("a read", lambda: client.get("key")) == b"value"

    group.members[new].stop()
    (last,) = set(group.members) - {old, new}
    wait_for("no primary", lambda: named_port(group.sentinel_ports[last]) is None)


def test_the_sentinel_port_has_its_own_password(serve):
    port = free_port()
    server = serve(*NAME, "--pontoon-sentinel-port", port, "--pontoon-sentinel-pass", "right")
    wait_for("the address", lambda: named_port(port, password="right") == server.port)
    for options in {}, {"password": "wrong"}, {"password": "wrong", "protocol": 3}:
        with pytest.raises(redis.AuthenticationError):
            named_port(port, **options)


@pytest.mark.parametrize(
    ("earlier", "host"),
    [("debian", "127.0.0.2"), pytest.param("valkey-9.1", "localhost", marks=pytest.mark.long)],
)
def test_a_move_from_sentinel_and_back_loses_no_write(spawn, serve, tmp_path, earlier, host):
    login = ["--requirepass", "pw", "--masterauth", "pw", "--replica-announce-ip", host]
    master = serve(*login, "--repl-diskless-sync-delay", 0, program=peer(earlier), name="redis")
    old = master.client(password="pw")
    group = OperatedGroup(spawn, tmp_path, *NAME, *login)

    def start_sentinel(index):
        path = tmp_path / f"sentinel-{index}.conf"
        path.write_text(
            f"sentinel monitor jobs 127.0.0.1 {master.port} 2\nsentinel auth-pass jobs pw\n"
        )
        port = group.sentinel_ports[index]
        sentinel = spawn(path, "--sentinel", program=peer(earlier), name=f"s{index}", port=port)
        return sentinel.wait_for_line("+monitor")

    sentinels = [start_sentinel(index) for index in range(3)]
    client, stop, acknowledged = (
        master_of(group.sentinel_ports, password="pw"),
        threading.Event(),
        [],
    )

    def write():
        for number in range(10**9):
            if stop.wait(0.001):
                return
            try:
                client.sadd("numbers", number)
                acknowledged.append(number)
            except redis.RedisError:
                pass

    def wait_for_writes():
        count = len(acknowledged)
        wait_for("more writes", lambda: len(acknowledged) > count + 50)

    def wait_following(replica):
        wait_for("the link", lambda: replica.info("replication")["master_link_status"] == "up")

    writer = threading.Thread(target=write)
    writer.start()
    try:
        group.start_all()
        new = group.members[0].client(password="pw")
        new.replicaof("127.0.0.1", master.port)
        wait_following(new)
        for sentinel in sentinels:
            sentinel.terminate()
            wait_for("Pontoon's answer", lambda at=sentinel.port: named_port(at) == master.port)
        wait_for_writes()

        port = old.info("replication")["slave0"]["port"]
        assert old.execute_command("FAILOVER", "TO", host, port) == b"OK"
        wait_following(old)
        assert new.info("replication")["role"] == "master"
        wait_for_writes()

        idle = [each.client(password="pw").pubsub() for each in group.running()]
        for subscriber in idle:
            subscriber.subscribe("channel")
            assert subscriber.get_message(timeout=30)
        assert new.execute_command("FAILOVER", "TO", host, master.port) == b"OK"
        for subscriber in idle:
            with pytest.raises(redis.ConnectionError):
                subscriber.get_message(timeout=30)
        assert old.info("replication")["role"] == "master"
        wait_for_writes()
        for index, member in group.members.items():
            member.terminate()
            start_sentinel(index)
        wait_for_writes()
    finally:
        stop.set()
        writer.join()
    assert set(acknowledged) <= set(map(int, old.smembers("numbers")))
