"""The counts that WAIT and PUBLISH return agree with what standbys and subscribers then see."""

import contextlib
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from harness import Cluster, wait_for
from resp import Connections, encode
from suspension import suspend

pytestmark = pytest.mark.long_lease

ROUNDS = 100


@pytest.fixture(scope="module")
def premium(tmp_path_factory):
    flags = ["--memory", 64, "--unrestricted"]
    cluster = Cluster(tmp_path_factory.mktemp("replies") / "cluster", "premium", flags)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        cluster.start()
        cluster.command("CONFIG", "SET", "notify-keyspace-events", "K$")
        yield cluster


@pytest.fixture
def connections(premium):
    with contextlib.closing(Connections(premium)) as connections:
        yield connections


def writer(connections, mode):
    connection = connections.open(connections.cluster.primary())
    assert connection.call("CLIENT", "DURABILITY", mode) == "+OK"
    return connection


def readers(connections):
    opened = [connections.open(node) for node in connections.cluster.nodes("standby")]
    assert all(reader.call("READONLY") == "+OK" for reader in opened)
    return opened


@pytest.mark.parametrize("mode", ["SYNC", "ASYNC"])
@pytest.mark.parametrize("wait", ["WAIT 1 0", "WAIT 2 0", "WAITAOF 1 2 0"])
def test_the_standbys_that_wait_counts_have_the_write(connections, mode, wait):
    primary, standbys = writer(connections, mode), readers(connections)
    stale = 0
    for number in range(ROUNDS):
        primary.write(encode("SET", "key", number) + encode(*wait.split()))
        assert primary.reply() == "+OK"
        reply = primary.reply()
        counted = int((reply[1] if isinstance(reply, list) else reply)[1:])
        assert counted >= int(wait.split()[-2])
        stale += [standby.call("GET", "key") for standby in standbys].count(str(number)) < counted
    assert stale == 0


def test_a_wait_that_cannot_block_counts_only_earlier_writes(connections):
    primary = writer(connections, "SYNC")
    primary.write(b"MULTI\r\nSET key 1\r\nWAIT 1 0\r\nEXEC\r\n")
    assert [primary.reply() for _ in range(4)][-1] == ["+OK", ":0"]
    wait_for("both standbys to be counted", lambda: primary.call("WAIT", 0, 0) == ":2")


def test_wait_counts_neither_a_witness_nor_a_stopped_standby(new_cluster):
    cluster = new_cluster("business")
    with contextlib.closing(Connections(cluster)) as connections:
        primary, [standby] = writer(connections, "SYNC"), readers(connections)
        pid = cluster.standby()["pid"]
        suspend(pid)
        try:
            assert primary.call("SET", "key", "first") == "+OK"
            assert primary.call("WAIT", 1, 100) == ":0"
        finally:
            os.kill(pid, signal.SIGCONT)

        for number in range(ROUNDS):
            assert primary.call("SET", "key", number) == "+OK"
            assert primary.call("WAIT", 1, 0) == ":1"
            assert standby.call("GET", "key") == str(number)
        assert primary.call("WAIT", 2, 100) == ":1"


SET = encode("SET", "key", "value")
PUBLISH = encode("PUBLISH", "news", "text")
SCRIPT = "redis.call('SET', 'key', 'value') return redis.call('PUBLISH', 'news', 'text')"
# The prefix of the subscription commands, the name, the request, and its number of replies.
PUBLICATIONS = {
    "channel": ("", "news", SET + PUBLISH, 2),
    "pattern": ("p", "n*", SET + PUBLISH, 2),
    "shard": ("s", "news", SET + encode("SPUBLISH", "news", "text"), 2),
    "keyspace": ("", "__keyspace@0__:key", SET, 1),
    "transaction": ("", "news", encode("MULTI") + SET + PUBLISH + encode("EXEC"), 4),
    "script": ("", "news", encode("EVAL", SCRIPT, 0), 1),
}


@pytest.mark.parametrize("kind", PUBLICATIONS)
def test_an_asynchronous_message_goes_to_those_subscribed_at_the_time(connections, kind):
    prefix, name, request, replies = PUBLICATIONS[kind]
    subscribe, unsubscribe = f"{prefix}subscribe", f"{prefix}unsubscribe"
    publisher = writer(connections, "ASYNC")
    cluster = connections.cluster

    def publish(receivers):
        publisher.write(request)
        last = [publisher.reply() for _ in range(replies)][-1]
        assert kind == "keyspace" or last in (f":{receivers}", ["+OK", f":{receivers}"])

    for subscriber in map(connections.open, [cluster.primary(), cluster.standby()]):
        for _ in range(10):
            publish(0)
            assert subscriber.call(subscribe, name)[0] == subscribe
            publish(1)
            assert subscriber.call(unsubscribe, name)[0] == f"{prefix}message"
            assert subscriber.reply() == [unsubscribe, name, ":0"]
            assert subscriber.call("PING") == "+PONG"


@pytest.mark.parametrize("mode", ["SYNC", "ASYNC"])
def test_concurrent_messages_arrive_between_the_confirmations(connections, mode):
    publisher = writer(connections, mode)
    subscriber = connections.open(connections.cluster.primary())
    stop = threading.Event()

    def publish():
        counted, sent = [], 0
        while not stop.is_set():
            numbers = range(sent, sent := sent + 20)
            publisher.write(b"".join(SET + encode("PUBLISH", "news", n) for n in numbers))
            counted += [n for n in numbers if publisher.reply() and publisher.reply() == ":1"]
        return counted

    received = []
    with ThreadPoolExecutor(1) as pool:
        counted = pool.submit(publish)
        try:
            for _ in range(ROUNDS):
                assert subscriber.call("SUBSCRIBE", "news")[0] == "subscribe"
                received.append(int(subscriber.reply()[2]))
                subscriber.write(encode("UNSUBSCRIBE") + encode("PING"))
                while (reply := subscriber.reply())[0] == "message":
                    received.append(int(reply[2]))
                assert (reply[0], subscriber.reply()) == ("unsubscribe", "+PONG")
        finally:
            stop.set()
    assert received == counted.result()


def test_a_subscription_starts_although_its_transaction_was_undone(connections):
    publisher = writer(connections, "ASYNC")
    subscriber = connections.open(connections.cluster.primary())
    too_large = encode("SETRANGE", "large", 400 << 20, "x")
    commands = SET + PUBLISH + encode("SUBSCRIBE", "news") + too_large
    subscriber.write(encode("MULTI") + commands + encode("EXEC"))
    assert [subscriber.reply() for _ in range(6)][-1].startswith("-OOM")

    assert publisher.call("PUBLISH", "news", "later") == ":1"
    assert subscriber.reply() == ["message", "news", "later"]
