"""Scripts across shards, whose commands run where their keys are."""

import collections
import concurrent.futures

import pytest
import redis

from harness import wait_for
from resp import Resp3, encode
from shards import KEYS, Sharded

NEAR, MIDDLE, FAR = KEYS
# More elements than one shard can lend to another.
LONG = 135_000

PUSH = "redis.call('rpush', KEYS[1], ARGV[1]) redis.call('rpush', KEYS[3], 1)"
RESERVE = """
local job = redis.call('lpop', KEYS[1])
if job then redis.call('zadd', KEYS[2], 0, job) redis.call('lpop', KEYS[3]) end
return job"""


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("scripts") / "service"
    sharded = Sharded(directory, "hobbyist", 3, ["--unrestricted"])
    try:
        sharded.start()
        wait_for("transactions on all shards", lambda: sharded.client().sunion(KEYS) == set())
        yield sharded
    finally:
        sharded.stop()


@pytest.fixture(autouse=True)
def client(service):
    client = service.shards[1].client()
    client.flushall()
    return client


def fill(client, command, key, count):
    for first in range(0, count, 5000):
        client.execute_command(command, key, *range(first, min(first + 5000, count)))


def calls_of(client, command):
    return client.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0)


def test_a_long_queue_can_be_used(client):
    fill(client, "RPUSH", NEAR, LONG)
    fill(client, "RPUSH", FAR, LONG)

    client.eval(PUSH, 3, *KEYS, "job")
    assert [client.eval(RESERVE, 3, *KEYS) for _ in range(2)] == [b"0", b"1"]
    assert [client.llen(NEAR), client.zcard(MIDDLE), client.llen(FAR)] == [LONG - 1, 2, LONG - 1]


def test_a_script_follows_any_number_of_undeclared_keys(client):
    pipeline = client.pipeline(transaction=False)
    for number in range(300):
        pipeline.hset(f"item:{number}", "price", number).rpush(NEAR, f"item:{number}")
    pipeline.execute()

    total = """local sum = 0
        for _, name in ipairs(redis.call('lrange', KEYS[1], 0, -1)) do
            sum = sum + redis.call('hget', name, 'price')
        end
        return sum"""
    assert client.eval(total, 1, NEAR) == sum(range(300))


@pytest.mark.parametrize("is_large", [False, True], ids=["borrowed", "too-large-to-borrow"])
def test_a_script_can_wait_for_more_than_a_thousand_replies(client, is_large):
    if is_large:
        client.mset(dict.fromkeys([MIDDLE, FAR], b"x" * (9 << 20)))
    count = "local n for i = 1, 1100 do n = redis.call('incr', KEYS[1]) end return n"
    assert client.eval(count, 3, *KEYS) == 1100
    assert client.get(NEAR) == b"1100"


def test_a_script_reads_its_own_writes_through_moves_between_shards(client):
    script = """for i = 1, 5000 do redis.call('rpush', KEYS[1], i) end
        redis.call('rpoplpush', KEYS[1], KEYS[2])
        redis.call('rename', KEYS[1], '{' .. KEYS[1] .. '}2')
        redis.call('mset', KEYS[1], 'x', KEYS[3], 'y')
        redis.setresp(3)
        return {redis.call('llen', '{' .. KEYS[1] .. '}2'), redis.call('lrange', KEYS[2], 0, -1),
            redis.call('mget', KEYS[3], KEYS[1]), redis.call('hgetall', 'none').map and 1}"""
    assert client.eval(script, 3, *KEYS) == [4999, [b"5000"], [b"y", b"x"], 1]


def test_a_script_that_fails_half_way_keeps_only_its_earlier_writes(client):
    client.set(MIDDLE, "text")
    script = (
        "redis.call('incr', KEYS[1]) redis.call('rpush', KEYS[2], 1) redis.call('incr', KEYS[3])"
    )
    with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
        client.eval(script, 3, *KEYS)
    assert client.mget(KEYS) == [b"1", b"text", None]


def test_a_denied_command_runs_on_no_shard(service, client):
    client.execute_command("ACL SETUSER", "narrow", "on", ">secret", "~[bd]", "+@all")
    narrow = service.client(username="narrow", password="secret")

    script = """local denied = redis.pcall('mset', KEYS[1], 1, 'a', 1)
        local may = redis.acl_check_cmd
        return {denied.err, may('get', 'a') or 0, may('get', 'b')}"""
    error, *permissions = narrow.eval(script, 2, NEAR, MIDDLE)
    assert b"ACL failure" in error and permissions == [0, 1]
    assert client.dbsize() == 0


def test_a_function_runs_in_its_current_version(client):
    for step in (1, 10):
        library = f"""#!lua name=counters
            redis.register_function('count', function(keys)
                return redis.call('incrby', keys[1], {step}) + redis.call('incrby', keys[2], {step})
            end)"""
        client.function_load(library, replace=True)
        total = client.fcall("count", 2, NEAR, FAR)
    assert total == 22


def test_a_script_that_never_ends_blocks_only_its_keys_and_can_be_killed(service, client):
    endless = "redis.call('incr', KEYS[1]) local n = redis.call('incr', KEYS[2]) while true do end"
    increments = calls_of(client, "incr")
    with concurrent.futures.ThreadPoolExecutor() as pool:
        running = pool.submit(service.shards[2].client().eval, endless, 2, NEAR, FAR)
        wait_for("the script's commands", lambda: calls_of(client, "incr") == increments + 2)
        assert all(client.set(f"{{{key}}}other", 1) for key in KEYS)

        wait_for("SCRIPT KILL", client.script_kill)
        with pytest.raises(redis.ResponseError, match="killed by user"):
            running.result()
    assert client.mget(NEAR, FAR) == [None, None]


def test_a_client_that_stops_reading_holds_no_lock(service, client):
    client.set(MIDDLE, b"x" * (1 << 20))
    script = "redis.call('incr', KEYS[1]) return redis.call('get', KEYS[2])"
    with Resp3(service.shards[0]) as stalled:
        stalled.write(encode("EVAL", script, 2, NEAR, MIDDLE) * 20)
        wait_for("the first script", lambda: client.get(NEAR))
        assert client.pipeline().set(NEAR, 0).append(MIDDLE, "y").execute()[0]
        assert all(stalled.reply().startswith("xxx") for _ in range(20))


def test_keys_lists_the_keys_of_all_shards_and_the_script_s_own(client):
    names = [f"job:{number}".encode() for number in range(30)]
    client.mset(dict.fromkeys([*names, "other", f"{{{FAR}}}:1", f"{{{FAR}}}:2"], 1))

    listed = client.eval("redis.call('set', 'job:new', 1) return redis.call('keys', 'job:*')", 0)
    assert sorted(listed) == sorted([*names, b"job:new"])
    for key in KEYS:
        assert len(client.eval("return redis.call('keys', ARGV[1])", 1, key, f"{{{FAR}}}:*")) == 2
    assert client.pipeline().delete("other").dbsize().execute() == [1, 33]

    purge = """local cursor = '0'
        repeat
            local page = redis.call('scan', cursor, 'match', 'job:*', 'count', 4)
            for _, name in ipairs(page[2]) do redis.call('del', name) end
            cursor = page[1]
        until cursor == '0'
        return redis.call('dbsize')"""
    assert client.eval(purge, 0) == 2


def test_keys_sees_no_key_appear_or_move_while_its_script_runs(service, client):
    client.set("token:0", 1)

    def move():
        own = service.shards[2].client()
        for number in range(60):
            own.rename(f"token:{number}", f"token:{number + 1}")
            own.set(f"extra:{number}", 1)

    twice = "local n = #redis.call('keys', 'extra:*') "
    twice += "return {#redis.call('keys', 'token:*'), #redis.call('keys', 'extra:*') - n}"
    with concurrent.futures.ThreadPoolExecutor() as pool:
        moving = pool.submit(move)
        while not moving.done():
            assert client.eval(twice, 0) == [1, 0]
        moving.result()


@pytest.mark.parametrize(
    "draw", ["redis.call('srandmember', KEYS[1])", "ARGV[math.random(3)]"], ids=["set", "lua"]
)
def test_a_random_draw_favors_no_shard(client, draw):
    client.sadd(f"{{{FAR}}}names", *KEYS)
    client.mset({key: key for key in KEYS})

    # Each script is new, so it starts on the shard of its declared key.
    scripts = (f"return redis.call('get', {draw}) -- {number}" for number in range(240))
    drawn = (client.eval(script, 1, f"{{{FAR}}}names", *KEYS) for script in scripts)
    counts = collections.Counter(drawn)

    # Fair draws exceed these bounds less than once in 100,000 runs.
    assert all(45 <= counts[key.encode()] <= 115 for key in KEYS), counts


def test_keys_with_one_expiry_disappear_together(client):
    both = "return redis.call('exists', KEYS[1]) + redis.call('exists', ARGV[1])"
    reads = [
        lambda: sum(client.pipeline().exists(NEAR).exists(FAR).execute()),
        lambda: client.eval(both, 1, NEAR, FAR),
    ]
    for read in reads * 10:
        client.pipeline().set(NEAR, 1, px=60).set(FAR, 1, px=60).execute()
        while count := read():
            assert count == 2


def test_a_transaction_has_one_time(service, client):
    replies = client.pipeline().set(NEAR, 1, ex=99).set(FAR, 1, ex=99).execute()
    assert replies == [True, True] and client.pexpiretime(NEAR) == client.pexpiretime(FAR)

    stamp = """local time = redis.call('time')
        local now = time[1] * 1000 + time[2] / 1000
        return now - (redis.call('getset', ARGV[1], now) or 0)"""

    def least_advance(number):
        own = service.shards[number].client()
        return min(own.eval(stamp, 2, f"{{{NEAR}}}{number}", FAR, MIDDLE) for _ in range(20))

    with concurrent.futures.ThreadPoolExecutor() as pool:
        assert min(pool.map(least_advance, range(3))) >= 0


@pytest.mark.parametrize("kind", ["sscan", "hscan", "zscan"])
def test_a_scan_misses_nothing_when_its_key_changes_shards(client, kind):
    members = range(3000)
    client.sadd("sscan", *members, "text")
    client.hset("hscan", mapping=dict.fromkeys([*members, "text"], "x" * 100))
    client.zadd("zscan", dict.fromkeys([*members, "text"], 0))

    client.rename(kind, NEAR)
    cursor, page = getattr(client, kind)(NEAR, 0, count=1500)
    seen = set(dict(page) if kind == "zscan" else page)
    assert cursor != 0

    client.rename(NEAR, FAR)
    read_page = "return redis.call(ARGV[1], KEYS[2], ARGV[2], 'count', 500)"
    while cursor := int(cursor):
        cursor, page = client.eval(read_page, 2, MIDDLE, FAR, kind, cursor)
        seen.update(page if kind == "sscan" else page[::2])
    assert len(seen) == 3001


@pytest.mark.parametrize(("large", "tiny"), [(NEAR, FAR), (FAR, NEAR)])
def test_a_command_runs_where_most_of_its_bytes_are(service, client, large, tiny):
    fill(client, "SADD", large, 20_000)
    client.sadd(tiny, 7, "other")

    def intersections():
        direct = service.shards[KEYS.index(large)].client(single_connection_client=True)
        direct.execute_command("CLIENT", "CAPA", "shards")
        return calls_of(direct, "sinter")

    before = intersections()
    assert client.sinter(large, tiny) == {b"7"}
    assert intersections() == before + 1


def test_a_pause_of_writes_delays_transactions_but_no_reads(service, client):
    def write(number):
        own = service.shards[number].client()
        if number == 0:
            return own.eval("redis.call('incr', KEYS[1]) redis.call('incr', KEYS[2])", 2, NEAR, FAR)
        return own.pipeline().get(NEAR).incr(FAR).execute()

    client.mset({NEAR: 0, FAR: 0})
    with concurrent.futures.ThreadPoolExecutor() as pool:
        client.client_pause(600_000, all=False)
        try:
            writers = [pool.submit(write, number) for number in range(3)]
            wait_for("waiting writers", lambda: client.info("clients")["blocked_clients"] == 3)
            wait_for("no locks", lambda: client.info("cluster")["cluster_locked_keys"] == 0)
            assert client.pipeline().get(NEAR).get(FAR).execute() == [b"0", b"0"]
        finally:
            client.client_unpause()
        for writer in writers:
            writer.result()
    assert client.mget(NEAR, FAR) == [b"1", b"3"]


def test_transactions_need_no_permission_for_unwatch(service, client):
    client.execute_command("ACL SETUSER", "plain", "on", ">secret", "~*", "+@all", "-unwatch")
    with Resp3(service.shards[0]) as connection:
        connection.call("AUTH", "plain", "secret")
        for number in range(1, 4):
            for request in (
                ["WATCH", FAR],
                ["MULTI"],
                ["DISCARD"],
                ["SET", FAR, number],
                ["MULTI"],
            ):
                connection.call(*request)
            connection.call("INCR", FAR)
            assert connection.call("EXEC") == [f":{number + 1}"]


def test_a_script_can_select_another_database(service, client):
    script = """redis.call('set', KEYS[1], 'first') redis.call('select', 1)
        redis.call('mset', KEYS[1], 'second', KEYS[2], 'second')
        return redis.call('keys', '*')"""
    listed, after = client.pipeline().eval(script, 2, NEAR, FAR).get(NEAR).execute()
    assert len(listed) == 2 and after == b"first"
    assert service.client(db=1).mget(NEAR, FAR) == [b"second"] * 2


def test_the_slow_log_has_the_whole_duration_of_a_script(client):
    client.slowlog_reset()
    client.eval("local start = os.clock() repeat until os.clock() > start + 0.2", 2, NEAR, FAR)
    assert max(entry["duration"] for entry in client.slowlog_get()) >= 100_000


def run_together(service, clients, request):
    """Calls `request` with a client and its number, on all shards at once."""

    def run(number):
        return request(service.shards[number % 3].client(), number)

    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        return list(pool.map(run, range(clients)))


def test_a_script_does_not_lack_memory_because_others_run(service):
    script = """for i = 1, 20 do local _ = redis.call('exists', KEYS[2]) end
        local texts = {}
        for i = 1, 140 do texts[i] = string.rep('x', 100000) .. i end
        return redis.call('incr', KEYS[1]) + redis.call('incr', KEYS[2])"""

    def request(_, number):
        keys = [f"{{{tag}}}{number}" for tag in (NEAR, FAR)]
        return service.shards[1].client().eval(script, 2, *keys)

    assert run_together(service, 10, request) == [2] * 10


def test_scripts_that_list_and_create_keys_take_turns(service, client):
    script = "return redis.call('set', 'job:' .. #redis.call('keys', 'job:*'), 1)"
    run_together(service, 24, lambda own, _: [own.eval(script, 0) for _ in range(2)])
    assert client.dbsize() == 48
