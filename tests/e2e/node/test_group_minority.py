"""A member without a majority keeps its subscribers, obeys its operator, and gives sound advice."""

import contextlib
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry
from test_group_sessions import assert_closed, by_role, frozen, send

from chromium import node_modules
from dropin import READY, Group, own_info, shut_down
from harness import wait_for
from resp import CLOSED, Connections

pytestmark = [pytest.mark.quiet, pytest.mark.separate, pytest.mark.long]


@pytest.fixture
def group(spawn, tmp_path):
    group = Group(spawn, tmp_path)
    group.start_all()
    return group


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def stop_all(members):
    for member in members:
        member.stop()


def wait_isolated(member):
    def is_isolated():
        with pytest.raises(redis.RedisError) as error:
            member.client().get("key")
        return error.type is redis.exceptions.ClusterDownError

    wait_for("the isolation", is_isolated)


def start_alone(member, **options):
    """Starts a member whose group is down, and returns its INFO."""
    member.start()
    return wait_for("INFO", lambda: member.client(**options).info("pontoon"))


@pytest.mark.downloads(install=node_modules)
@pytest.mark.parametrize("restarts", [False, True], ids=["survivor", "restarted"])
def test_the_subscribers_of_three_drivers_recover(group, stack, tmp_path, restarts):
    primary, member, other = by_role(group)
    heard = tmp_path / "heard"
    script = Path(__file__).with_name("group_subscriber.js")
    command = ["node", script, node_modules(), str(member.port)]
    node = subprocess.Popen(command, stdout=stack.enter_context(heard.open("w")))
    stack.callback(node.kill)

    retry = Retry(ConstantBackoff(0.5), 120)
    client = redis.Redis("127.0.0.1", member.port, retry=retry, socket_timeout=60)
    subscriber = client.pubsub(ignore_subscribe_messages=True)
    subscriber.subscribe("news")
    message = stack.enter_context(ThreadPoolExecutor()).submit(next, subscriber.listen())
    stack.callback(stop_all, [primary, member, other])

    def subscribers():
        return member.client().pubsub_numsub("news")[0][1]

    wait_for("five subscribers", lambda: subscribers() == 5)
    stop_all([primary, other])
    if restarts:
        member.stop()
        start_alone(member)
    else:
        wait_isolated(member)
    # By the end of this wait, the drivers have lost a held subscription too.
    for held in [send(member, name, "news") for name in ("SUBSCRIBE", "PSUBSCRIBE", "SSUBSCRIBE")]:
        assert_closed(held)

    primary.start()
    other.start()
    wait_for("five subscribers", lambda: node.poll() is not None or subscribers() == 5)
    assert node.poll() is None
    assert member.client().publish("news", "healed") == 5
    assert message.result(30)["data"] == b"healed"
    expected = {f"{driver} RESP{n} healed" for driver in ("ioredis", "node-redis") for n in (2, 3)}
    wait_for("the messages", lambda: set(heard.read_text().splitlines()) == expected)


def test_a_subscription_waits_until_a_new_group_opens(spawn, tmp_path):
    group = Group(spawn, tmp_path)
    first = group.start(0)
    wait_for("INFO", lambda: first.client().info("pontoon"))

    def subscribe():
        return send(first, "SUBSCRIBE", "news")

    assert_closed(subscribe())
    held = subscribe()
    group.start(1)
    group.start(2)
    try:
        reply = held.read_response()
    except redis.ConnectionError:
        # On a busy machine, the group can need longer than the member holds the request.
        first.wait_ready()
        reply = subscribe().read_response()
    assert reply == [b"subscribe", b"news", 1]


def test_a_cut_off_node_of_a_managed_service_does_not_refuse_a_subscription(new_cluster):
    cluster = new_cluster("premium", "--unrestricted")
    node, other = cluster.nodes("standby")
    with contextlib.closing(Connections(cluster)) as connections:
        reader, subscriber = connections.open(node), connections.open(node)
        with frozen(cluster.process.pid, cluster.primary()["pid"], other["pid"]):
            wait_for("the isolation", lambda: "link_status:down" in reader.call("INFO", "pontoon"))
            subscriber.send("SUBSCRIBE", "news")
            assert subscriber.reply() == CLOSED


def test_a_member_that_starts_alone_obeys_the_stored_users(spawn, tmp_path):
    users = ["--requirepass", "old", "--user", "gone", "on", ">gone", "+@all", "~*"]
    group = Group(spawn, tmp_path, *users)
    members = [group.start(index) for index in range(3)]
    client = members[0].wait_ready().client(password="old", single_connection_client=True)
    client.execute_command("ACL SETUSER watcher on >watcher +info")
    client.execute_command("ACL DELUSER gone")
    client.config_set("requirepass", "new")
    client = members[0].client(password="new", single_connection_client=True)
    client.set("key", "stored value")
    client.set("later", 1)
    members[0].terminate()
    stop_all(members)

    member = members[0]
    (member.dir / "dump.rdb").unlink()
    info = start_alone(member, password="new")
    assert info["primary_link_status"] == "down" and info["log_last_index"] > 0
    for login in {}, {"password": "old"}, {"username": "gone", "password": "gone"}:
        with pytest.raises((redis.AuthenticationError, redis.BusyLoadingError)):
            member.client(**login).info()
    with pytest.raises(redis.exceptions.NoPermissionError):
        member.client(username="watcher", password="watcher").execute_command("SHUTDOWN")

    client = member.client(password="new")
    for command in ["GET", "key"], ["PING"], ["CONFIG", "SET", "maxmemory", 1]:
        with pytest.raises(redis.BusyLoadingError):
            client.execute_command(*command)
    assert client.info()["loading"] == 1
    assert client.config_get("dir", "maxmemory").keys() == {"dir", "maxmemory"}
    assert client.save() and client.lastsave()
    assert b"stored value" in (member.dir / "dump.rdb").read_bytes()
    assert client.bgsave()
    wait_for("the save", lambda: client.info()["rdb_saves"] == 2)

    with pytest.raises(redis.ConnectionError):
        client.execute_command("SHUTDOWN")
    assert member.process.wait(60) == 0 and READY not in member.output()


def test_an_early_connection_does_not_outlive_a_new_password(group):
    for member in group.members.values():
        member.terminate()
    first = group.members[0]
    start_alone(first)
    early = send(first, "LASTSAVE")
    assert early.read_response() > 0

    for index in 1, 2:
        group.start(index, "--requirepass", "new")
    first.wait_ready()
    assert_closed(early)
    assert wait_for("a write", lambda: first.client(password="new").set("key", 1))


def test_a_first_password_in_the_files_keeps_anonymous_clients_out(group):
    stop_all(group.members.values())
    member = group.start(0, "--requirepass", "new").wait_for_line("its files require a password")
    wait_for("the port", member.client(password="new").info)
    with pytest.raises(redis.AuthenticationError):
        member.client().execute_command("SHUTDOWN")


def test_an_uncommitted_change_of_the_users_keeps_clients_out(group):
    primary, *standbys = by_role(group)
    connection = send(primary, "PING")
    connection.read_response()
    last_index = own_info(primary)["log_last_index"]
    with frozen(*(standby.process.pid for standby in standbys)):
        connection.send_command("ACL", "SETUSER", "default", "off")
        assert_closed(connection)
        assert own_info(primary)["log_last_index"] > last_index
        primary.stop()
    stop_all(standbys)

    primary.start().wait_for_line("change of the users")
    wait_for("the port", primary.client().info)
    for command in "SAVE", "SHUTDOWN":
        with pytest.raises(redis.BusyLoadingError):
            primary.client().execute_command(command)


def test_an_empty_member_can_be_inspected_and_stopped(spawn, tmp_path):
    member = Group(spawn, tmp_path).start(0)
    client = member.client()
    assert wait_for("INFO", lambda: client.info("pontoon"))["members"] == 0
    assert client.config_get("dir") == {"dir": str(member.dir)} and client.lastsave()
    with pytest.raises(redis.BusyLoadingError):
        client.save()
    shut_down(member)
    assert not (member.dir / "dump.rdb").exists()


@pytest.mark.parametrize("copy_is_newer", [False, True])
def test_only_the_most_complete_member_offers_its_token(group, tmp_path, copy_is_newer):
    primary, older, newer = by_role(group)
    older.stop()
    primary.client().set("key", 1)
    stop_all([primary, newer])

    copied = newer if copy_is_newer else older
    copied.dir.rename(tmp_path / "original")
    shutil.copytree(tmp_path / "original", copied.dir)
    older.start()
    newer.start()

    def advice(member):
        return [line for line in member.output().splitlines() if "gone for good" in line][-1]

    older.wait_for_line(f"recover the group from 127.0.0.1:{newer.port}")
    newer.wait_for_line("pontoon-recover")
    assert "pontoon-recover" in advice(newer) and "pontoon-recover" not in advice(older)


def test_a_standby_refuses_to_save_in_a_transaction(group):
    primary, standby, _ = by_role(group)
    for command in "BGSAVE", "BGREWRITEAOF", "LASTSAVE":
        with pytest.raises(redis.ResponseError, match="outside MULTI"):
            standby.client().pipeline().set("key", 1).execute_command(command).execute()
    assert not primary.client().exists("key") and not own_info(primary)["rdb_saves"]

    assert primary.client().pipeline().bgsave().execute()
    wait_for("the save", lambda: own_info(primary)["rdb_saves"] == 1)


def test_a_member_without_its_list_is_told_to_put_it_back(group, spawn):
    group.members[0].terminate()
    error = spawn().refusal()
    assert error.index("Put that directive back") < error.index("pontoon-recover")


def test_emptied_members_cause_no_certificate_errors(group):
    survivor, *others = by_role(group)
    stop_all([survivor, *others])
    for member in others:
        shutil.rmtree(member.dir)
        member.start()
    for member in others:
        wait_for("the port", member.client().info)

    survivor.start().wait_for_line("pontoon-recover")
    survivor.wait_for_line("was emptied")
    for member in survivor, *others:
        assert "certificate" not in member.output().lower()
