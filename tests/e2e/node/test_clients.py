"""Replies that the protocol allows, but that real clients cannot handle."""

import pytest
import redis

pytestmark = pytest.mark.long_lease

INT32_MAX = 2**31 - 1
NAMES = {b"n%d" % n for n in range(2000)}


@pytest.fixture
def client(new_cluster):
    return new_cluster().client()


def test_scan_cursors_fit_in_32_bits(client):
    client.mset(dict.fromkeys(NAMES, 1))
    client.hset("hash", mapping=dict.fromkeys(NAMES, 1))
    client.sadd("set", *NAMES)
    client.zadd("zset", dict.fromkeys(NAMES, 1))
    scans = {
        "SCAN": lambda cursor: client.scan(cursor, match="n*"),
        "HSCAN": lambda cursor: client.hscan("hash", cursor),
        "SSCAN": lambda cursor: client.sscan("set", cursor),
        "ZSCAN": lambda cursor: client.zscan("zset", cursor),
    }
    for command, scan in scans.items():
        cursor, found = 0, []
        while True:
            cursor, page = scan(cursor)
            assert 0 <= cursor <= INT32_MAX, command
            found += dict(page) if command == "ZSCAN" else page
            if cursor == 0:
                break
        assert sorted(found) == sorted(NAMES), command


def test_a_script_can_convert_a_cursor_to_a_number(client):
    client.mset(dict.fromkeys(NAMES, 1))
    count_keys = """
        local cursor, count = 0, 0
        repeat
            local reply = redis.call('SCAN', tostring(cursor))
            cursor, count = tonumber(reply[1]), count + #reply[2]
        until cursor == 0
        return count"""
    assert client.eval(count_keys, 0) == len(NAMES)


def test_a_scan_continues_after_a_switchover(new_cluster):
    cluster = new_cluster("premium")
    client = cluster.client()
    client.mset(dict.fromkeys(NAMES, 1))
    cursor, first = client.scan(0, count=700)
    assert 0 < cursor <= INT32_MAX

    successor = cluster.standby()
    cluster.switch_over(successor)
    cursor, rest = cluster.client(successor).scan(cursor, count=len(NAMES))
    assert cursor == 0
    assert sorted(first + rest) == sorted(NAMES)


def test_restricted_cluster_answers_like_a_stand_alone_redis(client, new_peer):
    def errors(server):
        found = []
        for words in ["INFO"], ["SLOTS"], ["NODES"], ["KEYSLOT", "k"], ["RESET"]:
            with pytest.raises(redis.ResponseError) as error:
                server.execute_command("CLUSTER", *words)
            found.append(str(error.value))
        transaction = server.pipeline().execute_command("CLUSTER", "MYID").ping()
        found += map(str, transaction.execute(raise_on_error=False))
        found.append(server.eval("return redis.pcall('CLUSTER', 'INFO').err", 0))
        return found

    expected = errors(new_peer().client())
    assert expected[0] == "This instance has cluster support disabled"
    assert errors(client) == expected
    with pytest.raises(redis.exceptions.NoPermissionError):
        client.config_get("timeout")


def test_the_lag_of_a_group_is_never_negative(client):
    for n in 1, 2, 3:
        client.xadd("s", {"n": n}, id=f"{n}-1")
    for name, position in ("start", "0"), ("middle", "2-1"), ("end", "$"):
        client.xgroup_create("s", name, position, entries_read=9)

    def lags():
        groups = {group["name"].decode(): group["lag"] for group in client.xinfo_groups("s")}
        full = client.xinfo_stream("s", full=True)["groups"]
        assert {group["name"].decode(): group["lag"] for group in full} == groups
        return groups

    assert lags() == {"start": 3, "middle": 1, "end": 0}
    client.xreadgroup("start", "consumer", {"s": ">"}, count=1)
    assert lags() == {"start": 2, "middle": 1, "end": 0}
    client.xtrim("s", maxlen=0, approximate=False)
    assert lags() == {"start": 0, "middle": 0, "end": 0}
