"""Imports of files, dry runs, and the passwords and certificates of a source."""

import gzip
import json
import os
import subprocess
import time
from urllib.parse import quote

import pytest

from datasets import FAR, assert_same, fill, snapshot
from harness import IMPORT_SOURCES, Cluster, pontoon, wait_for
from ports import free_port
from resp import encode

AOF = ["--appendonly", "yes", "--appendfsync", "always"]


def library(name, number):
    return f"#!lua name={name}\nredis.register_function('{name}', function() return {number} end)"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("files") / "cluster", "hobbyist", ["--unrestricted"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def service(shared):
    """An empty service. Tests share it, because starting one takes longer than most of them."""
    shared.client().flushall()
    shared.client().function_flush()
    return shared


def attempt(service, *args, **options):
    where = ["--dir", service.dir] if service else []
    return pontoon("import", *args, *where, "--output", "json", check=False, **options)


def imported(service, *args, code=0, **options):
    """Runs an import that ends with a report, and returns the report."""
    done = attempt(service, *args, **options)
    assert done.returncode == code, done.stdout + done.stderr
    return json.loads(done.stdout)


def refused(service, *args, **options):
    """Runs an import that fails, and returns its message."""
    done = attempt(service, *args, **options)
    assert done.returncode == 1, done.stdout + done.stderr
    return json.loads(done.stderr.splitlines()[-1])["message"]


def piped(run, service, path, *flags):
    with subprocess.Popen(["cat", path], stdout=subprocess.PIPE) as cat:
        return run(service, "-", *flags, stdin=cat.stdout)


def saved(peer):
    peer.client().save()
    return peer.dir / "dump.rdb"


def rewrite(client):
    client.bgrewriteaof()
    busy = ("aof_rewrite_in_progress", "aof_rewrite_scheduled")
    wait_for("the rewrite", lambda: not any(client.info("persistence")[name] for name in busy))


def log(*lines):
    return b"".join(encode(*line.split()) for line in lines)


def each_server():
    usual = ("redis-8.8", "valkey-9.1")
    return [pytest.param(n, marks=[] if n in usual else [pytest.mark.long]) for n in IMPORT_SOURCES]


@pytest.mark.parametrize("name", each_server())
def test_an_rdb_file_of_each_server(service, new_peer, name):
    peer = new_peer(name)
    fill(peer.client())
    peer.client(db=5).set("elsewhere", 1)
    report = imported(service, saved(peer))
    assert report["compared"]["samples"] == sum(report["keys"].values())
    assert report["expiring_fields"] == (0 if name in ("redis-6.2", "redis-7.2") else 6)
    assert_same(peer, service)


def each_log():
    """Every server with both kinds of base. One of them is in the default run."""
    usual = {("redis-8.8", "yes")}
    for case in ((name, preamble) for name in IMPORT_SOURCES for preamble in ("yes", "no")):
        yield pytest.param(*case, marks=[] if case in usual else [pytest.mark.long])


@pytest.mark.parametrize(("name", "preamble"), list(each_log()))
def test_the_data_directory_of_a_server_with_an_append_only_file(service, new_peer, name, preamble):
    timestamps = [] if name == "redis-6.2" else ["--aof-timestamp-enabled", "yes"]
    peer = new_peer(name, *AOF, "--aof-use-rdb-preamble", preamble, *timestamps)
    source = peer.client()
    fill(source)
    saved(peer)
    rewrite(source)
    fill(peer.client(db=2))
    source.pipeline().incr("string:2").rename("set:small", "renamed").delete("geo").execute()
    source.eval("redis.call('RPUSH', 'list:small', redis.call('SPOP', 'set:large'))", 0)
    source.hincrbyfloat("hash:expiring:small", "f0", 1.5)
    report = imported(service, peer.dir)
    assert "dump.rdb instead" in report["notes"][0]
    # The file does not record everything that the server has in memory about stream groups.
    peer.stop()
    peer.start()
    wait_for("the server to load its file", peer.client().ping)
    assert_same(peer, service)


@pytest.mark.long
def test_the_shards_of_a_cluster(service, new_peer):
    shards = []
    for name in ("redis-7.4", "valkey-9.1"):
        shards.append(new_peer(name, "--cluster-enabled", "yes", "--cluster-port", free_port()))
        shards[-1].client().execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    for number, shard in enumerate(shards):
        wait_for("the cluster", lambda shard=shard, key=number: shard.client().set(key, 1))
    imported(service, *map(saved, shards))
    assert_same(shards, service)


def test_gzip_and_standard_input(service, new_peer, tmp_path):
    peer, target = new_peer(), service.client()
    peer.client().mset({f"k{n}": os.urandom(100) for n in range(100)})
    data, packed = saved(peer).read_bytes(), tmp_path / "backup"
    packed.write_bytes(gzip.compress(data[:5000]) + gzip.compress(data[5000:]))
    assert imported(service, packed)["keys"] == {"0": 100}
    for flag in ("--flush", "--merge"):
        assert piped(imported, service, packed, flag)["keys"] == {"0": 100}
    target.set("own", 1)
    for length, message in ((-4, "standard input"), (9000, "truncated"), (0, "empty")):
        packed.write_bytes(gzip.compress(data)[:length])
        assert message in piped(refused, service, packed, "--flush")
    assert target.dbsize() == 101


def test_nothing_expires_while_a_log_is_replayed(service, new_peer):
    peer = new_peer("valkey-9.1", *AOF)
    source = peer.client()
    pipe = source.pipeline().set("kept", 5, px=100).incr("kept").persist("kept")
    pipe.set("gone", 5, px=100).incr("gone").hset("h", mapping={"kept": 5, "gone": 5})
    pipe.hpexpire("h", 100, "kept", "gone").hincrby("h", "kept").hpersist("h", "kept").execute()
    source.execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
    wait_for("the times to pass", lambda: not source.exists("gone"))
    imported(service, peer.dir / "appendonlydir" / "appendonly.aof.manifest")
    target = service.client()
    assert (target.mget("kept", "gone"), target.hgetall("h")) == ([b"6", None], {b"kept": b"6"})


@pytest.mark.long
def test_scripts_in_a_log(service, new_peer):
    peer = new_peer("redis-6.2", *AOF, "--lua-replicate-commands", "no")
    source = peer.client()
    sha = source.script_load("redis.call('SELECT', 1) redis.call('INCRBY', 'n', ARGV[1])")
    source.evalsha(sha, 0, 3)
    rewrite(source)
    source.evalsha(sha, 0, 4)
    source.eval("redis.call('SET', KEYS[1], cjson.encode({1}))", 1, "json")
    assert b"redis.call" in (peer.dir / "appendonly.aof").read_bytes()
    imported(service, peer.dir / "appendonly.aof")
    assert_same(peer, service)


@pytest.mark.long
def test_function_libraries_in_a_log(service, new_peer):
    peer = new_peer("redis-8.8", *AOF)
    source = peer.client()
    source.function_load(library("restored", 1))
    dump = source.function_dump()
    source.function_flush()
    source.function_load(library("deleted", 2))
    source.function_load(library("replaced", 3))
    rewrite(source)
    source.function_delete("deleted")
    source.function_load(library("replaced", 4), replace=True)
    source.function_restore(dump)
    assert imported(service, peer.dir)["functions"] == 2
    assert [service.client().fcall(name, 0) for name in ("restored", "replaced")] == [1, 4]


def test_a_log_is_merged_by_its_result(service, tmp_path):
    target, path = service.client(), tmp_path / "log"
    target.set("own", 1)
    target.rpush("list", "old")
    path.write_bytes(log("SET a 1", "FLUSHALL", "RPUSH list new", "SETEX relative 1000 v"))
    piped(imported, service, path, "--merge")
    assert (target.mget("own", "a"), target.lrange("list", 0, -1)) == ([b"1", None], [b"new"])
    assert 900 < target.ttl("relative") <= 1000


def test_only_the_end_of_a_log_may_be_cut(service, tmp_path):
    target, first, second = service.client(), tmp_path / "first", tmp_path / "second"
    whole = log("SET n 1", "MULTI", "INCR n", "EXEC")
    for tail in (log("INCR n")[:-3], log("MULTI", "INCR n")):
        first.write_bytes(whole + tail)
        assert f"last {len(tail)} bytes" in imported(service, first, "--flush")["notes"][0]
        assert target.get("n") == b"2"
    second.write_bytes(log("SET n 9"))
    manifest = tmp_path / "list"
    manifest.write_text("file first seq 1 type i\nfile second seq 2 type i\n")
    assert "truncated" in refused(service, manifest, "--flush")
    first.write_bytes(whole + b"junk\r\n" + whole)
    assert f"corrupt at byte {len(whole)}" in refused(service, manifest, "--flush")
    first.unlink()
    assert "cannot open first" in refused(service, manifest, "--flush")
    assert target.get("n") == b"2"


@pytest.mark.parametrize("form", ["dump.rdb", "appendonlydir"])
def test_what_cannot_be_held_is_named_and_the_rest_imported(service, new_peer, form):
    peer = new_peer("redis-8.8", *AOF, "--databases", 32)
    peer.client().mset({"a": 1, "z": 2})
    peer.client().execute_command("ARSET", "array", 0, "x")
    peer.client(db=20).set("far", 1)
    saved(peer)
    preview = imported(service, peer.dir / form, "--dry-run", code=3)
    assert (preview["skipped"]["count"], preview["missing_databases"]) == (1, [20])
    report = imported(service, peer.dir / form, code=3)
    assert {key["key"] for key in report["skipped"]["keys"]} == {"array", "far"}
    assert snapshot(service).keys() == {(0, b"a"), (0, b"z")}


def test_a_dry_run_writes_nothing_and_estimates_the_memory(service, new_peer):
    peer, target = new_peer("valkey-9.1"), service.client()
    fill(peer.client())
    target.set("own", 1)
    file = saved(peer)
    alone = imported(None, file, "--dry-run")
    assert (alone["fits"], alone["expiring_keys"], alone["expiring_fields"]) == (None, 3, 6)
    assert alone["keys"] == {"0": peer.client().dbsize()} and alone["types"]["stream"] == 3
    assert not imported(None, file, "--dry-run", "--maxmemory", "600kb", code=3)["fits"]
    running = imported(service, peer.uri, "--dry-run", "--flush")
    assert running["fits"] and running["types"] == alone["types"]
    assert target.keys() == [b"own"]
    imported(service, file, "--flush")
    assert alone["estimated_memory_bytes"] == pytest.approx(target.info()["used_memory"], rel=0.1)


@pytest.mark.long
def test_values_that_are_too_large_for_one_restore(service, new_peer):
    peer = new_peer("redis-8.8")
    source = peer.client()
    fill(source)
    grow = """
        for i = 1, 100001 do redis.call('HSET', 'hash:expiring:large', 'g' .. i, i) end
        for i = 1, 300 do redis.call('XADD', 'stream:groups', '*', 'v', string.rep('x', 65000)) end
        redis.call('SETRANGE', 'bitmap', 20000000, 'end')"""
    source.eval(grow, 0)
    source.xdel("stream:groups", "2-1")
    source.pexpireat("stream:groups", FAR)
    imported(service, saved(peer))
    assert_same(peer, service)


@pytest.mark.long
def test_a_log_that_is_replayed_in_parts(service, new_peer):
    peer = new_peer("redis-7.4", *AOF)
    source = peer.client()
    fill(source)
    rewrite(source)
    with source.pipeline(transaction=False) as pipe:
        for n in range(1000):
            pipe.set("filler", b"x" * 50_000).incr(f"n{n % 50}").rpush(f"list{n % 7}", n)
            pipe.lmove(f"list{n % 7}", f"list{n % 3}").mset({f"a{n % 9}": n, f"b{n % 9}": n})
        pipe.swapdb(0, 3).execute()
    imported(service, peer.dir)
    assert_same(peer, service)


@pytest.mark.long
def test_a_service_that_refuses_commands_across_slots(new_cluster, tmp_path):
    cluster = new_cluster("hobbyist", "--set=redirect=true")
    assert cluster.client().info()["cluster_enabled"]
    (tmp_path / "log").write_bytes(log("MSET a 1 b 2 c 3"))
    assert imported(cluster, tmp_path / "log")["keys"] == {"0": 3}


def test_passwords_with_odd_characters(new_peer, tmp_path):
    password = "p@ss: /w#rd?100%"
    peer = new_peer("valkey-9.1", "--requirepass", password)
    address = f"127.0.0.1:{peer.port}"
    for uri in (f"valkey://:{password}@", f"Redis://default:{quote(password, safe='')}@"):
        imported(None, uri + address, "--dry-run")
    (tmp_path / "password").write_text(password + "\r\n")
    separate = ["--dry-run", "--source-password-file", tmp_path / "password"]
    imported(None, f"redis://default@{address}", *separate)
    imported(None, peer.uri, "--dry-run", env={**os.environ, "PONTOON_IMPORT_PASSWORD": password})
    assert "--source-password-file" in refused(None, peer.uri, "--dry-run")
    message = refused(None, f"redis://:{password}x@{address}", "--dry-run")
    assert "WRONGPASS" in message and "w#rd" not in message


def certificate(path, name, issuer=None, extensions=None, days=2):
    """Writes a key and its certificate into one file. Without an issuer it is a self-signed CA."""

    def openssl(*args, given=None):
        command = ["openssl", *map(str, args)]
        return subprocess.run(command, input=given, check=True, capture_output=True).stdout

    key = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
    path.write_bytes(key)
    request = ["req", "-new", "-key", path, "-subj", f"/CN={name}"]
    if issuer:
        sign = ["x509", "-req", "-CA", issuer, "-days", days, "-set_serial", time.time_ns()]
        if extensions:
            path.with_suffix(".cnf").write_text(extensions)
            sign += ["-extfile", path.with_suffix(".cnf")]
        path.write_bytes(key + openssl(*sign, given=openssl(*request)))
    else:
        path.write_bytes(key + openssl(*request, "-x509", "-days", days))
    return path


@pytest.mark.parametrize("protocol", [pytest.param("TLSv1.2", marks=pytest.mark.long), "TLSv1.3"])
def test_certificates(new_peer, tmp_path, protocol):
    ca, port = certificate(tmp_path / "ca.pem", "CA"), free_port()
    tls = ["--tls-port", port, "--tls-protocols", protocol, "--tls-auth-clients", "no"]
    peer = new_peer("redis-7.2", *tls, "--tls-cert-file", ca, "--tls-key-file", ca)
    uri, trust = f"valkeys://localhost:{port}", ["--source-ca", ca]

    def serve(name, issuer=ca, **options):
        path = certificate(tmp_path / f"{time.time_ns()}.pem", name, issuer, **options)
        peer.client().config_set("tls-cert-file", str(path), "tls-key-file", str(path))

    def connects(*flags, source=uri):
        imported(None, source, "--dry-run", *flags)

    def advice(*flags):
        return refused(None, uri, "--dry-run", *flags)

    assert "--source-ca" in advice() and "--source-insecure" in advice()
    connects(*trust)
    connects(source=uri + "?insecure=true")
    serve("localhost")
    connects(*trust)
    for extensions in (None, "subjectAltName=DNS:other"):
        serve("other", extensions=extensions)
        assert "--source-skip-name-check" in advice(*trust)
        connects(*trust, "--source-skip-name-check")
        connects(*trust, "--source-sni", "other")
    for unverifiable in ({"issuer": certificate(tmp_path / "fake.pem", "CA")}, {"days": -1}):
        serve("localhost", **unverifiable)
        assert "--source-insecure" in advice(*trust, "--source-skip-name-check")
        connects("--source-insecure")
    serve("localhost")
    peer.client().config_set("tls-ca-cert-file", str(ca), "tls-auth-clients", "yes")
    assert "--source-cert" in advice(*trust)
    connects(*trust, "--source-cert", certificate(tmp_path / "client.pem", "client", ca))


@pytest.mark.long
def test_the_console_imports_from_an_unverified_source(new_console, new_peer, tmp_path):
    own, port = certificate(tmp_path / "own.pem", "other"), free_port()
    tls = ["--tls-port", port, "--tls-auth-clients", "no", "--requirepass", "a/b@c"]
    peer = new_peer("valkey-9.1", *tls, "--tls-cert-file", own, "--tls-key-file", own)
    peer.client(password="a/b@c").set("key", 1)
    console = new_console()
    name = console.create("hobbyist")
    source = ["--source", f"valkeys://:a/b@c@localhost:{port}", "--source-insecure"]
    where = ["--dir", console.dir, "--url", f"https://localhost:{console.port}"]
    done = pontoon("service", "import", name, *source, *where)
    assert "a/b" not in done.stdout
    wait_for("the key", lambda: console.service(name).client().get("key"))
