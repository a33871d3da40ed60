"""JSON documents, Bloom filters and search indexes in exports, imports, replicas and backups."""

import json
import signal
import subprocess

import pytest
import redis
from test_import_live import following

from datasets import raw
from harness import BIN, Cluster, pontoon, wait_for
from ports import free_port
from shards import Sharded

ITEMS = [f"item:{number}" for number in range(100)]
INDEX = """FT.CREATE index ON JSON PREFIX 1 doc: STOPWORDS 1 of SCHEMA $.tag AS tag TAG SORTABLE
    $.title AS title TEXT WEIGHT 2 $.v AS v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 4
"""
FOUND = {b"doc:small", b"doc:edited", b"doc:large"}


def runner(server, db=0):
    """Returns a function that runs a line of words, followed by further arguments."""
    client = raw(server.client(db=db))
    return lambda line, *args: client.execute_command(*line.split(), *args)


def fill(run):
    run(INDEX)
    run("JSON.SET doc:small $", '{"tag":"a","numbers":[1,1.0,-0.0,1e300],"text":"\\u0000é"}')
    run("BF.INSERT scaled CAPACITY 10 ITEMS", *ITEMS)
    run("BF.INSERT sparse CAPACITY 50000 ITEMS", *ITEMS[:3])

    for key, count in [("doc:edited", 100), ("doc:large", 3000)]:
        lines = [f"line {number}" for number in range(count)]
        run(f"JSON.SET {key} $", json.dumps({"tag": "old", "lines": lines}))
        run(f'JSON.SET {key} $.tag "a"')
        run(f"JSON.ARRINSERT {key} $.lines 5", json.dumps("inserted" * 40))
        run(f"JSON.DEL {key} $.lines[50]")

    for key in ["doc:edited", "doc:large", "scaled"]:
        run(f"EXPIRE {key} 9999")


def contents(server):
    run = runner(server)

    def value(key):
        if run("TYPE", key) == b"ReJSON-RL":
            return run("JSON.GET", key)
        return run("BF.DEBUG", key), run("BF.MEXISTS", key, *ITEMS)

    return {
        key: (value(key), run("PEXPIRETIME", key), run("DEBUG DIGEST-VALUE", key))
        for key in run("KEYS *")
    }


def search(server, index="index"):
    return set(runner(server)("FT.SEARCH", index, "@tag:{a}", "NOCONTENT")[1:])


def definition(server):
    info = runner(server)("FT.INFO index")
    names = [b"index_definition", b"attributes", b"stopwords_list"]
    return [info[info.index(name) + 1] for name in names]


def address(source):
    return [source.status()["uri"], "--source-ca", source.status()["ca"]]


def imported(target, *args, code=0):
    done = pontoon("import", *args, "--dir", target.dir, "--output", "json", check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


@pytest.fixture
def source(new_cluster):
    cluster = new_cluster("hobbyist", "--unrestricted")
    fill(runner(cluster))
    return cluster


@pytest.fixture
def target(new_cluster):
    return new_cluster("hobbyist", "--unrestricted")


def test_export_import_and_restore(source, target, backup, launch, tmp_path):
    expected = contents(source)

    pontoon("export", tmp_path / "dump.rdb", "--dir", source.dir)
    assert imported(target, tmp_path / "dump.rdb")["types"] == {"ReJSON-RL": 3, "MBbloom--": 2}
    assert contents(target) == expected
    assert definition(target) == definition(source)
    assert search(target) == FOUND

    runner(source)("FT.ALIASADD alias index")
    for method in ["scan", "psync"]:
        notes = imported(target, *address(source), "--flush", "--method", method)["notes"]
        assert any("cannot list the aliases" in note for note in notes) == (method == "scan")
        assert contents(target) == expected
        assert definition(target) == definition(source)
        assert search(target) == FOUND
    assert search(target, "alias") == FOUND

    backup("create", "--dir", source.dir)
    backup("verify")
    backup("restore", "--to", tmp_path / "restored", "--port", free_port())
    restored = launch(Cluster, "hobbyist", ["--unrestricted"], directory=tmp_path / "restored")
    assert contents(restored) == expected
    assert search(restored) == FOUND


@pytest.mark.long
def test_an_append_only_file_is_replayed_without_its_indexes(target, tmp_path):
    path = tmp_path / "appendonly.aof"
    with path.open("wb") as file:

        def append(line, *args):
            words = [word.encode() for word in [*line.split(), *args]]
            file.write(b"*%d\r\n" % len(words))
            file.writelines(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)

        fill(append)

    for flags in [["--dry-run"], []]:
        [problem] = imported(target, path, *flags, code=3)["problems"]
        assert "search indexes" in problem
    run = runner(target)
    assert run("JSON.GET doc:large .tag") == b'"a"'
    assert all(run("BF.MEXISTS scaled", *ITEMS))


@pytest.mark.long
def test_large_values_are_imported_from_a_source_that_refuses_dump(source, target):
    run = runner(source)
    run("BF.INSERT huge CAPACITY 7000000 ITEMS", *ITEMS)
    run("JSON.SET long $", json.dumps("x" * (9 << 20)))
    run("ACL SETUSER reader on >secret ~* &* +@all -dump -psync")
    reader = [f"rediss://reader:secret@localhost:{source.port()}", *address(source)[1:]]

    assert any("plain commands" in note for note in imported(target, *reader)["notes"])
    assert contents(target) == contents(source)

    run("ACL SETUSER reader -ft._list")
    [problem] = imported(target, *reader, "--flush", code=3)["problems"]
    assert "FT._LIST is refused" in problem


def change(source):
    run = runner(source)
    run("JSON.ARRAPPEND doc:large $.lines 1")
    run("BF.MADD sparse", *ITEMS)
    run("FT.ALTER index SCHEMA ADD $.n AS n NUMERIC")
    run("FT.DROPINDEX old DD")
    runner(source, db=3)("FT.CREATE new SCHEMA tag TAG")


def add_old_index(server):
    run = runner(server)
    run("FT.CREATE old PREFIX 1 old: SCHEMA tag TAG")
    run("HSET old:1 tag a")
    run("HSET old:2 tag b")


def assert_followed(source, target):
    assert contents(target) == contents(source)
    assert definition(target) == definition(source)
    assert [runner(target, db)("FT._LIST") for db in (0, 3)] == [[b"index"], [b"new"]]


@pytest.mark.long
@pytest.mark.parametrize("method", ["psync", "scan"])
def test_an_import_follows_changes(source, target, method):
    add_old_index(source)
    notes = imported(target, *address(source), "--dry-run", "--method", method)["notes"]
    assert any("2 search indexes would be recreated" in note for note in notes)

    flags = ["--dir", target.dir, "--follow", "--pause", "0", "--method", method]
    process = subprocess.Popen([BIN, "import", *address(source), *flags], stdin=subprocess.DEVNULL)
    try:
        wait_for("the indexes", lambda: len(runner(target)("FT._LIST")) == 2)
        change(source)
        process.send_signal(signal.SIGUSR1)
        assert process.wait(120) == 0
    finally:
        process.kill()
    assert_followed(source, target)


@pytest.mark.long
def test_an_import_into_shards_follows_aliases(source, launch):
    target, run = launch(Sharded, "hobbyist", 2, ["--unrestricted"]), runner(source)
    add_old_index(source)
    for alias in "kept index", "moved old", "removed index":
        run(f"FT.ALIASADD {alias}")

    with following(target) as follow:
        running = follow(*address(source))
        running.wait_for_line("the copy is complete")
        for line in "ALIASUPDATE moved index", "ALIASDEL removed", "ALIASADD added index":
            run(f"FT.{line}")
        running.cut_over()

    for alias in "kept", "moved", "added":
        wait_for(alias, lambda name=alias: search(target, name) == FOUND)
    with pytest.raises(redis.ResponseError):
        search(target, "removed")


@pytest.mark.long
def test_replicaof_replaces_the_indexes(source, target):
    add_old_index(source)
    runner(source)("FT.ALIASADD alias index")
    runner(target)("FT.CREATE stale SCHEMA tag TAG")

    status = source.status()
    tls = ["tls-replication", "yes", "tls-ca-cert-file", status["ca"]]
    target.command("CONFIG", "SET", *tls, "masterauth", status["password"])
    target.command("REPLICAOF", "localhost", status["port"])
    wait_for("the copy", lambda: target.client().info()["master_link_status"] == "up")
    change(source)
    wait_for("the last change", lambda: runner(target, db=3)("FT._LIST"))

    # This command fails if any change was not applied.
    target.command("REPLICAOF", "NO", "ONE")
    assert_followed(source, target)
    assert search(target, "alias") == FOUND


@pytest.mark.long
def test_a_replica_without_search_deletes_the_keys_of_an_index(new_cluster, new_peer, tmp_path):
    service = new_cluster()
    add_old_index(service)

    status = service.status()
    own = tmp_path / "replica.pem"
    certificate = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=replica"]
    subprocess.run(["openssl", "req", *certificate, "-keyout", own, "-out", own], check=True)
    flags = ["--tls-replication", "yes", "--tls-ca-cert-file", status["ca"]]
    flags += ["--tls-cert-file", own, "--tls-key-file", own, "--masterauth", status["password"]]
    replica = new_peer("redis-7.2", *flags, "--replicaof", "localhost", status["port"]).client()
    wait_for("the copy", lambda: replica.dbsize() == 2)

    runner(service)("FT.DROPINDEX old DD")
    service.client().set("last", 1)
    wait_for("the last change", lambda: replica.get("last"))
    assert replica.keys() == [b"last"]
