"""The logins, limits and secrets of HTTP connections to one node."""

import contextlib
import http.client
import ssl

import pytest

from harness import Cluster, metrics, wait_for
from http_clients import HttpClient, check_refusals, read_status
from nginx import Nginx

MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """A node whose debug log must contain no token afterwards."""
    directory = tmp_path_factory.mktemp("http")
    cluster = Cluster(directory / "cluster", "hobbyist", ["--unrestricted", "--set=http=yes"])
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("PONTOON_LOG", "info,pontoon_server=trace,hyper=trace")
            cluster.start()
        password = cluster.status()["password"]
        yield cluster

    logs = b"".join(path.read_bytes() for path in cluster.dir.rglob("*.log"))
    assert b"node ready" in logs
    assert password.encode() not in logs
    assert b"hunter" not in logs


@pytest.fixture
def admin(cluster):
    with cluster.client(single_connection_client=True) as client:
        yield client


@pytest.fixture
def client(cluster):
    with HttpClient(cluster) as client:
        yield client


@contextlib.contextmanager
def setting(admin, name, value):
    before = admin.config_get(name)[name]
    admin.config_set(name, value)
    try:
        yield
    finally:
        admin.config_set(name, before)


def test_slow_huge_and_malformed_requests_are_refused(cluster):
    check_refusals(cluster)


def test_a_login_lasts_until_the_token_or_the_password_changes(cluster, admin, client):
    admin.execute_command("ACL SETUSER app on >hunter:1 ~* +@all")
    admin.config_resetstat()
    users = [client.call("ACL", "WHOAMI", token=token) for token in [None, *["app:hunter:1"] * 3]]
    assert users == ["default", "app", "app", "app"]
    assert admin.info("commandstats")["cmdstat_auth"]["calls"] == 2

    admin.execute_command("ACL SETUSER app resetpass >hunter2")
    assert client.post("/incr/revoked", token="app:hunter:1")[0] == 401
    assert client.call("EXISTS", "revoked", token="app:hunter2") == 0
    assert admin.info("stats")["http_refusals"] == 1
    assert "\npontoon_http_requests_total 6" in metrics(cluster.primary())


def test_no_report_shows_a_token(admin, client):
    with setting(admin, "slowlog-log-slower-than", 0), admin.monitor() as monitor:
        assert client.post("/ping", token="hunter:hunter")[0] == 401
        client.call("ECHO", "last")
        lines = list(iter(lambda: monitor.next_command()["command"], "ECHO last"))

    for report in lines, admin.slowlog_get(100), admin.acl_log():
        assert "AUTH" in repr(report)
        assert "hunter" not in repr(report)
        assert client.token not in repr(report)


def test_a_request_leaves_nothing_in_its_session(admin, client):
    commands = ["SELECT 1", "MULTI", "HELLO 3", "CLIENT REPLY OFF", "SUBSCRIBE c", "MONITOR"]
    commands += ["SYNC", "QUIT", "POST", "BLPOP list 0", "CLIENT DURABILITY ASYNC", "SET kept 1"]
    _, results = client.post("/pipeline", [command.split() for command in commands])

    assert results.pop() == {"result": "OK"}
    assert ["error" in result for result in results] == [True] * 11
    assert client.call("GET", "kept") == "1"
    assert admin.get("kept") == b"1"


def test_a_refused_transaction_runs_no_command(admin, client):
    assert client.post("/multi-exec", [["DISCARD"], ["INCR", "atomic"]])[0] == 400
    for denied in "multi", "exec":
        admin.execute_command(f"ACL SETUSER plain on >hunter ~* +@all -{denied}")
        status, body = client.post("/multi-exec", [["INCR", "atomic"]], "plain:hunter")
        assert (status, "NOPERM" in body["error"]) == (400, True)
        assert client.call("EXISTS", "atomic", token="plain:hunter") == 0


def test_large_bodies_and_responses_arrive_whole(client):
    value = "abcdefgh" * (MIB // 4)
    assert client.post("/set/large", iter([value.encode()])) == (200, {"result": "OK"})
    assert client.call("GET", "large") == value
    assert client.post("/pipeline", [["GET", "large"]] * 5) == (200, [{"result": value}] * 5)
    assert client.post("/pipeline", []) == (200, [])


def test_an_upload_counts_as_client_memory(cluster, admin, client):
    upload = cluster.socket()
    head = f"POST /set/k?_token={client.token} HTTP/1.1\r\nContent-Length: {4 * MIB}\r\n\r\n"
    upload.sendall(head.encode() + bytes(3 * MIB))

    def find_upload():
        return [entry for entry in admin.client_list() if int(entry["tot-mem"]) > 3 * MIB]

    admin.client_kill_filter(_id=wait_for("the upload's memory", find_upload)[0]["id"])
    assert read_status(upload) == 503


def test_a_client_above_maxclients_gets_an_http_error(cluster, admin):
    def request():
        sock = cluster.socket()
        sock.sendall(b"GET /ping HTTP/1.1\r\n\r\n")
        return read_status(sock)

    with setting(admin, "maxclients", 1):
        # A client that is slow to send its request gets the error in RESP.
        assert wait_for("an HTTP response", request) == 503


def test_turning_http_off_applies_to_open_connections(admin, client):
    assert client.call("PING") == "PONG"
    with setting(admin, "http", "no"):
        assert client.post("/ping")[0] == 403

        # That response has closed the connection, so this request opens another.
        status, body = client.post("/ping")
        assert status == 403 and "set `http` to yes" in body["error"]


def test_an_inline_command_is_not_taken_for_http_while_that_is_off(cluster, admin):
    with setting(admin, "http", "no"), cluster.socket() as sock:
        sock.sendall(f"GET /key\r\nAUTH {cluster.status()['password']}\r\nGET /key\r\n".encode())
        with sock.makefile("rb") as replies:
            assert [replies.readline()[:5] for _ in range(3)] == [b"-NOAU", b"+OK\r\n", b"$-1\r\n"]


def test_messages_pass_default_nginx_at_once(cluster, admin, launch):
    proxy = launch(Nginx, cluster.port())
    context = ssl.create_default_context(cafile=proxy.ca)
    connection = http.client.HTTPSConnection("localhost", proxy.port, timeout=20, context=context)
    with contextlib.closing(connection):
        token = {"Authorization": f"Bearer {cluster.status()['password']}"}
        connection.request("POST", "/subscribe/proxied", headers=token)
        wait_for("the subscriber", lambda: admin.publish("proxied", "hello"))
        assert b"data: message,proxied,hello\n" in iter(connection.getresponse().readline, b"")


def test_turning_http_off_ends_subscriptions(admin, client):
    client.send("/subscribe/news")
    events = client.connection.getresponse()
    with setting(admin, "http", "no"):
        admin.publish("news", "late")
        assert b"late" not in events.read()
