"""Slow queries run beside other clients, see one state, and end when their clients leave."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from harness import Cluster, wait_for
from resp import Connections

ACCOUNTS = 4000
BALANCE = 100
# The balance is not indexed, so this reads every document.
TOTAL = "FT.AGGREGATE accounts * LOAD 1 @balance GROUPBY 0 REDUCE SUM 1 @balance AS sum TIMEOUT 0"
# This builds a string of a megabyte many times for each document, which takes minutes.
ENDLESS = (
    "FT.AGGREGATE accounts * APPLY @owner AS s "
    + "APPLY format('%s%s',@s,@s) AS s " * 17
    + "APPLY upper(@s) AS s " * 50
    + "GROUPBY 0"
)
OWNED = "FT.SEARCH accounts @owner:{%s} NOCONTENT"


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    started = Cluster(tmp_path_factory.mktemp("slow") / "cluster", "hobbyist", ["--unrestricted"])
    try:
        started.start()
        yield started
    finally:
        started.stop()


@pytest.fixture
def client(node):
    client = node.client()
    client.response_callbacks.clear()
    client.flushall()
    # In a transaction, the limit also counts the time in which the node waits for a core.
    client.config_set("search-timeout", 5000, "search-timeout-max", 30000)

    pipeline = client.pipeline(transaction=False)
    run(pipeline, "FT.CREATE accounts PREFIX 1 account: SCHEMA owner TAG note TEXT")
    for number in range(ACCOUNTS):
        pipeline.hset(f"account:{number}", mapping={"owner": "ann", "balance": BALANCE})
    pipeline.execute()
    return client


@pytest.fixture
def connect(node):
    connections = Connections(node)
    yield lambda: connections.open(node.primary())
    connections.close()


def run(client, line):
    return client.execute_command(*line.split())


def wait_for_figure(node, name, value):
    client = node.client()
    wait_for(f"{name} of {value}", lambda: client.info("search")[f"search_{name}"] == value)


def start_endless(node, connect):
    connection = connect()
    connection.send(*ENDLESS.split(), "TIMEOUT", 0)
    wait_for_figure(node, "running_queries", 1)
    return connection


def test_other_clients_work_until_a_query_is_cancelled(node, client, connect):
    # Some of these share a thread with the query's connection.
    others = [connect() for _ in range(8)]
    endless = start_endless(node, connect)
    assert {other.call("PING") for other in others} == {"+PONG"}
    assert run(client, OWNED % "bob") == [0]
    assert client.hset("account:1", "owner", "bob") == 0
    assert client.hget("account:1", "owner") == b"bob"
    assert b"num_docs" in run(client, "FT.INFO accounts")

    # These must see the write, so they wait. The script's first attempt is undone.
    search, transaction, script = connect(), connect(), connect()
    search.send(*(OWNED % "bob").split())
    for line in "MULTI", "INCR transactions", OWNED % "bob", "EXEC":
        transaction.send(*line.split())
    body = "redis.call('INCR', 'scripts') return redis.pcall(unpack(ARGV))"
    script.send("EVAL", body, 0, *(OWNED % "bob").split())
    wait_for_figure(node, "waiting_requests", 3)
    assert client.mget("transactions", "scripts") == [None, None]

    endless.close()
    found = [":1", "account:1"]
    assert search.reply() == script.reply() == found
    assert [transaction.reply() for _ in range(4)][-1] == [":1", found]
    assert client.mget("transactions", "scripts") == [b"1", b"1"]
    for name in "running_queries", "waiting_requests", "backlog", "used_memory_queries":
        wait_for_figure(node, name, 0)


def test_a_setting_limits_timeout(client):
    client.config_set("search-timeout", 500, "search-timeout-max", 600)
    with pytest.raises(redis.ResponseError, match="Timeout limit"):
        run(client, f"{ENDLESS} TIMEOUT 600000")


def test_each_query_sees_one_state_while_transactions_run(node, client):
    is_done = threading.Event()

    def transfer():
        writer = node.client()
        while not is_done.is_set():
            source, target = random.sample(range(ACCOUNTS), 2)
            transaction = writer.pipeline().hincrby(f"account:{source}", "balance", -1)
            transaction.hincrby(f"account:{target}", "balance", 1).execute()

    def add_up(_):
        return {int(run(node.client(), TOTAL)[1][1]) for _ in range(4)}

    with ThreadPoolExecutor(18) as pool:
        writers = [pool.submit(transfer) for _ in range(2)]
        try:
            totals = set().union(*pool.map(add_up, range(16)))
        finally:
            is_done.set()
        for writer in writers:
            writer.result()
    assert totals == {ACCOUNTS * BALANCE}


def test_a_large_text_is_found_right_after_its_write(client):
    text = " ".join(f"w{number}" for number in range(30_000))
    for word in "first", "second":
        client.hset("account:0", "note", f"{text} {word}")
        assert run(client, "FT.SEARCH accounts first NOCONTENT")[0] == (word == "first")

    transaction = client.pipeline().hset("account:0", "note", f"{text} third")
    assert run(transaction, "FT.SEARCH accounts third NOCONTENT").execute()[1] == [1, b"account:0"]


def test_a_cursor_returns_every_row_once(node, client):
    rows, cursor = run(client, "FT.AGGREGATE accounts * LOAD 1 @__key WITHCURSOR COUNT 900")
    keys = [row[1] for row in rows[1:]]
    while cursor:
        rows, cursor = run(client, f"FT.CURSOR READ accounts {cursor}")
        keys += [row[1] for row in rows[1:]]
    assert sorted(keys) == sorted(client.keys())

    run(client, "FT.AGGREGATE accounts * WITHCURSOR COUNT 1 MAXIDLE 1")
    wait_for_figure(node, "cursors", 0)

    run(client, "FT.CREATE other PREFIX 1 other: SCHEMA owner TAG")
    run(client, "FT.AGGREGATE accounts * WITHCURSOR COUNT 1")
    run(client, "FT.DROPINDEX accounts")
    wait_for_figure(node, "cursors", 0)


@pytest.mark.parametrize("way", ["command", "abandoned", "temporary"])
def test_an_index_is_dropped_with_all_its_documents(way, node, client, connect):
    client.set("other", 1)
    if way == "command":
        assert run(client, "FT.DROPINDEX accounts DD") == b"OK"
        assert client.dbsize() == 1
    elif way == "abandoned":
        connection = connect()
        connection.send("FT.DROPINDEX", "accounts", "DD")
        wait_for("the first slice", lambda: client.dbsize() <= ACCOUNTS)
        connection.close()
    else:
        run(client, "FT.DROPINDEX accounts")
        run(client, "FT.CREATE brief PREFIX 1 account: TEMPORARY 1 SCHEMA owner TAG")

    wait_for_figure(node, "number_of_indexes", 0)
    assert client.keys() == [b"other"]
