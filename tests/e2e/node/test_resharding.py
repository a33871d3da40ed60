"""The number of shards changes while the service runs, and no data is lost."""

import concurrent.futures
import contextlib
import os
import resource
import threading
import time

import pytest
import redis

import datasets
from clocks import Clocks
from disk_keys import new_key
from harness import pontoon, wait_for
from resp import Resp3, encode
from shards import KEYS, Sharded

MIB = 1 << 20


def refusal(service, count, *flags):
    done = pontoon("dev", "reshard", count, "--dir", service.dir, *flags, check=False)
    assert done.returncode == 1, done.stdout
    return done.stderr


@contextlib.contextmanager
def repeating(action):
    """Calls `action` in a thread until the block ends, and raises its first error."""
    stop = threading.Event()

    def repeat():
        while not stop.is_set():
            action()

    with concurrent.futures.ThreadPoolExecutor() as pool:
        running = pool.submit(repeat)
        try:
            yield
        finally:
            stop.set()
        running.result()


def fill(client, mib):
    """Writes values of 1 KiB."""
    for batch in range(mib):
        client.mset({f"key:{batch}:{number}": os.urandom(1024) for number in range(1024)})


@pytest.mark.parametrize(
    "flags",
    [
        pytest.param([], id="default"),
        pytest.param(["--tiered", "--set=durability=async"], id="tiered", marks=pytest.mark.long),
    ],
)
def test_a_service_grows_and_shrinks_with_all_its_data_and_clients(launch, flags):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted", *flags])
    client = service.client()
    for key in KEYS[1:]:
        datasets.fill(client, f"{{{key}}}")
    client.function_load("#!lua name=lib\nredis.register_function('f', function() return 7 end)")
    client.execute_command("ACL SETUSER", "app", "on", ">secret", "~*", "+@all")
    before = datasets.snapshot(service, [0])

    counter = service.shards[0].client(
        username="app", password="secret", single_connection_client=True
    )
    counts = [0]

    def count():
        counts[0] += 1
        pipeline = counter.pipeline(transaction=False)
        assert pipeline.incr("b").incr("d").incr("a").execute() == counts * 3

    with concurrent.futures.ThreadPoolExecutor() as pool:
        blocked = pool.submit(service.client(socket_timeout=600).blpop, "{a}jobs", 600)
        for shards in (3, 1):
            with repeating(count):
                service.reshard(shards)
            assert client.delete(*KEYS) == 3
            counts[0] = 0

            assert [client.fcall("f", 1, key) for key in KEYS] == [7] * 3
            assert sum(service.own_keys()) == len(before) and service.own_keys()[-1] > 0
            datasets.assert_same(before, datasets.snapshot(service, [0]))

        client.rpush("{a}jobs", "job")
        assert blocked.result() == (b"{a}jobs", b"job")

    # The service is an ordinary one again.
    assert client.msetnx(dict.fromkeys(KEYS, 1)) and service.client(db=1).set("key", 1)
    service.stop()
    service.start()
    assert service.client().dbsize() == len(before) + 3


def test_frequent_flushes_do_not_keep_slots_from_moving(launch):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted"])
    client = service.client()

    def write_and_flush():
        client.mset(dict.fromkeys(KEYS, 1))
        client.flushall()
        assert client.exists(*KEYS) == 0

    with repeating(write_and_flush):
        service.manage("reshard", 3, "--observe", 0, timeout=60)
    service.set_count(3)
    client.mset(dict.fromkeys(KEYS, 1))
    assert service.own_keys()[0] < len(KEYS)


def test_a_conversion_reports_what_would_fail(launch):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted"])
    client = service.client()

    def observe_some_requests():
        survey = service.manage("reshard", 3, "--check", "--observe", 1)["survey"]
        return survey["requests"] >= 10 and survey

    with repeating(lambda: any(client.mget(KEYS)) or client.get(KEYS[0])):
        survey = wait_for("a survey with requests", observe_some_requests)
    assert not survey["refused"] and 0 < survey["crossing"]["3"] < survey["requests"]

    def use_large_values():
        client.sintercard(2, KEYS[:2])
        client.eval("return 1", 2, *KEYS[:2])
        client.exists(*KEYS)

    for number, key in enumerate(KEYS[:2]):
        client.sadd(key, bytes([number]) * (9 << 20))
    with repeating(use_large_values):
        report = wait_for("a refusal", lambda: refusal(service, 2, "--check", "--observe", 1))
    assert "times SINTERCARD" in report and "--force" in report
    assert "EVAL" not in report and "EXISTS" not in report

    client.flushall()
    client.execute_command("FT.CREATE", "index", "TEMPORARY", 600, "SCHEMA", "name", "TEXT")
    assert "TEMPORARY" in refusal(service, 2)
    assert not (service.dir / "shard-1").exists()


def test_tracking_and_blocked_clients_go_on_after_a_conversion(launch):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted"])
    with Resp3(service) as tracker, Resp3(service) as blocked, Resp3(service) as mover:
        tracker.call("CLIENT", "TRACKING", "ON", "BCAST")
        blocked.send("BLPOP", *KEYS, 0)
        mover.send("BRPOPLPUSH", "{b}stays", "{a}moves", 0)
        wait_for("both", lambda: service.client().info("clients")["blocked_clients"] == 2)
        service.reshard(2)

        service.client().rpush(KEYS[2], "job")
        assert blocked.reply() == [KEYS[2], "job"]
        service.client().rpush("{b}stays", "job")
        assert (mover.reply(), service.client().lpop("{a}moves")) == ("job", b"job")

        def is_reported():
            service.client().set(KEYS[2], "new")
            tracker.send("PING")
            return [KEYS[2]] in [keys for _, keys in iter(tracker.reply, "+PONG")]

        wait_for("a broadcast from the new shard", is_reported)


@pytest.mark.long
def test_a_blocked_client_waits_for_the_rest_of_its_timeout_after_a_move(launch):
    service = launch(Sharded, "hobbyist", 2)
    timeout, waited = 25, 8
    with Resp3(service.shards[0]) as blocked:
        started = time.monotonic()
        blocked.send("BLPOP", KEYS[2], timeout)
        time.sleep(waited)
        service.reshard(1)
        assert time.monotonic() - started < timeout

        assert blocked.reply() is None
        assert timeout - 1 < time.monotonic() - started < timeout + waited


@pytest.mark.long
def test_a_full_cache_grows_under_writes_and_shrinks_only_with_eviction(launch):
    flags = ["--unrestricted", "--memory", 128, "--set=maxmemory-policy=allkeys-lru"]
    service = launch(Sharded, "hobbyist", 2, flags)
    client = service.shards[0].client()
    fill(client, 256)
    assert not any("evicted_keys:0" in shard.command("INFO", "stats") for shard in service.shards)

    def write():
        client.mset({os.urandom(8): os.urandom(1024) for _ in range(100)})

    with repeating(write):
        service.reshard(3)
        assert "would not fit" in refusal(service, 1)
        service.reshard(1, "--evict")
    memory = client.info("memory")
    assert memory["maxmemory"] / 2 < memory["used_memory"] < memory["maxmemory"] * 1.1


@pytest.mark.long
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["no-key", "key"])
def test_keys_of_100_mb_move_while_they_are_written(launch, tmp_path, is_encrypted):
    key = ["--disk-key", new_key(tmp_path / "disk.key")] if is_encrypted else []
    service = launch(Sharded, "business", 1, ["--unrestricted", "--memory", 2048, *key])
    client = service.client()
    for batch in range(100):
        client.hset("{a}hash", mapping={f"{batch}:{n}": os.urandom(1024) for n in range(1000)})
        client.append("{d}string", os.urandom(MIB))
    text, primary = client.get("{d}string"), service.primary()

    def write():
        client.hincrby("{a}hash", "count")
        client.append("{d}string", "x")

    for count in (3, 1):
        with repeating(write):
            print(service.reshard(count))
        writes = int(client.hget("{a}hash", "count"))
        assert client.hlen("{a}hash") == 100_001
        assert client.get("{d}string") == text + b"x" * writes
    assert service.primary()["pid"] == primary["pid"]


@pytest.mark.long
def test_a_change_goes_on_after_everything_was_killed(launch):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted"])
    fill(service.client(), 100)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        interrupted = pool.submit(service.reshard, 3)
        wait_for("a move", lambda: '"copying"' in service.command("RESHARD", "STATUS"))
        service.set_count(3)
        service.process.kill()
        for shard in service.shards:
            os.kill(shard.primary()["pid"], 9)
        assert "repeat this command" in str(interrupted.exception())

    service.process.wait()
    service.start()
    service.reshard(3)
    assert all(service.own_keys()) and sum(service.own_keys()) == 100 * 1024


@pytest.mark.long
def test_a_move_waits_for_clocks_that_agree_and_excludes_transfers(launch, tmp_path, request):
    clocks = Clocks(tmp_path / "clocks", within="shard-1")
    request.addfinalizer(clocks.remove_shared_memory)
    clocks.set(-2)
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted", "--program", clocks.program])
    client = service.client()
    client.mset(dict.fromkeys(KEYS, "kept"))
    pontoon("export", tmp_path / "before.rdb", "--dir", service.dir)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        change = pool.submit(service.reshard, 2)
        wait_for("the refusal", lambda: "250 ms" in service.command("RESHARD", "STATUS"))
        refusals = [
            pontoon(*transfer, "--dir", service.dir, check=False)
            for transfer in (
                ["export", tmp_path / "during.rdb", "--shard", 0],
                ["import", tmp_path / "before.rdb", "--flush"],
            )
        ]

        clocks.set(0)

        def has_finished():
            # The node notices its new wall clock only after a moment.
            pontoon("admin", "correct-clock", "--dir", service.dir / "shard-1", check=False)
            return change.done()

        wait_for("the change", has_finished)
        change.result()

    assert all(done.returncode == 1 and "being moved" in done.stderr for done in refusals), refusals
    assert client.mget(KEYS) == [b"kept"] * 3 and all(service.own_keys())


@pytest.mark.long
@pytest.mark.alone
@pytest.mark.timeout(900)
def test_thousands_of_blocked_clients_follow_their_keys_to_sixteen_shards(launch):
    """With -s, this prints another client's longest wait."""
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted", "--memory", 1024])
    client = service.client()
    fill(client, 16)
    auth, waits = encode("AUTH", service.status()["password"]), []

    def ping():
        started = time.monotonic()
        client.ping()
        waits.append(time.monotonic() - started)
        time.sleep(0.002)

    with contextlib.ExitStack() as stack:
        workers = [stack.enter_context(service.socket()) for _ in range(4000)]
        for number, worker in enumerate(workers):
            worker.sendall(auth + encode("BLPOP", f"jobs:{number}", 0))
        wait_for("all to block", lambda: client.info("clients")["blocked_clients"] == len(workers))

        for name, flags in ("observation", ["--check", "--observe", 3]), ("change", []):
            with repeating(ping):
                pontoon("dev", "reshard", 16, "--dir", service.dir, *flags, timeout=600)
            print(f"longest wait during the {name}: {max(waits) * 1000:.0f} ms")
        service.set_count(16)

        for number, worker in enumerate(workers):
            client.rpush(f"jobs:{number}", "job")
            expected = b"+OK\r\n" + encode(f"jobs:{number}", "job")
            with worker.makefile("rb") as replies:
                assert replies.read(len(expected)) == expected

    assert all(service.own_keys()) and sum(service.own_keys()) == 16 * 1024
    assert len({shard.port() for shard in service.shards}) == 16


def test_users_stay_small_enough_for_all_shards(launch):
    service = launch(Sharded, "hobbyist", 1, ["--unrestricted", "--memory", 1024])
    client = service.client()
    patterns = [f"~{number}" + "x" * 9000 for number in range(100)]
    for number in range(19):
        client.execute_command("ACL SETUSER", f"user-{number}", *patterns)
    assert "16 MiB" in refusal(service, 2)

    client.acl_deluser("user-0")
    service.reshard(2)
    client.execute_command("ACL SETUSER", "last", *patterns)
    with pytest.raises(redis.ResponseError, match="16 MiB"):
        client.execute_command("ACL SETUSER", "refused", *patterns)
    assert client.acl_deluser("user-1") == 1
    assert service.shards[1].client().acl_users() == client.acl_users()
