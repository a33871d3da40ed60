"""Every way to close a connection has the same result for a direct and a forwarded session."""

import contextlib

import pytest

from harness import Cluster, wait_for
from resp import CLOSED, Connection, Connections, encode, listed

pytestmark = pytest.mark.long_lease

MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("close") / "cluster", "premium", ["--unrestricted"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def connections(cluster):
    cluster.wait_healthy()
    with contextlib.closing(Connections(cluster)) as connections:
        yield connections


@pytest.fixture
def admin(cluster, connections):
    """A direct session, on an empty service with the user `app`."""
    admin = connections.open(cluster.primary())
    assert admin.call("FLUSHALL") == "+OK"
    assert admin.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all") == "+OK"
    # A standby may still enforce the previous test's allow-list or limits.
    assert admin.call("WAIT", 2, 0) == ":2"
    return admin


@pytest.fixture(params=["direct", "forwarded"])
def node(request, cluster):
    return cluster.primary() if request.param == "direct" else cluster.standby()


@pytest.fixture
def client(connections, admin, node):
    client = connections.open(node, "app", "secret", source="127.0.0.2")
    is_forwarded = listed(admin, client)["fd"] == "-1"
    assert is_forwarded == (node["role"] == "standby")
    return client


@pytest.fixture
def configure(cluster):
    """Changes a setting for one test."""
    with contextlib.ExitStack() as stack:

        def change(name, value):
            old = cluster.command("CONFIG", "GET", name)[1]
            stack.callback(cluster.command, "CONFIG", "SET", name, old)
            assert cluster.command("CONFIG", "SET", name, value) == "OK"

        yield change


def wait_gone(admin, client):
    wait_for("the client to leave CLIENT LIST", lambda: not listed(admin, client), 20)


def is_listed(cluster, client):
    with contextlib.closing(Connections(cluster)) as connections:
        return bool(listed(connections.open(cluster.primary()), client))


def block(admin, client):
    client.send("BLPOP", "queue", 0)
    wait_for("the client to block", lambda: "b" in listed(admin, client)["flags"])


def stall(admin, client):
    """Requests more than all socket buffers hold, and reads none of it."""
    assert admin.call("SET", "large", "x" * MIB) == "+OK"
    client.write(encode("GET", "large") * 64)
    wait_for("replies to pile up", lambda: int(listed(admin, client)["obl"]) >= MIB)


def test_quit_answers_earlier_requests_and_ignores_later_ones(admin, client):
    client.write(encode("INCR", "n") * 2 + encode("QUIT") + encode("INCR", "n"))
    assert client.remaining() == [":1", ":2", "+OK"]
    assert admin.call("GET", "n") == "2"
    wait_gone(admin, client)


@pytest.mark.parametrize("close_notify", [True, False])
def test_half_close_delivers_pending_replies(admin, client, close_notify):
    assert admin.call("SET", "large", "x" * MIB) == "+OK"
    client.write(encode("INCR", "n") * 100 + encode("GET", "large") * 12 + encode("INCR", "n"))
    client.half_close(close_notify)
    replies = [reply if len(reply) < MIB else len(reply) for reply in client.remaining()]
    assert replies == [f":{n}" for n in range(1, 101)] + [MIB] * 12 + [":101"]


def test_write_followed_by_close_takes_effect(cluster, connections, admin, node):
    for _ in range(10):
        client = connections.anonymous(node)
        assert client.call("AUTH", cluster.status()["password"]) == "+OK"
        client.send("INCR", "n")
        client.close()
    wait_for("all ten writes", lambda: admin.call("GET", "n") == "10", 20)


LEAVE = {
    "close": Connection.close,
    "reset": Connection.reset,
    "half-close": lambda client: client.half_close(close_notify=True),
}


@pytest.mark.parametrize("how", LEAVE)
def test_blocked_client_that_leaves_pops_nothing(admin, client, how):
    block(admin, client)
    LEAVE[how](client)
    wait_gone(admin, client)
    assert [admin.call("RPUSH", "queue", "job"), admin.call("LLEN", "queue")] == [":1", ":1"]


@pytest.mark.parametrize("how", LEAVE)
def test_subscriber_that_leaves_is_unsubscribed(admin, client, how):
    assert client.call("SUBSCRIBE", "news") == ["subscribe", "news", ":1"]
    LEAVE[how](client)
    wait_gone(admin, client)
    assert admin.call("PUBLISH", "news", "hello") == ":0"


def test_reset_discards_an_open_transaction(admin, client):
    assert [client.call("MULTI"), client.call("INCR", "n")] == ["+OK", "+QUEUED"]
    client.reset()
    wait_gone(admin, client)
    assert admin.call("GET", "n") is None


@pytest.mark.parametrize("form", ["address", "ID", "ADDR", "LADDR", "USER", "normal", "pubsub"])
def test_client_kill(admin, client, form):
    if form == "pubsub":
        client.call("SUBSCRIBE", "news")
    filters = {
        "address": [client.address],
        "ID": ["ID", client.id],
        "ADDR": ["ADDR", client.address],
        "LADDR": ["LADDR", "{}:{}".format(*client.socket.getpeername()), "USER", "app"],
        "USER": ["USER", "app"],
        "normal": ["TYPE", "normal", "USER", "app"],
        "pubsub": ["TYPE", "pubsub"],
    }
    assert admin.call("CLIENT", "KILL", *filters[form]) == ("+OK" if form == "address" else ":1")
    assert client.remaining() == []


def test_client_kill_of_itself_replies_first(client):
    assert client.call("CLIENT", "KILL", "ID", client.id) == ":0"
    client.write(encode("CLIENT", "KILL", "ID", client.id, "SKIPME", "no") + encode("PING"))
    assert client.remaining() == [":1"]


def test_client_kill_of_a_blocked_client(admin, client):
    block(admin, client)
    assert admin.call("CLIENT", "KILL", "ID", client.id) == ":1"
    assert client.remaining() == []


def test_client_kill_closes_the_socket_of_a_client_that_does_not_read(admin, client):
    stall(admin, client)
    assert admin.call("CLIENT", "KILL", "ID", client.id) == ":1"
    wait_for("the socket to be closed", client.is_refusing_writes, 15)


def test_idle_timeout_spares_blocked_clients(cluster, connections, admin, client, node, configure):
    blocked, stalled = connections.open(node), connections.open(node)
    block(admin, blocked)
    stall(admin, stalled)
    configure("timeout", "2")

    # The timeout applies to `admin` too, so each check needs a new connection.
    for idle in (client, stalled):
        wait_for("the timeout", lambda idle=idle: not is_listed(cluster, idle), 20)
    assert cluster.command("RPUSH", "queue", "job") == 1
    assert blocked.reply() == ["queue", "job"]
    assert client.remaining() == []
    wait_for("the socket to be closed", stalled.is_refusing_writes, 15)


def test_protocol_error_is_reported_after_earlier_replies(client):
    client.write(encode("INCR", "n") + b"*1\r\n+PING\r\n" + encode("INCR", "n"))
    assert client.remaining() == [":1", "-ERR Protocol error: expected '$', got '+'"]


def test_query_buffer_limit(client, configure):
    configure("client-query-buffer-limit", str(MIB))
    client.write(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n" % (2 * MIB))
    assert client.remaining() == ["-ERR Protocol error: too big request"]


def test_output_buffer_limit(admin, client, configure):
    configure("client-output-buffer-limit", f"pubsub {MIB} 0 0")
    client.call("SUBSCRIBE", "news")
    receivers = (admin.call("PUBLISH", "news", "x" * (MIB // 4)) for _ in range(400))
    assert ":0" in receivers
    wait_for("the socket to be closed", client.is_refusing_writes, 15)


def test_deleted_user_is_disconnected(admin, client):
    assert admin.call("ACL", "DELUSER", "app") == ":1"
    assert client.remaining() == []


def test_disabled_user_keeps_its_session_and_cannot_log_in(admin, client):
    assert admin.call("ACL", "SETUSER", "app", "off") == "+OK"
    assert client.call("INCR", "n") == ":1"
    assert client.call("AUTH", "app", "secret").startswith("-WRONGPASS")


def test_subscriber_that_loses_its_channel_is_disconnected(admin, client):
    client.call("SUBSCRIBE", "news")
    assert admin.call("ACL", "SETUSER", "app", "resetchannels") == "+OK"
    assert client.remaining() == []


def test_allow_list_change_disconnects_excluded_clients(connections, client, node, configure):
    allowed = connections.open(node)
    configure("allow-list", "127.0.0.1")
    assert client.remaining() == []
    assert allowed.call("INCR", "n") == ":1"


def test_maxclients_counts_the_whole_service(cluster, connections, client, node, configure):
    # `client` and `admin` are connected.
    configure("maxclients", "2")
    extra = connections.anonymous(node)
    replies = [extra.call("AUTH", cluster.status()["password"]), extra.call("PING")]
    # A standby answers AUTH itself, and learns of the limit with the first forwarded command.
    refusal = "-ERR max number of clients reached"
    assert replies in ([refusal, CLOSED], ["+OK", refusal])
    assert extra.remaining() == []
    assert client.call("INCR", "n") == ":1"
