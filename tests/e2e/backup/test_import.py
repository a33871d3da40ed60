"""Imports and replication: a cut-over loses nothing, or says so, and leaves no mode on."""

import contextlib
import json
import os
import signal
import subprocess
import threading
import time

import pytest
import redis

from harness import BIN, Cluster, pontoon, wait_for
from pause_relay import PauseRelay
from suspension import suspend

CHECKPOINT = "pontoon:import"
LIBRARY = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("import") / "cluster", "hobbyist", ["--unrestricted"])
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()


@pytest.fixture
def service(shared):
    """An empty service. Tests share it, because starting one takes longer than most of them."""
    client = shared.client()
    client.execute_command("REPLICAOF", "NO", "ONE")
    client.config_set("maxmemory", 0, "maxmemory-policy", "noeviction")
    client.flushall()
    client.function_flush()
    return shared


class Import:
    """A `pontoon import --follow` process."""

    def __init__(self, source, service, *flags):
        args = ["import", source, "--dir", service.dir, "--follow", "--output", "json", *flags]
        # In a session of its own: tests stop it, and the kernel sends SIGHUP to a process group
        # with a stopped member when the shell that started the group exits.
        self.process = subprocess.Popen(
            [BIN, *map(str, args)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def cut_over(self):
        self.process.send_signal(signal.SIGUSR1)
        return self.wait()

    def wait(self):
        out, self.errors = self.process.communicate(timeout=180)
        self.report = json.loads(out) if out else None
        return self.process.returncode

    def kill(self):
        self.process.kill()
        self.process.wait()


@pytest.fixture
def follow():
    """follow(uri, writer, service) starts an import and waits until it follows the source."""
    started = []

    def start(uri, writer, service, *flags):
        started.append(Import(uri, service, *flags))
        target = service.client()
        wait_for("a checkpoint", lambda: len((target.get(CHECKPOINT) or b"").split()) == 3)
        synchronize(writer, target)
        return started[-1]

    yield start
    for running in started:
        running.kill()


def synchronize(source, target):
    """Waits until the target has everything that was written to the source before."""
    mark = str(time.time_ns()).encode()
    source.set("mark", mark)
    wait_for("the target to catch up", lambda: target.get("mark") == mark)


def import_once(source, service, *flags, **options):
    args = ["import", source, "--dir", service.dir, "--output", "json", *flags]
    return pontoon(*args, check=False, **options)


def expires(client):
    """Whether a lock with a short life is gone once that life is over."""
    assert client.set("lock", "a", px=50)
    time.sleep(0.1)
    return client.get("lock") is None


@contextlib.contextmanager
def writing(write):
    """Calls `write` again and again on another thread."""
    stop = threading.Event()

    def loop():
        with contextlib.suppress(redis.RedisError):
            while not stop.wait(0.002):
                write()

    thread = threading.Thread(target=loop, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join(70)


def is_paused(peer):
    try:
        return not peer.client(socket_timeout=1).set("probe", 1)
    except redis.TimeoutError:
        return True


def replicate(service, peer):
    client = service.client()
    client.execute_command("REPLICAOF", "127.0.0.1", peer.port)
    synchronize(peer.client(), client)
    return client


def test_cut_over_from_pontoon_has_every_write(service, new_cluster, follow):
    source = new_cluster()
    writer, status = source.client(), source.status()
    running = follow(status["uri"], writer, service, "--source-ca", status["ca"])
    # Build up a backlog by pausing the target. Stopping the importer would let its lease expire.
    service.client().client_pause(120_000, all=False)
    with writer.pipeline(transaction=False) as pipe:
        for _ in range(500):
            pipe.set("large", b"x" * 50_000).incr("counter")
        pipe.execute()
    running.process.send_signal(signal.SIGUSR1)
    assert service.client().get("counter") is None
    service.client().client_unpause()
    code = running.wait()
    assert (code, service.client().get("counter")) == (0, b"500"), running.report or running.errors


def test_offsets_match_those_of_a_redis_replica(service, new_peer):
    status, primary = service.status(), service.client()
    tls = ["--tls-replication", "yes", "--tls-ca-cert-file", status["ca"]]
    own = service.dir.parent / "replica.pem"
    certificate = ["-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=replica"]
    subprocess.run(["openssl", "req", *certificate, "-keyout", own, "-out", own], check=True)
    tls += ["--tls-cert-file", own, "--tls-key-file", own, "--masterauth", status["password"]]
    primary.config_set("repl-ping-replica-period", 1)
    replicas = []
    for db in (3, 0):
        peer = new_peer("redis-7.2", *tls, "--replicaof", "localhost", status["port"])
        replicas.append(peer.client())
        synchronize(primary, replicas[-1])
        service.client(db=db).pipeline().set("large", b"x" * 50_000).incr("n").execute()
    pinged = replicas[0].info("commandstats").get("cmdstat_ping")
    wait_for("a PING", lambda: replicas[0].info("commandstats").get("cmdstat_ping") != pinged)

    def offsets():
        info = primary.info("replication")
        seen = {info["master_repl_offset"], info["slave0"]["offset"], info["slave1"]["offset"]}
        seen |= {
            primary.execute_command("ROLE")[1],
            *(r.info()["slave_repl_offset"] for r in replicas),
        }
        assert len(seen) == 1, seen
        return replicas[0].info()["master_replid"] == info["master_replid"]

    primary.config_set("repl-ping-replica-period", 3600)
    wait_for("equal offsets", offsets, 15)


def test_offsets_match_those_of_the_followed_redis(service, new_peer):
    peer = new_peer()
    replica = replicate(service, peer)
    peer.client().set("large", b"x" * 50_000)

    def offsets():
        ours, theirs = replica.info("replication"), peer.client().info("replication")
        for field in ("master_repl_offset", "master_replid"):
            assert ours[field] == theirs[field]
        return True

    wait_for("equal offsets", offsets, 15)


@pytest.mark.parametrize("loss", ["stale counter", "missing key with an expiry time"])
def test_comparison_sees_one_loss_among_many_keys(service, new_peer, follow, loss):
    peer = new_peer()
    source = peer.client()
    source.eval("for i = 1, 5000 do redis.call('SET', 'k' .. i, i, 'EX', 9999) end", 0)
    running = follow(peer.uri, source, service, "--samples", 1)
    source.incr("counter")
    synchronize(source, service.client())
    key = "counter" if loss == "stale counter" else "k77"
    service.client().decr(key) if loss == "stale counter" else service.client().delete(key)
    assert running.cut_over() == 3
    assert [found["key"] for found in running.report["compared"]["differing"]] == [key]
    assert not is_paused(peer)


def test_a_source_that_is_still_written_to_is_not_complete(service, new_peer):
    peer = new_peer()
    source = peer.client()
    # With one key, a whole comparison can fit between two writes, and is then rightly complete.
    source.eval("for i = 1, 5000 do redis.call('SET', i, i) end", 0)
    source.set("counter", 0)
    with writing(lambda: source.incr("counter")):
        done = import_once(peer.uri, service, "--samples", 5000)
    report = json.loads(done.stdout)
    assert (done.returncode, report["clean"]) == (3, False)
    assert report["compared"]["source_moving"]


def test_a_source_whose_keys_only_expire_is_complete(service, new_peer):
    peer = new_peer()
    peer.client().eval("for i = 1, 3000 do redis.call('SET', 'k' .. i, i, 'PX', i * 3) end", 0)
    done = import_once(peer.uri, service)
    assert done.returncode == 0, done.stdout


def test_cut_over_from_a_replica_is_refused(service, new_peer, follow):
    primary = new_peer()
    replica = new_peer("redis-7.2", "--replicaof", "127.0.0.1", primary.port)
    synchronize(primary.client(), replica.client())
    running = follow(replica.uri, primary.client(), service)
    assert running.cut_over() == 1
    assert f"its primary 127.0.0.1:{primary.port}" in running.errors
    # The advice works: the import resumes from the primary.
    running = follow(primary.uri, primary.client(), service)
    assert running.cut_over() == 0
    assert running.report["resumed_at"]


@pytest.mark.parametrize("how", ["import", "replicaof"])
@pytest.mark.parametrize("name", ["redis-7.4", "redis-8.8", "valkey-9.1"])
def test_plain_commands_of_newer_servers_are_applied(service, new_peer, follow, name, how):
    peer = new_peer(name)
    source, target = peer.client(), service.client()
    running = follow(peer.uri, source, service) if how == "import" else None
    if not running:
        replicate(service, peer)
    source.hset("h", "f", 1)
    source.hincrbyfloat("h", "f", 1.5)
    source.restore("copy", 100_000, source.dump("h"))
    source.function_load(LIBRARY)
    source.function_restore(source.function_dump(), "FLUSH")
    synchronize(source, target)
    assert [target.hget(key, "f") for key in ("h", "copy")] == [b"2.5", b"2.5"]
    assert running.cut_over() == 0 if running else target.info()["source_unapplied_changes"] == 0


def test_an_unapplied_change_is_remembered_across_a_resume(service, new_peer, follow):
    peer = new_peer("redis-8.8")
    source, target = peer.client(), service.client()
    running = follow(peer.uri, source, service)
    source.execute_command("ARSET", "h", 0, "x")
    synchronize(source, target)
    before = target.get(CHECKPOINT)
    synchronize(source, target)
    wait_for("a later checkpoint", lambda: target.get(CHECKPOINT) != before)
    shown = target.info().get("import_unapplied_changes")
    running.kill()
    assert (follow(peer.uri, source, service).cut_over(), shown) == (3, 1)


def test_replicaof_shows_an_unapplied_change(service, new_peer):
    peer = new_peer("redis-8.8")
    source, target = peer.client(), replicate(service, peer)
    source.execute_command("ARSET", "h", 0, "x")
    synchronize(source, target)
    target.config_resetstat()
    assert "ARSET h" in target.info()["source_error"]
    assert target.info()["source_unapplied_changes"] == 1
    assert "ARSET h" in pontoon("admin", "status", "--dir", service.dir).stdout
    words = ["REPLICAOF", "NO", "ONE"]
    done = pontoon("admin", "command", "--dir", service.dir, *words, check=False)
    assert done.returncode == 3 and "ARSET h" in done.stderr
    assert target.set("writable", 1)


def test_console_reports_unapplied_changes_as_problems(new_console, new_peer):
    console, peer = new_console(), new_peer("redis-8.8")
    service_id = console.create("hobbyist")
    service, source = console.service(service_id), peer.client()

    def lose_a_change(key):
        synchronize(source, service.client())
        source.execute_command("ARSET", key, 0, "x")
        synchronize(source, service.client())

    def wait_for_problem(text):
        def found():
            events = console.events(service_id)
            return any(event["kind"] == "problem" and text in event["text"] for event in events)

        wait_for(f"a problem event with {text!r}", found, 30)

    route = f"/services/{service_id}/import"
    assert console.api("POST", route, {"source": peer.uri})[0] == 202
    lose_a_change("first")
    wait_for_problem("import has skipped")
    assert console.api("POST", route + "/cut-over")[0] == 204
    wait_for_problem("ARSET first")
    source.flushall()
    service.command("REPLICAOF", "127.0.0.1", str(peer.port))
    lose_a_change("second")
    wait_for_problem("ARSET second")


@pytest.mark.parametrize("source", ["live", "pipe", "database"])
def test_flush_waits_until_the_source_is_readable(service, new_peer, source):
    peer = new_peer("redis-7.4", "--databases", 32)
    peer.client(db=0 if source == "pipe" else 20).hset("h", "f", 1)
    peer.client().save()
    service.client().set("own", 1)
    if source == "pipe":
        cut = ["head", "-c", "-10", peer.dir / "dump.rdb"]
        with subprocess.Popen(cut, stdout=subprocess.PIPE) as head:
            done = import_once("/dev/stdin", service, "--flush", stdin=head.stdout)
    else:
        origin = peer.uri if source == "live" else peer.dir / "dump.rdb"
        done = import_once(origin, service, "--flush")
    assert (done.returncode, service.client().get("own")) == (1, b"1"), done.stderr


def test_a_file_whose_keys_are_evicted_is_not_complete(service, new_peer):
    peer = new_peer()
    fill = "for i = 1, 2000 do redis.call('SET', 'k' .. i, string.rep('x', 2000), 'EX', 999) end"
    peer.client().eval(fill, 0)
    peer.client().save()
    target = service.client()
    limit = target.info()["used_memory"] + 2_000_000
    target.config_set("maxmemory", limit, "maxmemory-policy", "volatile-lru")
    done = import_once(peer.dir / "dump.rdb", service, "--samples", 0)
    assert done.returncode == 3 and "evicted" in done.stdout


def test_keys_expire_after_an_import_that_ran_out_of_memory(service, new_peer):
    peer, target = new_peer(), service.client()
    peer.client().eval("for i = 1, 2000 do redis.call('SET', i, string.rep('x', 2000)) end", 0)
    target.config_set("maxmemory", target.info()["used_memory"] + 1_000_000)
    done = import_once(peer.uri, service)
    assert done.returncode == 1 and "OOM" in done.stderr
    target.config_set("maxmemory", 0)
    assert expires(target)


def test_no_key_suspends_expiry(service):
    service.client().set(CHECKPOINT, "mine", ex=1000)
    assert expires(service.client())


def test_a_source_key_with_the_name_of_the_checkpoint_is_imported(service, new_peer):
    peer = new_peer()
    peer.client().set(CHECKPOINT, "mine", ex=1000)
    done = import_once(peer.uri, service)
    assert (done.returncode, service.client().get(CHECKPOINT)) == (0, b"mine")


@pytest.mark.parametrize(
    ("how", "seconds"), [(signal.SIGTERM, 5), (signal.SIGKILL, 5), (signal.SIGSTOP, 25)]
)
def test_resume_restores_keys_that_expired_meanwhile(service, new_peer, follow, how, seconds):
    peer = new_peer("redis-7.2", "--repl-backlog-size", "16mb")
    source, target = peer.client(), service.client()
    source.set("session", 1000, px=60_000)
    running = follow(peer.uri, source, service)
    assert not expires(target)
    source.pexpire("session", 8000)
    synchronize(source, target)
    before = target.get(CHECKPOINT)
    synchronize(source, target)
    wait_for("a later checkpoint", lambda: target.get(CHECKPOINT) != before)
    if how == signal.SIGSTOP:
        suspend(running.process.pid)
    else:
        running.process.send_signal(how)
        running.process.wait()
    source.pipeline().incr("session").pexpire("session", 600_000).execute()
    wait_for("keys to expire", lambda: expires(target), seconds)
    wait_for("the session to expire", lambda: not target.exists("session"))
    if how == signal.SIGSTOP:
        running.process.send_signal(signal.SIGCONT)
        assert running.wait() == 1 and "lease has expired" in running.errors

    def write():
        source.pipeline().incr("session").copy("session", "copy", replace=True).execute()

    with writing(write):
        running = follow(peer.uri, source, service)
        assert running.cut_over() == 0, running.report
        keys = ("session", "copy")
        assert target.mget(keys) == source.mget(keys) and int(target.get("copy")) > 1000
        assert target.pexpiretime("session") == source.pexpiretime("session")
        source.client_unpause()


def test_modes_show_in_status(service, new_peer, follow):
    peer, target = new_peer(), service.client()
    running = follow(peer.uri, peer.client(), service)
    assert service.admin("status").get("modes") == ["import", "expiry-suspended"]
    assert "no key expires" in pontoon("admin", "status", "--dir", service.dir).stdout
    assert running.cut_over() == 0
    assert target.info()["modes"] == ""
    target.client_pause(60_000, all=False)
    paused = service.admin("status")["modes"]
    target.client_unpause()
    assert paused == ["client-pause"]


@pytest.mark.long_lease
def test_an_import_survives_a_switchover(new_cluster, new_peer, follow):
    peer, cluster = new_peer(), new_cluster("business")
    running = follow(peer.uri, peer.client(), cluster)
    cluster.switch_over(cluster.standby())
    synchronize(peer.client(), cluster.client())
    assert not expires(cluster.client())
    # The new primary learns which connection holds the lease at its next renewal.
    wait_for("a renewal", lambda: "cmdstat_replconf" in cluster.client().info("commandstats"))
    running.kill()
    wait_for("keys to expire", lambda: expires(cluster.client()), 5)


def test_a_killed_cut_over_does_not_leave_the_source_paused(service, new_peer, follow):
    peer = new_peer()
    source = peer.client()
    source.eval("for i = 1, 20000 do redis.call('SET', i, i) end", 0)

    # The cut-over cannot finish while the service is suspended.
    node = service.primary()["pid"]
    with contextlib.closing(PauseRelay(peer.port, lambda: suspend(node))) as relay:
        running = follow(relay.uri, source, service, "--pause", 600, "--samples", 20000)
        try:
            running.process.send_signal(signal.SIGUSR1)
            wait_for("the pause", lambda: "cmdstat_client|pause" in source.info("commandstats"))
            assert running.process.poll() is None
            running.kill()
        finally:
            os.kill(node, signal.SIGCONT)

    wait_for("the source's writers to continue", lambda: not is_paused(peer), 15)
