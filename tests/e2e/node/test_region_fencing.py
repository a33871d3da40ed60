"""A source that may have been superseded refuses writes, and no removal of access is lost."""

import contextlib

import pytest
import redis
from test_client_certificates import add_users, enable, user_at
from test_region_shards import start_pair
from test_region_shards import wait_equal as wait_shards_equal

from harness import wait_for
from logins import Ca
from regions import cluster_id, cut_at_rest, dev, refusal, region, start_standby, wait_equal
from resp import CLOSED
from shards import KEYS

pytestmark = pytest.mark.long


@pytest.fixture
def stack(launch):
    with contextlib.ExitStack() as opened:
        yield opened


def restart(service):
    service.stop()
    service.start()


def check_suspended(service):
    client = service.client()
    writes = [["SET", key, "lost"] for key in KEYS] + [
        ["MSET", *(word for key in KEYS for word in (key, "lost"))],
        ["EVAL", "return redis.call('SET', KEYS[1], 'lost')", 1, KEYS[0]],
        ["ACL", "SETUSER", "lost", "on"],
    ]
    for write in writes:
        with pytest.raises(redis.ResponseError, match=r"(?i)not reached its standby|read.?only"):
            client.execute_command(*write)

    assert b"lost" not in client.mget(KEYS)
    assert client.info("replication")["role"] == "slave"
    assert "this source refuses writes" in region(service)["problem"]


def accepts_writes(service):
    with contextlib.suppress(redis.ReadOnlyError):
        return all(service.client().set(key, "kept") for key in KEYS)


def test_an_old_source_that_starts_without_its_peer_accepts_no_write(new_cluster, stack):
    east = new_cluster("hobbyist", "--unrestricted")
    west, link = start_standby(stack, east, "hobbyist")
    east.stop()
    link.cut()
    dev("promote", west, "--force")

    east.start()
    check_suspended(east)

    # The new source does not wait for a region that it has given up.
    restart(west)
    assert accepts_writes(west)

    link.heal()
    wait_equal(west, east)


def test_an_old_source_that_starts_after_a_detachment_accepts_no_write(new_cluster, stack):
    east = new_cluster("hobbyist", "--unrestricted")
    west, _ = start_standby(stack, east, "hobbyist")
    east.stop()
    dev("promote", west, "--force")
    dev("detach", west, "--yes")

    east.start()
    check_suspended(east)

    dev("detach", east, "--yes")
    assert accepts_writes(east)


@pytest.mark.parametrize("invites_another", [False, True])
def test_a_running_old_source_learns_of_a_detachment(new_cluster, stack, tmp_path, invites_another):
    east = new_cluster("hobbyist", "--unrestricted")
    west, link = start_standby(stack, east, "hobbyist")
    link.cut()
    dev("promote", west, "--force")
    dev("detach", west, "--yes")
    if invites_another:
        north = new_cluster("hobbyist", "--standby-of", west.dir, directory=tmp_path / "north")

    link.heal()
    wait_for("the old source to stop its writes", lambda: not accepts_writes(east))
    check_suspended(east)
    assert "has ended the pair" in wait_for("the cause", lambda: region(east)["problem"])
    if invites_another:
        assert accepts_writes(west)
        wait_equal(west, north)


def test_a_source_resumes_when_its_standby_answers_or_an_operator_confirms(launch, stack):
    east, west, link = start_pair(launch, stack, 3, "hobbyist", "--unrestricted")
    first_id = cluster_id(west)

    link.cut()
    restart(east)
    check_suspended(east)
    link.heal()
    wait_for("writes", lambda: accepts_writes(east))

    link.cut()
    restart(east)
    assert "refuses writes" in refusal("promote", east)
    dev("promote", east, "--force")
    assert accepts_writes(east)

    link.heal()
    wait_shards_equal(east, west)
    assert cluster_id(west) == first_id


def test_a_failover_neither_starts_nor_ends_a_suspension(new_cluster, stack):
    east = new_cluster("premium", "--unrestricted")
    _, link = start_standby(stack, east, "hobbyist")
    link.cut()

    def fail_over_and_back(check):
        for _ in range(2):
            east.kill_primary()
            east.wait_healthy()
            check()
            # The node that has restarted relies on the primary only after some seconds.
            primary = east.client(east.primary())
            uptime = primary.info("server")["uptime_in_seconds"]
            wait_for(
                "the node to settle",
                lambda p=primary, s=uptime: p.info("server")["uptime_in_seconds"] > s + 4,
            )

    def check_writable():
        assert accepts_writes(east)

    fail_over_and_back(check_writable)
    restart(east)
    fail_over_and_back(lambda: check_suspended(east))


def test_a_forced_promotion_loses_no_revocation_once_the_old_source_returns(
    new_cluster, stack, tmp_path
):
    east = new_cluster("hobbyist", "--unrestricted")
    ca = Ca(tmp_path)
    add_users(east.client())
    enable(east.client(), ca)
    good, early, late = (ca.issue("app") for _ in range(3))
    west, link = start_standby(stack, east, "hobbyist", "--unrestricted")

    cut_at_rest(link, west)
    east.client().config_set("tls-client-crl", ca.revoke(early))
    dev("promote", west, "--force")
    west.client().config_set("tls-client-crl", ca.revoke(late))
    assert user_at(west, early) == "app"

    link.heal()
    wait_equal(west, east)
    for service in west, east:
        assert [user_at(service, one) for one in (good, early, late)] == ["app", CLOSED, CLOSED]


def set_user(service, name, password="secret"):
    service.client().execute_command("ACL", "SETUSER", name, "on", f">{password}", "~*", "+@all")


def users(service):
    return set(service.client().acl_users()) - {"default"}


@pytest.mark.parametrize("shards", [1, 2])
def test_a_forced_promotion_undoes_no_acknowledged_removal_of_access(
    new_cluster, launch, stack, shards
):
    if shards == 1:
        east = new_cluster("hobbyist", "--unrestricted")
        west, link = start_standby(stack, east, "hobbyist", "--unrestricted", round_trip=0.4)
    else:
        east, west, link = start_pair(launch, stack, shards, "hobbyist", "--unrestricted")
    for name in "deleted", "disabled", "queued", "own", "late":
        set_user(east, name)
    wait_for("the users", lambda: "late" in users(west))
    source, standby = east.client(), west.client()

    assert source.acl_deluser("deleted") == 1
    assert "deleted" not in users(west)
    source.execute_command("ACL", "SETUSER", "disabled", "off")
    assert "off" in standby.acl_getuser("disabled")["flags"]
    # With shards, no transaction changes users, and a deletion closes the user's own connection.
    if shards == 1:
        assert source.pipeline().set("key", 1).acl_deluser("queued").execute() == [True, 1]
        assert "queued" not in users(west)
        assert east.client(username="own", password="secret").acl_deluser("own") == 1
        assert "own" not in users(west)

    cut_at_rest(link, west)
    set_user(east, "new")
    for _ in "the deletion", "its repetition":
        with pytest.raises(redis.ResponseError, match="has not reached the standby region"):
            source.acl_deluser("late")
        assert "late" not in users(east)

    dev("promote", west, "--force")
    link.heal()
    wait_for("the old source's deletion", lambda: "late" not in users(west))


def test_an_old_source_deletes_no_user_that_was_created_again(new_cluster, stack):
    east = new_cluster("hobbyist", "--unrestricted")
    for name in "early", "repeated", "gone":
        set_user(east, name)
    west, link = start_standby(stack, east, "hobbyist", "--unrestricted")
    east.client().acl_deluser("early")
    cut_at_rest(link, west)
    with contextlib.suppress(redis.ResponseError):
        east.client().acl_deluser("repeated", "gone")
    east.stop()

    dev("promote", west, "--force")
    assert west.client().acl_deluser("repeated") == 1
    for name in "early", "repeated":
        set_user(west, name, "another")
    link.heal()
    east.start()
    wait_equal(west, east)
    assert users(west) == users(east) == {"early", "repeated"}
