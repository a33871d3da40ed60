"""Every node has the same documents, Bloom filters and search results, however it got its data."""

import itertools
import json
import re
import struct
from pathlib import Path

import pytest
import redis
from redis.commands.search.query import Query

from harness import Cluster, metrics, pontoon, wait_for
from resp import Connections

DOCUMENTS = 60
SCHEMA = (
    "$.color AS color TAG $.size AS size NUMERIC $.note AS note TEXT "
    "$.place AS place VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
)
# A document with this text is stored in several rows.
LONG_TEXT = "x" * 40_000
# Enough items to add layers to the filter.
ITEMS = [f"item {number}" for number in range(100)]


@pytest.fixture(scope="module")
def three_nodes(tmp_path_factory):
    started = Cluster(tmp_path_factory.mktemp("documents") / "cluster", "premium", [])
    try:
        started.start()
        yield started
    finally:
        started.stop()


@pytest.fixture
def cluster(three_nodes):
    """The shared cluster with fresh data, which was written through a standby."""
    three_nodes.wait_healthy()
    client = three_nodes.client(three_nodes.standby())
    client.flushall()
    write_data(client)
    return three_nodes


def write_data(client):
    """Creates one index before its keys and one after them, and edits some documents."""
    pipeline = client.pipeline(transaction=False)
    documents = pipeline.json()
    pipeline.execute_command(*f"FT.CREATE docs ON JSON PREFIX 1 doc: SCHEMA {SCHEMA}".split())
    for number in range(DOCUMENTS):
        color = "blue" if number % 20 else "red"
        document = {"color": color, "size": number, "note": "moored", "place": [number, 0]}
        documents.set(f"doc:{number}", "$", document)

    documents.merge("doc:7", "$", {"color": "red", "note": "sailing home"})
    pipeline.delete("doc:20").rename("doc:40", "doc:moved")
    documents.set("long", "$", {"list": [1], "text": LONG_TEXT})
    documents.arrappend("long", "$.list", 2.5, None)

    pipeline.hset("user:1", "city", "Oslo").hset("user:2", "city", "Bergen")
    pipeline.execute_command(*"FT.CREATE users PREFIX 1 user: SCHEMA city TAG".split())
    pipeline.execute_command("FT.ALIASADD", "people", "users")
    pipeline.execute_command("BF.RESERVE", "seen", 1e-9, 20)
    pipeline.execute_command("BF.MADD", "seen", *ITEMS)
    pipeline.execute()


def search(client, index, query, **parameters):
    return [found.id for found in client.ft(index).search(query, parameters or None).docs]


def check_data(client):
    red = Query("@color:{red}").sort_by("size")
    nearest = Query("@size:[0 21]=>[KNN 3 @place $to AS distance]").sort_by("distance")
    point = struct.pack("<2f", 20.4, 0)
    assert search(client, "docs", red) == ["doc:0", "doc:7", "doc:moved"]
    assert search(client, "docs", nearest, to=point) == ["doc:21", "doc:19", "doc:18"]
    assert search(client, "docs", "sails") == ["doc:7"]
    assert search(client, "people", "@city:{oslo}") == ["user:1"]

    assert client.json().get("long") == {"list": [1, 2.5, None], "text": LONG_TEXT}
    assert client.bf().mexists("seen", "other", *ITEMS) == [0] + [1] * len(ITEMS)


def caught_up_reader(cluster, standby):
    """A client whose reads the standby answers itself, once it has applied every write so far."""
    marker = cluster.client().time()
    cluster.client().set("marker", str(marker))

    reader = cluster.client(standby, single_connection_client=True)
    reader.readonly()
    wait_for("the standby to catch up", lambda: reader.get("marker") == str(marker).encode())
    return reader


def searches_run_by(node):
    count = re.search(r'pontoon_command_seconds_count\{command="ft.search"\} (\d+)', metrics(node))
    return int(count[1]) if count else 0


def search_metrics(node):
    found = re.findall(r"^pontoon_search_(\w+) (\d+)", metrics(node), re.MULTILINE)
    return {name: int(value) for name, value in found}


def test_a_standby_forwards_searches_until_readonly(cluster):
    standby = cluster.standby()
    before = searches_run_by(standby)
    check_data(cluster.client(standby))
    assert searches_run_by(standby) == before

    check_data(caught_up_reader(cluster, standby))
    wait_for("searches on the standby", lambda: searches_run_by(standby) > before)


def test_a_search_sees_the_writes_of_its_transaction_or_script(cluster):
    client = cluster.client()
    check_data(client)
    green = ["FT.SEARCH", "docs", "@color:{green}", "NOCONTENT"]

    transaction = client.pipeline()
    transaction.execute_command("JSON.SET", "doc:1", "$.color", '"green"')
    assert transaction.execute_command(*green).execute()[1] == [1, b"doc:1"]

    script = "redis.call('JSON.DEL', KEYS[1], '$.color') return redis.call(unpack(ARGV))"
    assert client.eval(script, 1, "doc:1", *green) == [0]


def test_a_search_needs_access_to_the_prefixes_of_its_index(cluster):
    cluster.command("ACL", "SETUSER", "clerk", "on", ">secret", "+@all", "~user:*", "~doc:7")
    clerk = cluster.client(username="clerk", password="secret")
    assert search(clerk, "users", "@city:{oslo}") == ["user:1"]
    with pytest.raises(redis.exceptions.NoPermissionError, match="prefixes"):
        search(clerk, "docs", "sails")


def test_writes_notify_subscribers(cluster, request):
    connections = Connections(cluster)
    request.addfinalizer(connections.close)
    cluster.command("CONFIG", "SET", "notify-keyspace-events", "Kd")
    subscriber = connections.open(cluster.standby())
    subscriber.call("PSUBSCRIBE", "__keyspace@0__:*")

    client = cluster.client()
    client.json().set("doc:1", "$.size", 5)
    assert client.json().set("doc:2", "$.size", 5, nx=True) is None
    client.json().delete("doc:3", "$.note")
    client.bf().add("seen", "new")

    for key, event in ("doc:1", "json.set"), ("doc:3", "json.del"), ("seen", "bloom.add"):
        assert subscriber.reply()[2:] == [f"__keyspace@0__:{key}", event]


def test_a_change_to_a_member_invalidates_a_tracked_document(cluster, request):
    connections = Connections(cluster)
    request.addfinalizer(connections.close)
    subscriber = connections.open(cluster.primary())
    subscriber.call("SUBSCRIBE", "__redis__:invalidate")
    reader = connections.open(cluster.primary())
    assert reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", subscriber.id) == "+OK"
    assert reader.call("JSON.GET", "doc:2", "$.size") == "[2]"

    for key in "doc:1", "doc:2":
        cluster.client().json().numincrby(key, "$.size", 1)
    assert subscriber.reply() == ["message", "__redis__:invalidate", ["doc:2"]]


def test_every_node_reports_its_indexes(cluster):
    def wait_for_metrics(**expected):
        def reported():
            for node in cluster.status()["nodes"]:
                assert search_metrics(node).items() >= expected.items()
            return True

        wait_for(f"every node to report {expected}", reported)

    # One document was deleted, and two hashes are indexed.
    wait_for_metrics(indexes=2, indexes_building=0, documents=DOCUMENTS + 1, unlinked_vectors=0)
    assert search_metrics(cluster.standby())["memory_bytes"] > 0

    assert cluster.client().json().set("doc:1", "$.size", "not a number")
    wait_for_metrics(documents=DOCUMENTS, indexing_failures=1)

    cluster.client().flushall()
    wait_for_metrics(indexes=0, documents=0, memory_bytes=0)


def test_a_promoted_standby_searches_and_indexes(cluster):
    old = cluster.kill_primary()
    # The supervisor restarts the killed node, which can win the election.
    if cluster.primary()["id"] == old["id"]:
        cluster.switch_over(cluster.standby())
    client = cluster.client(cluster.primary())
    check_data(client)

    client.json().set("doc:8", "$.note", "sunk")
    assert search(client, "docs", "sunk") == ["doc:8"]


def test_the_indexes_are_rebuilt_after_every_node_restarts(cluster):
    # The snapshot writes the data to the store, so that it is not only replayed from the log.
    cluster.admin("snapshot")
    cluster.stop()
    cluster.start()

    check_data(cluster.client())
    for standby in cluster.nodes("standby"):
        check_data(caught_up_reader(cluster, standby))
    cluster.admin("digest")


@pytest.mark.long
def test_a_switchover_prefers_a_standby_whose_indexes_are_ready(new_cluster):
    cluster = new_cluster("premium")
    client = cluster.client()
    wait_for("the index", lambda: client.execute_command(*"FT.CREATE i SCHEMA t TEXT".split()))
    text = " ".join(f"w{number}" for number in range(2000))
    for number in range(5000):
        client.hset(number, "t", text)

    # Each standby takes a turn, because the first choice among equals is always the same.
    primary = cluster.primary()
    for restarted, ready in itertools.permutations(cluster.nodes("standby")):
        wait_for("the indexes", lambda ready=ready: search_metrics(ready)["indexes_building"] == 0)
        cluster.admin("snapshot", "--node", restarted["id"])
        pontoon("cluster", "restart-node", "--dir", cluster.dir, "--node", restarted["id"])
        wait_for("a build", lambda node=restarted: search_metrics(node)["indexes_building"] == 1)

        cluster.admin("switchover")
        wait_for("the ready standby", lambda ready=ready: cluster.primary()["id"] == ready["id"])
        cluster.switch_over(primary)


@pytest.mark.long
def test_a_node_that_joins_by_snapshot_builds_the_indexes(new_cluster):
    small_log = ["--set=log_segment_bytes=1048576", "--set=store_flush_interval_ms=200"]
    cluster = new_cluster("hobbyist", *small_log)
    client = cluster.client()
    write_data(client)
    [written] = (node["applied"] for node in cluster.admin("status")["nodes"])

    def purged():
        client.set("filler", "x" * 200_000)
        return cluster.admin("log")["nodes"][0]["purged"] >= written

    wait_for("the log to be purged", purged)
    new = json.loads(pontoon("cluster", "add-node", "--dir", cluster.dir, "--output=json").stdout)
    addresses = ["--peer-addr", new["peer_addr"], "--client-addr", new["client_addr"]]
    cluster.admin("add", "--id", new["id"], *addresses)
    wait_for("the promotion", lambda: cluster.admin("promote", "--id", new["id"]))
    cluster.switch_over(new)

    assert "installing a snapshot" in (Path(cluster.primary()["dir"]) / "log/node.log").read_text()
    check_data(cluster.client())
    cluster.admin("digest")
