"""A service with shards has the same databases as a service without shards."""

import contextlib

import pytest
import redis
from test_cross_shard import Raw
from test_region_shards import start_pair, wait_equal
from test_resharding import repeating
from test_transaction_recovery import in_doubt

import datasets
from harness import wait_for
from shards import KEYS, Sharded

long = pytest.mark.long

# The keys b, d and a are on the shards 0, 1 and 2.
COMMANDS = """
mset a 0 b 0 d 0; select 1; mget a b d; set a 1; set b 1; set d 1; get a; get b; get d
select 0; get a; get b; get d; select 1; incr a; incr d; select 16; select x; get a; dbsize
move a 2; move b 0; move d 1; move d 16; copy b a db 2; copy b a db 2 replace; copy b d db 3
copy d d db 4; copy b a db 16; copy b a db x; select 2; mget a b d; randomkey; keys *; dbsize
debug digest-value a b d; select 3; rename d a; rename a b; mget a b d

select 5; rpush {a}l 1 2 3; lmove {a}l {b}l left left; blpop {d}l {b}l 1; sadd {a}s 1 2
sadd {d}s 2 3; sinterstore {b}s {a}s {d}s; smove {a}s {b}s 1; smembers {b}s
mset w2 9 w3 8; sort {a}l by w* get w*; xadd {a}x 1 f v; xread streams {b}x {a}x 0 0

multi; incr a; select 6; incr a; incr b; rename b d; select 16; incr d; select 7; exec
set a 7; set b 7; set d 7; select 6; mget a b d; multi; select 7; get a; exec; get b; get d
multi; select 6; get d; exec; get a; multi; select 7; get b; exec; get a
multi; select 6; get a; discard; get a; multi; select 6; get a; nosuchcommand; exec; get a

watch a b d; select 6; incr a; incr b; incr d; multi; incr a; select 7; incr d; exec; get d
watch a; incr a; multi; select 6; get d; exec; get d
watch d; select 6; multi; select 7; incr d; exec; get d
watch b; incr b; select 6; multi; get d; exec

eval ELSEWHERE 1 a; eval ELSEWHERE 1 b; eval ELSEWHERE 1 d; mget a b d; eval SUM 3 a b d
multi; select 7; eval SUM 3 a b d; exec; select 8; mget a b d; flushdb; dbsize; select 7; dbsize
"""
SCRIPTS = {
    "ELSEWHERE": "redis.call('select', 8) return redis.call('incr', KEYS[1])",
    "SUM": "return redis.call('incr', KEYS[1]) + redis.call('get', KEYS[2]) + "
    "redis.call('incr', KEYS[3])",
}


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    service = Sharded(tmp_path_factory.mktemp("shards") / "wide", "hobbyist", 3, ["--unrestricted"])
    try:
        service.start()
        yield service
    finally:
        service.stop()


@pytest.fixture
def service(shared):
    shared.client().flushall()
    return shared


def counts(service):
    return {name: db["keys"] for name, db in service.client().info("keyspace").items()}


def test_replies_are_those_of_a_service_without_shards(service, new_cluster):
    lines = [line.split() for line in COMMANDS.replace("\n", ";").split(";") if line.strip()]
    commands = [[SCRIPTS.get(word, word) for word in line] for line in lines]
    single = new_cluster("hobbyist", "--unrestricted")
    with Raw(single) as connection:
        expected = list(zip(lines, connection.run(commands), strict=True))

    for shard in service.shards:
        service.client().flushall()
        with Raw(shard) as connection:
            assert list(zip(lines, connection.run(commands), strict=True)) == expected
        assert counts(service) == counts(single)
    datasets.assert_same(single, service)


def test_the_uri_selects_a_database(service):
    about = service.status()
    client = redis.from_url(about["uri"].removesuffix("/0") + "/1", ssl_ca_certs=about["ca"])
    names = {b"key:%d" % number for number in range(100)}
    client.mset(dict.fromkeys(names, 1))
    service.client().set("other", 0)

    assert set(client.scan_iter(count=7)) == names
    assert counts(service) == {"db0": 1, "db1": 100}
    with pytest.raises(redis.ResponseError, match="cannot all swap"):
        client.swapdb(0, 1)


def test_a_cluster_client_can_select_a_database(service):
    with Raw(service.shards[2]) as connection:
        commands = ["CLIENT CAPA SHARDS", "SELECT 1", "SET a 1", "MOVE a 2", "SELECT 2"]
        connection.run([command.split() for command in commands])
        assert connection.call("CLUSTER", "GETKEYSINSLOT", 15495, 9) == ["a"]
        assert connection.call("GET", "b").startswith("-MOVED")
    assert counts(service) == {"db2": 1}


def test_the_setting_removes_no_database_that_any_shard_uses(service):
    client = service.shards[0].client()
    client.config_set("databases", 20)
    service.client(db=19).set("a", 1)
    with pytest.raises(redis.ResponseError, match=r"database 19 is not empty.*shard 2"):
        client.config_set("databases", 16)

    service.client(db=19).flushdb()
    client.config_set("databases", 16)


@pytest.mark.parametrize("keys", [["a"], KEYS], ids=["one shard", "several shards"])
def test_a_blocked_client_is_served_from_its_own_database(service, keys):
    with Raw(service.shards[0]) as first, Raw(service.shards[1]) as second:
        for db, connection in [(1, first), (2, second)]:
            connection.call("SELECT", db)
            connection.send("BLPOP", *keys, 0)
        wait_for("both", lambda: service.client().info("clients")["blocked_clients"] == 2)

        service.client().rpush("a", "nobody")
        service.client(db=2).rpush("a", "second")
        assert second.reply() == ["a", "second"]
        service.client(db=1).pipeline().rpush("a", "first").incr("counter").incr("b2").execute()
        assert first.reply() == ["a", "first"]
    assert service.client().lrange("a", 0, -1) == [b"nobody"]


def test_notifications_name_the_database(service):
    client = service.client(db=1)
    client.set("b", 1)
    client.config_set("notify-keyspace-events", "Kg")
    with Raw(service.shards[1]) as subscriber:
        subscriber.call("PSUBSCRIBE", "__keyspace@*")
        client.rename("b", "a")
        client.copy("a", "b", destination_db=2)
        received = {tuple(subscriber.reply()[2:]) for _ in range(3)}
    client.config_set("notify-keyspace-events", "")

    assert received == {
        ("__keyspace@1__:b", "rename_from"),
        ("__keyspace@1__:a", "rename_to"),
        ("__keyspace@2__:b", "copy_to"),
    }


def test_select_keeps_the_keys_that_a_client_caches(service):
    with Raw(service.shards[0]) as tracker:
        commands = ["CLIENT TRACKING ON", "SELECT 1", "GET a", "SELECT 2", "GET d", "PING"]
        replies = tracker.run([command.split() for command in commands])
        assert replies == ["+OK", "+OK", None, "+OK", None, "+PONG"]
        service.client(db=1).set("a", 1)
        assert tracker.reply() == ["invalidate", ["a"]]


@pytest.mark.parametrize("is_tiered", [False, pytest.param(True, marks=long)])
def test_all_databases_move_with_their_slots(launch, is_tiered):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted", *["--tiered"] * is_tiered])
    if is_tiered:
        service.client().config_set("debug-cool-values", "always")
    service.client().mset({f"key:{number}": 0 for number in range(300)})
    service.client(db=9).mset({f"key:{number}": 9 for number in range(200)})
    datasets.fill(service.client(db=2), "{a}")
    # The store then keeps these two under each other's numbers.
    service.client().swapdb(2, 3)
    before = datasets.snapshot(service)
    sizes = counts(service)

    client = service.shards[0].client(db=1, single_connection_client=True)
    other = service.shards[0].client(db=9)
    total = [0]

    def count():
        total[0] += 1
        assert client.pipeline(transaction=False).incr("b").incr("a").execute() == total * 2
        assert client.copy("b", "{a}copy", destination_db=4, replace=True)
        assert other.dbsize() == 200

    with repeating(count):
        wait_for("a write", lambda: total[0] > 1)
        service.manage("reshard", 3, "--observe", 1, timeout=600)
        service.set_count(3)
    assert service.client(db=4).get("{a}copy") == b"%d" % total[0]
    assert all(service.own_keys())

    with repeating(count):
        service.reshard(2)
    datasets.assert_same(before, datasets.snapshot(service, [0, 3, 9]))
    assert counts(service) == {**sizes, "db1": 2, "db4": 1}

    stored = len(before) + 3
    wait_for("the moved keys' deletion", lambda: other.info("pontoon")["data_keys"] == stored)


@long
def test_a_new_primary_finishes_an_intent_in_several_databases(launch):
    service = launch(Sharded, "business", 3, ["--unrestricted"])
    service.client(db=1).set("d", 1)
    participant = service.shards[1]
    with in_doubt(service, ["SELECT", 1], ["MOVE", "d", 2], ["SELECT", 3], ["SET", "d", 3]):
        participant.kill_primary()
        participant.wait_healthy()

    def state():
        return [service.client(db=db).mget("d", "a") for db in (1, 2, 3)]

    aborted = [[b"1", None], [None, None], [None, None]]
    committed = [[None, None], [b"1", None], [b"3", b"1"]]
    assert wait_for("the outcome", state) in (aborted, committed)


@long
def test_a_standby_region_has_all_databases(launch):
    with contextlib.ExitStack() as stack:
        east, west, _ = start_pair(launch, stack, 2)
        client = east.client(db=1)
        client.pipeline().sadd("a", 1, 2).sadd("b", 2).execute()
        client.copy("a", "b", destination_db=2)
        wait_equal(east, west)

        assert west.client(db=1).sinter("a", "b") == client.sinter("a", "b")
        datasets.assert_same(east, west)
