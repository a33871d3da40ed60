"""A service with shards answers search commands as a service without shards does."""

import contextlib
import json
import random
import struct
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest
import redis
from test_region_shards import start_pair, wait_equal

from harness import Cluster, wait_for
from shards import CLUSTER_PROTOCOL, UNDER_LOAD, Sharded, suspended

WORDS = "boat boats boating sail sailing net harbor harbors paint red blue old".split()
SCHEMA = """title TEXT WEIGHT 2 SORTABLE body TEXT tags TAG price NUMERIC number NUMERIC place GEO
    v VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2
    w VECTOR HNSW 8 TYPE FLOAT32 DIM 4 DISTANCE_METRIC COSINE EF_RUNTIME 200"""
VECTOR = struct.pack("4f", 0.5, 0.25, 0.75, 0.1)
PARAMS = ["PARAMS", 2, "v", VECTOR]
SCORERS = "BM25STD BM25STD.NORM BM25STD.TANH BM25 TFIDF TFIDF.DOCNORM DISMAX DOCSCORE".split()


def search(query, options=""):
    return ["FT.SEARCH", "boats", query, *options.split(), *PARAMS, "DIALECT", 2, "TIMEOUT", 0]


def aggregate(query, steps):
    return ["FT.AGGREGATE", "boats", query, *steps.split(), *PARAMS, "DIALECT", 2, "TIMEOUT", 0]


def hybrid(options):
    return [*f"FT.HYBRID boats SEARCH sail VSIM @v $v {options} TIMEOUT 0".split(), *PARAMS]


# Insertion order breaks the ties of these, so they are the same only until documents move.
WITH_TIES = [
    search("*"),
    search("*", "LIMIT 100 7"),
    search("@tags:{red}", "LIMIT 0 200 RETURN 1 title"),
    search("boat", "SORTBY title DESC WITHSORTKEYS WITHSCORES LIMIT 3 50"),
    search("sail", "HIGHLIGHT SUMMARIZE LEN 2 RETURN 1 body"),
    search('"red boat" | (har* ~%pant%) -old', "WITHSCORES LIMIT 2 60 NOCONTENT"),
    *(search("boat | sai*", f"SCORER {scorer} WITHSCORES RETURN 1 title") for scorer in SCORERS),
    search("net=>[KNN 12 @v $v]", "SCORER BM25STD.NORM WITHSCORES LIMIT 2 5"),
    search("@place:[10 50 150 km]", "INKEYS 4 boat:1 boat:2 boat:3 boat:4"),
    aggregate("*", "LOAD * LIMIT 5 20"),
    aggregate("boat", "ADDSCORES LOAD 1 @__key SORTBY 2 @__score DESC MAX 15 LOAD 1 @body"),
    aggregate("*", "FILTER @price>20 LIMIT 4 30 FILTER @number>25"),
    aggregate("*", "GROUPBY 1 @tags REDUCE FIRST_VALUE 1 @title REDUCE STDDEV 1 @price"),
    hybrid(""),
    hybrid("KNN 2 K 30 YIELD_SCORE_AS near COMBINE LINEAR 2 WINDOW 25 LOAD * LIMIT 3 30"),
    hybrid("RANGE 2 RADIUS 0.3 FILTER @tags:{red} GROUPBY 1 @tags REDUCE COUNT 0"),
]
# A move can also reorder the fields of a hash, so these name the fields that they return.
WITHOUT_TIES = [
    search("*", "LIMIT 0 0"),
    search("nothing"),
    search("boat | har*", "WITHSCORES SORTBY number DESC LIMIT 0 200 RETURN 1 price"),
    search("@price:[10 60] -old", "SORTBY number LIMIT 35 5 RETURN 2 body tags"),
    search("*=>[KNN 7 @v $v AS distance]", "RETURN 2 distance v"),
    search("*=>[KNN 60 @w $v AS distance]", "SORTBY distance LIMIT 5 40 RETURN 1 distance"),
    search("@tags:{blue}=>[KNN 9 @w $v]", "SORTBY number NOCONTENT"),
    search("*=>[KNN 9 @v $v]", "LIMIT 0 0"),
    search("@v:[VECTOR_RANGE 0.2 $v]=>{$YIELD_DISTANCE_AS: distance}", "SORTBY distance NOCONTENT"),
    search("@unknown:x"),
    aggregate("*", "GROUPBY 1 @tags REDUCE COUNT 0 REDUCE SUM 1 @number REDUCE TOLIST 1 @title"),
    aggregate("*", "APPLY @number*2 AS twice FILTER @twice>99 SORTBY 2 @twice DESC LIMIT 2 5"),
    aggregate("*=>[KNN 20 @v $v]", "FILTER @price>50 LOAD 1 @__key"),
    aggregate("nothing", "GROUPBY 0 REDUCE COUNT 0"),
    ["FT.SEARCH", "crew", "@age:[30 +inf]", "SORTBY", "age", "DIALECT", 3],
    ["FT.AGGREGATE", "crew", "*", "LOAD", 1, "$.name", "SORTBY", 1, "@age", "MAX", 4],
    ["FT.EXPLAIN", "boats", "@body:paint -@tags:{red}"],
    ["FT.EXPLAINCLI", "boats", "@title:net"],
    ["FT.TAGVALS", "boats", "tags"],
    ["FT._LIST"],
    ["FT.SEARCH", "unknown", "*"],
    ["FT.INFO", "unknown"],
]


def raw_client(service, **options):
    client = service.client(single_connection_client=True, **options)
    client.response_callbacks.clear()
    return client


def call(client, *command):
    """Returns a reply without the time that it took, or the text of an error."""
    try:
        reply = client.execute_command(*command)
    except redis.ResponseError as error:
        return str(error)

    if command[0] != "FT.HYBRID":
        return reply
    return reply[:-1] if isinstance(reply, list) else reply | {b"execution_time": 0}


def info(client, index="boats"):
    reply = client.execute_command("FT.INFO", index)
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2], strict=True))


def fill(client, count=150):
    client.execute_command("FT.CREATE", "boats", "PREFIX", 1, "boat:", "SCHEMA", *SCHEMA.split())
    client.execute_command(*"FT.CREATE crew ON JSON SCHEMA $.age AS age NUMERIC".split())

    generator = random.Random(1)
    for number in [*range(count), 3, 17]:
        vector = struct.pack("4f", *(generator.random() for _ in range(4)))
        fields = {
            "title": generator.choice(WORDS).title(),
            "body": " ".join(generator.choices(WORDS, k=generator.randint(1, 8))),
            "tags": generator.choice(["red", "blue", "red,blue", f"rare{number}"]),
            "price": generator.random() * 100,
            "number": number,
            "place": f"{generator.uniform(9, 11):.3f},{generator.uniform(49, 51):.3f}",
        }
        client.hset(f"boat:{number}", mapping=fields | {"v": vector, "w": vector})

    for number in range(20):
        sailor = json.dumps({"name": f"sailor {number}", "age": 20 + number})
        client.execute_command("JSON.SET", f"sailor:{number}", "$", sailor)


def assert_same(client, reference, commands):
    for command in commands:
        assert call(client, *command) == call(reference, *command), command


@pytest.fixture(scope="module")
def services(tmp_path_factory):
    directory = tmp_path_factory.mktemp("search")
    single = Cluster(directory / "single", "hobbyist", [])
    sharded = Sharded(directory / "sharded", "hobbyist", 3, ["--unrestricted"])
    try:
        single.start()
        sharded.start()
        fill(single.client())
        fill(sharded.client())
        yield single, sharded
    finally:
        single.stop()
        sharded.stop()


@pytest.fixture
def single(services):
    return services[0]


@pytest.fixture
def sharded(services):
    return services[1]


@pytest.mark.parametrize(("shard", "protocol"), [(0, 2), (2, 3)])
def test_queries_reply_as_on_one_node(single, sharded, shard, protocol):
    client = raw_client(sharded.shards[shard], protocol=protocol)
    reference = raw_client(single, protocol=protocol)
    uses = info(client)[b"number_of_uses"]
    assert isinstance(call(client, *WITH_TIES[3]), list | dict)
    assert info(client)[b"number_of_uses"] == uses + 1

    assert_same(client, reference, WITH_TIES + WITHOUT_TIES)
    errors = [command for command in WITH_TIES if isinstance(call(reference, *command), str)]
    assert errors == []

    for name in b"index_definition", b"attributes", b"num_docs", b"num_records", b"indexing":
        assert info(client)[name] == info(reference)[name]
    assert sharded.client().info("search")["search_number_of_indexes"] == 2


def test_any_shard_reads_a_cursor(single, sharded):
    def pages(clients):
        page, cursor = call(clients[-1], *aggregate("*", "LOAD 1 @__key WITHCURSOR COUNT 40"))
        yield page
        for client in clients:
            page, cursor = call(client, "FT.CURSOR", "READ", "boats", cursor)
            yield page
        assert cursor == 0

    expected = list(pages([raw_client(single)] * 3))
    assert list(pages([raw_client(shard) for shard in sharded.shards])) == expected


def test_definitions_reach_all_shards(sharded):
    first, second, third = map(raw_client, sharded.shards)
    keys = [f"note:{number}" for number in range(120)]
    for key in keys:
        first.hset(key, mapping={"text": "hello", "kind": "short"})

    assert call(second, *"FT.CREATE notes PREFIX 1 note: SCHEMA text TEXT".split()) == b"OK"
    assert call(third, *"FT.CREATE notes SCHEMA text TEXT".split()) == "Index already exists"
    assert call(third, *"FT.ALTER notes SCHEMA ADD kind TAG".split()) == b"OK"
    assert call(first, "FT.ALIASADD", "latest", "notes") == b"OK"
    assert call(second, "FT.SEARCH", "latest", "@kind:{short}", "LIMIT", 0, 0) == [120]

    assert call(third, "FT.DROPINDEX", "latest", "DD") == b"OK"
    assert first.exists(*keys) == 0
    assert call(second, "FT.SEARCH", "latest", "*") == "Unknown index name"
    assert "TEMPORARY" in call(second, *"FT.CREATE brief TEMPORARY 9 SCHEMA text TEXT".split())


def test_transactions_and_scripts_cannot_search_one_shard(sharded):
    client = sharded.client()
    with pytest.raises(redis.ResponseError, match="covers all shards"):
        client.pipeline().execute_command("FT.SEARCH", "boats", "*").execute()
    for key in "b", "a":
        with pytest.raises(redis.ResponseError, match="covers all shards"):
            client.eval("return redis.call('FT.SEARCH', 'boats', '*')", 1, key)


def test_a_search_sees_a_transaction_across_shards(sharded):
    client = raw_client(sharded)
    call(client, *"FT.CREATE pairs PREFIX 1 pair: SCHEMA round NUMERIC".split())
    for number in range(10):
        transaction = sharded.client().pipeline()
        for key in "bda":
            transaction.hset(f"pair:{{{key}}}", "round", number)
        transaction.execute()
        assert call(client, "FT.SEARCH", "pairs", f"@round:[{number} +inf]", "LIMIT", 0, 0) == [3]
    assert call(client, "FT.DROP", "pairs") == b"OK"


def test_acls_apply_to_users_but_not_to_the_operator(sharded):
    admin = sharded.client()
    admin.execute_command(*"ACL SETUSER reader on >secret ~boat:* +@read +@search".split())
    reader = raw_client(sharded.shards[1], username="reader", password="secret")
    assert call(reader, *WITHOUT_TIES[0]) == [150]
    assert call(reader, "FT._LIST") == [b"boats"]
    assert "every key under" in call(reader, "FT.SEARCH", "crew", "*")
    assert "every key under" in call(reader, "FT.DROPINDEX", "crew", "DD")

    admin.execute_command("ACL", "SETUSER", "default", "-ft.search")
    try:
        assert "150" in str(sharded.shards[1].command("FT.SEARCH", "boats", "*", "LIMIT", 0, 0))
    finally:
        admin.execute_command("ACL", "SETUSER", "default", "+ft.search")


def test_a_query_fails_without_a_shard(sharded):
    client = raw_client(sharded.shards[0])
    with suspended(sharded.shards[2]), pytest.raises(redis.ResponseError, match="shard 2"):
        client.execute_command(*WITHOUT_TIES[0])
    wait_for("the shard", lambda: call(client, *WITHOUT_TIES[0]) == [150])


def test_a_cluster_client_searches_all_shards(single, launch):
    service = launch(Sharded, "hobbyist", 2, [CLUSTER_PROTOCOL])
    cluster = service.cluster_client()
    fill(cluster)
    assert cluster.ft("boats").search("*").total == 150

    client = raw_client(service.shards[1])
    assert_same(client, raw_client(single), WITH_TIES[:6] + WITHOUT_TIES[:6])
    with pytest.raises(redis.exceptions.MovedError):
        client.get("b")

    # The flush of one shard drops its copy of the definition, which the next query restores.
    client.flushall()
    remaining = len(service.shards[0].client().keys("boat:*"))
    assert call(client, *WITHOUT_TIES[0]) == [remaining]


def keep_comparing(client, expected, stop):
    """Returns the number of replies, all of which must be the expected ones."""
    count = 0
    while not stop.is_set():
        for command, reply in zip(WITHOUT_TIES, expected, strict=True):
            try:
                assert call(client, *command) == reply, command
                assert info(client)[b"num_docs"] == 150
                count += 1
            except redis.ConnectionError:
                continue
    return count


def test_queries_stay_whole_while_shards_come_and_go(single, launch):
    service = launch(Sharded, "hobbyist", 1)
    # The indexes are then stored under another number on shard 0 than on the new shards.
    service.client().swapdb(0, 1)
    fill(service.client())
    client = raw_client(service)
    expected = [call(raw_client(single), *command) for command in WITHOUT_TIES]

    stop = Event()
    with ThreadPoolExecutor() as pool:
        comparing = pool.submit(keep_comparing, client, expected, stop)
        try:
            for count in 3, 1:
                service.reshard(count)
                assert_same(raw_client(service), raw_client(single), WITHOUT_TIES)
        finally:
            stop.set()
        assert comparing.result() > 0


@pytest.mark.long
def test_indexes_survive_failovers_and_a_restart(single, launch):
    service = launch(Sharded, "business", 2, UNDER_LOAD)
    fill(service.client())
    for shard in service.shards:
        shard.kill_primary()
        service.wait_healthy()
        assert_same(raw_client(service), raw_client(single), WITHOUT_TIES)

    reader = raw_client(service.shards[1], node=service.shards[1].standby())
    reader.readonly()
    assert_same(reader, raw_client(single), WITHOUT_TIES)

    service.stop()
    service.start()
    assert_same(raw_client(service), raw_client(single), WITHOUT_TIES)


@pytest.mark.long
def test_a_standby_region_answers_queries(single, launch):
    with contextlib.ExitStack() as stack:
        east, west, _ = start_pair(launch, stack, 2)
        fill(east.client())
        wait_equal(east, west)

        standby = raw_client(west)
        assert_same(standby, raw_client(single), WITHOUT_TIES)
        with pytest.raises(redis.ReadOnlyError):
            standby.execute_command("FT.DROPINDEX", "boats")
