"""A frozen, cut-off or stopping node loses no job and leaves no client waiting, and each member of
a group answers for itself."""

import contextlib
import functools
import os
import signal
import time

import pytest
import redis

from dropin import READY, Group, own_info, shut_down
from harness import wait_for
from queue_load import QueueLoad
from resp import CLOSED, Connections, listed
from suspension import suspend

pytestmark = [pytest.mark.quiet, pytest.mark.separate]

# The time in which every client must get a reply or lose its connection, in seconds.
PATIENCE = 10


@pytest.fixture
def group(spawn, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    return group


def by_role(group):
    """The primary, and then the standbys."""
    first = group.primary()
    return [group.members[(first + step) % 3] for step in range(3)]


@contextlib.contextmanager
def frozen(*pids):
    try:
        for pid in pids:
            suspend(pid)
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


def send(member, *command):
    """Returns a new connection on which the command has been sent."""
    options = {"protocol": 2, "socket_timeout": PATIENCE}
    connection = redis.Connection(host="127.0.0.1", port=member.port, **options)
    connection.send_command(*command)
    return connection


def wait_blocked(primary, count):
    wait_for(f"{count} blocked", lambda: own_info(primary)["blocked_clients"] == count, PATIENCE)


def assert_closed(connection):
    with pytest.raises(redis.ConnectionError):
        connection.read_response()


def test_nothing_is_popped_for_a_frozen_member_until_it_continues(group):
    primary, standby, _ = by_role(group)
    workers = [send(standby, "BLPOP", "jobs", 0) for _ in range(3)]
    wait_blocked(primary, 3)

    with frozen(standby.process.pid):
        wait_blocked(primary, 0)
        primary.client().rpush("jobs", 1, 2, 3)
        assert primary.client().llen("jobs") == 3
    assert sorted(worker.read_response()[1] for worker in workers) == [b"1", b"2", b"3"]


@pytest.mark.long
def test_nothing_is_popped_for_a_frozen_node_of_a_managed_service(new_cluster):
    cluster = new_cluster("premium", "--unrestricted")
    standby = cluster.standby()
    with contextlib.closing(Connections(cluster)) as connections:
        admin, worker = connections.open(cluster.primary()), connections.open(standby)
        worker.send("BLPOP", "jobs", 0)
        wait_for("the worker", lambda: "b" in listed(admin, worker)["flags"])

        with frozen(standby["pid"]):
            wait_for("the withdrawal", lambda: not listed(admin, worker), PATIENCE)
            assert admin.call("RPUSH", "jobs", "job") == ":1"
            assert admin.call("LLEN", "jobs") == ":1"
        assert worker.reply() == ["jobs", "job"]


@pytest.mark.long
def test_a_cut_off_node_of_a_managed_service_releases_its_clients(new_cluster):
    cluster = new_cluster("premium", "--unrestricted")
    node, other = cluster.nodes("standby")
    with contextlib.closing(Connections(cluster)) as connections:
        reader, worker, subscriber = (connections.open(node) for _ in range(3))
        assert subscriber.call("SUBSCRIBE", "news") == ["subscribe", "news", ":1"]

        # The supervisor is frozen too, or it would restart the nodes.
        with frozen(cluster.process.pid, cluster.primary()["pid"], other["pid"]):
            reader.send("GET", "key")
            worker.send("BLPOP", "jobs", 0)
            assert [each.reply() for each in (reader, worker, subscriber)] == [CLOSED] * 3


@pytest.mark.parametrize("rounds", [1, pytest.param(8, marks=pytest.mark.long)])
def test_clean_stops_lose_no_job(group, rounds):
    members = group.members.values()
    connectors = [functools.partial(each.client, socket_timeout=PATIENCE) for each in members]
    with QueueLoad(connectors) as load:
        for role in [0, 1] * rounds:
            load.wait_for_jobs()
            member = by_role(group)[role]
            member.terminate()
            member.start().wait_ready()
        load.wait_for_jobs()
    assert len(load.popped) == len(set(load.popped))


@pytest.mark.long
def test_a_stopping_member_serves_one_more_request_after_it_has_withdrawn_the_pops(group):
    def is_served():
        primary, standby, _ = by_role(group)
        worker, recorder = send(standby, "BLPOP", "jobs", 0), send(standby, "GET", "note")
        recorder.read_response()
        wait_blocked(primary, 1)

        standby.process.send_signal(signal.SIGTERM)
        try:
            assert_closed(worker)
            recorder.send_command("SET", "note", "popped")
            assert recorder.read_response() == b"OK"
        except redis.ConnectionError:
            return False
        else:
            assert_closed(recorder)
            return True
        finally:
            assert standby.process.wait(120) == 0
            standby.start().wait_ready()

    # On a busy machine, this process can miss the grace period.
    assert any(is_served() for _ in range(5))


@pytest.mark.long
def test_clean_stops_of_managed_nodes_lose_no_job(new_cluster):
    cluster = new_cluster("premium", "--unrestricted")
    nodes = [cluster.primary(), *cluster.nodes("standby")]
    with QueueLoad([functools.partial(cluster.client, node) for node in nodes]) as load:
        for find in [cluster.primary, cluster.standby] * 3:
            load.wait_for_jobs()
            pid = find()["pid"]
            os.kill(pid, signal.SIGTERM)
            wait_for("the exit", lambda pid=pid: not os.path.exists(f"/proc/{pid}"))
            cluster.wait_healthy()
            # A node of a managed service replies LOADING while it starts.
            load.errors = [error for error in load.errors[:] if "BusyLoading" not in error]
        load.wait_for_jobs()


@pytest.mark.parametrize("role", [0, 1], ids=["primary", "standby"])
@pytest.mark.long
def test_a_cut_off_member_releases_its_clients_and_tells_the_truth(group, role):
    members = by_role(group)
    members[0].client().execute_command("ACL SETUSER watcher on >secret +@all")
    group.wait_complete()
    worker = send(members[role], "BLPOP", "jobs", 0)
    subscriber = send(members[role], "SUBSCRIBE", "news")
    subscriber.read_response()
    wait_blocked(members[0], 1)

    member = members.pop(role)
    client = member.client(socket_timeout=PATIENCE)
    with frozen(*(other.process.pid for other in members)):
        writer = send(member, "SET", "key", "never acknowledged")
        assert send(member, "AUTH", "watcher", "secret").read_response() == b"OK"
        assert send(member, "INFO", "server").read_response().startswith(b"# Server")

        started = time.monotonic()
        for connection in worker, subscriber:
            assert_closed(connection)
        with pytest.raises((redis.ConnectionError, redis.exceptions.ClusterDownError)):
            writer.read_response()
        for command in ["PING"], ["GET", "key"]:
            with pytest.raises(redis.exceptions.ClusterDownError):
                client.execute_command(*command)
        assert time.monotonic() - started < PATIENCE

        info = client.info()
        assert (info["node_role"], info["primary_link_status"]) == ("standby", "down")
        assert own_info(member)["master_link_status"] == "down"
        assert client.save()
        member.wait_for_line("pontoon-recover")

    wait_for("a write", lambda: client.set("key", "healed"))
    assert client.ping() and client.info()["primary_link_status"] == "up"


def test_a_standby_answers_for_itself_whatever_was_sent_before(group):
    primary, standby, _ = by_role(group)
    client = standby.client(single_connection_client=True, db=2, client_name="backup")
    client_id = client.client_id()

    # The standby keeps only the end of so long a pipeline.
    pipeline = standby.client().pipeline(transaction=False)
    _, info, length = pipeline.set("large", "x" * (3 << 20)).info().strlen("large").execute()
    assert (info["process_id"], length) == (standby.process.pid, 3 << 20)
    assert (info["role"], info["node_role"]) == ("master", "standby")

    client.set("key", "first")
    assert client.save()
    client.set("key", "second")
    assert client.bgsave()
    wait_for("the save", lambda: client.get("key") and client.info()["rdb_saves"] == 2)
    assert not own_info(primary)["rdb_saves"] and not (primary.dir / "dump.rdb").exists()
    assert b"second" in (standby.dir / "dump.rdb").read_bytes()
    assert client.get("key") and client.config_get("DIR") == {"DIR": str(standby.dir)}
    assert (client.client_id(), client.client_getname()) == (client_id, "backup")

    # INFO does not cost a transaction its watched keys.
    with standby.client().pipeline() as transaction:
        transaction.watch("key")
        transaction.info()
        transaction.multi()
        assert transaction.set("key", 1).execute() == [True]

    client.get("key")
    with pytest.raises(redis.ConnectionError):
        client.execute_command("SHUTDOWN")
    assert standby.process.wait(60) == 0
    assert primary.client().ping()


@pytest.mark.long
def test_a_member_refuses_connections_while_it_stops_or_loads(group):
    primary, standby, _ = by_role(group)
    for batch in range(100):
        values = {f"{batch}:{number}": os.urandom(100) for number in range(1000)}
        wait_for("a write", functools.partial(primary.client().mset, values))

    def outcomes(is_over):
        seen = set()
        while not is_over():
            try:
                seen.add(standby.client(socket_timeout=1).ping())
            except redis.RedisError as error:
                seen.add("refused" if "refused" in str(error) else type(error))
            time.sleep(0.01)
        return seen - {True, redis.ConnectionError}

    standby.process.terminate()
    standby.wait_for_line("Saving the final RDB snapshot")
    assert outcomes(lambda: standby.process.poll() is not None) == {"refused"}
    standby.start()
    assert outcomes(lambda: READY in standby.output()) == {"refused"}


@pytest.mark.long
def test_a_member_serves_again_after_a_shutdown_has_failed(group):
    _, standby, _ = by_role(group)
    (standby.dir / "dump.rdb").mkdir()
    with pytest.raises(redis.ResponseError, match="Errors trying to SHUTDOWN"):
        standby.client().execute_command("SHUTDOWN")
    assert standby.client().set("key", 1)
    shut_down(standby, "NOSAVE")
