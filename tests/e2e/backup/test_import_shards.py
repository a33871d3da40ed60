"""Live imports into and from a service with shards, and exports of all its shards."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_import_live import (
    CHECKPOINT,
    LIBRARY,
    NOTIFY,
    TAGS,
    assert_same_once_expired,
    following,
    import_once,
    import_under_writes,
    start_cluster,
    synchronize,
    wait_for_saved_offsets,
    writing,
)

from datasets import assert_same, fill, raw
from harness import Peer, pontoon, wait_for
from shards import KEYS, Sharded

long = pytest.mark.long

# The tags {b}, {d} and {a} are on different shards. Each result feeds a later command.
ACROSS_SHARDS = """
MSET {a}1 x {b}1 yy {d}1 zzz; MSETNX {a}2 1 {b}2 2; MSETNX {a}2 no {d}2 no
PEXPIREAT {a}1 4102444800000; RENAME {a}1 {b}3; APPEND {b}3 !; RENAMENX {b}3 {d}3
COPY {d}3 {a}3; BITOP OR {a}bits {b}1 {d}1; DEL {b}1 {d}1 {a}absent
RPUSH {a}l 1 2 3 4; RPOPLPUSH {a}l {b}l; LMOVE {a}l {b}l LEFT RIGHT
BLMOVE {b}l {d}l RIGHT LEFT 1; BRPOPLPUSH {d}l {a}l 1; LSET {a}l 1 5
SADD {a}s 1 2 3; SMOVE {a}s {b}s 1; SMOVE {a}s {b}s absent
SUNIONSTORE {d}s {a}s {b}s; SDIFFSTORE {a}s {d}s {a}s; SINTERSTORE {b}s {a}s none
ZADD {a}z 1 1 2 9; ZUNIONSTORE {b}z 2 {a}z {d}s WEIGHTS 2 3; ZRANGESTORE {d}z {b}z 0 1
PFADD {a}h 1 2; PFADD {b}h 3; PFMERGE {b}h {a}h
MSET w1 3 w2 2 w3 1; HSET h1 f one; SORT {d}s BY w* GET # GET h*->f STORE {d}sorted; DEL w1
"""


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
    shared.client().function_flush()
    return shared


@pytest.fixture
def follow(service):
    with following(service) as start:
        yield start


def write_across_shards(client, transaction):
    pipe = raw(client).pipeline(transaction=transaction)
    for line in ACROSS_SHARDS.strip().replace("\n", ";").split(";"):
        pipe.execute_command(*line.split())
    pipe.execute()


def load_into_redis(launch, file):
    peer = launch(Peer, "redis-8.8", ["--dbfilename", file.name], directory=file.parent)
    wait_for("the file to be loaded", lambda: peer.client().ping())
    return peer


@pytest.mark.parametrize(
    ("name", "method"),
    [
        ("redis-8.8", "psync"),
        pytest.param("redis-6.2", "psync", marks=long),
        pytest.param("valkey-9.1", "psync", marks=long),
        pytest.param("redis-8.8", "scan", marks=long),
    ],
)
def test_one_server_is_imported_under_writes(service, new_peer, follow, name, method):
    peer = new_peer(name, *NOTIFY)
    service.client().mset(dict.fromkeys(KEYS, "old"))
    flags = ["--flush", "--method", method]
    report = import_under_writes([peer], [""], service, lambda: follow(peer.uri, *flags))
    assert report["method"] == method and all(service.own_keys())


@pytest.mark.parametrize("transaction", [True, pytest.param(False, marks=long)])
def test_commands_across_shards_have_the_same_effect(service, new_peer, follow, transaction):
    peer = new_peer()
    source = peer.client()
    source.mset(dict.fromkeys(KEYS, "flushed"))
    running = follow(peer.uri)
    synchronize(peer, service)

    peer.client(db=3).flushall()
    source.function_load(LIBRARY)
    write_across_shards(source, transaction)
    peer.client(db=3).flushdb()

    running.cut_over()
    assert_same(peer, service)
    assert [service.client().fcall("seven", 1, key) for key in KEYS] == [7] * 3


def test_all_databases_are_imported(service, new_peer, follow):
    peer = new_peer()
    for db in (0, 3):
        peer.client(db=db).mset(dict.fromkeys(KEYS, db))
    running = follow(peer.uri)
    synchronize(peer, service)

    source = peer.client(db=2)
    source.mset(dict.fromkeys(KEYS, "flushed"))
    source.flushdb()
    write_across_shards(source, transaction=False)
    source.copy("{d}3", "b", destination_db=3, replace=True)
    peer.client(db=3).append("b", "?")
    peer.client(db=3).move("b", 4)
    peer.client().incr("b")

    running.cut_over()
    assert_same(peer, service)


def test_a_swap_of_databases_ends_an_import(service, new_peer, follow):
    peer = new_peer()
    running = follow(peer.uri)
    synchronize(peer, service)
    peer.client().swapdb(0, 1)
    assert "has run SWAPDB" in running.wait(1)


@pytest.mark.parametrize("write", ["SET {} value", "HSET {} field value"], ids=["SET", "HSET"])
def test_renames_need_few_round_trips(service, new_peer, follow, write):
    peer = new_peer()
    running = follow(peer.uri)
    synchronize(peer, service)
    service.client().config_resetstat()

    pipe = peer.client().pipeline(transaction=False)
    for number in range(2000):
        pipe.execute_command(*write.format("temporary").split())
        pipe.rename("temporary", f"key:{number % 30}")
    pipe.execute()
    synchronize(peer, service)

    # A stage ends its transactions with EXEC, and reads its inputs with DUMP.
    calls = service.client().info("commandstats")
    for name in ("cmdstat_exec", "cmdstat_dump"):
        assert calls.get(name, {"calls": 0})["calls"] < 100
    running.cut_over()
    assert_same(peer, service)


def test_redis_loads_an_export_of_all_shards(service, launch, tmp_path):
    fill(service.client())
    service.client(db=1).mset(dict.fromkeys(KEYS, 1))
    service.client().function_load(LIBRARY)
    file = tmp_path / "export" / "all.rdb"
    file.parent.mkdir()
    pontoon("export", file, "--dir", service.dir)

    peer = load_into_redis(launch, file)
    assert_same(service, peer)
    assert peer.client().fcall("seven", 0) == 7


def test_given_addresses_must_be_those_of_the_shards(service, tmp_path):
    about = service.status()
    addresses = [f"localhost:{shard.status()['port']}" for shard in service.shards]

    def export(listed):
        flags = ["--service", about["uri"], "--ca", about["ca"], "--shard-addresses"]
        return pontoon("export", tmp_path / "all.rdb", *flags, ",".join(listed), check=False)

    assert "has 3 shards" in export(addresses[:2]).stderr
    assert "is not shard 0" in export(reversed(addresses)).stderr
    assert export(addresses).returncode == 0


def test_a_dry_run_finds_a_shard_that_a_hash_tag_would_fill(service, new_peer):
    peer = new_peer()
    peer.client().mset({f"{{a}}{n}": bytes(100_000) for n in range(30)})
    needed = import_once(peer.uri, service, "--dry-run")["estimated_memory_bytes"]
    preview = import_once(peer.uri, service, "--dry-run", "--maxmemory", needed + 1000, code=3)
    assert preview["problems"][0].startswith("in shard 2, ")


@long
@pytest.mark.parametrize("method", ["psync", "scan"])
def test_a_cluster_is_imported_and_a_flush_concerns_one_master(service, new_peer, follow, method):
    peers = start_cluster(new_peer, "redis-7.2", *NOTIFY)
    for peer, tag in zip(peers, TAGS, strict=True):
        fill(peer.client(), tag)
    # The last master's slots are on two of the service's shards.
    peers[2].client().set(KEYS[1], "flushed")

    with writing(peers, TAGS) as advance:
        running = follow(peers[0].uri, "--method", method)
        synchronize(peers[2], service, TAGS[2])
        peers[2].client().flushall()
        advance()
        running.cut_over()
        assert_same_once_expired(peers, service, exact=False)


@long
def test_an_import_prevents_a_resharding_and_resumes_after_a_crash(service, new_peer, follow):
    peer = new_peer("redis-7.2", "--repl-backlog-size", "64mb")
    with writing([peer]) as advance:
        running = follow(peer.uri)
        wait_for_saved_offsets([peer], service)
        refused = pontoon("cluster", "reshard", 2, "--dir", service.dir, check=False)
        assert "finish that import first" in refused.stderr

        service.shards[1].kill_primary()
        assert "to resume" in running.wait(1)
        service.wait_healthy()
        advance()

        assert follow(peer.uri).cut_over()["resumed_at"] is not None
        assert_same_once_expired([peer], service, exact=False)


@long
def test_an_import_starts_over_after_a_resharding(launch, new_peer):
    service, peer = launch(Sharded, "hobbyist", 2, ["--unrestricted"]), new_peer()
    with following(service) as start:
        running = start(peer.uri)
        wait_for_saved_offsets([peer], service)
        running.process.terminate()
        running.wait(1)

    service.reshard(3)
    assert service.client().exists(CHECKPOINT)
    assert "not those of the interrupted import" in import_once(peer.uri, service, code=1)


@long
@pytest.mark.parametrize("count", [1, 3])
def test_a_service_for_cluster_drivers_is_imported_into(launch, new_peer, count):
    service = launch(Sharded, "hobbyist", count, ["--unrestricted", "--set=redirect=true"])
    peer = new_peer()
    with following(service) as start:
        running = start(peer.uri)
        peer.client().set(KEYS[0], "copied")
        wait_for("the copy", lambda: service.shards[0].command("GET", KEYS[0]) == "copied")
        write_across_shards(peer.client(), transaction=True)
        running.cut_over()

    service.client().config_set("redirect", "no")
    assert_same(peer, service)


@long
def test_a_large_key_is_renamed_across_tiered_shards(launch, new_peer):
    service = launch(Sharded, "hobbyist", 3, ["--unrestricted", "--set=tiered=yes"])
    peer = new_peer()
    for _ in range(120):
        peer.client().rpush(KEYS[0], *(os.urandom(100) for _ in range(1000)))

    with following(service) as start:
        running = start(peer.uri)
        wait_for_saved_offsets([peer], service)
        peer.client().rename(KEYS[0], KEYS[1])
        peer.client().rpoplpush(KEYS[1], KEYS[2])
        running.cut_over()
    assert_same(peer, service)


@long
@pytest.mark.parametrize("method", ["psync", "scan"])
def test_a_service_with_shards_is_a_source(service, launch, method):
    target = launch(Sharded, "hobbyist", 2, ["--unrestricted"])
    about = service.status()
    service.client().config_set("notify-keyspace-events", "EA")
    fill(service.client())

    with following(target) as start:
        flags = ["--source-ca", about["ca"], "--method", method, "--pause", 1]
        with counting(service):
            running = start(about["uri"], *flags)
            for key in KEYS:
                synchronize(service, target, f"{{{key}}}")
        if method == "scan":
            write_across_shards(service.client(), transaction=False)
        assert len(running.cut_over()["shards"]) == 3
    assert_same(service, target, exact=False)


@long
def test_a_source_with_shards_replicates_commands_across_them(service, new_cluster):
    about, target = service.status(), new_cluster("hobbyist")
    client = service.client(db=1)
    client.rpush(KEYS[0], 1, 2)
    with following(target) as start:
        running = start(about["uri"], "--source-ca", about["ca"], "--pause", 1)
        wait_for("all copies", lambda: b";" in (target.client().get(CHECKPOINT) or b""))
        client.copy(KEYS[0], KEYS[2], destination_db=2)
        client.lmove(KEYS[0], KEYS[1])
        client.rename(KEYS[0], KEYS[2])
        running.cut_over()
    assert_same(service, target)


@long
def test_a_large_change_across_the_shards_of_a_source_ends_its_replication(service, new_cluster):
    about, target = service.status(), new_cluster("hobbyist")
    # Beside a RENAME, the insertion is replicated as the whole list, which exceeds 16 MiB.
    client = service.client()
    client.rpush("{b}list", *[bytes(1 << 20)] * 17, "last")
    client.set(KEYS[0], 1)
    with following(target) as start:
        running = start(about["uri"], "--source-ca", about["ca"])
        wait_for("all copies", lambda: b";" in (target.client().get(CHECKPOINT) or b""))
        client.pipeline().linsert("{b}list", "before", "last", 1).rename(*KEYS[:2]).execute()
        assert "--method scan" in running.wait(1)


@contextlib.contextmanager
def counting(service):
    """Keeps incrementing a key on each shard, in one transaction."""
    stop = threading.Event()

    def count():
        client = service.client()
        while not stop.is_set():
            client.pipeline().incr(KEYS[0]).incr(KEYS[1]).incr(KEYS[2]).execute()

    with ThreadPoolExecutor() as pool:
        workers = [pool.submit(count) for _ in range(3)]
        try:
            yield
        finally:
            stop.set()
        for worker in workers:
            worker.result()


@long
def test_a_console_imports_and_downloads_all_shards(new_console, new_peer, launch, tmp_path):
    console, peer = new_console(), new_peer("redis-7.4")
    service_id = console.create("hobbyist", "wide", shards=3)
    service = console.service(service_id)
    fill(peer.client())
    peer.client(db=1).mset(dict.fromkeys(KEYS[:2], 1))

    def download(name):
        file = tmp_path / name / "all.rdb"
        file.parent.mkdir()
        pontoon("service", "export", "wide", file, "--dir", console.dir)
        return load_into_redis(launch, file)

    pontoon("service", "import", "wide", "--source", peer.uri, "--dir", console.dir)
    synchronize(peer, service)
    pontoon("service", "cut-over", "wide", "--dir", console.dir)
    wait_for("the cut-over", lambda: "the data is complete" in str(console.events(service_id)))
    assert_same(peer, download("imported"))

    with counting(service):
        for number in range(10):
            acknowledged = int(wait_for("a transaction", lambda: service.client().get(KEYS[2])))
            counts = set(download(f"busy{number}").client().mget(KEYS))
            assert len(counts) == 1 and int(counts.pop()) >= acknowledged


@long
def test_an_import_recreates_search_indexes(service, new_cluster, follow):
    source = new_cluster("hobbyist", "--unrestricted")
    source.client().execute_command(*"FT.CREATE early SCHEMA text TEXT".split())
    for key in KEYS:
        source.client().hset(key, "text", "hello")

    status = source.status()
    running = follow(status["uri"], "--source-ca", status["ca"])
    source.client().execute_command(*"FT.CREATE late SCHEMA text TEXT".split())
    synchronize(source, service)
    running.cut_over()

    for index in "early", "late":
        assert service.client().ft(index).search("hello").total == len(KEYS)
