"""Many small allocations do not take a full node beyond its cgroup's limit, and deletes still run.

Run with --long -s to see each test's peak resident memory.
"""

import contextlib
import os
import re
import resource
import socket
import ssl
import subprocess
import sys
from pathlib import Path

import pytest
import redis
from redis.exceptions import OutOfMemoryError

from cgroups import memory_limit
from harness import Cluster, wait_for
from resp import encode

pytestmark = [pytest.mark.heavy, pytest.mark.long_lease]

MIB = 1 << 20


def peak_mib(pid):
    status = Path(f"/proc/{pid}/status").read_text()
    kib = {name: int(size) for name, size in re.findall(r"(\w+):\s+(\d+) kB", status)}
    return (kib["VmHWM"] - kib["RssFile"]) // 1024


class Confined:
    """A cluster whose nodes each have a cgroup, by default with the limit of their container."""

    def __init__(self, stack, directory, memory=64, limit=None, plan="hobbyist"):
        self.stack = stack
        limit = (limit or memory + 128) * MIB
        self.cgroups = [stack.enter_context(memory_limit(n, limit)) for n in range(3)]

        flags = ["--memory", memory, "--unrestricted", "--set=maxmemory_policy=allkeys-lru"]
        self.cluster = Cluster(directory, plan, flags)
        stack.callback(self.cluster.stop)
        self.cluster.start()

        self.status = self.cluster.status()
        self.pids = [node["pid"] for node in self.status["nodes"]]
        for confine, pid in zip(self.cgroups, self.pids, strict=False):
            confine(pid)

        self.primary = self.cluster.primary()
        self.client = stack.enter_context(self.cluster.client(self.primary))
        self.tls = ssl.create_default_context(cafile=self.status["ca"])

    def write_megabyte(self):
        prefix = os.urandom(4).hex()
        self.client.mset({f"{prefix}:{n}": b"x" * 1000 for n in range(1000)})

    def fill(self):
        while self.client.info("stats")["evicted_keys"] == 0:
            self.write_megabyte()
        return self

    def connect(self, node=None):
        """An authenticated socket with small buffers, or None if the node refused it."""
        plain = socket.socket()
        plain.settimeout(60)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # The node's kernel buffer is a multiple of the segment size, which is huge on loopback.
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        plain.connect(("127.0.0.1", self.cluster.port(node or self.primary)))

        with contextlib.suppress(ConnectionError, ssl.SSLError):
            secure = self.tls.wrap_socket(plain, server_hostname="localhost")
            self.stack.enter_context(secure).sendall(encode("AUTH", self.status["password"]))
            return secure if secure.recv(100) == b"+OK\r\n" else None

    def flood(self, count, request, node=None):
        """Sends a request on each of many connections, and reads no reply."""
        connections = [self.connect(node) for _ in range(count)]
        for connection in connections:
            with contextlib.suppress(ConnectionError, ssl.SSLError):
                connection.sendall(request)
        return connections

    def wait_for_info(self, field, at_least=1):
        wait_for(field, lambda: self.check_alive() or self.client.info()[field] >= at_least)

    def check_alive(self):
        if killed := [pid for pid in self.pids if not Path(f"/proc/{pid}").exists()]:
            pytest.fail(f"the nodes {killed} were killed")


@pytest.fixture
def confined(tmp_path, request):
    """Starts a Confined. Afterwards it answers, and none of its nodes was killed."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    started = []

    def start(**options):
        started.append(Confined(stack, tmp_path / "cluster", **options))
        return started[0]

    with contextlib.ExitStack() as stack:
        yield start
        for service in started:
            service.check_alive()
            assert service.client.ping()
            print(f"\n{request.node.name}: peak {[peak_mib(pid) for pid in service.pids]} MiB")


@pytest.mark.long
def test_a_million_tracked_names_are_counted_and_evict_no_data(confined):
    service = confined(memory=256).fill()

    def info_once_evicted():
        info = service.client.info()
        return info["used_memory"] - info["mem_not_counted_for_evict"] <= info["maxmemory"] and info

    before = wait_for("the end of the eviction", info_once_evicted)

    service.client.execute_command("CLIENT", "TRACKING", "ON")
    for batch in range(990):
        service.client.exists(*(f"{batch}:{n}".ljust(44, "x") for n in range(1000)))

    after = service.client.info()
    assert 16 * MIB < after["mem_tracking_table"] <= 32 * MIB
    assert after["used_memory"] > before["used_memory"] + 16 * MIB
    assert after["used_memory"] - after["mem_not_counted_for_evict"] <= after["maxmemory"]
    assert after["evicted_keys"] == before["evicted_keys"]


@pytest.mark.parametrize(
    "kind",
    ["reply"]
    + [pytest.param(k, marks=pytest.mark.long) for k in ("multi", "blocked", "prefix", "message")],
)
def test_clients_that_each_hold_less_than_a_megabyte(confined, kind):
    service = confined().fill()
    value = b"x" * 900_000
    service.client.set("value", value)
    names = [f"{n}:".ljust(100, "x") for n in range(1300)]
    prefixes = [word for name in names[:640] for word in ("PREFIX", name)]
    count, request = {
        "reply": (300, encode("GET", "value")),
        "multi": (300, encode("MULTI") + encode("SET", "key", value[:50_000]) * 18),
        "blocked": (700, encode("BLPOP", *names, 0)),
        "prefix": (800, encode("CLIENT", "TRACKING", "ON", "BCAST", *prefixes)),
        "message": (300, encode("SUBSCRIBE", "news")),
    }[kind]

    service.flood(count, request)
    if kind == "message":
        wait_for("subscribers", lambda: service.client.pubsub_numsub("news")[0][1] == count)
        service.client.publish("news", value)

    service.wait_for_info("evicted_clients")
    assert service.client.set("ordinary", "write")


@pytest.mark.long
def test_one_stream_entry_for_many_blocked_readers(confined):
    service = confined().fill()
    readers = service.flood(300, encode("XREAD", "BLOCK", 0, "STREAMS", "stream", "$"))
    service.wait_for_info("blocked_clients", 300)

    service.client.xadd("stream", {"field": b"x" * 900_000})
    assert {reader.recv(4) for reader in readers} >= {b"*1\r\n", b"-OOM"}


@pytest.mark.long
def test_connections_are_counted_and_refused_when_memory_is_low(confined):
    service = confined().fill()
    before = service.client.info()

    count = 0
    while connection := service.connect():
        connection.sendall(encode("EXISTS", b"x" * 50_000))
        assert connection.recv(100) == b":0\r\n"
        count += 1

    after = service.client.info()
    counted, allocated = (after[f] - before[f] for f in ("used_memory", "allocator_allocated"))
    print(
        f"\n{count} connections: {counted // count} bytes counted, {allocated // count} allocated"
    )
    assert 2000 < count < after["maxclients"] - 1
    assert counted == pytest.approx(allocated, rel=0.4)
    assert after["evicted_clients"] == 0
    assert service.client.set("ordinary", "write")


@pytest.mark.long
def test_the_clients_of_a_standby_give_way_to_a_large_write(confined):
    service = confined(plan="premium").fill()
    service.client.set("value", b"x" * 900_000)
    wait_for("equal digests", lambda: service.cluster.admin("digest"))

    request = encode("READONLY") + encode("GET", "value")
    for reader in service.flood(400, request, service.cluster.standby()):
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            reader.recv(5)  # +OK
            assert reader.recv(7) in (b"$900000", b"")

    assert service.client.set("large", os.urandom(15 * MIB))
    wait_for("equal digests", lambda: service.cluster.admin("digest"))


def test_logs_and_nested_script_replies_are_bounded(confined):
    client = confined().client
    client.config_set("slowlog-max-len", 1_000_000, "slowlog-log-slower-than", 0)
    client.client_setname("x" * 16_000)
    for _ in range(500):
        client.ping()
    assert 200 < client.slowlog_len() < 300
    assert client.info()["used_memory"] > 3 * MIB

    nested = "local t = {ok = ('x'):rep(1000)} for i = 1, 18 do t = {t, t} end return t"
    with pytest.raises(redis.ResponseError, match="not enough memory"):
        client.eval(nested, 0)


@pytest.mark.long
def test_thousands_of_scripts_are_bounded_and_cause_no_collection_per_run(confined):
    client = confined().fill().client
    body = "local f " + "f = function() end " * 400
    shas = [client.script_load(f"{body} return {n}") for n in range(3744)]
    assert client.evalsha(shas[-1], 0) == 3743
    assert client.info()["used_memory_lua"] < 24 * MIB

    # A full collection after each run would leave the same size every time.
    sizes = {client.eval("return collectgarbage('count') * 1024", 0) for _ in range(20)}
    assert len(sizes) > 10


@pytest.mark.long
def test_function_libraries_are_refused_before_they_fill_the_node(confined):
    client = confined().fill().client
    code = """#!lua name=lib{0}
        local s = '{0}234567' for i = 1, 17 do s = s .. s end
        redis.register_function('f{0}', function() return #s end)"""

    with pytest.raises(OutOfMemoryError):
        for n in range(300):
            client.function_load(code.format(n))
    assert client.fcall("f0", 0) == 7 << 17
    assert client.function_flush()


@pytest.mark.long
@pytest.mark.parametrize("policy", ["allkeys-lru", "noeviction"])
def test_data_stops_growing_at_the_limit_of_a_shared_cgroup(confined, policy):
    service = confined(memory=256, limit=256)
    client = service.client
    client.config_set("maxmemory-policy", policy)

    hold = "input(); held = b'x' * (96 << 20); print(flush=True); open(0).read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen([sys.executable, "-c", hold], **pipes) as neighbour:
        service.cgroups[0](neighbour.pid)
        neighbour.stdin.write(b"\n")
        neighbour.stdout.readline()

        refused = 0
        for batch in range(2000):
            try:
                client.mset({f"{batch}:{n}": b"x" * 1000 for n in range(100)})
            except OutOfMemoryError:
                refused += 1

        info = client.info()
        print(f"\n{refused} refused, {info['used_memory_human']} held")
        assert neighbour.poll() is None
        assert info["used_memory"] > 50 * MIB
        assert (info["evicted_keys"] > 0) == (policy != "noeviction")
        assert (refused > 0) == (policy == "noeviction")
        assert client.delete(client.randomkey()) == 1

    service.wait_for_info("maxmemory_effective", info["maxmemory"])
    assert client.set("ordinary", "write")


@pytest.mark.parametrize(
    "how", ["script"] + [pytest.param(how, marks=pytest.mark.long) for how in ("plain", "multi")]
)
def test_large_removals_run_without_free_memory(new_cluster, how):
    client = new_cluster("hobbyist", "--memory", 64, "--unrestricted").client()
    client.config_set("maxmemory", 0, "maxmemory-policy", "noeviction")
    members = [str(n).ljust(1000, "x") for n in range(5000)]
    client.hset("hash", mapping=dict.fromkeys(members, 1))
    client.sadd("set", *members)
    client.zadd("zset", dict.fromkeys(members, 1))
    client.rpush("list", *members)
    for n in range(32):
        client.setrange(f"ballast:{n}", 5 * MIB, "x")
    client.config_set("maxmemory", 44 * MIB)

    def run(*command):
        if how == "multi":
            return client.pipeline().execute_command(*command).execute()[0]
        if how == "script" and len(command) < 10:
            return client.eval("return redis.call(unpack(ARGV))", 0, *command)
        return client.execute_command(*command)

    assert run("ZREMRANGEBYRANK", "zset", 1, -1) == 4999
    assert run("HDEL", "hash", *members) == 5000
    assert run("SREM", "set", *members) == 5000
    assert len(run("LPOP", "list", 4000)) == 4000
    assert run("EXPIRE", "ballast:0", 100)
    assert run("DEL", "list", *members) == 1
    with pytest.raises(OutOfMemoryError):
        client.set("more", "data")


def distinct_words(letter):
    """3 MB of text that takes about 35 MB in an index."""
    return " ".join(f"{letter}{n:x}" for n in range(490_000))


def test_a_write_that_its_indexes_cannot_hold_is_refused(confined):
    client = confined().client
    for number in range(8):
        client.execute_command("FT.CREATE", number, "SCHEMA", "text", "TEXT", "NOSTEM")
    client.hset("key", "text", "before")

    with pytest.raises(redis.OutOfMemoryError):
        client.hset("key", "text", distinct_words("q"))
    assert [client.ft(number).search("before").total for number in range(8)] == [1] * 8


@pytest.mark.long
def test_an_index_that_outgrows_its_estimate_waits_for_memory(confined):
    client = confined().client
    client.config_set("maxmemory-policy", "noeviction", "maxmemory", 0)
    client.hset("small", "text", "word")
    for letter in "ghijklmn":
        client.hset(letter, "text", distinct_words(letter))

    # The estimate is not checked without maxmemory. The build starts after the transaction.
    create = client.pipeline().execute_command("FT.CREATE", "index", "SCHEMA", "text", "TEXT")
    create.config_set("maxmemory", 44 * MIB).execute()
    wait_for("the build to pause", lambda: client.info("search")["search_build_paused"])

    client.delete(*"ghijklmn")
    assert client.ft("index").search("word").total == 1
