"""Transactions, commands and scripts whose keys are on several shards."""

import concurrent.futures
import random

import pytest
import redis

from harness import wait_for
from resp import CLOSED, Resp3, encode
from shards import KEYS, Sharded

LARGE = b"x" * (9 << 20)
FAR = 4_000_000_000_000

# Each capital letter stands for a key of one type, and K for any key.
TYPES = {"S": "string", "L": "list", "E": "set", "Z": "zset", "X": "stream"}
TYPES |= {"H": "hash", "P": "sketch", "G": "geo", "J": "json"}
NAMES = {letter: [f"{kind}:{n}" for n in range(4)] for letter, kind in TYPES.items()}
NAMES["K"] = [name for names in NAMES.values() for name in names]

SINGLE = """set S N; rpush L N N N; sadd E N N; zadd Z N N N N; xadd X I f N; hset H f N
    pfadd P N N; geoadd G N N N; json.set J $ N; xgroup create X g 0 mkstream; pexpireat K T
    hpexpireat H T fields 1 f; llen L; incr S; type K; ping; select 0; publish channel N; unwatch"""
SEVERAL = """mget S S K; mset S N S N; mset S N S; msetnx S N S N; msetex 2 S N S N xx keepttl
    msetex 2 S N S N pxat T; del K K; unlink K K; exists K K K; touch K K; lcs S S
    bitop or S S S; rename K K; rename X X; rename H H; renamenx L L; copy K K; copy J J replace
    lmove L L left right; rpoplpush L L; lmpop 3 L L L left count 2; lmpop 2 L L up
    smove E E N; sinter E E; sunion E E E; sdiff E E; sintercard 2 E E; sinterstore E E E
    sunionstore E E E; sdiffstore E E E; zunion 2 Z E withscores; zinter 2 Z Z; zdiff 2 Z Z
    zintercard 2 Z Z; zunionstore Z 2 Z Z weights 1 2; zinterstore Z 2 Z Z; zdiffstore Z 2 Z Z
    zrangestore Z Z 0 1; zmpop 2 Z Z min; pfcount P P; pfmerge P P P; json.mget J J $
    json.mset J $ N J $ N; geosearchstore G G fromlonlat 1 1 byradius 200 km
    georadius G 1 1 200 km store G; sort L by string:* get hash:*->f get #; sort L store L
    sort_ro L by hash:*->f; xread count 2 streams X X X 0 0 0; xread streams X X 0 0 0
    eval SWAP 3 K K K; eval FOLLOW 1 L; eval FAIL 0 S L"""
QUEUED = """blpop L L 0; brpop L L 0; blmpop 0 2 L L right; blmove L L left left 0
    brpoplpush L L 0; bzpopmin Z Z 0; bzpopmax Z Z 0; bzmpop 0 2 Z Z max
    xread block 0 streams X X $ 0; xreadgroup group g c count 1 streams X X > >"""
SCRIPTS = {
    "SWAP": "for i = 1, 3 do redis.pcall('rename', KEYS[i % 3 + 1], KEYS[i]) end",
    "FOLLOW": "return redis.call('incr', 'string:' .. (redis.call('lpop', KEYS[1]) or 0))",
    "FAIL": "redis.call('append', ARGV[1], 1) return redis.call('strlen', ARGV[2])",
}
READS = """type K; pexpiretime K; get K; lrange K 0 -1; smembers K; zrange K 0 -1 withscores
    hgetall K; hpexpiretime K fields 1 f; xrange K - +; xinfo groups K; json.get K"""


class Raw(Resp3):
    """Also reads binary strings, and sets, which it sorts."""

    def take(self, length):
        while len(self.buffer) < length + 2:
            self.fill()
        text = self.buffer[:length].decode("latin-1")
        del self.buffer[: length + 2]
        return text

    def parse(self):
        if not self.buffer:
            self.fill()
        if not self.buffer.startswith(b"~"):
            return super().parse()
        self.buffer[0] = ord("*")
        return sorted(super().parse())

    def run(self, commands):
        self.write(b"".join(encode(*command) for command in commands))
        return [self.reply() for _ in commands]


def templates(*texts):
    return [line.split() for text in texts for line in text.replace("\n", ";").split(";")]


def generate(rng, number, *texts):
    def fill(word):
        if word in NAMES:
            return rng.choice(NAMES[word if rng.random() < 0.95 else "K"])
        values = {"N": rng.randrange(4), "I": f"{number}-*", "T": FAR + number, **SCRIPTS}
        return values.get(word, word)

    return [fill(word) for word in rng.choice(templates(rng.choice(texts)))]


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cross") / "service"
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


@pytest.mark.parametrize(
    ("seed", "count"),
    [(1, 400), *(pytest.param(seed, 4000, marks=pytest.mark.long) for seed in range(2, 5))],
)
def test_three_shards_answer_as_one_node_does(service, new_cluster, seed, count):
    rng = random.Random(seed)
    with Raw(service.shards[seed % 3]) as sharded, Raw(new_cluster()) as single:

        def compare(commands):
            expected = single.run(commands)
            assert CLOSED not in expected and sharded.run(commands) == expected, commands

        compare([generate(rng, 1, SINGLE) for _ in range(100)])
        for number in range(1, count + 1):
            if rng.random() < 0.6:
                compare([generate(rng, number, SEVERAL)])
            else:
                queue = [generate(rng, number, SINGLE, SINGLE, SEVERAL, QUEUED) for _ in range(5)]
                watch = [generate(rng, number, "watch K K", "ping") for _ in range(2)]
                compare([*watch, generate(rng, number, SINGLE), ["multi"], *queue, ["exec"]])

            if number % 50 == 0:
                for key in NAMES["K"]:
                    compare([[key if w == "K" else w for w in read] for read in templates(READS)])
    assert all(service.own_keys())


def despite_lock_timeouts(request, *args):
    while True:
        try:
            return request(*args)
        except redis.ResponseError as error:
            if "locked" not in str(error):
                raise


def test_concurrent_transfers_keep_their_sum(service, client):
    client.mset(dict.fromkeys(KEYS, 100))

    def work(seed):
        rng, own = random.Random(seed), service.shards[seed % 3].client()

        def watched(pipeline):
            keys = rng.sample(KEYS, 2)
            for key in keys:
                pipeline.watch(key)
            source, target = map(int, pipeline.mget(keys))
            pipeline.multi()
            pipeline.mset({keys[0]: source - 1, keys[1]: target + 1})

        def transfer(source, target):
            own.pipeline().decr(source).incr(target).execute()
            own.eval("redis.call('decr', KEYS[1]) redis.call('incr', ARGV[1])", 1, source, target)
            own.transaction(watched)
            assert sum(map(int, own.pipeline().mget(KEYS).execute()[0])) == 300

        for _ in range(10):
            despite_lock_timeouts(transfer, *rng.sample(KEYS, 2))

    with concurrent.futures.ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(4)))


@pytest.mark.parametrize("changed", KEYS)
def test_a_watched_key_of_any_shard_fails_the_transaction(service, client, changed):
    watches = [["WATCH", key] for key in KEYS]
    transaction = [["MULTI"], ["INCR", KEYS[0]], ["EXEC"]]
    with Raw(service.shards[1]) as watcher:
        watcher.run(watches)
        client.set(changed, 0)
        assert watcher.run(transaction)[-1] is None
        assert watcher.run(watches + transaction)[-1] == [":1"]


def test_a_script_strays_within_a_pipeline_or_a_watched_transaction(service):
    def script(step):
        source = f"redis.call('incr', KEYS[1]) return redis.call('incrby', '{KEYS[0]}', {step})"
        return ["EVAL", source, 1, KEYS[2]]

    with Raw(service.shards[1]) as raw:
        assert raw.run([script(1), ["GET", KEYS[2]], script(1)]) == [":1", "1", ":2"]
        assert raw.run([["MULTI"], script(10), ["EXEC"]])[-1] == [":12"]
        assert raw.run([["WATCH", KEYS[2]], ["MULTI"], script(100), ["EXEC"]])[-1] == [":112"]
        assert raw.call("GET", KEYS[2]) == "4"


@pytest.mark.parametrize("keys", [KEYS[2:], KEYS], ids=["one", "three"])
def test_exec_names_the_reason_for_which_another_shard_refuses_it(service, client, keys):
    with Raw(service.shards[1]) as raw:
        assert raw.run([["MULTI"], *(["INCR", key] for key in keys)])[-1] == "+QUEUED"
        client.config_set("min-replicas-to-write", 1)
        reply = raw.call("EXEC")
        client.config_set("min-replicas-to-write", 0)
    assert "because of: NOREPLICAS" in reply and client.dbsize() == 0


def test_wait_can_be_part_of_a_transaction(client):
    assert client.pipeline().incr(KEYS[0]).wait(1, 0).execute() == [1, 0]


def test_large_values_stay_where_they_are(client):
    source, target, other = KEYS
    client.rpush(source, "first", "second", LARGE)
    client.rpush(target, LARGE)

    assert client.lmove(source, target, "LEFT", "RIGHT") == b"first"
    assert client.lmpop(3, other, source, target, direction="LEFT")[1] == [b"second"]
    assert not client.msetnx(dict.fromkeys(KEYS, 1))
    assert client.eval("return redis.call('llen', KEYS[1])", 2, target, other) == 2

    with pytest.raises(redis.ResponseError, match=r"8 MiB.*hash tag"):
        client.rename(source, other)
    assert client.eval("return redis.call('llen', KEYS[1])", 2, source, target) == 1
    assert [client.llen(key) for key in KEYS] == [1, 2, 0]


def test_each_undeclared_key_can_lead_to_the_next(client):
    client.mset({f"next:{n}": n + 1 for n in range(300)})
    total = "local n = 0 for i = 0, 299 do n = n + redis.call('exists', 'next:' .. i) end return n"
    assert client.eval(total, 0) == 300

    chain = "local n = 0 while n do n = redis.call('getdel', 'next:' .. n) end"
    client.eval(chain, 0)
    assert client.dbsize() == 0


def test_a_script_cannot_borrow_a_key_that_its_user_may_not_use(service, client):
    client.execute_command("ACL SETUSER", "narrow", "on", ">secret", "~[bd]", "+@all")
    client.mset(dict.fromkeys(KEYS, 1))
    narrow = service.client(username="narrow", password="secret")

    script = "return redis.call('get', ARGV[1])"
    assert narrow.eval(script, 1, "b", "d") == b"1"
    with pytest.raises(redis.ResponseError, match="ACL failure"):
        narrow.eval(script, 2, "b", "d", "a")


def test_borrowed_keys_notify_and_invalidate(service, client):
    client.sadd(KEYS[0], "member")
    client.config_set("notify-keyspace-events", "Kg")
    with Raw(service) as subscriber, Raw(service) as cache:
        subscriber.call("PSUBSCRIBE", "__keyspace@0__:*")
        cache.call("CLIENT", "TRACKING", "ON")
        assert cache.call("SUNION", *KEYS) == ["member"]

        client.rename(KEYS[0], KEYS[2])
        assert sorted(subscriber.reply()[3] for _ in range(2)) == ["rename_from", "rename_to"]
        assert {cache.reply()[1][0] for _ in range(2)} == {KEYS[0], KEYS[2]}


@pytest.mark.long
def test_renames_between_slots_do_not_starve_a_move(launch):
    growing = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    own = growing.client()
    own.mset({f"filler:{n}": n for n in range(50_000)})
    own.rpush("name:0", "a", "b")

    number = 0
    with concurrent.futures.ThreadPoolExecutor() as pool:
        resharding = pool.submit(growing.reshard, 3)
        while not resharding.done():
            own.rename(f"name:{number}", f"name:{number + 1}")
            number += 1
        resharding.result()
    assert own.lrange(f"name:{number}", 0, -1) == [b"a", b"b"] and own.dbsize() == 50_001
