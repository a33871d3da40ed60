"""Keys that fill most of a 256 MiB plan, and serialized values that do not fit it at all."""

import json
import os
import threading

import pytest
import redis

from datasets import FAR, raw
from harness import pontoon, wait_for

pytestmark = [pytest.mark.ci, pytest.mark.heavy]
long = pytest.mark.long

KEY_LEN = 125_000_000
ELEMENT_LEN = 12_500
# The commands that add one element. # is its number and @ its bytes.
SHAPES = {
    "list": ["RPUSH big @"],
    "string": ["APPEND big @"],
    "set": ["SADD big @"],
    "zset": ["ZADD big # @"],
    "hash": ["HSET big # @", f"HPEXPIREAT big {FAR} FIELDS 1 #", "HPERSIST big FIELDS 1 1"],
    "stream": ["XADD big # f @"],
}


@pytest.fixture
def service(new_cluster):
    return new_cluster("hobbyist", "--memory", 256, "--unrestricted")


@pytest.fixture
def new_redis(new_peer):
    flags = ("--enable-debug-command", "yes", "--rdbcompression", "no")
    return lambda *more: new_peer("redis-8.8", *flags, *more)


def write_big_key(client, shape):
    # The stream has more pending entries than one RESTORE carries.
    element_len = ELEMENT_LEN // 8 if shape == "stream" else ELEMENT_LEN
    pipe = client.pipeline(transaction=False)
    for number in range(1, KEY_LEN // element_len + 1):
        words = {"#": number, "@": os.urandom(element_len)}
        for command in SHAPES[shape]:
            pipe.execute_command(*(words.get(word, word) for word in command.split()))
        if number % 100 == 0:
            pipe.execute()

    if shape == "stream":
        client.xgroup_create("big", "group", 0)
        for consumer in range(60):
            client.xreadgroup("group", consumer, {"big": ">"}, count=1000)
        client.xdel("big", "3-0")
        client.execute_command("XNACK", "big", "group", "FAIL", "IDS", 2, "9-0", "7-0")
    client.pexpireat("big", FAR)
    client.set("small", 1)


def import_into(service, source, *flags):
    done = pontoon("import", source, "--dir", service.dir, "--flush", "--output", "json", *flags)
    assert not json.loads(done.stdout)["problems"]


def load(new_redis, file):
    client = new_redis("--dir", file.parent, "--dbfilename", file.name).client()
    wait_for("the file to load", client.dbsize)
    return client


def describe(client):
    """Redis's digest of all values, and what that leaves out."""
    ask = raw(client).execute_command
    pending = []
    if ask("TYPE", "big") == b"stream":
        entries = ask("XPENDING", "big", "group", "-", "+", 100_000)
        pending = [(name, consumer, count) for name, consumer, _, count in entries]
    return ask("DEBUG", "DIGEST"), ask("PEXPIRETIME", "big"), hash(tuple(pending))


@pytest.mark.parametrize("shape", ["list", *(pytest.param(s, marks=long) for s in [*SHAPES][1:])])
def test_a_large_key_is_imported_compared_and_exported(service, new_redis, tmp_path, shape):
    source = new_redis()
    write_big_key(source.client(), shape)

    import_into(service, source.uri)
    pontoon("export", tmp_path / "out.rdb", "--dir", service.dir, "--dialect", "redis-8.8")

    assert describe(load(new_redis, tmp_path / "out.rdb")) == describe(source.client())


@long
def test_a_large_key_moves_without_psync(service, new_cluster, new_redis, tmp_path):
    source = new_redis()
    write_big_key(source.client(), "list")
    source.client().save()
    import_into(service, source.dir / "dump.rdb")

    second = new_cluster("hobbyist", "--memory", 256)
    first = service.status()
    import_into(second, first["uri"], "--source-ca", first["ca"], "--method", "scan")

    second.command("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@all", "-psync")
    uri = f"rediss://reader:secret@localhost:{second.port()}"
    pontoon("export", tmp_path / "out.rdb", "--service", uri, "--ca", second.status()["ca"])
    assert describe(load(new_redis, tmp_path / "out.rdb")) == describe(source.client())


@long
def test_a_large_queue_is_exported_while_it_changes(service, new_redis, tmp_path):
    client = service.client()
    write_big_key(client, "list")
    done = threading.Event()

    def rotate():
        while not done.wait(0.01):
            client.lmove("big", "big")

    writer = threading.Thread(target=rotate)
    writer.start()
    try:
        pontoon("export", tmp_path / "out.rdb", "--dir", service.dir)
    finally:
        done.set()
        writer.join()

    elements = load(new_redis, tmp_path / "out.rdb").lrange("big", 0, -1)
    assert len(elements) == len(set(elements)) == KEY_LEN // ELEMENT_LEN


def peak_mib(service):
    with open(f"/proc/{service.primary()['pid']}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) >> 10


@pytest.mark.parametrize("shape", ["string", pytest.param("list", marks=long)])
def test_a_payload_that_expands_beyond_the_plan_is_refused(new_cluster, new_peer, shape):
    source = new_peer().client()
    if shape == "string":
        source.setrange("big", 250 << 20, "x")
    else:
        source.eval("for i = 1, 64000 do redis.call('RPUSH', 'big', ARGV[1]) end", 0, "x" * 4096)
    service = new_cluster("hobbyist", "--memory", 64)

    with pytest.raises(redis.OutOfMemoryError):
        service.client().restore("big", 0, source.dump("big"))

    assert service.client().dbsize() == 0
    assert peak_mib(service) < 250


@long
@pytest.mark.parametrize("command", ["SET", "SETRANGE"])
def test_a_followed_change_that_does_not_fit_waits(new_cluster, new_redis, command):
    source = new_redis("--repl-backlog-size", "200mb")
    service = new_cluster("hobbyist", "--memory", 64, "--unrestricted")
    client = service.client()
    service.command("REPLICAOF", "127.0.0.1", source.port)
    wait_for("the link", lambda: client.info("replication")["master_link_status"] == "up")

    words = [bytes(100 << 20)] if command == "SET" else [250 << 20, "x"]
    source.client().execute_command(command, "big", *words)
    wait_for("a refusal", lambda: "free memory" in client.info("pontoon")["source_error"])
    assert peak_mib(service) < 64 + 128

    service.command("CONFIG", "SET", "maxmemory", 0)
    wait_for("the change", lambda: client.strlen("big") == source.client().strlen("big"))
    assert client.info("pontoon")["source_unapplied_changes"] == 0
